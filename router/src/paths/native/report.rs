//! Native routing in `status` and `paths`, and for diagnostics.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};
use meshwork_api::model::{self, NativePeer, NativeSummary, PathKind};
use meshwork_wire::PeerId;

use super::path::{Path, Side};
use super::{NativeRouting, Peer};
use crate::datapath::kernel::native::NativeFlow;
use crate::paths::vxlan_peers::VxlanPeers;

/// Blocks that a reason names.
const MAX_NAMED: usize = 4;

impl NativeRouting {
    pub(crate) fn fault(&self) -> Option<Fault> {
        self.failure.as_ref().map(|error| {
            Fault::new(code::NATIVE_ROUTING_FAILED, format!("native routing cannot receive probes: {error}"))
                .with_remedy("load the kernel module nfnetlink_log and restart meshd")
        })
    }

    /// Whether both nodes' settings allow native routing, and the operator has not forced encryption.
    pub(crate) fn is_allowed(&self, vxlan: &VxlanPeers, peer: PeerId) -> bool {
        self.peers.contains_key(&peer) && vxlan.is_allowed(peer)
    }

    /// Whether the kernel has native routes to the peer.
    pub(super) fn is_routed(&self, peer: PeerId) -> bool {
        self.feedback.lock().remotes.contains_key(&peer)
    }

    /// The send time and RTT of the last answered probe, if the peer is routed natively.
    pub(crate) fn last_probe(&self, peer: PeerId) -> Option<(Instant, Duration)> {
        self.peers.get(&peer).filter(|_| self.is_routed(peer))?.paths.iter().filter_map(Path::sample).max()
    }

    /// For the encryption self-test: a local pod address, and an address of the peer to which it has a native route.
    pub(crate) fn test_addresses(&self, peer: PeerId) -> [Option<Ipv4Addr>; 2] {
        let path = self.peers.get(&peer).filter(|_| self.is_routed(peer)).map(|peer| &peer.paths[0]);
        let [local, remote] = [Side::Local, Side::Remote].map(|side| Some(path?.blocks(side, true).next()?.last));
        // Towards other peers, a source that consults the native tables shows whether they leak.
        let any = || Some(self.peers.values().find_map(|peer| peer.paths[0].blocks(Side::Local, true).next())?.last);
        [local.or_else(any), remote].map(|address| match address? {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        })
    }

