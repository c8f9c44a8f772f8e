//! Establishes, replaces and closes control links, and carries gossip frames over them.

use std::collections::BTreeSet;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_api::event::EventKind;
use meshwork_api::fault::{Fault, code};
use meshwork_api::model::Connections;
use meshwork_gossip::neighbours::ConnectionRequest;
use meshwork_gossip::{Event, Gossip, MemberState};
use meshwork_identity::admission::Refused;
use meshwork_identity::{Identity, Secrets, Signature};
use meshwork_tunnel::is_stream_address;
use meshwork_wire::{Incarnation, PeerId};

use super::control::dialer::{TargetKey, TargetState};
use super::control::{ControlEndpoint, Evidence, LinkError, LinkEvent, LinkSender, Outgoing, Run, Tag};
use super::duplicates::{Message, PendingLinks};
use super::links::{Links, Verdict};
use super::neighbours::Neighbours;
use super::report;
use crate::config::Target;
use crate::membership::{LinkDriver, Mesh, Trust};
use crate::observe::log::truncated;
use crate::support::random::jitter;
use crate::support::runtime_files;

/// How long a peer that was admitted with a cluster secret may take to name its cluster.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// Event loop lag from which inbound handshakes are shed.
const SHED_LAG: Duration = Duration::from_millis(100);

/// Limits of the neighbour list that is left for the next process.
const MAX_SAVED_NEIGHBOURS: usize = 30;
const MAX_SAVED_BYTES: usize = 64 * MAX_SAVED_NEIGHBOURS;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// The link to a node changed, or a target turned out to lead to it.
    LinkChanged(PeerId),
    /// A peer rejected this node because its cluster is revoked, or accepted it again.
    OwnClusterRevoked(bool),
    /// An older process has this node's identity.
    IdentityInUse(SocketAddr),
    /// A younger process has this node's identity.
    CopySeen,
}

/// How a link is closed.
#[derive(Clone, Copy)]
enum Close {
    /// With this QUIC error code.
    Code(u32),
    /// Neither end needs it.
    Surplus,
}

pub(crate) struct Peering {
    control: ControlEndpoint,
    identity: Arc<Identity>,
    run: Run,
    links: Links,
    pending: PendingLinks,
    neighbours: Neighbours,
    neighbours_file: PathBuf,
    dropped_frames: u64,
    outputs: VecDeque<Output>,
}

