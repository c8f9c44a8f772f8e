//! Ranks the host's interfaces, to choose the underlay MTU and the order of advertised addresses. No I/O.

use std::net::IpAddr;

/// Name prefixes of container and Service devices. Their addresses repeat on every host or lead into another overlay.
const HOST_LOCAL: [&str; 9] =
    ["docker", "podman", "cni", "nerdctl", "kube-", "nodelocaldns", "flannel", "cilium_", "weave"];

/// An interface that is up and does not belong to the overlay.
#[derive(Debug, Clone, Default)]
pub(super) struct Interface {
    pub(super) name: String,
    pub(super) mtu: u32,
    pub(super) has_carrier: bool,
    /// A bridge or dummy device: it often has no connection to another machine.
    pub(super) is_internal: bool,
    /// A layer 3 device, such as WireGuard or a TUN.
    pub(super) is_tunnel: bool,
    /// It holds an address given by `--listen` or `--advertise`.
    pub(super) is_configured: bool,
    /// Its best default route in the main table: whether that is IPv6, and its metric.
    pub(super) default_route: Option<(bool, u32)>,
    /// Global addresses in the kernel's order, which lists primary addresses first.
    pub(super) addresses: Vec<IpAddr>,
}

/// How likely an interface is to carry mesh traffic, most likely first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Configured,
    Uplink { is_tunnel: bool, default_route: (bool, u32) },
    Ethernet,
    Tunnel,
    Internal,
    NoCarrier,
    HostLocal,
}

impl Interface {
    fn role(&self) -> Role {
        match self.default_route {
            _ if self.is_configured => Role::Configured,
            Some(default_route) => Role::Uplink { is_tunnel: self.is_tunnel, default_route },
            None if is_host_local(&self.name) => Role::HostLocal,
            None if !self.has_carrier => Role::NoCarrier,
            None if self.is_internal => Role::Internal,
            None if self.is_tunnel => Role::Tunnel,
            None => Role::Ethernet,
        }
    }
}

pub(crate) fn is_host_local(name: &str) -> bool {
    let is_docker_network = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    HOST_LOCAL.iter().any(|prefix| name.starts_with(prefix)) || name.strip_prefix("br-").is_some_and(is_docker_network)
}

/// The MTU of the uplink. Without a known uplink it is the largest among the plausible interfaces: path MTU discovery
/// corrects a value that is too large, but not one that is too small.
pub(super) fn mtu(interfaces: &[Interface]) -> Option<u32> {
    let usable = || interfaces.iter().filter(|one| one.default_route.is_some() || !one.addresses.is_empty());
    let best = usable().map(Interface::role).min()?;
    let mtus = |worst| usable().filter(move |one| one.role() <= worst).map(|one| one.mtu);
    match best {
        Role::Configured | Role::Uplink { .. } => mtus(best).min(),
        Role::Tunnel => mtus(Role::Internal).max(),
        Role::Ethernet | Role::Internal | Role::NoCarrier => mtus(best).max(),
        Role::HostLocal => None,
    }
}

/// The addresses to advertise, best first. Peers keep only the first few, so secondary addresses of one interface come
/// after the primary addresses of the others.
pub(super) fn addresses(interfaces: &[Interface]) -> Vec<IpAddr> {
    let mut ranked = Vec::new();
    for interface in interfaces.iter().filter(|one| one.role() != Role::HostLocal) {
        let role = interface.role();
        for is_ipv6 in [false, true] {
            let of_family = interface.addresses.iter().filter(|address| address.is_ipv6() == is_ipv6).enumerate();
            ranked.extend(of_family.map(|(nth, address)| ((role >= Role::Internal, nth, role, is_ipv6), *address)));
        }
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(name: &str, mtu: u32, hosts: &[u8]) -> Interface {
        let addresses = hosts.iter().map(|host| IpAddr::from([192, 0, 2, *host])).collect();
        Interface { name: name.to_owned(), mtu, has_carrier: true, addresses, ..Interface::default() }
    }

    #[test]
    fn each_better_candidate_takes_over_the_mtu() {
        let mut host = vec![interface("docker0", 9000, &[1]), interface("unused", 9000, &[])];
        assert_eq!(mtu(&host), None);
        for better in [
            Interface { is_tunnel: true, ..interface("tailscale0", 1280, &[2]) },
            Interface { is_internal: true, ..interface("br0", 1450, &[3]) },
            interface("eth3", 1300, &[4]),
            interface("eth2", 4000, &[5]),
            Interface { default_route: Some((false, 50)), is_tunnel: true, ..interface("vpn", 1420, &[6]) },
            Interface { default_route: Some((false, 600)), ..interface("backup", 1430, &[7]) },
            Interface { default_route: Some((false, 100)), ..interface("unnumbered", 1500, &[]) },
            Interface { is_configured: true, ..interface("eth1", 9000, &[8]) },
        ] {
            host.push(better.clone());
            assert_eq!(mtu(&host), Some(better.mtu), "{}", better.name);
        }
    }

    #[test]
    fn primary_addresses_come_first_and_container_bridges_are_omitted() {
        let host = [
            interface("docker0", 1500, &[8]),
            interface("br-0123456789ab", 1500, &[9]),
            Interface { is_internal: true, ..interface("br-lan", 1500, &[5]) },
            interface("eth1", 1500, &[2]),
            Interface { default_route: Some((false, 0)), is_internal: true, ..interface("br0", 1500, &[1, 3, 4]) },
        ];
        assert_eq!(addresses(&host), interface("expected", 0, &[1, 2, 3, 4, 5]).addresses);
    }
}
