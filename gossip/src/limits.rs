//! Protocol limits, rates and timeouts, with their rationale.

use std::time::Duration;

pub use crate::compat::limits::*;

/// Maximum frame size in bytes. A bulk transfer delays an update by at most one frame.
pub const MAX_FRAME: usize = 64 * 1024;

/// Bytes batched into one frame. The rest of [`MAX_FRAME`] covers the last item and length prefixes.
pub const MAX_BATCH: usize = 32 * 1024;

/// Maximum encoded key size in bytes: enough for two 253-character names.
pub const MAX_KEY: usize = 512;

/// Maximum encoded value size in bytes: enough for a pod with many labels, and less than a batch.
pub const MAX_VALUE: usize = 16 * 1024;

/// Maximum bytes of an origin's base map, including keys and [`ENTRY_OVERHEAD`]. Bounds the cost of a malicious member.
pub const MAX_ORIGIN: usize = 64 * 1024;

/// Maximum bytes of an origin's entries in one extensible store, before any items are shared.
pub const MAX_STORE: usize = 4 << 20;

/// Maximum encoded size of a value in such a store: enough for a name that 1,000 dual-stack containers share, twice over.
pub const MAX_SPLIT_VALUE: usize = 512 << 10;

/// Maximum bytes of an origin's extension.
pub(crate) const MAX_EXTENSION: usize = 8 << 20;

/// Maximum bytes of all peers' extensions: twice what 1,000 nodes with 1,000 pods each need.
pub(crate) const MAX_HELD_EXTENSIONS: usize = 512 << 20;

/// Extensible stores up to this total size stay in the base map, where updates arrive a round trip per hop sooner.
pub(crate) const EXTENSION_THRESHOLD: usize = 8 << 10;

/// How long the base map repeats the entries of a new extension if no peer runs an earlier release.
pub(crate) const COPY_PERIOD: Duration = Duration::from_secs(30);

/// Every node hashes each version of an extension, so a large one is signed less often: every 50 ms at 1 MB.
pub(crate) const SIGNED_BYTES_PER_MILLISECOND: usize = 20 << 10;

/// Bytes charged per entry, so that the number of empty entries is bounded too.
pub const ENTRY_OVERHEAD: usize = 16;

/// Signed versions remembered to detect another process using the same key: an hour at one per second, in 64 KB.
pub(crate) const MAX_SIGNED_HISTORY: usize = 4096;

/// How long a superseded node withholds its state while fetching the newer one: enough to try several neighbours.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of replicas.
pub const MAX_MEMBERS: usize = 8192;

/// Per-link rate limit on new origins that no second link confirms. A Sybil attack needs minutes to fill the table.
pub const NEW_MEMBERS_PER_SECOND: u32 = 20;

/// Burst size of that rate limit. A node with one link joins a mesh of this size without delay.
pub const NEW_MEMBERS_BURST: u32 = 200;

/// Anti-entropy lists subtrees with fewer origins than this instead of descending. A listed origin costs about 40
/// bytes; another level costs 16 hashes of 16 bytes.
pub const LISTING_THRESHOLD: u32 = 8;

/// Maximum origins per listing: about 20 KB.
pub const MAX_LISTING: u32 = 512;

/// Outstanding pull bytes per link: 250 ms at 1 MB/s.
pub const PULL_WINDOW: usize = 256 * 1024;

/// Maximum origins per pull request.
pub const PULLS_PER_REQUEST: usize = 256;

/// Maximum frames per snapshot: [`MAX_ORIGIN`] divided by [`MAX_BATCH`].
pub const MAX_PARTS: u16 = 2;

/// Deltas are pushed while a link's traffic, including headers, is below this rate. Above it they are announced, and
/// the neighbour pulls those it still lacks.
pub const EAGER_BYTES_PER_SECOND: u64 = 16 * 1024;

/// Per-datagram overhead in bytes: IP, UDP and QUIC headers and the authentication tag.
pub const DATAGRAM_OVERHEAD: u64 = 60;

/// Interval between flushes under sustained load. Each costs a datagram and an acknowledgement on most links.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(50);

/// Burst of flushes allowed after an idle period.
pub const FLUSH_BURST: u32 = 20;

/// Minimum interval between announcements on a link. Updates in between are coalesced.
pub const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(50);

/// Mesh size up to which every update is relayed immediately.
pub const EAGER_MESH_SIZE: usize = 24;

/// Per-hop batching delay of low-priority updates, per member beyond [`EAGER_MESH_SIZE`]. Every member processes each
/// update, and after the delay most neighbours already have it.
pub const LOW_PRIORITY_DELAY_PER_MEMBER: Duration = Duration::from_millis(1);

/// Maximum per-hop delay of a low-priority update.
pub const MAX_LOW_PRIORITY_DELAY: Duration = Duration::from_secs(1);

