use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_identity::Identity;
use meshwork_wire::record::{
    FreeSpace, FreeSpaceRecord, GroupRecord, Groups, NameData, NameRecord, Names, PodKey, PodRecord, Pods, Store,
};
use meshwork_wire::{Incarnation, PeerId, frame};
use proptest::prelude::*;

use super::messages::{self, TOPIC, Transfer};
use super::rows::{self, Rows};
use crate::frames::{Frame, Name};
use crate::limits::{MAX_FRAME, MAX_ORIGIN, MAX_STORE};
use crate::store::block::{Block, Changes};
use crate::store::name;
use crate::{Event, Gossip, PublishError, Standing};

/// The latency of every link.
const STEP: Duration = Duration::from_millis(20);

/// Alters a transfer message of a node, or drops it by returning false.
type Tamper = fn(usize, &mut Transfer) -> bool;

/// Nodes in a line, unless a test adds links.
struct Net {
    now: Instant,
    nodes: Vec<Gossip>,
    events: Vec<(usize, Event)>,
    bytes: usize,
    tamper: Tamper,
}

fn node(now: Instant, number: usize, incarnation: u64, is_current: bool) -> Gossip {
    let mut gossip = Gossip::new(Arc::new(Identity::from_seed([number as u8; 32])), Incarnation(incarnation), now);
    if is_current {
        gossip.enable_extensions(now).unwrap();
    }
    gossip
}

fn pod(number: u32) -> (PodKey, PodRecord) {
    let value = |label| if label == 0 { number.to_string() } else { format!("storefront-{}", number % 10) };
    let record = PodRecord {
        namespace: "production".to_owned(),
        name: format!("storefront-7c9d8f6b54-{number:05}"),
        labels: (0..20).map(|label| (format!("app.example.com/label-{label}"), value(label))).collect(),
        addresses: vec![IpAddr::from(number.to_be_bytes())],
    };
    (PodKey { sandbox: format!("{number:064x}"), interface: "eth0".to_owned() }, record)
}

fn records(numbers: impl IntoIterator<Item = u32>) -> Vec<NameRecord> {
    let record = |it: u32| NameRecord { data: NameData::Text(format!("{it:080}")), ttl_s: 30, owner: None };
    numbers.into_iter().map(record).collect()
}

impl Net {
    /// `false` stands for a node of an earlier release.
    fn line(releases: &[bool]) -> Self {
        let (now, tamper) = (Instant::now(), |_, _: &mut Transfer| true);
        let mut net = Self { now, nodes: Vec::new(), events: Vec::new(), bytes: 0, tamper };
        releases.iter().for_each(|is_current| net.append(*is_current));
        net.run(2000);
        net
    }

    fn append(&mut self, is_current: bool) {
        let number = self.nodes.len();
        self.nodes.push(node(self.now, number, 1, is_current));
        number.checked_sub(1).into_iter().for_each(|previous| self.link(previous, number));
    }

    fn id(&self, node: usize) -> PeerId {
        self.nodes[node].peer_id()
    }

    fn link(&mut self, one: usize, other: usize) {
        for (near, far) in [(one, other), (other, one)] {
            let key = self.nodes[far].public_key();
            self.nodes[near].link_up(self.now, key.peer_id(), key);
        }
    }

    fn unlink(&mut self, one: usize, other: usize) {
        for (near, far) in [(one, self.id(other)), (other, self.id(one))] {
            self.nodes[near].link_down(self.now, far);
        }
    }

    /// Returns the bytes that were sent.
    fn run(&mut self, milliseconds: u64) -> usize {
        let end = self.now + Duration::from_millis(milliseconds);
        self.bytes = 0;
        while self.now < end {
            let mut sent = Vec::new();
            for (number, node) in self.nodes.iter_mut().enumerate() {
                if node.poll_timeout().is_some_and(|due| due <= self.now) {
                    node.handle_timeout(self.now);
                }
                self.events.extend(std::iter::from_fn(|| Some((number, node.poll_event()?))));
                sent.extend(std::iter::from_fn(|| Some((number, node.poll_transmit()?))));
            }
            self.now += STEP;
            sent.into_iter().for_each(|(from, transmit)| self.carry(from, transmit.to, &transmit.frame));
        }
        self.bytes
    }

