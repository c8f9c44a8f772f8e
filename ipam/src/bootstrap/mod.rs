//! Ring bootstrap: a node creates the ring by configuration, on demand, by consensus or by external election.
//!
//! A node creates no ring if it knows of one, or has only just met a peer that might have one. Until it has a ring, a
//! candidate publishes its seed list, so that other nodes can tell whether a ring may be created without them.

mod external;
pub(crate) mod paxos;
mod voters;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_wire::record::{RingBlock, SeedsRecord};
use meshwork_wire::{PeerId, Version};
use tracing::info;

use crate::RingId;
use crate::bootstrap::external::Election;
use crate::bootstrap::paxos::{FirstEntry, Paxos, PaxosMessage, Step, Vote};
use crate::bootstrap::voters::{VoterSet, VoterSetId};
use crate::config::Init;
use crate::effect::{Decision, Effect};
use crate::message::Message;
use crate::peers::DISCOVERY_TIMEOUT;
use crate::ring::ranges::is_join_blocked;
use crate::snapshot::{BlockState, Change};
use crate::view::View;

/// A connected peer announces its ring or seed list within this time. A node that has a ring by then never publishes
/// a seed list.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);

const NO_PEERS: &str = "no peer can be reached: check --peer, the secret and UDP 6783 between the hosts";

/// Limit on the missing seeds that a status reason lists.
const MAX_LISTED: usize = 4;

/// The progress towards a first ring.
#[derive(Debug)]
pub(crate) struct Bootstrap {
    /// The configured seed names and their resolved identities, once known.
    named: Option<BTreeMap<String, Option<PeerId>>>,
    peer_lists: BTreeMap<PeerId, SeedsRecord>,
    published: Option<SeedsRecord>,
    voters: VoterSet,
    paxos: Paxos,
    quorum_since: Option<Instant>,
    /// Since when any peer has been reachable.
    connected_since: Option<Instant>,
    election: Election,
    /// The ring that this incarnation proposes in the external election.
    candidate: Option<RingId>,
}

impl Bootstrap {
    pub(crate) fn new(me: PeerId, vote: Option<Vote>) -> Self {
        Self {
            named: None,
            peer_lists: BTreeMap::new(),
            published: None,
            voters: VoterSet::default(),
            paxos: Paxos::new(me, vote),
            quorum_since: None,
            connected_since: None,
            election: Election::default(),
            candidate: None,
        }
    }

    pub(crate) fn on_seeds(
        &mut self,
        view: &View<'_>,
        named: BTreeMap<String, Option<PeerId>>,
        mut peer_lists: BTreeMap<PeerId, SeedsRecord>,
    ) {
        peer_lists.remove(&view.me);
        (self.named, self.peer_lists) = (Some(named), peer_lists);
        self.update_voters(view);
    }

    /// Recomputes the voter set after a change of members or seed lists.
    pub(crate) fn update_voters(&mut self, view: &View<'_>) {
        self.connected_since = view.peers.alive().first().map(|_| self.connected_since.unwrap_or(view.now));
        if view.ring.exists() {
            return;
        }
        let none = BTreeMap::new();
        let (named, count) = match (view.config.init, &self.named) {
            // With an empty list, the node would be a majority by itself.
            (Init::Auto { has_peers: true }, Some(named)) if !named.is_empty() => (named, None),
            (Init::Consensus { seeds }, Some(named)) => (named, Some(usize::from(seeds))),
            // A node without a vote still needs to detect competitors.
            _ => (&none, Some(0)),
        };
        self.voters = VoterSet::new(view.me, named, count, &self.peer_lists, view.peers.alive());
        self.voters.peers.retain(|peer| view.shares_range(*peer));
        self.paxos.set_voters(self.voters.seeds, self.voters.peers.clone());
        self.quorum_since = self.voters.has_quorum().then(|| self.quorum_since.unwrap_or(view.now));
    }

    /// Handles a Paxos message from a seed with the same voter set. A node with a ring does not vote.
    pub(crate) fn on_message(
        &mut self,
        view: &View<'_>,
        from: PeerId,
        voters: VoterSetId,
        message: PaxosMessage,
        out: &mut Decision,
    ) {
        let is_voter = self.voters.id == voters && self.voters.peers.contains(&from);
        if is_voter && self.voters.competitor.is_none() && !view.ring.exists() && !is_join_blocked(view) {
            let step = self.paxos.on_message(view.now, from, message);
            self.emit(step, out);
        }
    }

