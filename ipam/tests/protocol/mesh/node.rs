//! A simulated machine, its disk and its process.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use ipnet::Ipv4Net;
use meshwork_identity::Identity;
use meshwork_ipam::{Init, Ipam, RemovalError, Snapshot, VoterRecord};
use meshwork_wire::record::{FreeSpaceRecord, PodKey, PodRecord, RemovalRecord, RingBlock, WitnessSetRecord};
use meshwork_wire::{MemberState, PeerId};

/// One writer's gossip state. The highest stamp wins as a whole.
#[derive(Debug, Clone, Default)]
pub struct Published {
    /// The writer's incarnation and sequence number.
    pub stamp: (u64, u64),
    /// Distinguishes processes that have the same incarnation after a rollback.
    pub process: u64,
    pub parts: BTreeMap<Ipv4Net, RingBlock>,
    pub pods: BTreeMap<PodKey, PodRecord>,
    pub deed: WitnessSetRecord,
    pub removals: BTreeMap<PeerId, RemovalRecord>,
    pub free: Option<FreeSpaceRecord>,
}

/// Another member as a process sees it.
#[derive(Debug, Clone, Copy)]
pub struct Seen {
    pub state: MemberState,
    /// When it was last reachable, or first known.
    pub since: Instant,
}

/// An open request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Lease(PodKey, u64),
    /// A lease request whose pod has stopped.
    Abandoned,
    Release,
    Remove(PeerId),
    Leave,
}

/// A backup of the durable state.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    pub records: Snapshot,
    pub voters: BTreeMap<PeerId, VoterRecord>,
    pub incarnation: u64,
}

/// How the last process ended.
#[derive(Debug, Clone, Copy)]
pub struct Ended {
    pub at: Instant,
    /// Whether the liveness marker matches the disk.
    pub is_known: bool,
}

pub struct Node {
    pub identity: Arc<Identity>,
    pub id: PeerId,
    pub init: Init,
    pub range: Ipv4Net,
    pub disk: Snapshot,
    pub incarnation: u64,
    pub backup: Option<Disk>,
    /// The peers that the daemon has stored, from first contact until it learns of their removal.
    pub roster: BTreeSet<usize>,
    pub voters: BTreeMap<PeerId, VoterRecord>,
    /// Whether it announces itself as ephemeral.
    pub is_ephemeral: bool,
    /// Counts boots; nothing runs while the machine is off.
    pub boot: u8,
    pub is_off: bool,
    /// Permanently off.
    pub is_destroyed: bool,
    /// Whether a removal completed after it was destroyed.
    pub is_reclaimed: bool,
    pub ended: Option<Ended>,
    /// The result of the last attempt to remove it.
    pub removal: Option<Result<u64, RemovalError>>,
    pub side: usize,
    /// Its disk was rolled back.
    pub is_rolled_back: bool,
    /// Whether [`Bug::TrustsOldDisks`] applies to its next start.
    pub trusts_old_disk: bool,
    /// The nodes that it removed by force.
    pub forced: BTreeSet<usize>,
    /// Every block that it ever owned.
    pub former: BTreeSet<Ipv4Net>,
    /// Whether a removal of it may have succeeded.
    pub may_be_removed: bool,
    /// Whether it was removed since it last ran.
    pub is_removed: bool,
    /// Whether it suffered an unsafe rollback or removal.
    pub is_tainted: bool,

    pub ipam: Option<Ipam>,
    pub frozen: Option<Instant>,
    /// Whether it is draining.
    pub leaves: bool,
    /// When the process exits after detecting a rollback.
    pub ends_at: Option<Instant>,
    pub own: Rc<Published>,
    pub replicas: BTreeMap<usize, Rc<Published>>,
    pub seen: BTreeMap<usize, Seen>,
    /// Peers that have completed a sync since their link came up.
    pub synced: BTreeSet<usize>,
    /// Requests without an answer, with their deadlines.
    pub open: BTreeMap<u64, (Instant, Request)>,
}

/// A deterministic identity.
pub fn identity(node: usize) -> Identity {
    Identity::from_seed([node as u8 + 1; 32])
}

impl Node {
    pub fn new(index: usize, init: Init, range: Ipv4Net) -> Self {
        let identity = Arc::new(identity(index));
        Self {
            id: identity.peer_id(),
            identity,
            init,
            range,
            disk: Snapshot::default(),
            incarnation: 0,
            backup: None,
            roster: BTreeSet::new(),
            voters: BTreeMap::new(),
            is_ephemeral: false,
            boot: 1,
            is_off: false,
            is_destroyed: false,
            is_reclaimed: false,
            ended: None,
            removal: None,
            side: 0,
            is_rolled_back: false,
            trusts_old_disk: false,
            forced: BTreeSet::new(),
            former: BTreeSet::new(),
            may_be_removed: false,
            is_removed: false,
            is_tainted: false,
            ipam: None,
            frozen: None,
            leaves: false,
            ends_at: None,
            own: Rc::default(),
            replicas: BTreeMap::new(),
            seen: BTreeMap::new(),
            synced: BTreeSet::new(),
            open: BTreeMap::new(),
        }
    }

    /// Whether its process exists and is not frozen.
    pub fn is_running(&self) -> bool {
        self.ipam.is_some() && self.frozen.is_none()
    }

    /// A superseded process does not publish.
    pub fn is_publishing(&self) -> bool {
        self.is_running() && self.ends_at.is_none()
    }

    /// Stores the changes of the voter set.
    pub fn save_voters(&mut self) {
        let Some(ipam) = self.ipam.as_mut().filter(|_| self.frozen.is_none()) else { return };
        for (peer, record) in ipam.unsaved_voters() {
            self.voters.remove(&peer);
            self.voters.extend(record.map(|record| (peer, record)));
        }
        ipam.mark_voters_saved();
    }

    /// Discards all volatile state.
    pub fn forget(&mut self) {
        self.ipam = None;
        self.frozen = None;
        self.leaves = false;
        self.ends_at = None;
        self.own = Rc::default();
        self.replicas.clear();
        self.seen.clear();
        self.synced.clear();
        self.open.clear();
    }
}
