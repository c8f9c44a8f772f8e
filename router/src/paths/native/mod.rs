//! Native routing: pod packets cross the underlay without encapsulation.
//!
//! - [`record`]: the gossip entry with which a node opts in
//! - [`underlay`], [`terms`]: which peers are eligible, and through which next hops
//! - [`path`]: validation and failure detection for each block (sans-I/O)
//! - [`probe`], [`socket`]: the format and transport of probes
//! - [`report`]: the state in the API
//!
//! Invariant: a packet is routed natively only if both nodes' signed records allow it, and probes have validated the blocks of its
//! source and of its destination.

pub(crate) mod fuzzing;
mod path;
mod probe;
mod record;
mod report;
mod socket;
mod terms;
mod underlay;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_identity::Secrets;
use meshwork_sys::netlink::{LoggedPacket, Netlink};
use meshwork_wire::PeerId;
use meshwork_wire::record::Ranges;
use serde::{Deserialize, Serialize};

use self::path::{Block, Path, Request, Side};
use self::probe::NativeProbe;
use self::record::NativeRecord;
pub(crate) use self::record::NativeRecords;
use self::socket::{LogError, ProbeLog};
pub(crate) use self::terms::Inputs;
use self::terms::Terms;
use self::underlay::Underlay;
use super::vxlan::paths::PeerLiveness;
use super::vxlan::probe::{Probe, ProbeKeys};
use super::vxlan::rule;
use super::vxlan_peers::{GRACE_PERIOD, INHERITED_TIMEOUT, VxlanPeers, allows_unencrypted, local_terms};
use crate::config::Config;
use crate::datapath::kernel::native::{Admission, Feedback, NativePath, NativeTraffic, routing};
use crate::membership::{MAX_ENDPOINTS, Mesh, OwnedStore, StoreWriter};
use crate::support::runtime_files;

/// Timers that expire this close together share one turn of the event loop.
const TIMER_RESOLUTION: Duration = Duration::from_millis(20);

/// Enough for thousands of peers with all their blocks.
const MAX_SAVED_BYTES: usize = 16 << 20;

impl OwnedStore for NativeRecords {
    type Writer = NativeRouting;
}

struct Peer {
    terms: Terms,
    /// IPv4 and IPv6.
    paths: [Path; 2],
    /// Whether `terms` come from the previous process.
    is_inherited: bool,
    /// Whether the guard blocks native packets to the peer. It follows the removal of the routes, so that none is lost.
    is_blocked: bool,
    /// Why the latest probe of each path could not be sent.
    send_errors: [Option<io::Error>; 2],
}

/// What the next process needs in order to keep the routes until it knows the peers again.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Saved {
    own_blocks: Vec<IpNet>,
    /// With the validated blocks of both nodes. The links in use come first.
    peers: Vec<(PeerId, Terms, Vec<IpNet>)>,
}

/// What the event loop must do after [`NativeRouting::handle_timeout`].
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) has_changed: bool,
    pub(crate) needs_configuring: bool,
    /// Peers to probe through the tunnel, which shows whether their daemon is running.
    pub(crate) suspects: Vec<PeerId>,
}

pub(crate) struct NativeRouting {
    me: PeerId,
    keys: ProbeKeys,
    /// `None` while native routing is off or has failed.
    log: Option<ProbeLog>,
    failure: Option<LogError>,
    underlay: Underlay,
    own_blocks: Vec<IpNet>,
    published: Option<NativeRecord>,
    peers: BTreeMap<PeerId, Peer>,
    /// The previous process's validated blocks, until the first [`Self::configure`].
    inherited_blocks: BTreeMap<PeerId, Vec<IpNet>>,
    inherited_until: Option<Instant>,
    /// Former peers, whose packets are still accepted because they learn of the change later.
    draining: BTreeMap<PeerId, (Admission, Instant)>,
    next_probe: Option<Instant>,
    failovers: u64,
    feedback: Feedback,
    /// Whether the kernel may have objects for native routing.
    has_objects: bool,
    file: PathBuf,
    saved: Saved,
}

