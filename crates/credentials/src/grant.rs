//! What a token is exchanged for: secrets and settings.

use ipnet::IpNet;
use meshwork_api::credentials::SharedSecret;
use meshwork_identity::{MAX_CLUSTER_SECRETS, Secret};
use serde::{Deserialize, Serialize};

/// Size limit of a grant as JSON.
pub const MAX_GRANT_BYTES: usize = 128 << 10;

/// The credentials and settings of a new node or cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The joiner's own secret.
    pub secret: SharedSecret,
    /// The secrets of other clusters, for `--cluster-secret`.
    pub cluster_secrets: Vec<SharedSecret>,
    /// The daemon's settings.
    pub settings: JoinSettings,
}

impl Grant {
    /// Reads and validates the JSON form of a permanent grant. The error never quotes it.
    ///
    /// # Errors
    /// It is too large or malformed, or it is ephemeral.
    pub fn parse(json: &[u8]) -> Result<Self, &'static str> {
        Self::parse_any(json)?.permanent()
    }

    /// Like [`Self::parse`], for a joiner that can be ephemeral.
    ///
    /// # Errors
    /// It is too large or malformed.
    pub fn parse_any(json: &[u8]) -> Result<Tenure<Self>, &'static str> {
        let grant =
            (json.len() <= MAX_GRANT_BYTES).then(|| serde_json::from_slice::<Tenure<Self>>(json).ok()).flatten();
        grant
            .filter(|grant| grant.get().is_valid())
            .ok_or("the mesh sent invalid credentials; install the same version on both sides")
    }

    fn is_valid(&self) -> bool {
        let mut secrets = self.cluster_secrets.iter().chain([&self.secret]);
        self.cluster_secrets.len() <= MAX_CLUSTER_SECRETS
            && self.cluster_secrets.iter().all(|shared| shared.cluster.is_some())
            && secrets.all(|shared| Secret::parse_hex(&shared.secret).is_ok())
    }
}

/// A value for a permanent or for an ephemeral node.
///
/// In JSON, a permanent value stands for itself and an ephemeral one is nested under the key `ephemeral`. A release without
/// ephemeral nodes would ignore a further key, but it rejects this form, and so cannot make the node permanent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tenure<T>(Form<T>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum Form<T> {
    Ephemeral { ephemeral: T },
    Permanent(T),
}

impl<T> Tenure<T> {
    /// Wraps a value.
    pub const fn new(value: T, is_ephemeral: bool) -> Self {
        Self(if is_ephemeral { Form::Ephemeral { ephemeral: value } } else { Form::Permanent(value) })
    }

    const fn get(&self) -> &T {
        let (Form::Ephemeral { ephemeral: value } | Form::Permanent(value)) = &self.0;
        value
    }

    /// The value, and whether it is for an ephemeral node.
    pub fn into_parts(self) -> (T, bool) {
        match self.0 {
            Form::Ephemeral { ephemeral } => (ephemeral, true),
            Form::Permanent(value) => (value, false),
        }
    }

    pub(crate) fn permanent(self) -> Result<T, &'static str> {
        match self.0 {
            Form::Ephemeral { .. } => {
                Err("the token is for ephemeral hosts, which join with `meshctl join`; create one without --ephemeral")
            }
            Form::Permanent(value) => Ok(value),
        }
    }
}

/// The settings that must agree with the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinSettings {
    /// The cluster named in the token.
    pub cluster: Option<String>,
    /// The cluster of a plain host if the token names none: the issuer's, unless that is a Kubernetes cluster.
    pub host_cluster: Option<String>,
    /// Members to dial.
    pub peers: Vec<String>,
    /// The joiner's pod ranges.
    pub ranges: Vec<IpNet>,
    /// The pod ranges of other clusters.
    pub other_ranges: Vec<IpNet>,
    /// Address pools, as `NAME=CIDR`.
    pub pools: Vec<String>,
    /// The mesh's DNS domain.
    pub dns_domain: Option<String>,
}

impl JoinSettings {
    /// Replaces the ranges of the families in `own`. The replaced ones become other clusters' ranges.
    #[must_use]
    pub fn with_ranges(mut self, own: &[IpNet]) -> Self {
        let is_replaced = |range: &IpNet| own.iter().any(|own| own.addr().is_ipv4() == range.addr().is_ipv4());
        let (replaced, kept): (Vec<IpNet>, Vec<IpNet>) = self.ranges.iter().copied().partition(is_replaced);
        if replaced.iter().any(|range| range.addr().is_ipv4() && !own.contains(range)) {
            self.pools.clear();
        }
        self.ranges = [own, &kept].concat();
        self.other_ranges.extend(replaced);
        self.without_other_ranges_in(own)
    }

    /// Drops the other ranges that overlap `used`, which `meshd` would reject.
    #[must_use]
    pub fn without_other_ranges_in(mut self, used: &[IpNet]) -> Self {
        self.other_ranges.retain(|range| !used.iter().any(|used| used.contains(range) || range.contains(used)));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_joiner_that_knows_ephemeral_grants_accepts_one() {
        let secret = SharedSecret { cluster: None, secret: "1b".repeat(32), replaces: vec![[1; 4]] };
        let grant = Grant { secret, cluster_secrets: Vec::new(), settings: JoinSettings::default() };
        for is_ephemeral in [false, true] {
            let json = serde_json::to_vec(&Tenure::new(&grant, is_ephemeral)).unwrap();
            assert_eq!(Grant::parse_any(&json).unwrap().into_parts(), (grant.clone(), is_ephemeral));
            assert_eq!(Grant::parse(&json).is_err(), is_ephemeral);
            // Earlier releases read it like this.
            assert_eq!(serde_json::from_slice::<Grant>(&json).is_err(), is_ephemeral);
        }
    }

    #[test]
    fn a_joiner_with_its_own_range_routes_the_others() {
        let ranges = |text: &str| text.split(' ').map(|range| range.parse().unwrap()).collect::<Vec<IpNet>>();
        let settings = JoinSettings {
            ranges: ranges("10.32.0.0/12 fd00::/48"),
            other_ranges: ranges("10.64.0.0/12 10.80.0.0/12"),
            pools: vec!["db=10.33.0.0/24".to_owned()],
            ..JoinSettings::default()
        };
        assert_eq!(settings.clone().with_ranges(&[]), settings);
        assert_eq!(settings.clone().with_ranges(&settings.ranges), settings);
        let own = settings.with_ranges(&ranges("10.64.0.0/12"));
        assert_eq!(own.ranges, ranges("10.64.0.0/12 fd00::/48"));
        assert_eq!((own.other_ranges, own.pools), (ranges("10.80.0.0/12 10.32.0.0/12"), Vec::new()));
    }
}
