//! The rules in a container's namespace that send its DNS queries to the driver.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::nat;

/// Docker's embedded DNS server.
pub(super) const DOCKER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);

/// Where the driver listens.
pub(super) const LISTENER: Ipv4Addr = Ipv4Addr::new(127, 0, 67, 11);

/// The source of the driver's own queries to Docker.
pub(super) const FORWARDER: Ipv4Addr = Ipv4Addr::new(127, 0, 67, 12);

/// How long queries wait for a driver that has ended. It covers a restart.
const GRACE_S: u32 = 8;

/// Installs the rules, ahead of Docker's own at priority -100.
///
/// They outlast the driver, so they watch for the errors with which the kernel answers at a closed port. At first they drop
/// these, and clients retry. After [`GRACE_S`] they leave all queries to Docker, which still resolves local and outside names.
pub(super) fn install(udp_port: u16, tcp_port: u16) -> meshwork_sys::Result<()> {
    let docker = DOCKER.ip();
    nat::replace(&format!(
        "set ended {{ type ipv4_addr; size 8; flags dynamic; }}
        set awaited {{ type ipv4_addr; size 8; flags dynamic, timeout; timeout {GRACE_S}s; }}
        chain to_driver {{
            udp dport 53 dnat to {LISTENER}:{udp_port}
            tcp dport 53 dnat to {LISTENER}:{tcp_port}
        }}
        chain queries {{
            type nat hook output priority -101;
            ip daddr != {docker} return
            ip saddr {FORWARDER} return
            ip daddr != @ended goto to_driver
            ip daddr @awaited goto to_driver
        }}
        chain refused {{
            ct original ip daddr != @ended add @awaited {{ ct original ip daddr }} add @ended {{ ct original ip daddr }}
            ct original ip daddr @awaited drop
        }}
        chain errors {{
            type filter hook output priority -150;
            ip saddr {LISTENER} ct status dnat icmp type destination-unreachable goto refused
            ip saddr {LISTENER} ct status dnat tcp flags & rst == rst tcp sequence 0 goto refused
        }}"
    ))?;
    nat::reset_udp_flows(|destination| destination == DOCKER)
}

pub(super) fn remove() -> meshwork_sys::Result<()> {
    nat::remove()?;
    nat::reset_udp_flows(|destination| destination == DOCKER)
}