impl NativeRouting {
    /// Adopts the previous process's paths, as far as the settings still allow them.
    pub(crate) fn start(now: Instant, mesh: &Mesh, is_wanted: bool, netlink: &mut Netlink) -> Self {
        let (config, file) = (mesh.config(), runtime_files::beside(&mesh.config().socket, "native"));
        let saved: Saved = runtime_files::read(&file, MAX_SAVED_BYTES).unwrap_or_default();
        let (log, failure) = match is_wanted.then(ProbeLog::open).transpose() {
            Ok(log) => (log, None),
            Err(error) => (None, Some(error)),
        };
        let mut native = Self {
            me: mesh.me(),
            keys: ProbeKeys::new(mesh.trust().secrets()),
            log,
            failure,
            underlay: Underlay::default(),
            own_blocks: saved.own_blocks.clone(),
            published: None,
            peers: BTreeMap::new(),
            inherited_blocks: BTreeMap::new(),
            inherited_until: None,
            draining: BTreeMap::new(),
            next_probe: None,
            failovers: 0,
            feedback: Feedback::default(),
            has_objects: saved != Saved::default(),
            file,
            saved: Saved::default(),
        };
        // A file without routes may be out of date.
        let adopts = native.is_enabled() && routing::is_in_use(netlink).unwrap_or_default();
        for (id, terms, validated) in saved.peers.iter().cloned() {
            if adopts && terms.admission.links.iter().all(|link| allows_unencrypted(config, link.remote)) {
                native.peers.insert(id, Peer { is_inherited: true, ..Peer::new(terms) });
                native.inherited_blocks.insert(id, validated);
                native.inherited_until = Some(now + INHERITED_TIMEOUT);
            } else {
                native.draining.insert(id, (terms.admission, now + GRACE_PERIOD));
            }
        }
        native.saved = saved;
        native.reread_underlay(config, netlink);
        native
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.log.is_some()
    }

    pub(crate) fn set_secrets(&mut self, secrets: &Secrets) {
        self.keys = ProbeKeys::new(secrets);
    }

    /// Returns whether the host's routes to peers or its MAC addresses have changed.
    pub(crate) fn reread_underlay(&mut self, config: &Config, netlink: &mut Netlink) -> bool {
        let failed =
            |error: &meshwork_sys::Error| tracing::warn!(%error, "failed to read the next hops for native routing");
        self.is_enabled() && self.underlay.reread(netlink, config.vxlan_port).inspect_err(failed).unwrap_or_default()
    }

    /// Publishes this node's record, and recomputes the eligible peers and their blocks.
    pub(crate) fn configure(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        inputs: Inputs<'_>,
        netlink: &mut Netlink,
    ) {
        self.publish(now, mesh, inputs);
        let (config, mut eligible) = (mesh.config(), self.eligible(mesh, inputs, netlink));
        for (id, peer) in std::mem::take(&mut self.peers) {
            // After a restart, a peer's record can arrive before its blocks do.
            let is_unknown = eligible.get(&id).map_or(mesh.record(id).is_none(), |terms| {
                terms.node_addresses.len() < peer.terms.node_addresses.len()
            });
            if peer.is_inherited && is_unknown && mesh.is_active(id) && self.inherited_until.is_some() {
                eligible.remove(&id);
                self.peers.insert(id, peer);
            } else if let Some(terms) = eligible.remove(&id) {
                self.peers.insert(id, Peer { terms, is_inherited: false, ..peer });
            } else {
                self.draining.insert(id, (peer.terms.admission, now + GRACE_PERIOD));
            }
        }
        self.peers.extend(eligible.into_iter().map(|(id, terms)| (id, Peer::new(terms))));

        let holes = inputs.holes(self.me, &Ranges { v4: config.range4, v6: config.range6 });
        let own: Vec<Block> = self.own_blocks.iter().filter_map(|prefix| Block::new(*prefix, &holes)).collect();
        for (id, Peer { terms, paths, .. }) in &mut self.peers {
            let inherited = self.inherited_blocks.remove(id).unwrap_or_default();
            for (path, is_ipv4) in paths.iter_mut().zip([true, false]) {
                let links = terms.admission.links.iter().filter(|link| link.remote.is_ipv4() == is_ipv4).cloned();
                let links = Vec::from_iter(links);
                let local = own.iter().cloned().map(|block| (Side::Local, block));
                let blocks = local.chain(terms.blocks().map(|block| (Side::Remote, block)));
                let usable = blocks.filter(|(_, block)| block.prefix.addr().is_ipv4() == is_ipv4 && !links.is_empty());
                let usable = usable.collect();
                path.configure(now, links, usable, &inherited);
            }
        }
        self.next_probe = self.earliest_probe();
    }