impl Peering {
    pub(crate) fn new(now: Instant, mesh: &Mesh, control: ControlEndpoint, identity: Arc<Identity>, run: Run) -> Self {
        Self {
            control,
            identity,
            run,
            links: Links::default(),
            pending: PendingLinks::default(),
            neighbours: Neighbours::new(now, mesh),
            neighbours_file: runtime_files::beside(&mesh.config().socket, "links"),
            dropped_frames: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Dials the configured and the saved targets. The previous process's neighbours are dialled once, because they could
    /// take a second to notice that it is gone.
    pub(crate) fn start(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        saved: &[String],
        mut previous: Vec<(PeerId, SocketAddr)>,
    ) {
        let dialer = &mut self.neighbours.dialer;
        mesh.config().peers.iter().for_each(|target| dialer.connect(now, target.clone()));
        for text in saved {
            match Target::parse(text) {
                Ok(target) => dialer.connect(now, target),
                Err(error) => tracing::warn!(%error, "ignoring an invalid saved target"),
            }
        }
        if mesh.config().discovery {
            if previous.is_empty() {
                previous = runtime_files::read(&self.neighbours_file, MAX_SAVED_BYTES)
                    .unwrap_or_else(|| self.neighbours.worked.most_recent());
            }
            dialer.refer(now, previous.into_iter().map(|(peer, address)| (peer, vec![address])).collect());
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Instant {
        let next = self.neighbours.poll_timeout();
        self.pending.poll_timeout(now).map_or(next, |pending| pending.min(next))
    }

    /// Must run before gossip's timers, which would otherwise consider idle links silent.
    pub(crate) fn poll_activity(&mut self, now: Instant, gossip: &mut Gossip) {
        self.links.poll_activity(now, gossip);
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant, mesh: &mut LinkDriver<'_>) {
        self.neighbours.worked.save(now);
        self.control.set_overloaded(mesh.gossip().lag() >= SHED_LAG);
        for link in self.pending.take_unanswered(now, mesh.gossip()) {
            self.close(now, mesh, link.peer, "replaced by a new process with the same identity", Close::Code(0));
            self.establish(now, mesh, link);
        }
        let unidentified = self.links.iter().filter(|(peer, link)| {
            let has_cluster_secret = mesh.trust().secrets().limit(link.sender.key_id).is_some();
            has_cluster_secret && now > link.since + link.sender.allow(IDENTIFY_TIMEOUT) && mesh.record(*peer).is_none()
        });
        for peer in unidentified.map(|(peer, _)| peer).collect::<Vec<_>>() {
            self.close(now, mesh, peer, "the peer did not identify its cluster", Close::Code(0));
        }
    }

    pub(crate) fn handle_link_event(&mut self, now: Instant, mesh: &mut LinkDriver<'_>, event: LinkEvent) {
        match event {
            LinkEvent::Knock(request) => self.neighbours.handle_request(now, mesh, &self.links, request),
            LinkEvent::Up(link) => self.link_up(now, mesh, *link),
            LinkEvent::Frame(id, frame) => {
                if let Some(peer) = self.links.received(now, id)
                    && let Err(error) = mesh.gossip_mut().receive(now, peer, &frame)
                {
                    tracing::warn!(peer = mesh.label(peer), %error, "ignored an invalid gossip frame");
                }
            }
            LinkEvent::Down(id, error) => {
                if let LinkError::IdentityInUse(address) = error {
                    self.outputs.push_back(Output::IdentityInUse(address));
                }
                self.pending.closed(id);
                // A link that this node closed or replaced is no longer in the table.
                if let Some(peer) = self.links.peer_of(id) {
                    self.link_lost(now, mesh, peer, &error);
                }
            }
            LinkEvent::DialFailed(target, error) => self.dial_failed(now, mesh, &target, &error),
            LinkEvent::IdentityInUse(address) => self.outputs.push_back(Output::IdentityInUse(address)),
            LinkEvent::Copied(address) => self.copy_refused(mesh, address),
        }
    }

    pub(crate) fn handle_gossip_event(&mut self, now: Instant, mesh: &mut LinkDriver<'_>, event: &Event) {
        self.neighbours.handle_gossip_event(now, &self.links, event);
        if let Event::LinkSilent { peer } = event {
            self.link_lost(now, mesh, *peer, &LinkError::Silent);
        }
    }

    pub(crate) fn handle_message(&mut self, now: Instant, mesh: &mut LinkDriver<'_>, from: PeerId, payload: &[u8]) {
        match Message::decode(payload) {
            Ok(Message::Challenge(tag)) => {
                self.outputs.push_back(Output::CopySeen);
                let signature = self.run.sign_life(&self.identity, &tag);
                Message::Response { tag, run: self.run.number, signature }.send(now, mesh.gossip_mut(), from);
            }
            Ok(Message::Response { tag, run, signature }) => self.handle_response(now, mesh, from, tag, run, signature),
            Err(error) => tracing::warn!(peer = mesh.label(from), %error, "ignored an invalid identity message"),
        }
    }

    /// Closes the link to a peer that claims the wrong cluster. Call this only after its record changed or its link has
    /// synced; until then the record may be outdated.
    pub(crate) fn close_if_refused(&mut self, now: Instant, mesh: &mut LinkDriver<'_>, peer: PeerId) {
        let refusal = mesh.trust().refusal(peer).filter(|refusal| refusal.is_wrong_cluster());
        let Some((refusal, address)) = refusal.zip(self.links.address(peer)) else { return };
        let reason = refusal.reason();
        self.control.note_refused(address, reason.clone());
        self.close(now, mesh, peer, &reason, Close::Code(Refused::OtherCluster.code()));
        self.neighbours.dialer.unlinked(now, peer, &reason, jitter());
    }

    /// Replaces the secrets and closes the links whose secret is no longer accepted. A link to a member of a rotated keyring stays,
    /// because its identity is entitled to the new secret.
    pub(crate) fn set_secrets(&self, secrets: &Secrets, trust: &Trust) {
        self.control.set_secrets(secrets.clone());
        self.control.set_revoked(trust.revoked_identities().clone());
        for link in self.links.iter().map(|(_, link)| &link.sender).chain(self.pending.iter()) {
            if trust.is_revoked_identity(link.peer) {
                link.close(Refused::WrongSecret.code());
            } else if !self.control.accepts(link.key_id) && !trust.is_enrolled(link.peer) {
                link.close(if secrets.limit(link.key_id).is_some() { Refused::CutOff.code() } else { 0 });
            }
        }
    }

    /// Refuses the inbound links of other identities. Outbound ones stay, because they may bring the missing certificates.
    pub(crate) fn set_certified(&self, certified: Option<Arc<BTreeSet<PeerId>>>) {
        self.control.set_certified(certified);
        let inbound =
            self.links.iter().map(|(_, link)| &link.sender).chain(self.pending.iter()).filter(|it| it.target.is_none());
        inbound
            .filter(|it| !self.control.is_certified(it.peer, it.key_id))
            .for_each(|it| it.close(Refused::WrongSecret.code()));
    }

    pub(crate) fn set_incarnation(&mut self, incarnation: Incarnation) {
        self.run.incarnation = incarnation;
    }

    pub(crate) fn set_own_endpoints(&mut self, endpoints: Vec<SocketAddr>) {
        self.neighbours.set_own_endpoints(endpoints);
    }

    pub(crate) fn add_target(&mut self, now: Instant, mesh: &Mesh, target: Target) {
        let (name, key) = (truncated(&target.to_string()), TargetKey::Named(target.clone()));
        if self.neighbours.dialer.status().all(|known| known.key != key) {
            mesh.events().record(
                EventKind::TargetAdded { target: name.clone() },
                &name,
                "added by `meshctl peer connect`",
            );
        }
        self.neighbours.dialer.connect(now, target);
    }

    /// Returns whether the target existed.
    pub(crate) fn remove_target(&mut self, mesh: &Mesh, target: &Target) -> bool {
        let existed = self.neighbours.dialer.forget(target);
        if existed {
            let (name, reason) =
                (truncated(&target.to_string()), "removed by `meshctl peer forget`; an existing link stays");
            mesh.events().record(EventKind::TargetForgotten { target: name.clone() }, &name, reason);
        }
        existed
    }

    /// Adds a target for a connection to another mesh. Returns false if it exists already.
    pub(crate) fn start_dialling(&mut self, now: Instant, target: &Target) -> bool {
        let is_new = self.neighbours.dialer.state(&TargetKey::Named(target.clone())).is_none();
        if is_new {
            self.neighbours.dialer.connect(now, target.clone());
        }
        is_new
    }

    pub(crate) fn stop_dialling(&mut self, target: &Target) {
        self.neighbours.dialer.forget(target);
    }

    pub(crate) fn schedule_review(&mut self, now: Instant) {
        self.neighbours.schedule_review(now, &self.links);
    }

    /// The tunnel has found a direct path to a peer, so a control link may work too.
    pub(crate) fn direct_path_found(&mut self, now: Instant, peer: PeerId) {
        self.neighbours.retry(now, &self.links, peer);
    }

    /// Reviews the neighbour selection if that is due, and closes a surplus link.
    pub(crate) fn review(&mut self, now: Instant, mesh: &mut LinkDriver<'_>) {
        if let Some(peer) = self.neighbours.review(now, mesh, &self.links) {
            tracing::info!(peer = mesh.label(peer), "closed a control link that neither end needs");
            self.close(now, mesh, peer, "closed because both ends have enough other links", Close::Surplus);
        }
    }

    /// Rereads the endpoints of the selected neighbours.
    pub(crate) fn discover(&mut self, now: Instant, mesh: &Mesh) {
        self.neighbours.discover(now, mesh);
    }

    /// Starts the dials that are due and sends gossip's frames. A full queue drops the frame; anti-entropy repairs that.
    pub(crate) fn transmit(&mut self, now: Instant, mesh: &mut LinkDriver<'_>) {
        for (target, caller) in self.neighbours.poll_dials(now, mesh, &self.links) {
            self.control.dial(target, caller);
        }
        while let Some(transmit) = mesh.gossip_mut().poll_transmit() {
            let Some(link) = self.links.get(transmit.to) else { continue };
            if !link.sender.send(Outgoing { frame: transmit.frame, reliable: transmit.reliable }) {
                self.dropped_frames += 1;
            }
        }
    }

    pub(crate) async fn shut_down(&self) {
        self.links.iter().for_each(|(_, link)| link.sender.close(0));
        self.control.close().await;
    }

    fn link_up(&mut self, now: Instant, mesh: &mut LinkDriver<'_>, link: LinkSender) {
        let peer = link.peer;
        let is_uncertified = link.target.is_none() && !self.control.is_certified(peer, link.key_id);
        if mesh.trust().is_revoked_identity(peer) || !self.control.accepts(link.key_id) || is_uncertified {
            // The peer was revoked or the secrets changed during the handshake.
            link.close(0);
            if let Some(target) = &link.target {
                self.neighbours.dialer.failed(now, target, "the link's secret is no longer accepted", false, jitter());
            }
            return;
        }
        let has_other_process = mesh.gossip().member(peer).is_some_and(|known| {
            known.state == MemberState::Alive && known.incarnation.0 > 0 && known.incarnation != link.run.incarnation
        });
        match self.links.get(peer).map(|old| (old.compare(now, mesh.me(), &link), old.sender.rtt())) {
            // The other process's neighbours relay the challenge.
            None if has_other_process => self.pending.challenge(now, mesh.gossip_mut(), link, Duration::ZERO),
            None => self.establish(now, mesh, link),
            Some((Verdict::Replace, _)) => {
                self.close(now, mesh, peer, "replaced by another link to the same peer", Close::Code(0));
                self.establish(now, mesh, link);
            }
            Some((Verdict::Close, _)) => {
                tracing::debug!(peer = mesh.label(peer), "closing a duplicate link");
                self.neighbours.dialer.linked(now, link.target.as_ref(), peer);
                self.outputs.push_back(Output::LinkChanged(peer));
                link.close(0);
            }
            Some((Verdict::Challenge, rtt)) => self.pending.challenge(now, mesh.gossip_mut(), link, rtt),
        }
    }

    fn establish(&mut self, now: Instant, mesh: &mut LinkDriver<'_>, link: LinkSender) {
        let (peer, (address, shown)) = (link.peer, self.links.describe(&link));
        // Its challenge went to a process that no longer has the link. It will redial.
        if let Some(pending) = self.pending.take(peer) {
            pending.close(0);
        }
        let reason = match &link.target {
            None => format!("{shown}: dialled by the peer"),
            Some(_) if is_stream_address(link.address) => format!("{shown}: dialled by this node"),
            Some(target) => format!("{address}: dialled by this node (target {target})"),
        };
        mesh.peer_event(peer, EventKind::LinkUp { peer, address, direction: report::direction(&link) }, &reason);
        if mesh.record(peer).is_none_or(|record| record.cluster != mesh.config().cluster) {
            self.outputs.push_back(Output::OwnClusterRevoked(false));
        }
        tracing::info!(peer = mesh.label(peer), %address, direction = ?link.direction, "control link established");
        self.neighbours.dialer.linked(now, link.target.as_ref(), peer);
        self.neighbours.worked.linked(peer, link.address, link.target.is_some());
        mesh.gossip_mut().link_up(now, peer, link.key);
        mesh.gossip_mut().link_rtt(now, peer, link.min_rtt());
        mesh.gossip_mut().set_link_delay(peer, link.rtt());
        link.begin();
        self.links.insert(now, link, self.neighbours.peer_connected(peer));
        // Not rewritten when a link closes, so that an isolated node still has peers to dial after a restart.
        if let Err(error) = runtime_files::replace(&self.neighbours_file, &self.neighbour_addresses()) {
            tracing::debug!(%error, "failed to save the neighbour list; reconnecting after a restart may be slower");
        }
        self.outputs.push_back(Output::LinkChanged(peer));
        self.schedule_review(now);
    }

    fn close(&mut self, now: Instant, mesh: &mut LinkDriver<'_>, peer: PeerId, reason: &str, how: Close) {
        let Some(link) = self.links.remove(peer) else { return };
        let ((address, shown), direction) = (self.links.describe(&link), report::direction(&link));
        mesh.peer_event(peer, EventKind::LinkDown { peer, address, direction }, &format!("{shown}: {reason}"));
        match how {
            Close::Code(code) => {
                link.close(code);
                mesh.gossip_mut().link_down(now, peer);
            }
            Close::Surplus => {
                link.give_up();
                mesh.gossip_mut().link_given_up(now, peer);
            }
        }
        if self.links.is_empty() {
            self.neighbours.dialer.forsaken(now);
        }
        self.outputs.push_back(Output::LinkChanged(peer));
        self.schedule_review(now);
    }

    fn link_lost(&mut self, now: Instant, mesh: &mut LinkDriver<'_>, peer: PeerId, error: &LinkError) {
        tracing::info!(peer = mesh.label(peer), reason = %error, "control link lost");
        if let LinkError::Rejected(Refused::CutOff) = error {
            self.outputs.push_back(Output::OwnClusterRevoked(true));
        }
        let how = if matches!(error, LinkError::GivenUp) { Close::Surplus } else { Close::Code(0) };
        self.close(now, mesh, peer, &error.to_string(), how);
        match self.pending.take(peer) {
            Some(link) => self.establish(now, mesh, link),
            None => self.neighbours.dialer.unlinked(now + mesh.gossip().backoff(), peer, &error.to_string(), jitter()),
        }
    }

    fn dial_failed(&mut self, now: Instant, mesh: &Mesh, target: &TargetKey, error: &LinkError) {
        match error {
            LinkError::Refused(Refused::OwnIdentity) => {
                self.neighbours.dialer.ourselves(now, target);
                return self.outputs.push_back(Output::LinkChanged(mesh.me()));
            }
            LinkError::IdentityInUse(address) => self.outputs.push_back(Output::IdentityInUse(*address)),
            LinkError::Copied(address) => self.copy_refused(mesh, *address),
            LinkError::Rejected(Refused::CutOff) => self.outputs.push_back(Output::OwnClusterRevoked(true)),
            _ => {}
        }
        self.neighbours.dial_failed(now, mesh, &self.links, target, error);
    }

    fn handle_response(
        &mut self,
        now: Instant,
        mesh: &mut LinkDriver<'_>,
        peer: PeerId,
        tag: Tag,
        run: u64,
        signature: Signature,
    ) {
        let Some(link) = self.pending.get(peer).filter(|link| link.tag == tag) else { return };
        let original = match self.links.get(peer) {
            Some(known) if known.sender.run.number != run => return,
            Some(known) => known.sender.address,
            None => mesh.record(peer).and_then(|record| record.endpoints.first().copied()).unwrap_or(link.address),
        };
        let evidence = Evidence { run, address: original, signature };
        if !evidence.holds(link.key, &tag) {
            return;
        }
        let Some(link) = self.pending.take(peer) else { return };
        // The challenge was routed to the new process itself, so there is no other.
        if link.run.number == run {
            return self.establish(now, mesh, link);
        }
        let address = link.address;
        tracing::warn!(peer = mesh.label(peer), %address, %original, "refused a process with a duplicate identity");
        let reason = format!("{address}: duplicate identity; the process at {original} started earlier and is running");
        mesh.peer_event(peer, EventKind::CopyRefused { peer, address }, &reason);
        link.refuse(&evidence);
    }

    fn copy_refused(&mut self, mesh: &Mesh, address: SocketAddr) {
        tracing::warn!(%address, "refused a process that uses a copy of this node's state");
        self.outputs.push_back(Output::CopySeen);
        let reason = format!("{address}: runs with a copy of this node's state; this process started earlier");
        mesh.own_event(EventKind::CopyRefused { peer: mesh.me(), address }, &reason);
    }
}

/// For the TCP fallback.
impl Peering {
    /// Sets the remote address of each peer's TCP connection.
    pub(crate) fn set_streams(&mut self, streams: BTreeMap<PeerId, SocketAddr>) {
        self.outputs.extend(self.links.set_streams(streams).into_iter().map(Output::LinkChanged));
    }

    /// Dials once, even if there is a link. A link over TCP counts as configured, since few peers could replace it.
    pub(crate) fn dial_now(&self, peer: PeerId, address: SocketAddr, insists: bool) {
        let named = is_stream_address(address) || self.is_configured(peer);
        let request = ConnectionRequest { named, alone: self.links.is_empty(), insists };
        self.control.dial(TargetKey::Endpoint(peer, address), request);
    }

    /// A configured target answered over TCP as `peer`. It needs no dialling while that peer has a link.
    pub(crate) fn target_leads_to(&mut self, now: Instant, target: &Target, peer: PeerId) {
        let (key, dialer) = (TargetKey::Named(target.clone()), &mut self.neighbours.dialer);
        match dialer.state(&key) {
            None | Some(TargetState::Linked(_) | TargetState::Ourselves) => return,
            Some(_) if peer == self.identity.peer_id() => dialer.ourselves(now, &key),
            Some(_) if self.links.contains(peer) => dialer.linked(now, Some(&key), peer),
            Some(_) => return,
        }
        self.outputs.push_back(Output::LinkChanged(peer));
    }

    /// The targets that are being dialled and have neither refused nor redirected this node.
    pub(crate) fn unanswered_targets(&self) -> Vec<TargetKey> {
        let pending = self.neighbours.dialer.status().filter(|target| match target.state {
            TargetState::Dialling | TargetState::Waiting(_) => !target.reason.starts_with("refused: "),
            _ => false,
        });
        pending.map(|target| target.key).collect()
    }

    /// Whether a configured target leads to `peer`.
    pub(crate) fn is_configured(&self, peer: PeerId) -> bool {
        self.neighbours.dialer.names(peer)
    }
}

/// Queries.
impl Peering {
    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    /// The neighbours that the next process should dial.
    pub(crate) fn neighbour_addresses(&self) -> Vec<(PeerId, SocketAddr)> {
        self.links.iter().map(|(peer, link)| (peer, link.sender.address)).take(MAX_SAVED_NEIGHBOURS).collect()
    }

    /// The node that answered at a target, which may be this one.
    pub(crate) fn peer_at(&self, target: &Target) -> Option<PeerId> {
        let key = TargetKey::Named(target.clone());
        match self.neighbours.dialer.state(&key) {
            Some(TargetState::Ourselves) => Some(self.identity.peer_id()),
            _ => self.neighbours.dialer.leads_to(&key),
        }
    }

    pub(crate) fn has_targets(&self) -> bool {
        self.neighbours.dialer.status().next().is_some()
    }

    pub(crate) fn configured_targets(&self) -> Vec<String> {
        self.neighbours.dialer.status().filter_map(report::configured).collect()
    }

    pub(crate) fn connections(&self, now: Instant, mesh: &Mesh) -> Connections {
        report::connections(now, mesh, &self.links, &self.neighbours.dialer, self.control.refused_callers())
    }

    pub(crate) fn drops(&self) -> [(&'static str, u64); 4] {
        let (bad_secret, refused) = self.control.refused();
        [
            ("bad_secret", bad_secret),
            ("refused_link", refused),
            ("queue_full", self.dropped_frames),
            ("sent_elsewhere", self.neighbours.redirects()),
        ]
    }

    /// Why this node refuses nodes that depend on it.
    pub(crate) fn capacity_fault(&self, now: Instant) -> Option<Fault> {
        self.neighbours.capacity_fault(now, &self.links)
    }

    /// Why a node with targets has no link.
    pub(crate) fn fault(&self) -> Option<Fault> {
        if !self.links.is_empty() {
            return None;
        }
        let failed = self.neighbours.dialer.status().filter(|target| !target.reason.is_empty());
        let first = failed.min_by_key(|target| !matches!(target.key, TargetKey::Named(_)))?;
        Some(Fault::new(code::NO_LINK, format!("no link to any other node; {}: {}", first.key, first.reason)))
    }
}
