//! The TCP fallback in the API and in status reasons.

use std::net::SocketAddr;
use std::time::Instant;

use meshwork_api::fault::{Fault, code};
use meshwork_api::model::{Connection, ConnectionState, Direction, Path, TcpConnection, TcpFallback};
use meshwork_credentials::address::is_private;
use meshwork_identity::MAX_MEMBERS;
use meshwork_tunnel::is_stream_address;
use meshwork_wire::PeerId;

use super::Fallback;
use super::planner::Key;
use super::worker::Worker;
use crate::membership::Mesh;
use crate::observe::age;

impl Fallback {
    pub(crate) fn report(&self, mesh: &Mesh) -> TcpFallback {
        let mut report = TcpFallback::default();
        report.listen = self.config.listen;
        report.proxy = self.config.proxy.as_ref().map(|proxy| proxy.address().to_string());
        let live = std::iter::once(mesh.me()).chain(self.listeners.others(mesh).filter(|peer| mesh.is_alive(*peer)));
        // Each member's first address, and its first public one if that differs.
        for targets in live.map(|peer| self.listeners.targets(peer)) {
            let texts = || targets.iter().map(ToString::to_string);
            report.listeners.extend(texts().take(1).filter(|text| is_private(text)));
            report.listeners.extend(texts().find(|text| !is_private(text)));
        }
        report.listeners.sort_by_key(|text| is_private(text));
        report.listeners.truncate(MAX_MEMBERS);
        for stream in self.streams.all() {
            report.connections.push(TcpConnection::new(mesh.peer_name(stream.peer), stream.remote, stream.direction));
        }
        (report.sent_bytes, report.received_bytes) = self.streams.traffic();
        report.rejected = self.worker.as_ref().map_or(0, Worker::rejected);
        report
    }

    /// The address to show instead of a virtual one. `None` if its connection is down.
    pub(crate) fn real_address(&self, address: SocketAddr) -> Option<SocketAddr> {
        if is_stream_address(address) { self.streams.remote(address) } else { Some(address) }
    }

    /// Gives paths over TCP their real addresses, and returns their peers.
    pub(crate) fn resolve_paths(&self, paths: &mut [Path]) -> Vec<PeerId> {
        let over_tcp = paths.iter().filter(|path| path.endpoint.is_some_and(is_stream_address));
        let peers = over_tcp.map(|path| path.peer).collect();
        for path in paths {
            path.endpoint = path.endpoint.and_then(|address| self.real_address(address));
            path.ways.retain_mut(|candidate| {
                self.real_address(candidate.endpoint).inspect(|address| candidate.endpoint = *address).is_some()
            });
        }
        peers
    }

    /// The attempts that have failed.
    pub(crate) fn failed_connections(&self, now: Instant, mesh: &Mesh) -> Vec<Connection> {
        let failed = self.planner.attempts().filter_map(|(key, attempt)| {
            let target = match key {
                Key::Target(target) => target,
                Key::Member(peer) => self.listeners.targets(*peer).first()?,
            };
            Some(Connection {
                reason: attempt.error.clone()?,
                peer: key.member(),
                nickname: key.member().map(|peer| mesh.nickname(peer)).unwrap_or_default(),
                address: format!("tcp://{target}"),
                direction: Direction::Outbound,
                state: if attempt.next.is_some() { ConnectionState::Retrying } else { ConnectionState::Connecting },
                age_s: age(now, attempt.since),
                rtt_us: None,
                retry_in_s: attempt.next.map(|next| age(next, now)),
                targets: Vec::new(),
            })
        });
        failed.collect()
    }

    /// Why the listener does not work and, on a node without links, why TCP does not either.
    pub(crate) fn faults(&self, has_links: bool) -> impl Iterator<Item = Fault> {
        let error = self.planner.attempts().find_map(|(_, attempt)| attempt.error.as_ref()).filter(|_| !has_links);
        let errors =
            error.map(|error| format!("the TCP fallback failed: {error}")).into_iter().chain(self.fault.clone());
        errors.map(|error| Fault::from_error(code::TCP_FALLBACK_FAILED, error))
    }
}