/// Size of the delta cache in bytes: enough for a few hundred members.
pub const DELTA_CACHE_SIZE: usize = 64 * 1024;

/// Largest delta to cache: about a third of a typical snapshot.
pub const MAX_CACHED_DELTA: usize = 512;

/// Minimum interval between manifests when only links changed. The first change is signed immediately and the rest are
/// batched, because a mass start brings up dozens of links per node.
pub const LINK_SIGN_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum interval between manifests for other changes. It is short so that block transfers and leases are replicated
/// before the disk can be lost.
pub const SIGN_INTERVAL: Duration = Duration::from_millis(10);

/// Minimum batching delay for a new link to an already reachable member. Such links do not affect membership, and
/// neighbour selection adds several at a time.
pub const SPARE_LINK_DELAY: Duration = Duration::from_millis(500);

/// Batching delay for adding or closing a redundant link, per member beyond [`EAGER_MESH_SIZE`], because every member
/// processes the update.
pub const SPARE_LINK_DELAY_PER_MEMBER: Duration = Duration::from_millis(10);

/// Replaces [`SPARE_LINK_DELAY_PER_MEMBER`] during growth, when each join changes the selected neighbours.
pub const SPARE_LINK_DELAY_WHILE_GROWING: Duration = Duration::from_millis(50);

/// Growth ends when no member has joined for this long.
pub const GROWTH_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum batching delay for redundant links.
pub const MAX_SPARE_LINK_DELAY: Duration = Duration::from_secs(5);

/// Minimum interval between full reachability computations.
pub const REACHABILITY_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum interval between route computations while the current next hops are up.
pub const ROUTE_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum tracked links to members that are not known yet.
pub const MAX_CLAIMS: usize = 4 * MAX_MEMBERS;

/// Pulls are abandoned when the neighbour has served none of them for this long.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(3);

/// Total timeout of a pull, so that a neighbour cannot stall it by trickling other responses. A full window takes this
/// long at 25 KB/s.
pub const MAX_PULL_DURATION: Duration = Duration::from_secs(10);

/// Minimum bytes that a pull is charged to the window, regardless of the announced size.
pub const MIN_PULL_SIZE: usize = 256;

/// Maximum queued bytes per link. Excess frames are dropped, and anti-entropy repairs the loss.
pub const MAX_QUEUE: usize = 4 * 1024 * 1024;

/// Maximum payload of an application message, in bytes.
pub const MAX_PAYLOAD: usize = 16 * 1024;

/// Messages buffered per link until their source's key is known: a new node's first requests.
pub const MAX_EARLY: usize = 16;

/// Maximum payload of such a message in bytes: enough for a request.
pub const MAX_EARLY_PAYLOAD: usize = 1024;

/// How long such a message is buffered. A new node is known mesh-wide by then.
pub const EARLY_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum application messages waiting for the driver.
pub const MAX_INBOX: usize = 1024;

/// Maximum hops of a message: twice the diameter of a random 8-regular graph of 1,000 nodes.
pub const HOP_LIMIT: u8 = 8;

/// Heartbeat interval.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

/// How late a heartbeat may be before it counts as missed.
pub const HEARTBEAT_SLACK: Duration = Duration::from_millis(250);

/// Probe interval after a missed heartbeat.
pub const PROBE: Duration = Duration::from_millis(250);

/// A link is down after this much silence past a due heartbeat. Shorter pauses go unnoticed, and a failure is known
/// mesh-wide within 5 s.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// Idle timeout after which the driver is told to close a link.
pub const LINK_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// An unreachable member is declared dead after this long.
pub const SUSPECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A timer that fires this late indicates a local stall, which must not count against peers.
pub const STALL: Duration = Duration::from_millis(200);

/// Minimum interval between anti-entropy exchanges that one side starts on a digest mismatch.
pub const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(2);

/// After this long without an update, a digest mismatch is not attributed to updates in flight.
pub const SETTLED: Duration = Duration::from_millis(500);

/// Relative change, in percent, that an RTT must exceed to be republished.
pub const RTT_CHANGE_PERCENT: u32 = 25;

/// Absolute change that an RTT must exceed to be republished.
pub const RTT_CHANGE: Duration = Duration::from_millis(5);

/// How long an RTT change must persist to be republished.
pub const RTT_STEADY: Duration = Duration::from_secs(30);

/// Minimum interval between RTT publications.
pub const RTT_INTERVAL: Duration = Duration::from_secs(60);

/// Peer count up to which nodes form a full mesh. Fewer links would cost more in lost deltas than they save.
pub const FULL_MESH: usize = 12;

/// Peer count at which a sparse mesh becomes full again. The hysteresis prevents link churn around [`FULL_MESH`].
pub const FULL_MESH_AGAIN: usize = 10;

/// Minimum number of rings. Two neighbours per ring give a random graph of degree 6, in which an update reaches 1,000
/// nodes in 4 hops.
pub const MIN_RINGS: usize = 3;

