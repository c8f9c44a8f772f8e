//! Removes conntrack entries that pin UDP clients of a Service to an unusable backend.
//!
//! NAT is decided by a flow's first packet, and a UDP entry never expires while the client keeps sending. Entries are
//! judged against the desired backends alone, so flows from before a restart or a firewall flush are covered too.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use meshwork_sys::netlink::{TrackedConnection, delete_connections, tracked_connections};

use super::balancer::UDP;
use crate::services::addresses::{RANGE4, RANGE6};
use crate::services::{Frontend, Frontends};

/// Deletes stale entries. `before` is what the kernel translated until now, if that is known.
pub(super) fn remove_stale(before: Option<&Frontends>, now: &Frontends) -> meshwork_sys::Result<()> {
    // A conntrack dump is expensive on a busy node.
    if before.map_or(!now.are_any(), |before| udp_backends(before).eq(udp_backends(now))) {
        return Ok(());
    }
    let reachable = udp_backends(now).filter(|(.., is_reachable)| *is_reachable);
    let reachable: BTreeSet<_> = reachable.map(|(frontend, backend, _)| (frontend.port, backend)).collect();
    let is_stale = |frontend: Frontend, backend| {
        if !is_virtual(frontend.address) {
            return false;
        }
        let Some(preferred) = now.answering.get(&frontend) else { return true };
        // A backend that is no longer preferred keeps its clients. It is still listed under its cluster's address.
        !preferred.contains(&backend) && !reachable.contains(&(frontend.port, backend))
    };
    remove(is_stale).map(drop)
}

/// Deletes the UDP flows whose frontend and backend match `is_stale`, and returns their number.
pub(crate) fn remove(is_stale: impl Fn(Frontend, SocketAddr) -> bool) -> meshwork_sys::Result<usize> {
    let stale =
        tracked_connections(|connection| udp_flow(connection).is_some_and(|(to, backend)| is_stale(to, backend)))?;
    delete_connections(&stale).map(|()| stale.len())
}

/// Each backend of each UDP frontend, and whether its node is reachable.
fn udp_backends(frontends: &Frontends) -> impl Iterator<Item = (Frontend, SocketAddr, bool)> {
    let udp = frontends.answering.iter().filter(|(frontend, _)| frontend.protocol == UDP);
    udp.flat_map(|(frontend, backends)| {
        backends.iter().map(|backend| (*frontend, *backend, !frontends.silent.contains(backend)))
    })
}

/// Frontend and backend of a UDP flow. They are equal if the flow began without the NAT rules.
fn udp_flow(connection: &TrackedConnection) -> Option<(Frontend, SocketAddr)> {
    let (_, backend_port) = connection.ports.filter(|_| connection.protocol == UDP)?;
    let destination = connection.original_destination()?;
    let frontend = Frontend { address: destination.ip(), protocol: UDP, port: destination.port() };
    Some((frontend, SocketAddr::new(connection.to, backend_port)))
}

fn is_virtual(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => RANGE4.contains(&address),
        IpAddr::V6(address) => RANGE6.contains(&address),
    }
}
