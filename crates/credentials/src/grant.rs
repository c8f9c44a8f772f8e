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
    /// Reads and validates the JSON form. The error never quotes it.
    ///
    /// # Errors
    /// It is too large or malformed.
    pub fn parse(json: &[u8]) -> Result<Self, &'static str> {
        let grant = (json.len() <= MAX_GRANT_BYTES).then(|| serde_json::from_slice::<Self>(json).ok()).flatten();
        let is_valid = |grant: &Self| {
            let mut secrets = grant.cluster_secrets.iter().chain([&grant.secret]);
            grant.cluster_secrets.len() <= MAX_CLUSTER_SECRETS
                && grant.cluster_secrets.iter().all(|shared| shared.cluster.is_some())
                && secrets.all(|shared| Secret::parse_hex(&shared.secret).is_ok())
        };
        grant.filter(is_valid).ok_or("the mesh sent invalid credentials; install the same version on both sides")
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
