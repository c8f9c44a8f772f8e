//! The flows of one session, in a table of fixed capacity. Sans-I/O.
//!
//! Each flow carries the number of its latest change, so the table is also a compacted log: a follower asks for the changes
//! after its cursor, and readers need no state here. A full table evicts by [`Retention`], and then by least recent change.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::mem;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_api::flows::controller::{LoggedDrop, Target};
use meshwork_api::flows::{
    AddressOwner, Cursor, Endpoint, Flow, FlowFilter, FlowPage, FlowQuery, FlowState, Losses, PolicyDecision, Verdict,
    protocol_name,
};

use super::directory::Directory;

/// About 1 KB each.
const MAX_FLOWS: usize = 8192;

/// The largest default of `nf_conntrack_max`.
const MAX_IGNORED: usize = 1 << 18;

/// A flow whose only change is its byte count is repeated at most this often.
const COUNTER_INTERVAL: Duration = Duration::from_secs(5);

const TCP: u8 = 6;

/// The time of a refresh.
#[derive(Debug, Clone, Copy)]
pub(super) struct Now {
    pub(super) instant: Instant,
    pub(super) unix_s: f64,
}

/// A conntrack entry.
#[derive(Debug, Clone)]
pub(super) struct Observation {
    pub(super) id: u32,
    pub(super) target: Target,
    pub(super) source_port: Option<u16>,
    pub(super) service: Option<SocketAddr>,
    pub(super) has_reply: bool,
    pub(super) has_ended: bool,
    pub(super) bytes: Option<[u64; 2]>,
}

impl Observation {
    fn state(&self) -> FlowState {
        match (self.has_reply, self.has_ended) {
            (true, false) => FlowState::Open,
            (true, true) => FlowState::Closed,
            // The kernel counts the reset that refuses a connection, but does not take it for a reply.
            (false, true) if self.bytes.is_some_and(|[_, received]| received > 0) => FlowState::Refused,
            (false, _) => FlowState::NoReply,
        }
    }

    fn retention(&self) -> Retention {
        match (self.has_ended, self.has_reply, self.target.protocol) {
            (true, ..) => Retention::Ended,
            (false, true, TCP) => Retention::OpenTcp,
            _ => Retention::Transient,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    target: Target,
    source_port: Option<u16>,
    /// `None` for dropped packets, which get no conntrack entry.
    conntrack_id: Option<u32>,
}

/// The order of eviction. An evicted connection never returns, so those that may last longest go last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Retention {
    /// Ended connections, and drops.
    Ended,
    /// Unanswered or not TCP. A finished DNS query looks open until conntrack expires it.
    Transient,
    OpenTcp,
}

/// What tells whether a reader missed anything of an evicted flow.
struct Eviction {
    id: u64,
    change: u64,
    has_ended: bool,
}

struct Entry {
    flow: Flow,
    /// Whether the source and the destination are on this node.
    is_local: [bool; 2],
    /// Number and time of the latest change that followers were offered.
    change: u64,
    changed_at: Instant,
    retention: Retention,
    has_new_counters: bool,
    is_in_dump: bool,
    needs_decision: bool,
}

/// Numbers the changes, and orders flows for eviction.
#[derive(Default)]
struct Changes {
    keys: BTreeMap<(Retention, u64), Key>,
    last: u64,
}

impl Changes {
    fn publish(&mut self, now: Now, key: Key, entry: &mut Entry) {
        self.keys.remove(&(entry.retention, entry.change));
        self.last += 1;
        self.keys.insert((entry.retention, self.last), key);
        (entry.change, entry.changed_at, entry.has_new_counters) = (self.last, now.instant, false);
    }

    fn set_retention(&mut self, key: Key, entry: &mut Entry, retention: Retention) {
        if entry.retention != retention {
            self.keys.remove(&(entry.retention, entry.change));
            self.keys.insert((retention, entry.change), key);
            entry.retention = retention;
        }
    }
}

#[derive(Default)]
pub(super) struct Table {
    session: u32,
    entries: HashMap<Key, Entry>,
    changes: Changes,
    last_id: u64,
    evicted: u64,
    /// The latest evictions.
    evictions: VecDeque<Eviction>,
    /// Conntrack IDs of evicted flows, which the next dump must not add again, and whether the current dump has listed them.
    ignored: HashMap<u32, bool>,
}

impl Table {
    pub(super) fn new(session: u32) -> Self {
        Self { session, ..Self::default() }
    }