    fn publish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, inputs: Inputs<'_>) {
        self.own_blocks = record::divide(&self.own_blocks, &inputs.owned(mesh, self.me));
        let addresses = inputs.addresses.iter().take(MAX_ENDPOINTS);
        let macs = addresses.filter_map(|address| Some((*address, self.underlay.mac(*address)?))).collect();
        let record = NativeRecord { macs, blocks: self.own_blocks.clone(), mtu: inputs.mtu };
        if self.published.as_ref() != Some(&record) {
            match mesh.put::<NativeRecords>(now, &(), &record) {
                Ok(()) => self.published = Some(record),
                Err(error) => tracing::warn!(%error, "failed to announce native routing; peers keep using the overlay"),
            }
        }
    }

    /// Includes dead peers, because the kernels keep forwarding while the daemons are down.
    fn eligible(&mut self, mesh: &Mesh, inputs: Inputs<'_>, netlink: &mut Netlink) -> BTreeMap<PeerId, Terms> {
        let config = mesh.config();
        let ours = rule::Side { encryption: config.encryption, terms: &local_terms(config, inputs.addresses) };
        let offers = mesh.active().filter_map(|member| {
            let (record, offer) = (mesh.record(member.id)?, mesh.gossip().get::<NativeRecords>(member.id, &())?);
            let pairs = rule::allowed(ours, rule::Side { encryption: record.encryption, terms: &record.clear });
            (!pairs.is_empty()).then_some(((member.id, record, offer), pairs))
        });
        let offers = Vec::from_iter(offers);
        let remotes = offers.iter().flat_map(|(_, pairs)| pairs).map(|(_, remote)| *remote);
        self.underlay.track(netlink, config.vxlan_port, remotes);
        let local = (mesh, inputs, &self.underlay);
        offers.into_iter().map(|(peer, pairs)| (peer.0, Terms::new(local, peer, &pairs))).collect()
    }

    fn earliest_probe(&self) -> Option<Instant> {
        self.peers.values().flat_map(|peer| &peer.paths).filter_map(Path::poll_timeout).min()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let draining = self.draining.values().map(|(_, until)| *until);
        draining.chain(self.next_probe).chain(self.inherited_until).min()
    }

    /// `heard` says when a peer last sent on a control link or through the tunnel.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        vxlan: &VxlanPeers,
        heard: impl Fn(PeerId) -> Option<Instant>,
    ) -> Outcome {
        let mut outcome = Outcome {
            has_changed: self.draining.extract_if(.., |_, (_, until)| *until <= now).count() > 0,
            needs_configuring: self.inherited_until.take_if(|until| *until <= now).is_some(),
            suspects: Vec::new(),
        };
        if self.next_probe.is_none_or(|due| due > now) {
            return outcome;
        }
        for (&id, peer) in &mut self.peers {
            // VXLAN works without the peer's daemon. The tunnel does not, so it is better only if that daemon is running.
            let has_vxlan = || vxlan.status(id).is_some_and(|status| status.proven);
            let liveness = || PeerLiveness { heard: heard(id), alive: mesh.is_alive(id), has_detour: false };
            let may_leave = |missed| has_vxlan() || liveness().blames_path(missed, now);
            let is_blocked = vxlan.needs_tunnel(id).is_some() && !self.feedback.lock().remotes.contains_key(&id);
            outcome.has_changed |= std::mem::replace(&mut peer.is_blocked, is_blocked) != is_blocked;
            for (path, send_error) in peer.paths.iter_mut().zip(&mut peer.send_errors) {
                let tick = path.handle_timeout(now, crate::support::random::number, may_leave);
                self.failovers += tick.failures;
                outcome.has_changed |= tick.failures > 0;
                outcome.suspects.extend((tick.is_suspect && !has_vxlan()).then_some(id));
                for Request { token, source, destination, .. } in tick.requests {
                    let probe = Probe { answer: false, from: self.me, to: id, token };
                    let packet = NativeProbe { probe, source, destination }.encode(&self.keys, peer.terms.mtu);
                    *send_error = path.link().zip(packet).and_then(|(link, packet)| socket::send(link, &packet).err());
                }
            }
        }
        self.next_probe = self.earliest_probe().map(|due| due.max(now + TIMER_RESOLUTION));
        outcome
    }

    /// Waits for probes. Cancel safe.
    pub(crate) async fn receive(&mut self) -> Vec<LoggedPacket> {
        let Some(log) = &mut self.log else { return std::future::pending().await };
        log.receive().await.unwrap_or_else(|error| {
            meshwork_supervisor::stopped("native routing probe reader", &error);
            (self.log, self.failure) = (None, Some(error));
            Vec::new()
        })
    }

    /// Returns whether the desired kernel state changed.
    pub(crate) fn handle_packets(&mut self, now: Instant, packets: &[LoggedPacket]) -> bool {
        let mut has_changed = false;
        for LoggedPacket { prefix: interface, packet } in packets {
            let received = NativeProbe::decode(&self.keys, packet).filter(|received| received.probe.to == self.me);
            let Some(NativeProbe { probe, source, destination }) = received else { continue };
            let Some(peer) = self.peers.get_mut(&probe.from) else { continue };
            let path = &mut peer.paths[usize::from(source.is_ipv6())];
            if probe.answer {
                has_changed |= path.handle_reply(now, probe.token);
                let due = path.poll_timeout().map(|due| due.max(now + TIMER_RESOLUTION));
                self.next_probe = self.next_probe.into_iter().chain(due).min();
            } else if path.connects(destination, source) {
                let probe = Probe { answer: true, from: self.me, to: probe.from, token: probe.token };
                let reply = NativeProbe { probe, source: destination, destination: source }.encode(&self.keys, 0);
                let link = interface.parse().ok().and_then(|interface| path.reply_link(interface));
                // This node's own probes report a failure to send.
                let _ = link.zip(reply).map(|(link, reply)| socket::send(link, &reply));
            }
        }
        has_changed
    }

    /// Sends a probe on a working native path. Returns whether there is one.
    pub(crate) fn probe_now(&mut self, now: Instant, peer: PeerId) -> bool {
        let is_routed = self.is_routed(peer);
        let mut paths = self.peers.get_mut(&peer).filter(|_| is_routed).into_iter().flat_map(|peer| &mut peer.paths);
        let is_due = paths.any(|path| path.probe_now(now));
        self.next_probe = is_due.then_some(now).or(self.next_probe);
        is_due
    }

    /// Saves the paths and returns the desired kernel state, which is `None` once native routing is off and has drained.
    pub(crate) fn flush(&mut self, vxlan: &VxlanPeers) -> Option<NativeTraffic> {
        if !self.is_enabled() && !self.has_objects {
            return None;
        }
        let admissions = |is_blocked: bool| {
            let peers = self.peers.iter();
            let peers =
                peers.filter(move |(id, peer)| (peer.is_blocked && vxlan.needs_tunnel(**id).is_some()) == is_blocked);
            peers.map(|(_, peer)| peer.terms.admission.clone())
        };
        let permitted = self.peers.iter().filter(|(id, _)| vxlan.needs_tunnel(**id).is_none());
        let traffic = NativeTraffic {
            admissions: admissions(false)
                .chain(self.draining.values().map(|(admission, _)| admission.clone()))
                .collect(),
            inbound_only: admissions(true).collect(),
            paths: permitted.flat_map(|(id, peer)| peer.desired(*id)).collect(),
            log_group: self.log.as_ref().map(|log| log.group),
            feedback: self.feedback.clone(),
        };
        self.has_objects = traffic.has_peers();
        self.save();
        (self.is_enabled() || self.has_objects).then_some(traffic)
    }

    fn save(&mut self) {
        let peers = self.peers.iter().map(|(id, peer)| {
            let mut terms = peer.terms.clone();
            terms.admission.links.sort_by_key(|link| !peer.paths.iter().any(|path| path.link() == Some(link)));
            let sides =
                peer.paths.iter().flat_map(|path| [Side::Local, Side::Remote].map(|side| path.blocks(side, true)));
            (*id, terms, sides.flatten().map(|block| block.prefix).collect())
        });
        let saved = Saved { own_blocks: self.own_blocks.clone(), peers: peers.collect() };
        let written = match self.log {
            None => runtime_files::remove(&self.file),
            Some(_) if saved == self.saved => return,
            Some(_) => runtime_files::replace(&self.file, &saved),
        };
        self.saved = saved;
        if let Err(error) = written {
            let path = self.file.display();
            tracing::warn!(%error, %path, "failed to save the native routes, so a restart can lose packets; make the directory writable");
        }
    }
}

impl Peer {
    fn new(terms: Terms) -> Self {
        Self { terms, paths: Default::default(), is_inherited: false, is_blocked: false, send_errors: [None, None] }
    }

    fn desired(&self, id: PeerId) -> impl Iterator<Item = NativePath> {
        self.paths.iter().filter(|path| path.is_up()).filter_map(move |path| {
            let is_routed =
                |address: &IpAddr| path.blocks(Side::Remote, true).any(|block| block.prefix.contains(address));
            Some(NativePath {
                peer: id,
                link: path.link()?.clone(),
                sources: path.blocks(Side::Local, true).map(|block| block.prefix).collect(),
                destinations: path.blocks(Side::Remote, true).flat_map(|block| block.parts.clone()).collect(),
                node_addresses: self.terms.node_addresses.iter().copied().filter(is_routed).collect(),
                mtu: self.terms.mtu,
            })
        })
    }
}
