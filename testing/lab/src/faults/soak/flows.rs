//! Chooses the flows that each pod probes. All pairs would be too many, so the seed selects some.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr};

use super::history::{EndpointId, Flow, History, Method, Role};
use super::plan::Plan;

/// The pods of each role that one pod probes.
const PEERS_PER_ROLE: usize = 2;

/// Of the range that connected meshes both use.
const HOST_BITS: Ipv4Addr = Ipv4Addr::new(0, 15, 255, 255);

pub(super) fn of(plan: &Plan, history: &History, from: EndpointId) -> Vec<Flow> {
    let source = &history.endpoints[from];
    let Some(host) = source.host.filter(|_| source.role.is_pod()) else { return Vec::new() };
    let mut targets: Vec<_> = history.live().filter(|(to, _)| *to != from).collect();
    // Names, unlike IDs, do not depend on timing.
    targets.sort_by_cached_key(|(_, target)| (target.role, hash((plan.seed, &source.name, &target.name))));
    let mut flows = Vec::new();
    for group in targets.chunk_by(|(_, one), (_, other)| one.role == other.role) {
        let count = if source.role == Role::Web || source.role == group[0].1.role { PEERS_PER_ROLE } else { 1 };
        for &(to, target) in group.iter().take(count) {
            let has_route = |address: &&IpAddr| match (target.role, target.host) {
                // The lab's stand-in for another CNI neither masquerades nor routes between hosts.
                (Role::Outside, _) => !plan.is_add_on(host) && plan.underlay_of(host).contains(**address),
                (_, Some(other)) if other != host && plan.is_add_on(host) && plan.is_add_on(other) => false,
                (Role::Host, Some(other)) => {
                    let is_covered = other != host && plan.host(other).cluster == plan.host(host).cluster;
                    source.role == Role::Web && is_covered && plan.underlay_of(host).contains(**address)
                }
                _ => true,
            };
            let addresses =
                Vec::from_iter(target.addresses.iter().filter(|it| plan.pods.contains(**it)).filter(has_route));
            let alias = target
                .host
                .filter(|_| !plan.share_mesh(source.host, target.host))
                .map(|it| history.aliases[usize::from(plan.is_separate(it))]);
            let seen = |address: IpAddr| match (address, alias) {
                (IpAddr::V4(address), Some(IpAddr::V4(alias))) => (alias | address & HOST_BITS).into(),
                _ => address,
            };
            let choice = |purpose: u8| hash((plan.seed, &source.name, &target.name, purpose));
            // A UDP server with several addresses may reply from another one.
            let direct = if target.role.is_pod() && choice(u8::MAX) % 2 == 0 { Method::Udp } else { Method::Tcp };
            for method in target.offers.iter().copied().chain([direct]) {
                let address = match method {
                    Method::Floating => addresses.iter().find(|address| address.is_ipv4()),
                    _ => addresses.get(choice(method as u8) % addresses.len().max(1)),
                };
                // A name is resolved by the pods that also connect to it.
                let is_sibling = plan.is_add_on(host) && target.host == source.host;
                let is_used = method != Method::Name || source.role == Role::Web && !is_sibling;
                flows.extend(address.filter(|_| is_used).map(|address| Flow {
                    from,
                    to,
                    method,
                    address: seen(**address),
                }));
            }
        }
    }
    flows
}

fn hash(value: impl Hash) -> usize {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish() as usize
}
