//! The TCP fallback: carries the datagrams of control links and of the tunnel over TLS where UDP fails.
//!
//! A connection to a member is one more address of that member ([`stream_address`]). QUIC, Noise sessions and relay
//! circuits run over it unchanged.
//!
//! - this file: the event loop's component, which finds out where UDP fails
//! - [`listeners`]: the members that accept connections
//! - [`planner`], [`links`]: when to connect, to move a control link and to disconnect
//! - [`worker`], [`accept`], [`connect`], [`handshake`]: the thread that sets up connections
//! - [`streams`], [`frame`]: established connections
//! - [`exchange`]: the connection of a joiner, which has a token and no secret

pub(crate) mod accept;
mod connect;
mod error;
mod exchange;
mod frame;
pub(crate) mod fuzzing;
mod handshake;
mod links;
mod listeners;
mod planner;
mod report;
mod streams;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_api::model::Direction;
use meshwork_identity::{Identity, Secrets};
use meshwork_tunnel::{StreamInput, Tunnel, is_stream_address, stream_address};
use meshwork_wire::PeerId;
use tokio::sync::{Notify, mpsc};

use self::connect::with_https;
use self::error::TcpError;
pub(crate) use self::exchange::TcpExchangeDialer;
use self::handshake::Handshaker;
use self::links::{Action, Link, Usage};
use self::listeners::Listeners;
pub(crate) use self::listeners::TcpListeners;
pub(crate) use self::planner::UDP_HEAD_START;
use self::planner::{Key, Need, Planner};
use self::streams::Streams;
use self::worker::{Report, Worker};
use crate::config::TcpConfig;
use crate::membership::{Mesh, StoreWriter};
use crate::paths::report::direct_endpoint;
use crate::peering::control::dialer::TargetKey;
use crate::peering::control::{ControlQueue, ExchangeEvent};
use crate::peering::manager::Peering;
use crate::support::random::jitter;

/// The mesh is examined when the event loop is awake anyway, at most this often.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// With listeners in the mesh, also at least this often. Heartbeats normally come first.
const MAX_INTERVAL: Duration = Duration::from_millis(1100);

/// How long a listener that UDP has reached is not taken as a standby relay.
const UDP_MEMORY: Duration = Duration::from_secs(600);

/// How long a connection whose secret was withdrawn may lack a control link. With a link, the peer has proved a current
/// secret, so a rotation does not interrupt its traffic.
const WITHDRAWN_GRACE: Duration = Duration::from_secs(5);

pub(crate) struct Fallback {
    config: TcpConfig,
    identity: Arc<Identity>,
    streams: Arc<Streams>,
    input: StreamInput,
    changed: Arc<Notify>,
    exchanges: Option<mpsc::Sender<ExchangeEvent>>,
    /// Started on first use.
    worker: Option<Worker>,
    /// Why this node does not listen or dial.
    fault: Option<String>,
    is_listening: bool,
    listeners: Listeners,
    planner: Planner,
    outbound: BTreeMap<PeerId, Usage>,
    reached_by_udp: BTreeMap<PeerId, Instant>,
    /// Since when a peer has been connected with a withdrawn secret and no link.
    withdrawn: BTreeMap<PeerId, Instant>,
    /// `None` forces an update.
    updated_at: Option<Instant>,
}

impl Fallback {
    pub(crate) fn new(
        config: TcpConfig,
        identity: Arc<Identity>,
        mesh: &Mesh,
        (tunnel, control): (&Tunnel, &ControlQueue),
        exchanges: Option<mpsc::Sender<ExchangeEvent>>,
    ) -> Self {
        let streams = Arc::new(Streams::default());
        control.attach_streams(Arc::clone(&streams) as _);
        Self {
            config,
            identity,
            input: tunnel.attach_streams(Arc::clone(&streams) as _),
            streams,
            changed: Arc::default(),
            exchanges,
            worker: None,
            fault: None,
            is_listening: false,
            listeners: Listeners::load(mesh),
            planner: Planner::default(),
            outbound: BTreeMap::new(),
            reached_by_udp: BTreeMap::new(),
            withdrawn: BTreeMap::new(),
            updated_at: None,
        }
    }