    /// Records a conntrack entry, if one of its ends is a pod.
    pub(super) fn observe(&mut self, now: Now, directory: &Directory, seen: &Observation) {
        if let Some(is_in_dump) = self.ignored.get_mut(&seen.id) {
            *is_in_dump = true;
            return;
        }
        let key = Key { target: seen.target, source_port: seen.source_port, conntrack_id: Some(seen.id) };
        if !self.entries.contains_key(&key) {
            if !directory.is_pod(key.target.source) && !directory.is_pod(key.target.destination) {
                return;
            }
            self.insert(now, key);
        }
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let has_new_names = entry.resolve_names(directory);
        let (flow, state) = (&mut entry.flow, Some(seen.state()));
        let (sent, received) = seen.bytes.map(<(u64, u64)>::from).unzip();
        let (has_new_state, has_new_counters) =
            (flow.state != state, (flow.sent_bytes, flow.received_bytes) != (sent, received));
        (flow.state, flow.service, flow.sent_bytes, flow.received_bytes) = (state, seen.service, sent, received);
        if has_new_state || has_new_counters {
            flow.unix_s = now.unix_s;
        }
        entry.is_in_dump = true;
        entry.has_new_counters |= has_new_counters;
        self.changes.set_retention(key, entry, seen.retention());
        if has_new_state || has_new_names {
            self.changes.publish(now, key, entry);
        }
    }

    /// Closes the connections that the dump did not list. Their events may have been lost, or never sent.
    pub(super) fn end_dump(&mut self, now: Now) {
        self.ignored.retain(|_, is_in_dump| mem::take(is_in_dump));
        for (key, entry) in &mut self.entries {
            if mem::take(&mut entry.is_in_dump) {
                continue;
            }
            self.changes.set_retention(*key, entry, Retention::Ended);
            if entry.flow.state == Some(FlowState::Open) {
                (entry.flow.state, entry.flow.unix_s) = (Some(FlowState::Closed), now.unix_s);
                self.changes.publish(now, *key, entry);
            }
        }
    }

    /// Adds a dropped packet to the flow with the same addresses and ports.
    pub(super) fn record_drop(&mut self, now: Now, directory: &Directory, logged: LoggedDrop) {
        let key = Key { target: logged.target, source_port: logged.source_port, conntrack_id: None };
        if !self.entries.contains_key(&key) {
            self.insert(now, key);
        }
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let has_new_names = entry.resolve_names(directory);
        let (flow, decision) = (&mut entry.flow, Some(logged.decision));
        let (egress, ingress) = if logged.is_egress { (decision, None) } else { (None, decision) };
        let has_new_cause = (&flow.egress, &flow.ingress) != (&egress, &ingress);
        (flow.egress, flow.ingress, flow.unix_s) = (egress, ingress, logged.unix_s);
        (flow.sent_bytes, flow.received_bytes) =
            (Some(flow.sent_bytes.unwrap_or(0) + u64::from(logged.bytes)), Some(0));
        entry.has_new_counters = true;
        if has_new_cause || has_new_names {
            self.changes.publish(now, key, entry);
        }
    }

    /// The distinct connections whose policies are still unknown, in reverse order of eviction.
    pub(super) fn undecided(&self) -> Vec<Target> {
        let mut distinct = HashSet::new();
        let keys = self.changes.keys.values().rev();
        let waiting = keys.filter(|key| self.entries.get(key).is_some_and(|entry| entry.needs_decision));
        waiting.map(|key| key.target).filter(|target| distinct.insert(*target)).collect()
    }

    /// Attaches egress and ingress decisions to the flows that wait for them.
    pub(super) fn decide(&mut self, now: Now, decisions: &HashMap<Target, [Option<PolicyDecision>; 2]>) {
        for (key, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.needs_decision) {
            let Some(decided) = decisions.get(&key.target) else { continue };
            [entry.flow.egress, entry.flow.ingress] = decided.clone();
            entry.needs_decision = false;
            if entry.changed_at != now.instant {
                self.changes.publish(now, *key, entry);
            }
        }
    }

    /// Offers followers the byte counts that are due.
    pub(super) fn publish_counters(&mut self, now: Now) {
        for (key, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.has_new_counters) {
            // No reader has seen a change of this refresh yet, so it includes the counters.
            if entry.changed_at == now.instant {
                entry.has_new_counters = false;
            } else if now.instant >= entry.changed_at + COUNTER_INTERVAL {
                self.changes.publish(now, *key, entry);
            }
        }
    }

    pub(super) fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Each flow, and whether its source and destination are on this node.
    pub(super) fn flows(&self) -> impl Iterator<Item = (&Flow, [bool; 2])> {
        self.entries.values().map(|entry| (&entry.flow, entry.is_local))
    }

