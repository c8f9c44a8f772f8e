//! An in-process mesh simulator with a virtual clock, message loss, gossip lag, partitions and crashes. An oracle
//! ([`pods`]) tracks the addresses of running pods. The first violation is kept in [`World::fault`].

mod actions;
pub mod bugs;
mod commit;
mod converge;
mod exemptions;
mod gossip;
mod invariants;
mod node;
mod pods;
mod process;
pub mod random;
mod requests;
pub mod scenarios;
pub mod schedule;
pub mod shrink;
mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_ipam::{Init, Ipam, Message, RecoveryMode};
use meshwork_wire::PeerId;

use bugs::Bug;
use bugs::BugInjector;
use fastrand::Rng;
pub use node::Node;
use pods::Pods;
use trace::Trace;

/// Links close after this much silence and drop their queued messages.
const MAX_LATENCY: Duration = Duration::from_secs(10);

/// The silence after which an ephemeral node is removed.
pub const EPHEMERAL_TIMEOUT: Duration = Duration::from_secs(30);

fn range6() -> Ipv6Net {
    Ipv6Net::new_assert(std::net::Ipv6Addr::new(0xfd4d, 0x6573, 0x6877, 0, 0, 0, 0, 0), 48)
}

/// A message in flight.
pub struct Envelope {
    from: usize,
    to: usize,
    /// The sender's partition. Relays may deliver the message after the sender has stopped.
    side: usize,
    sent: Instant,
    message: Message,
}

/// Counters that show that a run was not vacuous.
#[derive(Debug, Clone, Default)]
pub struct Stats {
    pub granted: u64,
    pub transfers: u64,
    /// Transfers of blocks below the ordinary minimum size.
    pub small_transfers: u64,
    pub removed: u64,
    pub left: u64,
    /// Disks that were rolled back.
    pub restored: u64,
    /// Addresses that two pods held at once.
    pub duplicates: u64,
    /// Leases that were granted before recovery completed.
    pub unconfirmed: u64,
    pub refused: BTreeMap<String, u64>,
}

/// The settings of all nodes.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub mode: RecoveryMode,
    pub remove_dead_after: Option<Duration>,
    /// A node that does not announce support for small blocks, like an older release.
    pub older: Option<usize>,
}

impl Settings {
    pub const STRICT: Self = Self { mode: RecoveryMode::Strict, remove_dead_after: None, older: None };
    pub const AVAILABLE: Self = Self { mode: RecoveryMode::Available, remove_dead_after: None, older: None };
    pub const AUTOMATIC: Self = Self { remove_dead_after: Some(meshwork_ipam::DEAD_AFTER), ..Self::AVAILABLE };

    pub fn is_strict(self) -> bool {
        self.mode == RecoveryMode::Strict
    }
}

pub struct World {
    /// Applies to each process that starts from now on.
    pub settings: Settings,
    pub random: Rng,
    pub now: Instant,
    pub nodes: Vec<Node>,
    /// Message loss in percent.
    pub loss: u64,
    /// How long a peer still seems alive after it has become unreachable.
    pub detection_delay: Duration,
    /// Whether commits fail, and processes are killed before, in and after them.
    pub crashes: bool,
    /// Allows all duplicates, for tests with two rings.
    pub separate_rings: bool,
    /// Prefixes in which an unsafe fault allows temporary duplicates.
    pub tainted: BTreeSet<Ipv4Net>,
    /// Prefixes whose latest owner a rollback has erased.
    forgotten: BTreeSet<Ipv4Net>,
    /// Blocks that moved to or from a node in a write that no witness stored.
    unwitnessed: BTreeSet<(usize, Ipv4Net)>,
    /// Every transfer so far: donor, recipient and block.
    transfers: BTreeSet<(usize, usize, Ipv4Net)>,
    pub stats: Stats,
    range: Ipv4Net,
    revoked: BTreeSet<usize>,
    /// The nodes that lack the current secret.
    refused: BTreeSet<usize>,
    in_flight: Vec<Envelope>,
    tokens: u64,
    processes: u64,
    /// The number of committed changes.
    commits: u64,
    pods: Pods,
    fault: Option<String>,
    tamper: BugInjector,
    trace: Trace,
}

