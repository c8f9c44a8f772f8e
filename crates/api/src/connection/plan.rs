//! Chooses and validates the names and aliases of a connection. No I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use meshwork_wire::service::cluster_label;

use super::{Mapping, Profile, Side, Terms};

/// Reserved addresses (RFC 1112), which Linux treats as unicast and which few networks use.
const ALIAS_POOL4: IpNet = ipv4(244, 0, 6);
const ALIAS_POOL6: IpNet = ipv6(0xfd4d, 0x6561, 32);

/// Another mesh may appear only here, so that it cannot attract traffic for the internet.
const PRIVATE: [IpNet; 7] = [
    ipv4(10, 0, 8),
    ipv4(100, 64, 10),
    ipv4(172, 16, 12),
    ipv4(192, 168, 16),
    ipv4(198, 18, 15),
    ipv4(240, 0, 4),
    ipv6(0xfc00, 0, 7),
];

/// Aliases that are tried. They are spread evenly over the pool.
const MAX_CANDIDATES_LOG2: u8 = 12;

/// Per side, for addresses and for external ranges.
const MAX_ENTRIES: usize = 16;

/// A DNS name with a port.
const MAX_TEXT: usize = 261;

/// Every mesh of plain hosts starts with this cluster name.
const DEFAULT_CLUSTER: &str = "default";

const fn ipv4(first: u8, second: u8, length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(first, second, 0, 0)), length)
}

const fn ipv6(first: u16, second: u16, length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0)), length)
}

/// The operator's choices.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct PlanOptions {
    /// The remote mesh's name in the local one.
    pub name: Option<String>,
    /// Further networks that neither mesh may route to the other.
    pub avoid: Vec<IpNet>,
    /// Replaces the default source of IPv4 aliases.
    pub alias_pool: Option<Ipv4Net>,
}

/// Why two meshes cannot be connected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// Both have one ring.
    #[error("both sides are already in one mesh; name another cluster")]
    SameMesh,
    /// A cluster, and one of its [`Profile::obstacles`].
    #[error("in cluster {0}, {1}")]
    Obstacle(String, String),
    /// A range, and the pool that has no alias for it.
    #[error("{1} has no unused alias for {0}; give --alias-pool a private range with room for both sides")]
    NoAlias(IpNet, IpNet),
    /// The name, or its form in DNS, is taken.
    #[error("the cluster name {0:?} is in use; choose another, or omit --name to renew that connection")]
    NameInUse(String),
    /// The name is invalid.
    #[error("the cluster name {0:?} is invalid; use up to 63 letters, digits, `-`, `_` and `.`")]
    Name(String),
    /// A range of the other mesh, and a local network.
    #[error(
        "the other mesh's range {0} overlaps {1}, which is in use here; disconnect both sides and connect them again"
    )]
    Overlap(IpNet, IpNet),
    /// The terms are inconsistent, too large, or for another mesh.
    #[error("the connection's terms are invalid or for another mesh; plan it again with `meshctl cluster connect`")]
    Malformed,
}

/// Returns the terms from the view of `local`. Those that one side has already stored are kept.
///
/// # Errors
/// [`PlanError`] names the cause and the remedy.
pub fn plan(local: &Profile, remote: &Profile, options: &PlanOptions) -> Result<Terms, PlanError> {
    let pairs = [(local, remote), (remote, local)];
    let unconnected = || pairs.iter().filter(|(own, other)| own.connection_to(other).is_none()).map(|(own, _)| own);
    if let Some((own, obstacle)) = unconnected().find_map(|own| Some((own, own.obstacles.first()?))) {
        return Err(PlanError::Obstacle(own.cluster.clone(), obstacle.clone()));
    }
    if local.mesh == remote.mesh {
        return Err(PlanError::SameMesh);
    }
    let terms = match (local.connection_to(remote), remote.connection_to(local)) {
        (Some(stored), _) => stored.terms.clone(),
        (None, Some(stored)) => stored.terms.mirrored(),
        (None, None) => {
            let mut taken = [local.used(), remote.used(), options.avoid.clone()].concat();
            let local_side = side(local, remote, remote.remote_name.as_ref(), options, &mut taken)?;
            Terms { local: local_side, remote: side(remote, local, options.name.as_ref(), options, &mut taken)? }
        }
    };
    for own in unconnected() {
        if own.mesh == local.mesh { own.accepts(&terms) } else { own.accepts(&terms.mirrored()) }?;
    }
    Ok(terms)
}

/// How `own` appears to `other`. Its aliases avoid `taken`, and are added to it.
fn side(
    own: &Profile,
    other: &Profile,
    name: Option<&String>,
    options: &PlanOptions,
    taken: &mut Vec<IpNet>,
) -> Result<Side, PlanError> {
    let used = [other.used(), options.avoid.clone()].concat();
    let fits = |range: &IpNet| is_private(*range) && overlap(*range, &used).is_none();
    let is_shared = |range: &IpNet| {
        let has_alias = [own, other].iter().any(|profile| profile.aliases().any(|alias| alias.range == *range));
        range.addr().is_ipv6() && other.ranges.contains(range) && !has_alias
    };
    let mut ranges = Vec::new();
    for &range in &own.ranges {
        // An earlier alias comes first, so that all observers see the same addresses.
        let earlier = own.aliases().filter(|alias| alias.range == range).map(|alias| alias.seen_as);
        let seen_as = match earlier.chain([range]).find(|it| fits(it) || is_shared(it)) {
            Some(seen_as) => seen_as,
            None => new_alias(&own.mesh, range, options, taken)?,
        };
        taken.push(seen_as);
        ranges.push(Mapping { range, seen_as });
    }
    // In a shared range, a destination does not show which mesh it belongs to.
    let keeps_addresses = |range: &IpNet| fits(range) && (range.addr().is_ipv4() || !own.ranges.iter().any(is_shared));
    let name = name.cloned().unwrap_or_else(|| match &own.cluster {
        cluster if cluster != DEFAULT_CLUSTER && other.accepts_name(cluster).is_ok() => cluster.clone(),
        _ => format!("mesh-{:.8}", own.mesh),
    });
    Ok(Side {
        mesh: own.mesh.clone(),
        cluster: own.cluster.clone(),
        name,
        ranges,
        external_ranges: own.external_ranges.iter().copied().filter(keeps_addresses).collect(),
        addresses: own.addresses.clone(),
    })
}