    /// The flows after the query's cursor. `losses` are the session's totals.
    pub(super) fn page(&self, query: &FlowQuery, losses: Losses, max_bytes: usize) -> FlowPage {
        let fresh = Cursor { session: self.session, end: self.last_id, ..Cursor::default() };
        let cursor = query.cursor.filter(|cursor| cursor.session == self.session).unwrap_or(fresh);
        // A listing goes by ID, because flows that keep changing would otherwise never let it end.
        let end = if query.follow { self.changes.last } else { cursor.end };
        let position = |(id, change): (u64, u64)| if query.follow { change } else { id };
        let is_unread = |position: u64| position > cursor.position && position <= end;
        let all = self.entries.values().map(|entry| (position((entry.flow.id, entry.change)), &entry.flow));
        let matches = if query.for_merge { FlowFilter::matches_before_merge } else { FlowFilter::matches };
        let mut unread: Vec<_> = all.filter(|(at, flow)| is_unread(*at) && matches(&query.filter, flow)).collect();
        unread.sort_unstable_by_key(|(at, _)| *at);
        let flows = super::fitting(unread.iter().map(|(_, flow)| *flow), max_bytes);
        let next = unread.get(flows.len()).map(|(at, _)| *at);

        let evicted = losses.flows.saturating_sub(cursor.lost.flows);
        let recent = self.evictions.iter().rev().take(usize::try_from(evicted).unwrap_or(usize::MAX));
        // A follower also misses the future of an open connection, which a listing would not show anyway.
        let is_harmless =
            |flow: &&Eviction| (flow.has_ended || !query.follow) && !is_unread(position((flow.id, flow.change)));
        let harmless = recent.filter(is_harmless).count();
        let lost = Losses {
            flows: evicted - harmless as u64,
            events: losses.events.saturating_sub(cursor.lost.events),
            dropped_packets: losses.dropped_packets.saturating_sub(cursor.lost.dropped_packets),
        };
        let cursor = Cursor { position: next.map_or(end, |next| next - 1), lost: losses, ..cursor };
        FlowPage { flows, cursor, more: next.is_some(), lost, warnings: Vec::new() }
    }

    fn insert(&mut self, now: Now, key: Key) {
        if self.entries.len() >= MAX_FLOWS {
            self.evict();
        }
        self.last_id += 1;
        let Key { target, source_port, conntrack_id } = key;
        let endpoint = |address, port| Endpoint { address, port, owner: AddressOwner::default() };
        let flow = Flow {
            id: self.last_id,
            unix_s: now.unix_s,
            verdict: if conntrack_id.is_some() { Verdict::Allowed } else { Verdict::Dropped },
            state: None,
            protocol: protocol_name(target.protocol),
            source: endpoint(target.source, source_port),
            destination: endpoint(target.destination, target.port),
            service: None,
            sent_bytes: None,
            received_bytes: None,
            egress: None,
            ingress: None,
        };
        let mut entry = Entry {
            flow,
            is_local: [false; 2],
            change: 0,
            changed_at: now.instant,
            retention: Retention::Ended,
            has_new_counters: false,
            is_in_dump: false,
            needs_decision: conntrack_id.is_some(),
        };
        self.changes.publish(now, key, &mut entry);
        self.entries.insert(key, entry);
    }

    fn evict(&mut self) {
        let Some(((retention, change), key)) = self.changes.keys.pop_first() else { return };
        let Some(entry) = self.entries.remove(&key) else { return };
        self.evicted += 1;
        if self.evictions.len() == MAX_FLOWS {
            self.evictions.pop_front();
        }
        self.evictions.push_back(Eviction { id: entry.flow.id, change, has_ended: retention == Retention::Ended });
        if let Some(id) = key.conntrack_id.filter(|_| self.ignored.len() < MAX_IGNORED) {
            self.ignored.insert(id, true);
        }
    }
}

impl Entry {
    /// Names the ends that have no name yet, because gossip about a pod can arrive after its first packet. A name never
    /// changes, since the address may have passed to another pod. Returns whether a name was added.
    fn resolve_names(&mut self, directory: &Directory) -> bool {
        let mut has_changed = false;
        for (end, is_local) in [&mut self.flow.source, &mut self.flow.destination].into_iter().zip(&mut self.is_local) {
            if let Some(owner) = directory.owner(end.address).filter(|_| end.owner == AddressOwner::default()) {
                (end.owner, *is_local) = (owner.clone(), directory.is_local(end.address));
                has_changed = true;
            }
        }
        has_changed
    }
}

#[cfg(test)]
mod tests;