    /// Notified when [`Self::wake`] must be called.
    pub(crate) fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }

    pub(crate) fn wake(&mut self) {
        self.updated_at = None;
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let updated_at = self.updated_at?;
        let is_active = !self.listeners.is_empty() || !self.outbound.is_empty();
        self.planner.poll_timeout(updated_at).into_iter().chain(is_active.then(|| updated_at + MAX_INTERVAL)).min()
    }

    /// Advertises the listener, unless it has failed. `local` has the host's addresses.
    pub(crate) fn publish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, local: &[IpAddr]) {
        self.listeners.publish(now, mesh, self.fault.is_none().then_some(&self.config), local);
    }

    /// A member's listener or record has changed.
    pub(crate) fn peer_changed(&mut self, mesh: &Mesh, peer: PeerId) {
        self.listeners.reload(mesh, peer);
    }

    pub(crate) fn set_secrets(&self, secrets: &Secrets) {
        self.worker.iter().for_each(|worker| worker.set_secrets(secrets.clone()));
    }

    /// The listener's address, once it is bound.
    pub(crate) fn listening(&self) -> Option<SocketAddr> {
        self.config.listen.filter(|_| self.is_listening)
    }

    /// Closes the listener and all connections.
    pub(crate) fn stop(&mut self) {
        (self.worker, self.is_listening) = (None, false);
    }

    /// Opens and closes connections, and moves control links. Returns whether the listener's state has changed.
    pub(crate) fn update(&mut self, now: Instant, mesh: &Mesh, peering: &mut Peering, tunnel: &Tunnel) -> bool {
        if self.updated_at.is_some_and(|at| now < at + MIN_INTERVAL) && self.poll_timeout().is_none_or(|at| now < at) {
            return false;
        }
        self.updated_at = Some(now);
        let before = (self.is_listening, self.fault.is_some());
        if self.config.listen.is_some() {
            self.start_worker(mesh);
        }
        for report in self.worker.iter().flat_map(Worker::take_reports).collect::<Vec<_>>() {
            match report {
                Report::Listening(result) => (self.is_listening, self.fault) = (result.is_ok(), result.err()),
                Report::Dialled(key, Ok(peer)) => self.planner.succeeded(now, &key, peer),
                Report::Dialled(key, Err(error)) => self.dial_failed(now, peering, &key, &error),
            }
        }
        self.listeners.save(mesh);
        self.follow_streams(now, mesh, peering);
        if self.config.dials {
            let live = mesh.gossip().live_links();
            self.move_links(now, peering, &live, tunnel);
            self.dial(now, mesh, peering, &live);
        }
        before != (self.is_listening, self.fault.is_some())
    }

    fn start_worker(&mut self, mesh: &Mesh) {
        if self.worker.is_none() {
            let handshaker = Handshaker::new(&self.identity, mesh.trust().secrets().clone()).map_err(io::Error::other);
            let streams = (Arc::clone(&self.streams), self.input.clone());
            let start =
                |handshaker| Worker::start(&self.config, handshaker, streams, self.changed(), self.exchanges.clone());
            match handshaker.and_then(start) {
                Ok(worker) => (self.worker, self.fault) = (Some(worker), None),
                Err(error) => {
                    self.fault = Some(format!("cannot start the TCP fallback: {error}; check the process limits"));
                }
            }
        }
    }

    fn dial_failed(&mut self, now: Instant, peering: &mut Peering, key: &Key, error: &TcpError) {
        if let Key::Target(target) = key
            && error.is_own_identity()
        {
            peering.target_leads_to(now, target, self.identity.peer_id());
        }
        let is_expected = matches!(key, Key::Target(target) if error.is_expected_of(target));
        if self.planner.failed(now, key, (!is_expected).then(|| error.to_string()), jitter()) && !is_expected {
            tracing::warn!(%error, "failed to connect over TCP; retrying");
        }
    }

    /// Makes the connections known as addresses, and closes those of peers that are revoked or no longer have a secret.
    fn follow_streams(&mut self, now: Instant, mesh: &Mesh, peering: &mut Peering) {
        let (streams, mut outbound, mut withdrawn) = (self.streams.all(), BTreeMap::new(), BTreeMap::new());
        for stream in &streams {
            if stream.direction == Direction::Outbound {
                outbound.insert(stream.peer, self.outbound.remove(&stream.peer).unwrap_or_else(|| Usage::new(now)));
            }
            let is_accepted = mesh.trust().secrets().by_key_id(stream.key_id).is_some();
            if mesh.trust().is_revoked_identity(stream.peer) {
                stream.close();
            } else if !is_accepted && peering.links().address(stream.peer).is_none() {
                let since = self.withdrawn.get(&stream.peer).copied().unwrap_or(now);
                withdrawn.insert(stream.peer, since);
                if now >= since + WITHDRAWN_GRACE {
                    stream.close();
                }
            }
        }
        (self.outbound, self.withdrawn) = (outbound, withdrawn);
        peering.set_streams(streams.iter().map(|stream| (stream.peer, stream.remote)).collect());
    }

    fn move_links(&mut self, now: Instant, peering: &mut Peering, live: &BTreeSet<PeerId>, tunnel: &Tunnel) {
        for (&peer, usage) in &mut self.outbound {
            let udp = tunnel.path(peer).as_ref().and_then(direct_endpoint);
            match usage.update(now, link_to(peering, live, peer), udp) {
                Some(Action::DialTcp { is_retry }) => peering.dial_now(peer, stream_address(peer), is_retry),
                Some(Action::DialUdp(address)) => peering.dial_now(peer, address, false),
                Some(Action::Close) => {
                    let streams = self.streams.all().into_iter().filter(|stream| stream.peer == peer);
                    streams.filter(|stream| stream.direction == Direction::Outbound).for_each(|stream| stream.close());
                    self.planner.released(now, peer);
                    self.reached_by_udp.insert(peer, now);
                }
                None => {}
            }
        }
        for (key, attempt) in self.planner.attempts() {
            if let (Key::Target(target), Some(peer)) = (key, attempt.leads_to) {
                peering.target_leads_to(now, target, peer);
            }
        }
    }

    fn dial(&mut self, now: Instant, mesh: &Mesh, peering: &Peering, live: &BTreeSet<PeerId>) {
        self.reached_by_udp.retain(|_, at| now < *at + UDP_MEMORY && !live.is_empty());
        let (wanted, connected) = (self.wanted(mesh, peering, live), self.outbound.keys().copied().collect());
        let is_used = |peer| link_to(peering, live, peer) == Link::Tcp;
        for key in self.planner.plan(now, wanted, (&connected, live.is_empty()), is_used, jitter) {
            let targets = match &key {
                Key::Member(peer) => self.listeners.targets(*peer).to_vec(),
                Key::Target(target) if live.is_empty() => with_https(target, self.config.proxy.as_ref()),
                Key::Target(target) => vec![target.clone()],
            };
            self.start_worker(mesh);
            match &self.worker {
                Some(worker) => worker.dial(key, targets),
                None => drop(self.planner.failed(now, &key, None, jitter())),
            }
        }
    }

    /// The configured peers and listeners that UDP does not reach, and the listeners that could stand by.
    fn wanted(&self, mesh: &Mesh, peering: &Peering, live: &BTreeSet<PeerId>) -> BTreeMap<Key, Need> {
        let unanswered = peering.unanswered_targets();
        // Only the neighbours of a previous process are dialled at a virtual address.
        let was_on_tcp =
            |key: &TargetKey| matches!(key, TargetKey::Endpoint(_, address) if is_stream_address(*address));
        let dialling = if unanswered.iter().any(was_on_tcp) { Need::Failed } else { Need::Unanswered };
        let members: BTreeSet<PeerId> = unanswered.iter().filter_map(TargetKey::member).collect();
        let needs_relays =
            live.is_empty() || self.outbound.keys().any(|peer| link_to(peering, live, *peer) == Link::Tcp);
        let listeners =
            self.listeners.others(mesh).filter(|peer| mesh.config().discovery || peering.is_configured(*peer));
        let listeners = listeners.filter_map(|peer| {
            let need = match link_to(peering, live, peer) {
                Link::Udp => return None,
                // Both ends may have listeners, and one connection is enough.
                Link::Tcp if self.streams.remote(stream_address(peer)).is_some() => return None,
                Link::Silent | Link::Tcp => Need::Failed,
                Link::Missing if members.contains(&peer) => dialling,
                Link::Missing if !mesh.is_alive(peer) => Need::Standby,
                Link::Missing if needs_relays && !self.reached_by_udp.contains_key(&peer) => Need::Standby,
                Link::Missing => return None,
            };
            Some((Key::Member(peer), need))
        });
        let configured = unanswered.iter().filter_map(|key| match key {
            TargetKey::Named(target) => Some((Key::Target(target.clone()), dialling)),
            TargetKey::Endpoint(..) => None,
        });
        listeners.chain(configured).collect()
    }
}

fn link_to(peering: &Peering, live: &BTreeSet<PeerId>, peer: PeerId) -> Link {
    match peering.links().address(peer) {
        None => Link::Missing,
        Some(address) if is_stream_address(address) => Link::Tcp,
        Some(_) if live.contains(&peer) => Link::Udp,
        Some(_) => Link::Silent,
    }
}
