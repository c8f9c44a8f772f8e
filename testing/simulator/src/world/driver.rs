//! Simulates the daemon's link management: dialling, admission, redirects and pruning.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use meshwork_gossip::neighbours::{
    ConnectionRequest, Dialer, Due, LinkInfo, LinkManager, LocalLink, LocalLinks, TargetKey,
};
use meshwork_gossip::{Event, Gossip};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Peers, Store};

use super::links::HANDSHAKE;
use super::{Action, World};
use crate::content;
use crate::wire::End;

/// QUIC handshake timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A link that has been idle for longer than this is replaced by a new one to the same peer.
const FRESH: Duration = Duration::from_secs(2);

/// Delay before changed peer records update the dial targets.
const REFRESH: Duration = Duration::from_millis(100);

/// A node's link management state.
pub(super) struct Driver {
    choice: LinkManager,
    /// Configured peers are node indices.
    dialer: Dialer<usize>,
    /// When to refresh the members' endpoints.
    discover_at: Option<Instant>,
}

/// How a connection ended.
#[derive(Debug, Clone, Copy)]
pub(super) enum CloseReason {
    Lost,
    /// Neither end needed it.
    Pruned,
}

/// A connection attempt.
pub(super) struct DialAttempt {
    from: usize,
    start: u64,
    to: usize,
    begun: Instant,
    caller: ConnectionRequest,
    key: TargetKey<usize>,
}

impl Driver {
    pub(super) fn new(me: PeerId, now: Instant, seeds: &[usize]) -> Self {
        let mut dialer = Dialer::default();
        seeds.iter().for_each(|seed| dialer.connect(now, *seed));
        Self { choice: LinkManager::new(me, now), dialer, discover_at: None }
    }

    pub(super) fn due(&self) -> Instant {
        let dial = self.dialer.poll_timeout();
        [dial, self.discover_at].into_iter().flatten().fold(self.choice.poll_timeout(), Instant::min)
    }
}

impl World {
    /// Passes a gossip event to neighbour selection.
    pub(super) fn heed(&mut self, node: usize, event: &Event) {
        let (now, random, state) = (self.now, &mut self.random, &mut self.nodes[node]);
        let Some(driver) = state.driver.as_mut() else { return };
        if matches!(event, Event::Changed { store, .. } if *store == Peers::ID) {
            driver.discover_at.get_or_insert(now + REFRESH);
        }
        let (ends, index) = (&state.ends, &self.index);
        let linked = |peer: PeerId| index.get(&peer).is_some_and(|far| ends.contains_key(far));
        let revived = driver.choice.heed(now, &mut || random.draw(), event, ends.len(), linked);
        if let Some((peer, pause)) = revived {
            driver.dialer.revive(now + pause, peer);
        }
    }

    fn links_changed(&mut self, node: usize) {
        let (now, random, state) = (self.now, &mut self.random, &mut self.nodes[node]);
        let links = state.ends.len();
        if let Some(driver) = state.driver.as_mut() {
            driver.choice.changed(now, &mut || random.draw(), links);
        }
    }

    /// Runs due selection and dialling.
    pub(super) fn drive(&mut self, node: usize) {
        let now = self.now;
        if !self.runs(node) || self.nodes[node].driver.as_ref().is_none_or(|driver| driver.due() > now) {
            return;
        }
        self.choose_links(node);
        self.dial_due(node);
    }

    fn choose_links(&mut self, node: usize) {
        let (now, random, state) = (self.now, &mut self.random, &mut self.nodes[node]);
        let (Some(driver), Some(gossip)) = (state.driver.as_mut(), state.gossip.as_ref()) else { return };
        let mut discover = driver.discover_at.is_some_and(|at| at <= now);
        let mut given_up = None;
        if driver.choice.poll_timeout() <= now {
            let own = own_links(gossip, &state.ends, &driver.dialer, |far| self.ids[far]);
            discover |= driver.choice.review(now, &mut || random.draw(), &gossip.view(), &own);
            driver.dialer.set_confined(driver.choice.is_confined());
            given_up = driver.choice.give_up(now, &mut || random.draw(), &own, |peer| gossip.can_spare(peer));
        }
        if discover {
            driver.discover_at = None;
            driver.dialer.discover(&wanted(&driver.choice, gossip, now));
        }
        if let Some(peer) = given_up {
            let jitter = self.jitter();
            if let Some(driver) = self.nodes[node].driver.as_mut() {
                driver.dialer.given_up(now, peer, jitter);
            }
            self.drop_link(node, self.index[&peer], CloseReason::Pruned);
        }
    }