impl World {
    pub fn new(seed: u64, range: &str, inits: &[Init], bug: Option<Bug>) -> Self {
        Self::begin(seed, range, inits, Settings::STRICT, bug, false)
    }

    /// Like [`Self::new`], with any settings and optionally a trace.
    pub fn begin(
        seed: u64,
        range: &str,
        inits: &[Init],
        settings: Settings,
        bug: Option<Bug>,
        is_traced: bool,
    ) -> Self {
        let (now, range) = (Instant::now(), range.parse().unwrap());
        let nodes: Vec<Node> = inits.iter().enumerate().map(|(index, init)| Node::new(index, *init, range)).collect();
        let peers = nodes.iter().map(|node| node.id).collect();
        let mut world = Self {
            settings,
            random: Rng::with_seed(seed),
            now,
            nodes,
            loss: 0,
            detection_delay: Duration::ZERO,
            crashes: false,
            separate_rings: false,
            tainted: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            unwitnessed: BTreeSet::new(),
            transfers: BTreeSet::new(),
            stats: Stats::default(),
            range,
            revoked: BTreeSet::new(),
            refused: BTreeSet::new(),
            in_flight: Vec::new(),
            tokens: 0,
            processes: 0,
            commits: 0,
            pods: Pods::default(),
            fault: None,
            tamper: BugInjector::new(bug),
            trace: Trace::new(now, peers, is_traced),
        };
        (0..world.nodes.len()).for_each(|node| world.start(node));
        world
    }

    /// Starts a new machine that joins the mesh.
    pub fn join(&mut self) -> usize {
        self.add(Init::Join, self.range, 0)
    }

    /// Starts a new machine with any range, on one side of a partition.
    pub fn add(&mut self, init: Init, range: Ipv4Net, side: usize) -> usize {
        let node = self.nodes.len();
        self.nodes.push(Node { side, ..Node::new(node, init, range) });
        self.trace.add_peer(self.id(node));
        self.start(node);
        node
    }

    /// Starts a new ephemeral machine on one side of a partition.
    pub fn add_ephemeral(&mut self, side: usize) -> usize {
        let node = self.nodes.len();
        self.nodes.push(Node { side, is_ephemeral: true, ..Node::new(node, Init::Join, self.range) });
        self.trace.add_peer(self.id(node));
        self.start(node);
        node
    }

    pub fn id(&self, node: usize) -> PeerId {
        self.nodes[node].id
    }

    pub fn ipam(&self, node: usize) -> &Ipam {
        self.nodes[node].ipam.as_ref().unwrap()
    }

    fn index(&self, peer: PeerId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == peer)
    }

    /// The messages in flight to a node.
    pub fn sent_to(&self, node: usize) -> impl Iterator<Item = &Message> {
        self.in_flight.iter().filter(move |envelope| envelope.to == node).map(|envelope| &envelope.message)
    }

    /// Whether messages pass between two nodes.
    pub fn linked(&self, one: usize, other: usize) -> bool {
        let (a, b) = (&self.nodes[one], &self.nodes[other]);
        one != other && a.is_running() && b.is_running() && a.side == b.side
    }

    /// The first violation.
    pub fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    fn fail(&mut self, what: impl FnOnce() -> String) {
        if self.fault.is_none() {
            let what = what();
            self.trace.end(self.now, &what);
            self.fault = Some(what);
        }
    }

    fn note(&mut self, line: impl FnOnce() -> String) {
        self.trace.note(self.now, line);
    }

    fn is_tainted(&self, address: Ipv4Addr) -> bool {
        self.tainted.iter().any(|part| part.contains(&address))
    }

    /// Reports two running pods with the same address.
    fn on_duplicate(&mut self, address: IpAddr, one: &pods::Pod, other: &pods::Pod) {
        let is_tainted = matches!(address, IpAddr::V4(v4) if self.is_tainted(v4));
        self.stats.duplicates += 1;
        if !self.separate_rings && !is_tainted {
            let name = |(node, key): &pods::Pod| format!("pod {} of node {node}", key.sandbox);
            let (one, other) = (name(one), name(other));
            self.fail(|| format!("{address} is held by {one} and by {other}"));
        }
    }
}