    pub(crate) fn on_vote_stored(&mut self, vote: Vote) {
        self.paxos.on_vote_stored(vote);
    }

    pub(crate) fn on_elected(&mut self, view: &View<'_>, result: Result<FirstEntry, String>) {
        self.election.on_result(view, result);
    }

    /// Creates the ring once this node is entitled to. `has_demand` says whether a lease or block request is waiting.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        has_demand: bool,
        random: &mut dyn FnMut(&mut [u8]),
        out: &mut Decision,
    ) {
        if view.ring.exists() || !view.confirmed || is_join_blocked(view) {
            return;
        }
        let mut new_id = || {
            let mut id = RingId::default();
            random(&mut id);
            id
        };
        let ring = match view.config.init {
            Init::Seed => Some(new_id()),
            Init::Auto { has_peers: false } => {
                (has_demand && !is_starting(view) && self.has_listened(view)).then(new_id)
            }
            Init::Auto { has_peers: true } | Init::Consensus { .. } => self.run_consensus(view, new_id, out),
            Init::Elect => self.run_election(view, new_id, out),
            Init::Join => None,
        };
        if let Some(ring) = ring {
            info!(range = %view.config.range4, "created a new address ring");
            let version = Version { incarnation: view.config.incarnation, counter: 0 };
            let part = RingBlock { ring, epoch: 0, version, owner: view.me, gift: None };
            out.put_block(view.config.range4, part, BlockState::Owned);
        }
    }

    fn run_consensus(
        &mut self,
        view: &View<'_>,
        new_id: impl FnOnce() -> RingId,
        out: &mut Decision,
    ) -> Option<RingId> {
        if self.voting_start(view).is_some_and(|start| view.now >= start) || self.paxos.outcome().is_some() {
            let proposal = || FirstEntry { ring: new_id(), range: view.config.range4, seed: view.me };
            let step = self.paxos.advance(view.now, proposal);
            self.emit(step, out);
        }
        ring_to_create(view, self.paxos.outcome()).filter(|_| !out.has_changes())
    }

    fn run_election(&mut self, view: &View<'_>, new_id: impl FnOnce() -> RingId, out: &mut Decision) -> Option<RingId> {
        let awaits_peers = view.peers.alive().is_empty() && is_starting(view);
        if awaits_peers || !self.has_listened(view) || self.voters.competitor.is_some() {
            return None;
        }
        let won = ring_to_create(view, self.election.winner());
        if won.is_none() {
            self.election.propose(view, *self.candidate.get_or_insert_with(new_id), out);
        }
        won
    }

    /// Publishes the seed list while there is no ring, and afterwards keeps the external election's object in place.
    pub(crate) fn publish(&mut self, view: &View<'_>, out: &mut Decision) {
        let record = match view.config.init {
            _ if view.ring.exists() || view.now < view.started + ANNOUNCE_TIMEOUT => None,
            Init::Auto { has_peers: false } => Some(SeedsRecord { named: BTreeMap::new(), votes: true }),
            Init::Auto { has_peers: true } | Init::Consensus { .. } => {
                self.named.clone().map(|named| SeedsRecord { named, votes: self.voters.votes })
            }
            Init::Seed | Init::Join | Init::Elect => None,
        };
        if self.published != record {
            self.published.clone_from(&record);
            out.effects.push(Effect::PublishSeeds(record));
        }
        if let (Init::Elect, Some(ring)) = (view.config.init, view.ring.id()) {
            self.election.propose(view, ring, out);
        }
    }

    /// The next future deadline. An overdue step is waiting for an input instead.
    pub(crate) fn poll_timeout(&self, view: &View<'_>) -> Option<Instant> {
        let timers = || {
            [
                self.paxos.poll_timeout(),
                self.voting_start(view),
                self.connected_since.map(|since| since + ANNOUNCE_TIMEOUT),
                Some(view.started + ANNOUNCE_TIMEOUT),
                Some(view.started + DISCOVERY_TIMEOUT),
            ]
        };
        let timers = if view.ring.exists() { Default::default() } else { timers() };
        timers.into_iter().flatten().chain(self.election.poll_timeout()).filter(|due| *due > view.now).min()
    }

    /// Whether connected peers have had time to announce a ring.
    fn has_listened(&self, view: &View<'_>) -> bool {
        self.connected_since.is_none_or(|since| view.now >= since + ANNOUNCE_TIMEOUT)
    }

    /// When a quorum may start voting. If all counted seeds are present, none can arrive late with a ring.
    fn voting_start(&self, view: &View<'_>) -> Option<Instant> {
        let all_present = matches!(view.config.init, Init::Consensus { .. }) && self.voters.is_complete();
        Some(self.quorum_since? + if all_present { ANNOUNCE_TIMEOUT } else { DISCOVERY_TIMEOUT })
    }

    fn emit(&self, step: Step, out: &mut Decision) {
        out.changes.extend(step.vote.map(Change::PutVote));
        for (to, message) in step.messages {
            out.send(to, Message::Agree { seeds: self.voters.id, word: message });
        }
    }

    /// Why there is no ring yet.
    pub(crate) fn reason(&self, view: &View<'_>) -> String {
        let reason = match view.config.init {
            Init::Elect => {
                let elected = self.election.winner().map(|first| elected_reason(view, first));
                return elected.unwrap_or_else(|| self.election.pending_reason());
            }
            Init::Seed | Init::Auto { has_peers: false } => {
                "this node will create the address ring at the first request, at least 5 s after startup"
            }
            Init::Join | Init::Auto { .. } if is_starting(view) => "waiting for the address ring from a peer",
            Init::Auto { .. } | Init::Consensus { .. } if let Some(reason) = self.consensus_reason(view) => {
                return reason;
            }
            _ if view.peers.alive().is_empty() => NO_PEERS,
            _ => "no peer has an address ring: start one node with --ipam-init seed or without --peer",
        };
        reason.to_owned()
    }

    fn consensus_reason(&self, view: &View<'_>) -> Option<String> {
        let VoterSet { seeds, votes, peers, absent, mismatched, competitor, .. } = &self.voters;
        if let Some(first) = self.paxos.outcome() {
            return Some(elected_reason(view, first));
        }
        if let Some(peer) = competitor.map(|peer| peer.short()) {
            return Some(format!(
                "waiting for {peer}, which can create a ring without this node; if it does not, use the same --peer \
                 list on both, or start one with --ipam-init seed"
            ));
        }
        if let (Init::Consensus { seeds: count }, false) = (view.config.init, votes) {
            // A node that lists all seeds without being one simply joins.
            return (*seeds != usize::from(count)).then(|| {
                format!("--ipam-init expects {count} seeds, but {seeds} other nodes are listed; list each seed once")
            });
        }
        let present = self.named.as_ref().map(|_| peers.len() + 1)?;
        if self.voters.has_quorum() {
            return Some(format!("{present} of {seeds} seeds are electing the creator of the address ring"));
        }
        let mismatch = mismatched.map(|peer| format!("; {} has a different seed list", peer.short()));
        let absent: Vec<&str> = absent.iter().take(MAX_LISTED).map(String::as_str).collect();
        // An isolated node must not advise seeding, because a ring may exist out of its reach.
        let remedy = match view.peers.alive().is_empty() {
            true => NO_PEERS,
            false => "start them with the same --peer list, or start one node with --ipam-init seed",
        };
        Some(format!(
            "{present} of {seeds} seeds are present, but creating the ring needs {}: {} missing{}; {remedy}",
            self.voters.majority(),
            absent.join(", "),
            mismatch.unwrap_or_default()
        ))
    }

    /// Describes a mismatch between this node's ring and the externally elected one.
    pub(crate) fn conflict(&self, view: &View<'_>) -> Option<String> {
        let first = self.election.winner().filter(|first| view.ring.id().is_some_and(|ring| ring != first.ring))?;
        Some(format!(
            "the external seed election names another ring, created by {}; delete that entry to keep this ring, or \
             restart this ring's nodes with empty state directories",
            first.seed.short()
        ))
    }
}

fn is_starting(view: &View<'_>) -> bool {
    view.now < view.started + DISCOVERY_TIMEOUT
}

/// The elected ring, if this node is to create it.
fn ring_to_create(view: &View<'_>, elected: Option<FirstEntry>) -> Option<RingId> {
    elected.filter(|first| first.seed == view.me && first.range == view.config.range4).map(|first| first.ring)
}

/// Why an elected ring has not appeared.
fn elected_reason(view: &View<'_>, FirstEntry { seed, range, .. }: FirstEntry) -> String {
    let seed = if seed == view.me { "this node".to_owned() } else { seed.short() };
    if range != view.config.range4 {
        return format!("{seed} was elected to create a ring for {range}; start this node with --ipam-range {range}");
    }
    format!(
        "{seed} was elected to create the ring but has not done so yet; restart it, or if it is permanently down, \
         start one node with --ipam-init seed"
    )
}
