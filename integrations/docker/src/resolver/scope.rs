//! What a name can mean to one container (sans-I/O).

use std::net::IpAddr;

use crate::state::{Endpoint, State};

/// One reading of a name, on one of the container's networks.
#[derive(Debug)]
pub(super) struct Candidate {
    /// The name in the mesh zone, without the domain.
    pub(super) record: String,
    /// The addresses of this host's containers that have the name.
    pub(super) local: Vec<IpAddr>,
    /// Whether those hide the containers of other hosts.
    pub(super) is_local_only: bool,
}

/// The readings of a lower-case name in Docker's order: as a whole on each network, and then as `NAME.NETWORK`.
pub(super) fn candidates(state: &State, netns: &str, name: &str) -> Vec<Candidate> {
    let mut networks = Vec::from_iter(state.networks_in(netns));
    networks.sort_by_key(|(_, network)| (network.internal, !network.ipv6, &network.name));
    let whole = networks.iter().map(|entry| (name, entry));
    let qualified = networks.iter().filter_map(|entry @ (_, network)| {
        Some((name.strip_suffix(&network.name.to_ascii_lowercase())?.strip_suffix('.')?, entry))
    });
    let readings = whole.chain(qualified).map(|(name, (gateway, network))| {
        let matches = |other: &str| other.eq_ignore_ascii_case(name);
        let is_own = |endpoint: &Endpoint| endpoint.own_names().any(matches);
        let members = state.endpoints.values().filter(|other| other.gateway == **gateway && other.joined.is_some());
        let named = Vec::from_iter(members.filter(|other| is_own(other) || other.aliases.iter().any(|it| matches(it))));
        Candidate {
            record: format!("{name}.{}", network.namespace),
            local: named.iter().flat_map(|endpoint| endpoint.addresses()).collect(),
            is_local_only: named.iter().any(|endpoint| network.local_service_names || is_own(endpoint)),
        }
    });
    readings.collect()
}

/// Converts `NAME.NAMESPACE` to Docker's `NAME.NETWORK`, if the container is on that network.
pub(super) fn docker_name(state: &State, netns: &str, record: &str) -> Option<String> {
    let (name, namespace) = record.rsplit_once('.')?;
    let (_, network) = state.networks_in(netns).find(|(_, network)| network.namespace == namespace)?;
    Some(format!("{name}.{}", network.name))
}