    /// One flow for each interface and family that carries native traffic.
    pub(crate) fn flows(&self) -> Vec<NativeFlow> {
        let routed = self.peers.iter().filter(|(id, _)| self.is_routed(**id));
        let flows = routed.flat_map(|(_, peer)| &peer.paths).filter_map(|path| {
            let address = |side| path.blocks(side, true).next().map(|block| block.last);
            let (source, destination) = (address(Side::Local)?, address(Side::Remote)?);
            let interface = path.link()?.interface;
            Some(((interface, source.is_ipv6()), NativeFlow { interface, source, destination }))
        });
        flows.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    pub(crate) fn summary(&self) -> Option<NativeSummary> {
        let routed = self.feedback.lock().remotes.len();
        self.is_enabled().then_some(NativeSummary { eligible: self.peers.len(), routed })
    }

    pub(crate) fn report(&self) -> Option<model::NativeRouting> {
        let installed = self.feedback.lock();
        let peers = self.peers.iter().map(|(id, peer)| {
            let remotes = installed.remotes.get(id).map_or(&[][..], Vec::as_slice);
            let in_use =
                peer.paths.iter().filter(|path| path.link().is_some_and(|link| remotes.contains(&link.remote)));
            let routed =
                Vec::from_iter(in_use.flat_map(|path| path.blocks(Side::Remote, true)).map(|block| block.prefix));
            let encapsulated = peer.terms.blocks.iter().copied().filter(|prefix| !routed.contains(prefix)).collect();
            NativePeer { peer: *id, routed, encapsulated }
        });
        self.is_enabled().then(|| model::NativeRouting {
            peers: peers.collect(),
            sent_bytes: installed.sent_bytes,
            received_bytes: installed.received_bytes,
            failovers: self.failovers,
        })
    }

    /// Replaces the paths that the kernel routes natively, and adds to the others why it does not.
    pub(crate) fn describe(&self, vxlan: &VxlanPeers, paths: &mut [model::Path]) {
        for path in paths.iter_mut().filter(|_| self.is_enabled()) {
            let remote = self.feedback.lock().remotes.get(&path.peer).and_then(|remotes| remotes.iter().min().copied());
            match (self.peers.get(&path.peer), remote) {
                (peer, Some(remote)) => *path = self.native_path(peer, remote, path.clone()),
                (Some(peer), None) => {
                    let cause =
                        vxlan.needs_tunnel(path.peer).map_or_else(|| peer.obstacles().join("; "), str::to_owned);
                    let cause = if cause.is_empty() { "the kernel has not installed the routes" } else { &cause };
                    path.reason += &format!("; no native routing: {cause}");
                }
                (None, None) if vxlan.status(path.peer).is_some() => {
                    path.reason += "; no native routing: the peer does not set --native-routing";
                }
                (None, None) => {
                    path.reason +=
                        "; no native routing: --encryption or --trusted-subnet of either node requires encryption";
                }
            }
        }
    }

    fn native_path(&self, peer: Option<&Peer>, remote: IpAddr, overlay: model::Path) -> model::Path {
        let is_silent = peer.is_some_and(|peer| peer.paths.iter().any(Path::is_silent));
        let mut reason = match is_silent {
            true => {
                "native routing probes are unanswered; the kernel keeps forwarding if only the peer's daemon is down"
            }
            false => "both nodes allow native routing, and the underlay delivers pod addresses",
        }
        .to_owned();
        let obstacles = peer.map(Peer::obstacles).unwrap_or_default();
        if !obstacles.is_empty() {
            let other = if overlay.encrypted { "the tunnel" } else { "VXLAN" };
            reason += &format!("; some traffic uses {other}: {}", obstacles.join("; "));
        }
        model::Path {
            kind: PathKind::Vxlan,
            encrypted: false,
            up: true,
            endpoint: Some(SocketAddr::new(remote, 0)),
            via: Vec::new(),
            mtu: peer.map_or(overlay.mtu, |peer| peer.terms.mtu),
            rtt_us: self
                .last_probe(overlay.peer)
                .filter(|_| !is_silent)
                .and_then(|(_, rtt)| rtt.as_micros().try_into().ok()),
            jitter_us: None,
            loss: None,
            cipher: None,
            reason,
            handshake_age_s: None,
            ..overlay
        }
    }
}

impl Peer {
    /// Why blocks of either node are not validated.
    fn obstacles(&self) -> Vec<String> {
        let (mut obstacles, mut unanswered, mut validating) = (Vec::new(), Vec::new(), Vec::new());
        for path in &self.paths {
            // Without a working pair, the local blocks are down only for lack of a partner.
            let local =
                path.blocks(Side::Local, false).filter(|_| path.is_up()).map(|it| format!("from {}", it.prefix));
            let down = path.blocks(Side::Remote, false).map(|block| format!("to {}", block.prefix)).chain(local);
            if path.is_failing() { &mut unanswered } else { &mut validating }.extend(down);
        }
        if let Some(error) = self.send_errors.iter().flatten().next() {
            obstacles.push(format!("failed to send a probe: {error}; check this host's output chains, routes and MTU"));
        }
        if !unanswered.is_empty() {
            obstacles.push(format!(
                "probes {} get no reply; check the underlay's routes for pod prefixes, its source/destination check and MTU, \
                 and both hosts' firewalls",
                list(&unanswered)
            ));
        }
        obstacles
            .extend((!validating.is_empty()).then(|| format!("the route {} is being validated", list(&validating))));
        // Last, because many networks have or trust only one family.
        let unlinked = self.paths.iter().zip(["IPv4", "IPv6"]).filter(|(path, _)| path.link().is_none());
        obstacles.extend(unlinked.map(|(_, family)| format!("the nodes have no permitted {family} route")));
        obstacles
    }
}

fn list(items: &[String]) -> String {
    let named = items[..items.len().min(MAX_NAMED)].join(", ");
    if items.len() > MAX_NAMED { format!("{named} and {} more", items.len() - MAX_NAMED) } else { named }
}