    fn carry(&mut self, from: usize, to: PeerId, bytes: &[u8]) {
        let (sender, mut decoded) = (self.id(from), frame::decode(bytes, MAX_FRAME).unwrap());
        if let Frame::Message(message) = &mut decoded
            && (message.topic, message.source) == (TOPIC, sender)
        {
            let (origin, mut transfer) = frame::decode(&message.payload, MAX_FRAME).unwrap();
            if !(self.tamper)(from, &mut transfer) {
                return;
            }
            message.payload = messages::encode(origin, &transfer);
        }
        self.bytes += bytes.len();
        let receiver = self.nodes.iter_mut().find(|node| node.peer_id() == to).unwrap();
        receiver.receive(self.now, sender, &frame::encode(&decoded)).unwrap();
        // The transport's acknowledgement.
        self.nodes[from].link_heard(self.now, to, self.now);
    }

    fn add_pods(&mut self, node: usize, numbers: impl IntoIterator<Item = u32>) {
        for (key, record) in numbers.into_iter().map(pod) {
            self.nodes[node].put::<Pods>(self.now, &key, &record).unwrap();
        }
    }

    /// The pods of the first node, as another sees them.
    fn pods_at(&self, node: usize) -> Vec<(PodKey, PodRecord)> {
        self.nodes[node].entries_of::<Pods>(self.id(0)).collect()
    }

    fn has_pods(&self, node: usize, count: u32) -> bool {
        self.pods_at(node).into_iter().eq((0..count).map(pod))
    }

    fn stalled(&self, node: usize) -> Vec<PeerId> {
        self.nodes[node].stalled_extensions().collect()
    }
}

#[test]
fn a_thousand_pods_reach_every_node_and_share_their_labels() {
    let mut net = Net::line(&[true; 4]);
    net.add_pods(0, 0..1000);
    net.run(2000);
    assert!((0..4).all(|node| net.has_pods(node, 1000) && net.nodes[node].is_current(net.id(0))));
    assert_eq!(net.nodes[3].get::<Pods>(net.id(0), &pod(999).0), Some(pod(999).1));
    assert_eq!(net.nodes[3].get::<Pods>(net.id(0), &pod(1000).0), None);
    assert!(net.nodes[3].extensions.block(net.id(0)).unwrap().size() * 3 < net.nodes[0].own_bytes_in::<Pods>());

    net.run(31_000);
    net.events.clear();
    (0..1000).for_each(|number| assert!(net.nodes[0].remove::<Pods>(net.now, &pod(number).0)));
    net.run(1000);
    assert!(net.has_pods(3, 0) && net.events.contains(&(3, Event::Changed { store: Pods::ID, origin: net.id(0) })));
}

#[test]
fn neither_a_change_nor_idleness_costs_more_with_more_pods() {
    let [none, few, many] = [0, 50, 1000].map(|count| {
        let mut net = Net::line(&[true; 3]);
        let scale = |net: &mut Net, count: u32| {
            net.add_pods(0, 0..count);
            net.nodes[0].put::<Names>(net.now, &"worker".to_owned(), &records(0..count)).unwrap();
        };
        scale(&mut net, count);
        net.run(40_000);
        let idle = net.run(20_000);
        scale(&mut net, count + 1);
        let change = net.run(20_000) - idle;
        let names = net.nodes[2].get::<Names>(net.id(0), &"worker".to_owned()).unwrap();
        assert!(net.has_pods(2, count + 1) && names.len() == count as usize + 1);
        println!("{count} pods: {} bytes per link for one more, {idle} bytes in 20 idle seconds", change / 2);
        (idle, change)
    });
    assert!(many.0 <= none.0 && many.1 <= few.1 * 11 / 10, "{none:?} {few:?} {many:?}");
}

