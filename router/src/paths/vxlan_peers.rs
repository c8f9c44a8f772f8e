//! Decides which peers use unencrypted VXLAN (sans-I/O). The peers' records give the candidate addresses, and replies to
//! probes validate them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use meshwork_api::event::EventKind;
use meshwork_gossip::MemberState;
use meshwork_identity::Secrets;
use meshwork_tunnel::{PathState, PathStatus};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Encryption, VxlanSettings};

use super::probe_socket::OutgoingProbe;
use super::vxlan::forced::ForcedEncryption;
use super::vxlan::mac_of;
use super::vxlan::paths::{PeerLiveness, ProbeRequest, VxlanPaths, VxlanStatus};
use super::vxlan::probe::{Probe, ProbeKeys};
use super::vxlan::rule::{Side, allowed};
use crate::config::Config;
use crate::datapath::kernel::vxlan::{Inherited, VxlanConfig, VxlanPeer};
use crate::ipam::allocator::View;
use crate::ipam::first_v4;
use crate::ipam::owners::prefixes_of;
use crate::membership::{MAX_ENDPOINTS, Mesh};
use crate::peering::links::Links;

/// How long the previous process's paths are kept for peers that are still unknown. Rejoining takes a second or two, but if
/// the other daemons are down, the kernel keeps forwarding while the operator repairs them.
pub(super) const INHERITED_TIMEOUT: Duration = Duration::from_secs(300);

/// Two nodes do not leave VXLAN at the same moment, so packets are still accepted, but not sent, for this long.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(3);

pub(crate) enum Output {
    /// The desired kernel state changed.
    Changed,
    /// A path may have failed: open and probe the encrypted one.
    CheckTunnel(PeerId),
    Send(OutgoingProbe),
}

/// What this node publishes about VXLAN. `host` holds its underlay addresses.
pub(crate) fn local_terms(config: &Config, host: &[IpAddr]) -> VxlanSettings {
    if config.encryption == Encryption::Required {
        return VxlanSettings::default();
    }
    let addresses = host.iter().take(MAX_ENDPOINTS).copied().collect();
    VxlanSettings { port: config.vxlan_port, addresses, trusted: config.trusted.clone() }
}

/// Whether this node's own settings allow unencrypted traffic with an underlay address.
pub(super) fn allows_unencrypted(config: &Config, remote: IpAddr) -> bool {
    match config.encryption {
        Encryption::Required => false,
        Encryption::Trusted => config.trusted.iter().any(|subnet| subnet.contains(&remote)),
        Encryption::Off => true,
    }
}

pub(crate) struct VxlanPeers {
    paths: VxlanPaths,
    keys: ProbeKeys,
    /// The (local, remote) addresses between which VXLAN is allowed.
    pairs: BTreeSet<(IpAddr, IpAddr)>,
    /// The previous process's peers, by MAC address.
    inherited: BTreeMap<[u8; 6], Inherited>,
    inherited_until: Instant,
    /// Remote addresses in their [`GRACE_PERIOD`].
    draining: BTreeSet<IpAddr>,
    draining_until: Instant,
    forced: ForcedEncryption,
    outputs: VecDeque<Output>,
}