    fn dial_due(&mut self, node: usize) {
        let (now, state, index) = (self.now, &mut self.nodes[node], &self.index);
        let (Some(driver), Some(gossip)) = (state.driver.as_mut(), state.gossip.as_ref()) else { return };
        let (ends, start) = (&state.ends, state.starts);
        let alone = ends.is_empty();
        let due = driver.dialer.due(now, |peer| index.get(&peer).is_some_and(|far| ends.contains_key(far)));
        let reached = |key: &TargetKey<usize>| driver.dialer.leads_to(key).is_some_and(|peer| gossip.reaches(peer));
        let as_caller = |Due { key, insists }: Due<usize>| {
            let named = key.member().is_none() && !reached(&key);
            (key, driver.choice.request(ConnectionRequest { named, alone, insists }))
        };
        let calls: Vec<(TargetKey<usize>, ConnectionRequest)> = due.into_iter().map(as_caller).collect();
        state.dials += calls.len() as u64;
        for (key, caller) in calls {
            let to = match &key {
                TargetKey::Named(seed) => Some(*seed),
                TargetKey::Endpoint(_, address) => content::host_at(*address).filter(|host| *host < self.ids.len()),
            };
            if to == Some(node) {
                self.ourselves(node, &key);
            } else if let Some(to) = to {
                let call = DialAttempt { from: node, start, to, begun: now, caller, key };
                self.at(
                    now + self.conditions(node, to).latency * 2 * HANDSHAKE,
                    Action::ConnectRequest(Box::new(call)),
                );
            }
        }
    }

    fn ourselves(&mut self, node: usize, key: &TargetKey<usize>) {
        let now = self.now;
        if let Some(driver) = self.nodes[node].driver.as_mut() {
            driver.dialer.ourselves(now, key);
        }
    }

    /// Admits, redirects or drops a connection request.
    pub(super) fn knock(&mut self, call: DialAttempt) {
        let DialAttempt { from, start, to, .. } = call;
        if !self.is_running(from) || self.nodes[from].starts != start {
            return;
        }
        let passes = !self.is_cut(from, to) && !self.is_cut(to, from) && self.is_open(from, to);
        if !passes || !self.runs(from) || !self.runs(to) || self.nodes[to].driver.is_none() {
            self.retransmit(call);
        } else if self.admits(&call) {
            self.establish(call);
        } else {
            self.redirect(&call);
        }
        self.drain(from);
        self.drain(to);
    }

    /// Retransmits the request with exponential backoff until the handshake times out.
    fn retransmit(&mut self, call: DialAttempt) {
        let (again, end) = (call.begun + (self.now - call.begun) * 2, call.begun + HANDSHAKE_TIMEOUT);
        if again < end && again > self.now {
            self.at(again, Action::ConnectRequest(Box::new(call)));
        } else {
            self.at(end.max(self.now), Action::Unanswered(Box::new(call)));
        }
    }

    /// Handles a handshake timeout.
    pub(super) fn unanswered(&mut self, call: &DialAttempt) {
        let (now, jitter) = (self.now, self.jitter());
        let state = &mut self.nodes[call.from];
        if let Some(driver) = state.driver.as_mut().filter(|_| state.starts == call.start) {
            driver.dialer.failed(now, &call.key, "", state.ends.is_empty(), jitter);
            self.drain(call.from);
        }
    }

    /// Returns a random number from 0 to 1.
    fn jitter(&mut self) -> f64 {
        self.random.below(1 << 20) as f64 / (1 << 20) as f64
    }

    fn admits(&mut self, call: &DialAttempt) -> bool {
        let (now, peer, state) = (self.now, self.ids[call.from], &mut self.nodes[call.to]);
        let Some(driver) = state.driver.as_mut() else { return false };
        let held = |(far, end): (&usize, &End)| LinkInfo {
            peer: self.ids[*far],
            ours: driver.dialer.names(self.ids[*far]),
            inbound: !end.dialled,
            named: end.named,
            alone: end.alone,
        };
        let held: Vec<LinkInfo> = state.ends.iter().map(held).collect();
        let wanted = state.ends.contains_key(&call.from) || driver.dialer.names(peer);
        state.gossip.iter().for_each(|gossip| driver.choice.set_capacity(gossip.link_capacity()));
        driver.choice.knock(now, peer, call.caller, wanted, &held)
    }

    fn redirect(&mut self, call: &DialAttempt) {
        let (now, jitter, by) = (self.now, self.jitter(), self.ids[call.to]);
        let gossip = self.nodes[call.to].gossip.as_ref();
        let place = |peer: PeerId| endpoints(gossip?, peer);
        let random = &mut self.random;
        let view = gossip.map(Gossip::view).unwrap_or_default();
        let mut named = view.refer(by, self.ids[call.from], &mut || random.draw(), place);
        let state = &mut self.nodes[call.from];
        let Some(driver) = state.driver.as_mut() else { return };
        let reaches = state.gossip.as_ref().is_some_and(|gossip| gossip.reaches(by));
        let apart = driver.choice.is_apart(state.ends.len(), reaches);
        driver.dialer.elsewhere(now, &call.key, by, "", apart, jitter);
        driver.choice.refused(now, &mut || random.draw(), by, state.ends.len());
        if apart {
            named.retain(|(peer, _)| *peer != state.id);
            driver.dialer.refer(now, named);
        }
    }