#[test]
fn an_earlier_release_relays_the_extension_and_reads_what_fits_the_base_map() {
    let mut net = Net::line(&[true, false, true]);
    net.add_pods(0, 0..50);
    net.run(40_000);
    assert!(net.has_pods(1, 50) && net.nodes[0].uncopied_entries() == 0);
    net.add_pods(0, 50..1000);
    net.nodes[0].put::<Names>(net.now, &"db".to_owned(), &records([1])).unwrap();
    net.run(2000);
    let copied = net.pods_at(1).len();
    assert!(net.has_pods(2, 1000) && copied > 50 && net.nodes[0].uncopied_entries() == 1000 - copied);
    assert_eq!(net.nodes[1].entries::<Names>().count(), 1);

    // Copies give way to the entries that only the base map can hold.
    for group in (0..2000_u32).map(|number| IpAddr::from(number.to_be_bytes())) {
        net.nodes[0].put::<Groups>(net.now, &group, &GroupRecord::default()).unwrap();
    }
    net.run(2000);
    assert!(net.nodes[1].entries::<Groups>().count() == 2000 && (1..copied).contains(&net.pods_at(1).len()));
    assert_eq!(net.nodes[1].digest(), net.nodes[2].digest());
}

#[test]
fn copies_exist_only_while_a_peer_needs_them() {
    let mut net = Net::line(&[true; 2]);
    let has_copies = |net: &Net| net.nodes[0].own_replica().block.size() > MAX_ORIGIN / 2;
    net.add_pods(0, 0..60);
    net.run(31_000);
    assert!(!has_copies(&net));
    net.append(false);
    net.run(1000);
    assert!(has_copies(&net) && net.has_pods(2, 60));
    let older = net.id(2);
    net.nodes[0].set_standing(older, Standing::Ignored);
    net.run(1000);
    assert!(!has_copies(&net) && net.has_pods(1, 60));
}

#[test]
fn no_pod_disappears_while_its_node_grows_or_restarts() {
    let mut net = Net::line(&[true; 3]);
    let keeps = |net: &mut Net, count| (0..100).all(|_| (net.run(1), net.pods_at(2).len()).1 >= count);
    net.add_pods(0, 0..5);
    net.run(1000);
    net.add_pods(0, 5..400);
    assert!(keeps(&mut net, 5));
    for (incarnation, count) in [(2, 399), (3, 2)] {
        net.nodes[0] = node(net.now, 0, incarnation, true);
        net.add_pods(0, 0..count);
        net.link(0, 1);
        assert!(keeps(&mut net, count as usize) && net.has_pods(2, count));
    }
}

#[test]
fn a_newcomer_catches_up_while_the_extension_keeps_changing() {
    let mut net = Net::line(&[true; 2]);
    net.add_pods(0, 0..2000);
    net.append(true);
    for number in 2000..2150 {
        net.add_pods(0, [number]);
        net.run(1);
    }
    assert!(net.pods_at(2).len() > 2130);
}

#[test]
fn a_rolled_back_node_recovers_all_of_its_pods() {
    let mut net = Net::line(&[true; 2]);
    net.add_pods(0, 0..400);
    net.run(31_000);
    net.nodes[0] = node(net.now, 0, 1, true);
    net.add_pods(0, 0..20);
    net.link(0, 1);
    let recovered = (0, Event::Recovered { incarnation: Incarnation(1) });
    assert!((0..100).any(|_| (net.run(1), net.events.contains(&recovered)).1));
    assert!(net.nodes[0].former::<Pods>().eq((0..400).map(pod)) && net.has_pods(0, 20) && net.has_pods(1, 400));
    net.nodes[0].advance(net.now, Incarnation(2));
    net.run(1000);
    assert!(net.has_pods(1, 20));
}