impl VxlanPeers {
    /// Keeps the `inherited` paths that the local configuration still allows.
    pub(crate) fn new(now: Instant, mesh: &Mesh, mut inherited: BTreeMap<[u8; 6], Inherited>) -> Self {
        let draining = inherited.values().map(|path| path.remote).collect();
        inherited.retain(|_, path| allows_unencrypted(mesh.config(), path.remote));
        Self {
            paths: VxlanPaths::default(),
            keys: ProbeKeys::new(mesh.trust().secrets()),
            pairs: BTreeSet::new(),
            inherited_until: if inherited.is_empty() { now } else { now + INHERITED_TIMEOUT },
            inherited,
            draining,
            draining_until: now + GRACE_PERIOD,
            forced: ForcedEncryption::default(),
            outputs: VecDeque::new(),
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front().or_else(|| self.paths.take_changed().then_some(Output::Changed))
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let inherited = Some(self.inherited_until).filter(|until| *until > now);
        let draining = Some(self.draining_until).filter(|_| !self.draining.is_empty());
        [self.paths.poll_timeout(), self.forced.poll_timeout(), inherited, draining].into_iter().flatten().min()
    }

    pub(crate) fn set_secrets(&mut self, secrets: &Secrets) {
        self.keys = ProbeKeys::new(secrets);
    }

    pub(crate) fn set_busy(&mut self, busy: bool) {
        self.paths.set_busy(busy);
    }

    pub(crate) fn force_encryption(&mut self, now: Instant, mesh: &Mesh, peer: PeerId, force: bool) {
        if force {
            mesh.peer_event(peer, EventKind::Sealed { peer }, "the operator forced encryption for this peer");
            self.forced.seal(peer, now);
        } else {
            mesh.peer_event(peer, EventKind::Unsealed { peer }, "encryption follows the settings of both nodes again");
            self.forced.release(peer);
            self.outputs.push_back(Output::Changed);
        }
    }

    /// Recomputes with which peers VXLAN is allowed.
    pub(crate) fn configure(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        view: &View,
        links: &Links,
        host: &[IpAddr],
        mtu: u32,
    ) {
        let ours = Side { encryption: mesh.config().encryption, terms: &local_terms(mesh.config(), host) };
        let (mut wanted, before) = (BTreeMap::new(), std::mem::take(&mut self.pairs));
        // Includes dead peers: the kernels keep forwarding while the daemons are down.
        for (peer, record) in mesh.active().filter_map(|member| Some((member.id, mesh.record(member.id)?))) {
            let mut candidates = Vec::new();
            for (local, remote) in allowed(ours, Side { encryption: record.encryption, terms: &record.clear }) {
                self.pairs.insert((local, remote));
                if !candidates.contains(&remote) {
                    candidates.push(remote);
                }
            }
            // The control link's address goes first, because it is known to work.
            let linked = links.address(peer).map(|address| address.ip().to_canonical());
            candidates.sort_by_key(|address| Some(*address) != linked);
            wanted.extend((!candidates.is_empty()).then_some((peer, candidates)));
        }
        for (_, remote) in before.difference(&self.pairs) {
            self.draining.insert(*remote);
            self.draining_until = now + GRACE_PERIOD;
        }
        // An inherited path is obsolete once VXLAN is disallowed or the peer's gateway is known again.
        let inherited = self.inherited.clone();
        for &peer in mesh.records().keys().filter(|peer| inherited.contains_key(&mac_of(**peer))) {
            if !wanted.contains_key(&peer) || gateway4(mesh, view, peer).is_some() {
                self.inherited.remove(&mac_of(peer));
            }
        }
        self.paths.configure(wanted, mtu, |peer| inherited.get(&mac_of(peer)).map(|path| path.remote), now);
    }

    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        links: &Links,
        tunnel: impl Fn(PeerId) -> Option<PathStatus>,
    ) {
        self.paths.handle_timeout(now, crate::support::random::number, |peer| PeerLiveness {
            heard: tunnel(peer).and_then(|path| path.heard).max(links.last_received(peer)),
            alive: mesh.is_alive(peer),
            // A detour needs a third node.
            has_detour: mesh.active().filter(|member| member.state == MemberState::Alive).nth(1).is_some(),
        });
        self.outputs.extend(std::iter::from_fn(|| self.paths.poll_doubt()).map(Output::CheckTunnel));
        while let Some(ProbeRequest { to, token, size }) = self.paths.poll_question() {
            self.send(Probe { answer: false, from: mesh.me(), to, token }, usize::try_from(size).unwrap_or_default());
        }
        let has_session = |peer| tunnel(peer).is_some_and(|path| path.state == PathState::Established);
        let mut changed = self.forced.handle_timeout(now, has_session);
        changed |= now >= self.inherited_until && !std::mem::take(&mut self.inherited).is_empty();
        changed |= now >= self.draining_until && !std::mem::take(&mut self.draining).is_empty();
        self.outputs.extend(changed.then_some(Output::Changed));
    }

    pub(crate) fn handle_frame(&mut self, now: Instant, me: PeerId, payload: &[u8]) {
        match self.keys.open(payload).filter(|probe| probe.to == me && self.remote(probe.from).is_some()) {
            Some(Probe { answer: true, from, token, .. }) => self.paths.handle_answer(from, token, now),
            Some(Probe { from, token, .. }) => self.send(Probe { answer: true, from: me, to: from, token }, 0),
            None => {}
        }
    }

    fn send(&mut self, probe: Probe, length: usize) {
        if let Some(remote) = self.remote(probe.to) {
            let payload = self.keys.seal(&probe, length);
            self.outputs.push_back(Output::Send(OutgoingProbe { from: probe.from, to: probe.to, remote, payload }));
        }
    }

    fn remote(&self, peer: PeerId) -> Option<IpAddr> {
        let current = self.paths.standing(peer).map(|path| path.remote);
        current.or_else(|| self.inherited.get(&mac_of(peer)).map(|path| path.remote))
    }

    pub(crate) fn probe_now(&mut self, now: Instant, peer: PeerId) -> bool {
        self.paths.probe_now(peer, now)
    }