/// The search starts at a place that depends on the mesh, so that meshes which meet later seldom have the same alias.
fn new_alias(mesh: &str, range: IpNet, options: &PlanOptions, taken: &[IpNet]) -> Result<IpNet, PlanError> {
    let pool = if range.addr().is_ipv6() { ALIAS_POOL6 } else { options.alias_pool.map_or(ALIAS_POOL4, IpNet::V4) };
    let spacing = range.prefix_len().min(pool.prefix_len() + MAX_CANDIDATES_LOG2);
    let mut starts = Vec::from_iter(pool.subnets(spacing).into_iter().flatten());
    let seed = mesh.get(..4).and_then(|digits| usize::from_str_radix(digits, 16).ok()).unwrap_or_default();
    let first = seed % starts.len().max(1);
    starts.rotate_left(first);
    let mut candidates = starts.iter().flat_map(|start| IpNet::new(start.addr(), range.prefix_len()));
    candidates
        .find(|alias| is_private(*alias) && overlap(*alias, taken).is_none())
        .ok_or(PlanError::NoAlias(range, pool))
}

impl Profile {
    /// Checks that this mesh can add a connection. The terms may come from the other mesh.
    ///
    /// # Errors
    /// They are malformed, or claim a name or addresses that are in use.
    pub fn accepts(&self, terms: &Terms) -> Result<(), PlanError> {
        let Terms { local, remote } = terms;
        self.accepts_name(&remote.name)?;
        let is_own = local.mesh == self.mesh
            && remote.mesh != self.mesh
            && local.ranges.iter().map(|mapping| &mapping.range).eq(&self.ranges)
            && local.external_ranges.iter().all(|range| self.external_ranges.contains(range));
        let aliases = || local.ranges.iter().filter(|it| it.has_alias()).map(|it| it.seen_as);
        if !is_own || !local.is_valid() || !remote.is_valid() || !terms.routed_ranges().chain(aliases()).all(is_private)
        {
            return Err(PlanError::Malformed);
        }
        let mut used = self.used();
        let is_new = |alias: &IpNet| self.aliases().all(|earlier| earlier.seen_as != *alias);
        for range in aliases().filter(is_new).chain(terms.routed_ranges()) {
            overlap(range, &used).map_or(Ok(()), |network| Err(PlanError::Overlap(range, network)))?;
            used.push(range);
        }
        Ok(())
    }

    /// Checks the name for another mesh, whose further clusters are named `CLUSTER.NAME`.
    ///
    /// # Errors
    /// It is invalid or in use.
    pub fn accepts_name(&self, name: &str) -> Result<(), PlanError> {
        let is_within = |one: &str, other: &str| format!(".{one}").ends_with(&format!(".{other}"));
        let remote = self.connections.iter().map(|connection| &connection.terms.remote.name);
        let mut used = self.names.iter().chain(remote).chain([&self.cluster]);
        let is_valid = (1..=63).contains(&name.len())
            && name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter));
        if !is_valid {
            return Err(PlanError::Name(name.to_owned()));
        }
        let is_free = !used
            .any(|used| is_within(used, name) || is_within(name, used) || cluster_label(used) == cluster_label(name));
        is_free.then_some(()).ok_or_else(|| PlanError::NameInUse(name.to_owned()))
    }

    fn aliases(&self) -> impl Iterator<Item = &Mapping> {
        self.connections.iter().flat_map(|it| &it.terms.local.ranges).filter(|mapping| mapping.has_alias())
    }

    fn used(&self) -> Vec<IpNet> {
        let own = self.ranges.iter().chain(&self.external_ranges).chain(&self.networks).copied();
        let routed = self.connections.iter().flat_map(|it| it.terms.routed_ranges());
        own.chain(routed).chain(self.aliases().map(|alias| alias.seen_as)).collect()
    }
}

impl Side {
    fn is_valid(&self) -> bool {
        let is_mapping = |Mapping { range, seen_as }: &Mapping, bits: u8| {
            [range, seen_as].iter().all(|it| it.max_prefix_len() == bits && it.prefix_len() == range.prefix_len())
        };
        let mut texts = self.addresses.iter().chain([&self.mesh, &self.cluster, &self.name]);
        matches!(&self.ranges[..], [ipv4, ipv6] if is_mapping(ipv4, 32) && is_mapping(ipv6, 128))
            && self.visible_ranges().all(|range| range == range.trunc())
            && self.addresses.len().max(self.external_ranges.len()) <= MAX_ENTRIES
            && texts.all(|text| text.len() <= MAX_TEXT && !text.contains(char::is_control))
    }
}

fn is_private(range: IpNet) -> bool {
    PRIVATE.iter().any(|private| private.contains(&range))
}

fn overlap(range: IpNet, others: &[IpNet]) -> Option<IpNet> {
    others.iter().copied().find(|other| other.contains(&range) || range.contains(other))
}
