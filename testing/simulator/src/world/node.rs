//! A simulated node: its process, disk and lifecycle.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_gossip::{Event, Gossip, MemberState};
use meshwork_identity::Identity;
use meshwork_ipam::Snapshot;
use meshwork_wire::record::Peers;
use meshwork_wire::{Incarnation, PeerId};

use super::addresses::Allocator;
use super::clusters::InboundAccess;
use super::driver::Driver;
use super::uplink::Uplink;
use super::{Action, MEASURE, REDIAL, Wiring, World};
use crate::content::{self, Notes};
use crate::hostile::Hostile;
use crate::random::Random;
use crate::wire::{End, Packet};

/// One host.
pub(super) struct Node {
    pub(super) id: PeerId,
    pub(super) identity: Arc<Identity>,
    pub(super) gossip: Option<Gossip>,
    pub(super) incarnation: u64,
    /// How often it was started.
    pub(super) starts: u64,
    pub(super) events: Vec<(Duration, Event)>,
    /// Test entries, republished after a restart.
    pub(super) notes: BTreeMap<u32, String>,
    /// Whether it publishes realistic entries.
    pub(super) realistic: bool,
    /// The latest version published by earlier incarnations.
    pub(super) said: Option<(u64, u64)>,
    /// Its next deadline.
    pub(super) due: Option<Instant>,
    /// The earliest scheduled timer event.
    pub(super) armed: Option<Instant>,
    pub(super) paused_until: Option<Instant>,
    pub(super) backlog: VecDeque<Packet>,
    pub(super) uplink: Uplink,
    /// Its malicious behaviour, if any.
    pub(super) hostile: Option<Hostile>,
    /// Present if IPAM is enabled.
    pub(super) allocator: Option<Allocator>,
    /// Durable IPAM state.
    pub(super) disk: Snapshot,
    /// The durable state at the last start, for rollback.
    earlier: Snapshot,
    /// Present if neighbour selection is enabled.
    pub(super) driver: Option<Driver>,
    /// Which nodes can dial it.
    pub(super) access: InboundAccess,
    /// Its connections, by remote node.
    pub(super) ends: BTreeMap<usize, End>,
    pub(super) sent: u64,
    /// Connection attempts, whose bytes are not part of `sent`.
    pub(super) dials: u64,
    /// Bitmap of the members it sees as alive.
    alive: Vec<u64>,
    living: usize,
}

impl Node {
    pub(super) fn new(number: usize, count: usize) -> Self {
        let identity = Arc::new(Identity::from_seed(Random::new(number as u64).bytes()));
        Self {
            id: identity.peer_id(),
            identity,
            gossip: None,
            incarnation: 0,
            starts: 0,
            events: Vec::new(),
            notes: BTreeMap::new(),
            realistic: false,
            said: None,
            due: None,
            armed: None,
            paused_until: None,
            backlog: VecDeque::new(),
            uplink: Uplink::default(),
            hostile: None,
            allocator: None,
            disk: Snapshot::default(),
            earlier: Snapshot::default(),
            driver: None,
            access: InboundAccess::Open,
            ends: BTreeMap::new(),
            sent: 0,
            dials: 0,
            alive: vec![0; count.div_ceil(64)],
            living: 0,
        }
    }

    pub(super) fn note(&mut self, far: usize, state: MemberState) {
        let (word, bit) = (&mut self.alive[far / 64], 1 << (far % 64));
        let before = *word & bit != 0;
        let after = state == MemberState::Alive;
        *word = if after { *word | bit } else { *word & !bit };
        self.living = self.living + usize::from(after) - usize::from(before);
    }
}

impl World {
    /// Returns a node's peer ID.
    #[must_use]
    pub fn id(&self, node: usize) -> PeerId {
        self.nodes[node].id
    }

    /// Returns the index of the node with this peer ID.
    #[must_use]
    pub fn number(&self, id: PeerId) -> Option<usize> {
        self.index.get(&id).copied()
    }

    /// How many nodes there are, running or not.
    #[must_use]
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// A running node's gossip.
    ///
    /// # Panics
    /// When the node does not run.
    #[must_use]
    pub fn gossip(&self, node: usize) -> &Gossip {
        self.nodes[node].gossip.as_ref().expect("the node runs")
    }

    /// Whether a node's process exists, paused or not.
    #[must_use]
    pub fn is_running(&self, node: usize) -> bool {
        self.nodes[node].gossip.is_some()
    }