#[test]
fn a_relay_can_neither_alter_nor_withhold_an_extension() {
    fn forge(from: usize, transfer: &mut Transfer, change: fn(&mut messages::Fragment)) -> bool {
        if let (1, Transfer::Fragment(fragment)) = (from, transfer) {
            change(fragment);
        }
        true
    }
    let relays: [(Tamper, bool); 4] = [
        (|from, it| forge(from, it, |fragment| *fragment.bytes.last_mut().unwrap() ^= 1), true),
        (|from, it| forge(from, it, |fragment| fragment.manifest.version.sequence += 1), true),
        (|from, it| forge(from, it, |fragment| fragment.offset = 0), false),
        (|from, it| from != 1 || matches!(it, Transfer::Request(_)), false),
    ];
    for (tamper, is_forgery) in relays {
        let mut net = Net { tamper, ..Net::line(&[true; 3]) };
        for count in [400, 401] {
            net.add_pods(0, 0..count);
            net.run(9000);
            assert!(net.has_pods(2, count));
        }
        assert_eq!(net.nodes[2].counters().forged > 0, is_forgery);
    }
}

#[test]
fn a_missing_extension_is_reported_until_it_arrives_and_costs_nothing_once_its_origin_is_gone() {
    let mut net = Net::line(&[true; 3]);
    let idle = net.run(10_000);
    net.tamper = |from, _| from != 0;
    net.add_pods(0, 0..400);
    net.run(5000);
    assert!(!net.nodes[2].is_loaded(net.id(0)));
    net.run(8000);
    assert!(net.nodes[2].is_loaded(net.id(0)), "a member cannot delay another's start for ever");
    assert!(net.stalled(2) == [net.id(0)] && !net.nodes[2].is_current(net.id(0)));
    net.unlink(0, 1);
    net.run(30_000);
    assert!(net.stalled(2).is_empty() && net.run(10_000) < idle);
    net.tamper = |_, _| true;
    net.link(0, 1);
    net.run(2000);
    assert!(net.stalled(2).is_empty() && net.has_pods(2, 400));
}

#[test]
fn a_later_neighbour_supplies_the_extension_of_an_unreachable_node() {
    let mut net = Net::line(&[true, true, false]);
    net.add_pods(0, 0..400);
    net.run(1000);
    net.unlink(0, 1);
    net.append(true);
    net.run(30_000);
    assert!(!net.has_pods(3, 400));
    net.link(1, 3);
    net.run(1000);
    assert!(net.has_pods(3, 400));
}

#[test]
fn an_ignored_or_forgotten_peer_holds_no_memory() {
    let mut net = Net::line(&[true; 2]);
    net.add_pods(0, 0..400);
    let origin = net.id(0);
    for is_ignored in [false, true, false] {
        net.nodes[1].set_standing(origin, if is_ignored { Standing::Ignored } else { Standing::Restricted });
        net.run(1000);
        assert_eq!(net.nodes[1].extensions.held.is_empty(), is_ignored);
        assert!(net.nodes[1].is_loaded(origin) && net.nodes[1].is_current(origin) != is_ignored);
    }
    net.unlink(0, 1);
    net.run(1000);
    assert!(net.nodes[1].forget(origin) && net.nodes[1].extensions.held.is_empty());
}

#[test]
fn a_full_store_refuses_growth_and_leaves_the_others_alone() {
    let (mut net, many) = (Net::line(&[true; 2]), records(0..5000));
    let (now, node) = (net.now, &mut net.nodes[0]);
    let refusal = (0..20).find_map(|name| node.put::<Names>(now, &name.to_string(), &many).err());
    assert!(refusal == Some(PublishError::Origin) && node.own_bytes_in::<Names>() > MAX_STORE * 3 / 4);
    assert_eq!(node.put::<Names>(now, &"0".to_owned(), &records(0..7000)), Err(PublishError::Entry));
    assert_eq!(node.get::<Names>(node.peer_id(), &"0".to_owned()), Some(many));
    node.put::<FreeSpace>(now, &(), &FreeSpaceRecord { log2: None }).unwrap();
    net.add_pods(0, 0..10);
    net.run(6000);
    assert!(net.has_pods(1, 10) && net.nodes[1].entries::<Names>().count() == net.nodes[0].own::<Names>().count());
}