    pub(crate) fn last_probe(&self, peer: PeerId) -> Option<(Instant, Duration)> {
        self.paths.last_probe(peer)
    }

    /// Whether both nodes' settings allow VXLAN, and the operator has not forced encryption.
    pub(crate) fn is_allowed(&self, peer: PeerId) -> bool {
        self.paths.standing(peer).is_some() && !self.forced.is_sealed(peer)
    }

    /// Whether traffic to any peer must be encrypted. A removed one counts, because its replacement may have joined unseen.
    pub(super) fn has_encrypting_peer(&self, mesh: &Mesh) -> bool {
        mesh.records().values().any(|record| record.encryption == Encryption::Required)
            || mesh.active().any(|member| !self.is_allowed(member.id))
    }

    /// Why a peer must use the tunnel, even if another unencrypted path works.
    pub(super) fn needs_tunnel(&self, peer: PeerId) -> Option<&'static str> {
        let forced = self.forced.is_sealed(peer).then_some("the operator forced encryption");
        forced.or_else(|| self.paths.is_lossy(peer).then_some("the underlay loses too many packets"))
    }

    /// `None` if VXLAN is not allowed with the peer.
    pub(crate) fn status(&self, peer: PeerId) -> Option<VxlanStatus> {
        let mut status = self.paths.standing(peer)?;
        if self.forced.is_sealed(peer) {
            (status.proven, status.reason) = (false, "VXLAN is allowed, but the operator forced encryption".to_owned());
        }
        Some(status)
    }

    /// The desired kernel state; `None` if this node does not allow VXLAN.
    pub(crate) fn desired(&self, mesh: &Mesh, view: &View, host: &[IpAddr]) -> Option<VxlanConfig> {
        if mesh.config().encryption == Encryption::Required && self.draining.is_empty() {
            return None;
        }
        let peers = mesh.active().map(|member| member.id).filter_map(|id| {
            let mac = mac_of(id);
            if mesh.record(id).is_none() {
                return Some((id, VxlanPeer::inherited(mac, *self.inherited.get(&mac)?)));
            }
            let VxlanStatus { remote, proven, .. } = self.status(id)?;
            Some((id, VxlanPeer { remote, mac, gateway4: gateway4(mesh, view, id), proven }))
        });
        let old = self.inherited.values().map(|path| &path.remote).chain(&self.draining).flat_map(|&remote| {
            host.iter().filter(move |local| local.is_ipv4() == remote.is_ipv4()).map(move |local| (*local, remote))
        });
        // Peers with the same MAC address would get each other's packets, so only the first uses VXLAN.
        let mut macs = BTreeSet::new();
        Some(VxlanConfig {
            port: mesh.config().vxlan_port,
            mac: mac_of(mesh.me()),
            pairs: self.pairs.iter().copied().chain(old).collect(),
            peers: peers.filter(|(_, peer)| macs.insert(peer.mac)).collect(),
            inherited: self.inherited.clone(),
        })
    }
}

/// A peer's overlay address, if the peer owns it.
fn gateway4(mesh: &Mesh, view: &View, peer: PeerId) -> Option<Ipv4Addr> {
    let address = first_v4(&mesh.record(peer)?.overlay)?;
    prefixes_of(mesh, view, peer).iter().any(|prefix| prefix.contains(&IpAddr::V4(address))).then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, host_address, ring};

    #[test]
    fn vxlan_needs_the_consent_of_both_sides_and_a_reply() {
        let (off, host, links, view) = (["--encryption", "off"], [host_address(1)], Links::default(), ring(&[]));
        let mut net = Fixture::new(&off);
        let (answering, silent, _strict) = (net.join(2, &off), net.join(3, &off), net.join(4, &[]));
        let mut vxlan = VxlanPeers::new(net.now, &net.mesh, BTreeMap::new());
        vxlan.configure(net.now, &net.mesh, &view, &links, &host, 1400);
        for now in (0..100).map(|step| net.now + Duration::from_millis(50) * step) {
            vxlan.handle_timeout(now, &net.mesh, &links, |_| None);
            while let Some(output) = vxlan.poll_output() {
                if let Output::Send(sent) = output
                    && sent.to == answering
                {
                    let token = vxlan.keys.open(&sent.payload).unwrap().token;
                    let reply = vxlan.keys.seal(&Probe { answer: true, from: sent.to, to: sent.from, token }, 0);
                    vxlan.handle_frame(now, sent.from, &reply);
                }
            }
        }
        let peers = vxlan.desired(&net.mesh, &view, &host).unwrap().peers;
        assert_eq!((peers.len(), peers[&answering].proven, peers[&silent].proven), (2, true, false));
    }
}