    /// Establishes an admitted link, unless an existing one takes precedence.
    fn establish(&mut self, call: DialAttempt) {
        let DialAttempt { from, to, caller, key, .. } = call;
        let (now, peer) = (self.now, self.ids[to]);
        let replaces = !self.is_linked(from, to)
            || [(from, to), (to, from)].iter().any(|&(near, far)| {
                let end = &self.nodes[near].ends[&far];
                let dialler = self.ids[if end.dialled { near } else { far }];
                now.saturating_duration_since(end.heard) > FRESH || self.ids[from] < dialler
            });
        let Some(driver) = self.nodes[from].driver.as_mut() else { return };
        driver.dialer.linked(now, Some(&key), peer);
        if !replaces {
            return;
        }
        let caller_id = self.ids[from];
        let mut alone = false;
        if let Some(driver) = self.nodes[to].driver.as_mut() {
            driver.dialer.linked(now, None, caller_id);
            alone = driver.choice.came(caller_id);
        }
        self.link(from, to, |end, near| {
            end.dialled = near == from;
            end.named = caller.named;
            end.alone = alone && near == to;
        });
        self.links_changed(from);
        self.links_changed(to);
    }

    /// Closes a link and notifies the remote end.
    fn drop_link(&mut self, node: usize, far: usize, reason: CloseReason) {
        let Some(end) = self.nodes[node].ends.remove(&far) else { return };
        let (peer, now) = (self.ids[far], self.now);
        let state = &mut self.nodes[node];
        if let Some(driver) = state.driver.as_mut().filter(|_| state.ends.is_empty()) {
            driver.dialer.forsaken(now);
        }
        if self.nodes[node].driver.is_some() {
            self.at(self.now + self.conditions(node, far).latency, Action::Closed(node, far, end.connection, reason));
        }
        self.links_changed(node);
        self.on(node, |gossip, now| match reason {
            CloseReason::Lost => gossip.link_down(now, peer),
            CloseReason::Pruned => gossip.link_given_up(now, peer),
        });
    }

    /// Handles a link that timed out or was closed remotely.
    pub(super) fn lose_link(&mut self, node: usize, far: usize, reason: CloseReason) {
        let (now, peer, jitter) = (self.now, self.ids[far], self.jitter());
        if let Some(driver) = self.nodes[node].driver.as_mut() {
            driver.dialer.unlinked(now, peer, "", jitter);
        }
        self.drop_link(node, far, reason);
    }

    /// Handles a remote close or stateless reset.
    pub(super) fn closed(&mut self, by: usize, node: usize, connection: u64, reason: CloseReason) {
        let open = self.nodes[node].ends.get(&by).is_some_and(|end| end.connection == connection);
        if open && !self.is_cut(by, node) && self.runs(node) {
            self.lose_link(node, by, reason);
        }
    }

    /// Sends a stateless reset for an unknown connection.
    pub(super) fn reset(&mut self, node: usize, far: usize, connection: u64) {
        if self.nodes[node].driver.is_some() && self.runs(node) {
            self.at(
                self.now + self.conditions(node, far).latency,
                Action::Closed(node, far, connection, CloseReason::Lost),
            );
        }
    }
}

fn own_links(
    gossip: &Gossip,
    ends: &BTreeMap<usize, End>,
    dialer: &Dialer<usize>,
    id: impl Fn(usize) -> PeerId,
) -> LocalLinks {
    let live = gossip.live_links();
    let links = ends.iter().map(|(far, end)| (id(*far), end)).filter(|(peer, _)| live.contains(peer));
    let own = |(peer, end): (PeerId, &End)| {
        let kept = (end.named || dialer.names(peer)) && !gossip.is_overrun(peer);
        (peer, LocalLink { dialled: end.dialled, kept })
    };
    LocalLinks { links: links.map(own).collect(), trips: gossip.trips() }
}

/// Returns the selected members with their advertised endpoints.
fn wanted(choice: &LinkManager, gossip: &Gossip, now: Instant) -> BTreeMap<PeerId, (Instant, Vec<SocketAddr>)> {
    let own: Vec<IpAddr> = endpoints(gossip, gossip.peer_id()).iter().flatten().map(SocketAddr::ip).collect();
    let told = |(peer, at): (PeerId, Instant)| {
        let mut endpoints = endpoints(gossip, peer)?;
        endpoints.retain(|endpoint| !own.contains(&endpoint.ip()));
        Some((peer, (at.max(now), endpoints)))
    };
    choice.chosen().filter_map(told).collect()
}

fn endpoints(gossip: &Gossip, peer: PeerId) -> Option<Vec<SocketAddr>> {
    Some(gossip.get::<Peers>(peer, &())?.endpoints)
}