/// From 4,096 members, each eightfold growth adds a ring, keeping degree and diameter O(log n).
pub const RING_GROWTH_LOG2: u32 = 3;

/// Maximum rings examined. In a small mesh, extra rings compensate for repeated neighbours.
pub const MAX_RINGS: usize = 16;

/// Members per cluster with inter-cluster links. Tolerates two failures and most rack or zone outages.
pub const GATEWAYS: usize = 3;

/// Rings over remote gateways: up to four links in addition to the intra-cluster ones.
pub const GATEWAY_RINGS: usize = 2;

/// Links selected for low RTT, in addition to the ring links.
pub const NEAR_LINKS: usize = 2;

/// Connection limit above which initiators are redirected: twice the target degree.
pub const MAX_LINKS: usize = 16;

/// Extra links for initiators that have this node as a configured peer, since such a link may join two sites. The limit
/// keeps thousands of nodes from staying connected to one seed.
pub const MAX_CONFIGURED_LINKS: usize = 16;

/// Extra links for initiators with no other link. They leave once they know the mesh.
pub const MAX_BOOTSTRAP_LINKS: usize = 8;

/// A node with more links than the limits above allow is a hub: it holds links of nodes that can reach nobody else.
pub const HUB_DEGREE: usize = MAX_LINKS + MAX_CONFIGURED_LINKS + MAX_BOOTSTRAP_LINKS;

/// Connection limit of a hub. One hub can carry a mesh of 1,000 nodes, and its links take 40 KB of [`MAX_ORIGIN`].
pub const MAX_HUB_LINKS: usize = 1024;

/// A node that finds no member with room asks full ones for links until it has this many, so that one hub can fail.
pub const MIN_HUB_LINKS: usize = 2;

/// Members with at least this many links are omitted from redirects and selected last.
pub const BUSY_DEGREE: usize = 12;

/// Members listed in a redirect. One is enough, and all fit in one packet.
pub const MAX_REDIRECT_PEERS: usize = 4;

/// Maximum unreachable members to dial. Each node dials its ring neighbours, so every recovered member and healed
/// partition is noticed.
pub const MAX_UNREACHABLE_DIALS: usize = FULL_MESH;

/// How long a selected member may stay unlinked before another replaces it.
pub const LINK_SETUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Replaces [`LINK_SETUP_TIMEOUT`] in a full mesh, where no other member is waiting to be tried: time for two dials.
pub(crate) const FULL_MESH_SETUP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long such a member is then skipped. The pair may be permanently partitioned.
pub const SKIP_DURATION: Duration = Duration::from_secs(60);

/// For a member that never had a link, [`SKIP_DURATION`] doubles up to this many times, to about an hour.
pub(crate) const MAX_SKIP_DOUBLINGS: u32 = 6;

/// Unanswered members, beyond two for each that answered, after which a node stops searching the rings. One round of
/// selection tries this many.
pub(crate) const SEARCH_FAILURES: usize = 2 * MIN_RINGS + NEAR_LINKS;

/// Mean interval between a confined node's trials. An unanswered one then averages 25 B/s for each endpoint.
pub(crate) const TRIAL_INTERVAL: Duration = Duration::from_secs(600);

/// Trials that a node with too few links may make ahead of that rate.
pub(crate) const TRIAL_BURST: u32 = 4;

/// Maximum delay before reselecting neighbours after a change. The delay is random so that nodes that lost the same
/// neighbour do not dial the same replacements at once.
pub const RESELECT_DELAY: Duration = Duration::from_millis(300);

/// Maximum reselection delay for a node with enough links. Avoids new links for each member of a mass join.
pub const LAZY_RESELECT_DELAY: Duration = Duration::from_secs(6);

/// How long the mesh size must be stable before all links are selected. Otherwise a mass join would create ring links
/// at every intermediate size.
pub const STABLE_SIZE_PERIOD: Duration = Duration::from_secs(1);

/// Links to maintain until then. A random graph of this degree is connected.
pub const MIN_LINKS: usize = 3;

/// When both ends want a link, the lower ID dials first and the other after this delay.
pub const SECOND_DIAL_DELAY: Duration = Duration::from_millis(300);

/// How long a link must be surplus before it is closed, and the mean interval between closures.
pub const PRUNE_DELAY: Duration = Duration::from_secs(10);

/// Replaces [`PRUNE_DELAY`] on a node near its connection limit.
pub const FAST_PRUNE_DELAY: Duration = Duration::from_secs(1);

/// Members tried in search of a low-RTT neighbour. The limit lets an idle mesh stabilise.
pub const MAX_EXPLORED: usize = 16;

/// Mean interval between searches for lower-RTT neighbours.
pub const NEARER_INTERVAL: Duration = Duration::from_secs(60);