    /// Nodes whose process exists.
    #[must_use]
    pub fn living(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&node| self.is_running(node)).collect()
    }

    /// Returns a node's events, if [`Self::remembers`] is set.
    #[must_use]
    pub fn events(&self, node: usize) -> &[(Duration, Event)] {
        &self.nodes[node].events
    }

    /// Returns the incarnation and sequence number of a running node's replica of `origin`.
    #[must_use]
    pub fn state(&self, node: usize, origin: usize) -> Option<(u64, u64)> {
        let (run, number) = self.gossip(node).latest(self.id(origin))?;
        Some((run.0, number))
    }

    /// Returns the highest incarnation and sequence number that `origin` has published.
    #[must_use]
    pub fn said(&self, origin: usize) -> Option<(u64, u64)> {
        let living = self.is_running(origin).then(|| self.state(origin, origin)).flatten();
        living.max(self.nodes[origin].said)
    }

    /// How often a node was started.
    #[must_use]
    pub fn starts(&self, node: usize) -> u64 {
        self.nodes[node].starts
    }

    /// Returns the notes that a node should publish.
    #[must_use]
    pub fn notes(&self, node: usize) -> &BTreeMap<u32, String> {
        &self.nodes[node].notes
    }

    /// Returns how many other members a node sees as alive.
    #[must_use]
    pub fn sees_alive(&self, node: usize) -> usize {
        self.nodes[node].living
    }

    /// Returns whether all running nodes have the same digest.
    #[must_use]
    pub fn holds_the_same(&mut self) -> bool {
        let mut digests = self.nodes.iter_mut().filter_map(|node| Some(node.gossip.as_mut()?.digest()));
        let Some(first) = digests.next() else { return true };
        digests.all(|digest| digest == first)
    }

    /// Bytes that a node has sent, with all headers.
    #[must_use]
    pub fn sent(&self, node: usize) -> u64 {
        self.nodes[node].sent
    }

    /// Connection attempts that a node has made.
    #[must_use]
    pub fn dials(&self, node: usize) -> u64 {
        self.nodes[node].dials
    }

    /// Makes every node publish realistic entries from its next start.
    pub fn make_realistic(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.realistic = true);
    }

    /// Kills a node's process.
    pub fn crash(&mut self, node: usize) {
        let said = self.said(node);
        let state = &mut self.nodes[node];
        state.said = said;
        state.gossip = None;
        state.due = None;
        state.backlog.clear();
        state.paused_until = None;
        state.uplink.stop();
        state.driver = None;
        state.allocator = None;
        state.alive.fill(0);
        state.living = 0;
        state.ends.clear();
    }

    /// Starts a node that is not running, under the next incarnation, with the notes that it has on disk.
    pub fn restart(&mut self, node: usize) {
        let (now, ranges) = (self.now, self.ranges());
        let cluster = self.clusters.is_some().then(|| format!("cluster-{}", self.cluster(node)));
        let state = &mut self.nodes[node];
        if state.gossip.is_some() {
            return;
        }
        state.incarnation = state.incarnation.saturating_add(1);
        state.starts += 1;
        state.earlier = state.disk.clone();
        let start = state.starts;
        let mut gossip =
            Gossip::sharing(state.identity.clone(), Incarnation(state.incarnation), now, Arc::clone(&self.pool));
        let number = u32::try_from(node).unwrap_or_default();
        if state.realistic {
            content::publish(&mut gossip, now, number).expect("it fits");
        }
        let chosen = matches!(self.wiring, Wiring::Chosen(_));
        if chosen || ranges.is_some() {
            let mut record = content::record(&mut Random::new(u64::from(number)), number);
            record.ranges = ranges.unwrap_or(record.ranges);
            record.cluster = cluster.unwrap_or(record.cluster);
            gossip.put::<Peers>(now, &(), &record).expect("it fits");
        }
        if let Wiring::Chosen(seeds) = &self.wiring {
            state.driver = Some(Driver::new(state.id, now, &seeds[node]));
        }
        for (key, value) in &state.notes {
            gossip.put::<Notes>(now, key, value).expect("it fitted before");
        }
        state.gossip = Some(gossip);
        self.begin_allocator(node);
        self.drain(node);
        let phase = self.random.below(REDIAL.as_millis() as u64);
        self.at(now + Duration::from_millis(phase), Action::Dial(node, start));
        self.at(now + MEASURE, Action::Measure(node, start));
    }

    /// Rolls a crashed node's disk back by one incarnation and drops its notes.
    pub fn roll_back(&mut self, node: usize) {
        self.disturbed = true;
        let state = &mut self.nodes[node];
        state.incarnation = state.incarnation.saturating_sub(1);
        state.notes.clear();
        state.disk = state.earlier.clone();
    }

    /// Restarts a node above the superseding incarnation, unless it has restarted already.
    pub(super) fn renew(&mut self, node: usize, start: u64, incarnation: u64) {
        if self.is_running(node) && self.nodes[node].starts == start && incarnation >= self.nodes[node].incarnation {
            self.crash(node);
            self.nodes[node].incarnation = incarnation;
            self.restart(node);
        }
    }

    /// Pauses a node. Incoming frames are buffered.
    pub fn pause(&mut self, node: usize, time: Duration) {
        let until = self.now + time;
        self.nodes[node].paused_until = Some(until);
        self.at(until, Action::Wake(node));
    }

    /// Resumes a node in the worst-case order: overdue timers before buffered frames.
    pub(super) fn wake(&mut self, node: usize) {
        if self.nodes[node].paused_until.is_some_and(|until| until <= self.now) {
            self.nodes[node].paused_until = None;
            self.poll_link_activity(node);
            self.on(node, |gossip, now| gossip.handle_timeout(now));
            for packet in std::mem::take(&mut self.nodes[node].backlog) {
                self.deliver(packet);
            }
        }
    }

    pub(super) fn runs(&self, node: usize) -> bool {
        self.nodes[node].gossip.is_some() && self.nodes[node].paused_until.is_none()
    }
}