#[test]
fn references_expand_to_a_bounded_size() {
    let row = |key: Vec<u8>, value| (Name { store: Pods::ID, key }, Some(value));
    let head = frame::encode(&(vec![0_u64], frame::encode(&PodRecord { labels: BTreeMap::new(), ..pod(0).1 })));
    let mut changes: Changes =
        (0..2000).map(|it| row([vec![1], frame::encode(&pod(it).0)].concat(), head.clone())).collect();
    changes.extend([row(vec![0; 9], frame::encode(&("key", "x".repeat(16_000))))]);
    let block = Block::default().with_bounded(&changes, rows::BOUNDS).unwrap();
    assert!((1..=2 * MAX_STORE / 16_000).contains(&rows::read::<Pods>(&block, None).flatten().count()));
}

#[test]
fn the_format_of_rows_and_requests_is_stable() {
    let (mut rows, key) = (Rows::default(), PodKey { sandbox: "s".to_owned(), interface: "i".to_owned() });
    let labels = [("k".to_owned(), "v".to_owned())].into();
    let pod = PodRecord { namespace: String::new(), name: "n".to_owned(), labels, addresses: Vec::new() };
    rows.put::<Pods>(&name::<Pods>(&key), pod.clone(), frame::encode(&pod)).unwrap();
    let expected: [(&[u8], &[u8]); 2] =
        [(&[0; 9], b"\x01\x01k\x01v"), (b"\x01\x01\x01s\x01i", b"\x01\x01\x00\x06\x01\x00\x01n\x00\x00")];
    assert!(rows.block().of_store(Pods::ID).eq(expected));
    let request = messages::Request { incarnation: Incarnation(7), held: None, accepts_delta: true, resume: None };
    assert_eq!(messages::encode(PeerId([9; 16]), &Transfer::Request(request))[16..], [9, 0, 7, 0, 1, 0]);
}

fn seeded(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(seeded(24))]

    #[test]
    fn rows_read_back_as_written_and_leave_nothing_behind(
        writes in prop::collection::vec((0..6_u32, prop::option::of(0..40_u32)), 0..60),
    ) {
        let (mut rows, mut model) = (Rows::default(), BTreeMap::new());
        for (key, value) in writes.into_iter().chain((0..6).map(|key| (key, None))) {
            let (key, entry) = (pod(key).0, name::<Pods>(&pod(key).0));
            if let Some((_, record)) = value.map(pod) {
                rows.put::<Pods>(&entry, record.clone(), frame::encode(&record)).unwrap();
                model.insert(key, record);
            } else {
                prop_assert_eq!(rows.remove(&entry), model.remove(&key).is_some());
            }
            let block = rows.block();
            prop_assert!(rows::read::<Pods>(&block, None).eq(model.clone().into_iter().map(Some)));
            prop_assert_eq!(block.size(), rows.rows_size());
        }
        prop_assert_eq!(rows.rows_size(), 0);
    }

    #[test]
    fn nodes_converge_after_changes_restarts_and_lost_links(
        steps in prop::collection::vec((0..5_u8, 0..5_usize, 0..400_u32, 0..300_u64), 0..40),
    ) {
        let mut net = Net::line(&[true, true, true, true, true, false]);
        net.link(5, 0);
        let mut cut = BTreeSet::new();
        for (incarnation, (action, at, number, pause)) in (2..).zip(steps) {
            let ends = [(at, at + 1), ((at + 5) % 6, at)];
            match action {
                0 => net.add_pods(at, 0..number),
                1 => net.add_pods(at, [number]),
                2 => drop(net.nodes[at].remove::<Pods>(net.now, &pod(number % 20).0)),
                3 if cut.insert(at) => net.unlink(at, at + 1),
                _ => {
                    net.nodes[at] = node(net.now, at, incarnation, true);
                    net.add_pods(at, 0..number / 8);
                    ends.into_iter().for_each(|(one, other)| net.link(one, other));
                }
            }
            net.run(pause);
        }
        cut.into_iter().for_each(|at| net.link(at, at + 1));
        net.run(10_000);
        for node in &net.nodes[..5] {
            prop_assert!(node.entries::<Pods>().eq(net.nodes[0].entries::<Pods>()));
            prop_assert!(node.extensions.fetches.is_empty() && node.counters().forged == 0);
        }
    }
}
