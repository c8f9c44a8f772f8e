//! IPAM messages and ring entries from peers, fed to a state machine before or after bootstrap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_identity::Identity;
use meshwork_ipam::{
    Ballot, BlockRequest, Config, Decision, Effect, FirstEntry, Init, Input as IpamInput, Ipam, LeaseRequest,
    MAX_MESSAGE, Member, Message, PaxosMessage, Snapshot, Transfer, node_prefix6,
};
use meshwork_wire::record::{FreeSpaceRecord, Ranges, RingBlock, SeedsRecord, TransferProof, WitnessSetRecord};
use meshwork_wire::{Incarnation, MemberState, PeerId, Version, frame};

use super::records;
use crate::input::{Input, of_kind, part};

/// The local node, then its peers.
static IDENTITIES: LazyLock<Vec<Arc<Identity>>> =
    LazyLock::new(|| (1..5).map(|seed| Arc::new(Identity::from_seed([seed; 32]))).collect());

/// Maximum steps per input, and immediate ticks per step.
const MAX_STEPS: usize = 48;
const MAX_TICKS: usize = 2_000;

/// Maximum bytes of one peer's ring entries.
const MAX_ENTRIES_SIZE: usize = 64 * 1024;

pub(super) fn range4() -> Ipv4Net {
    Ipv4Net::new_assert([10, 32, 0, 0].into(), 20)
}

pub(super) fn range6() -> Ipv6Net {
    Ipv6Net::new_assert([0xfd4d, 0x6573, 0x6877, 0, 0, 0, 0, 0].into(), 48)
}

pub(super) fn id(number: usize) -> PeerId {
    IDENTITIES[number % IDENTITIES.len()].peer_id()
}

fn config(init: Init) -> Config {
    let identity = Arc::clone(&IDENTITIES[0]);
    Config { identity, incarnation: Incarnation(1), range4: range4(), range6: range6(), init, resumed: false }
}

pub(super) struct Node {
    config: Config,
    ipam: Ipam,
    disk: Snapshot,
    now: Instant,
    token: u64,
    /// Identifies the voter set, as taken from the node's own Paxos messages.
    seeds: [u8; 16],
}

impl Node {
    pub(super) fn restore(init: Init, disk: Snapshot) -> Option<Self> {
        let (config, now) = (config(init), Instant::now());
        let ipam = Ipam::restore(config.clone(), disk.clone(), now).ok()?;
        Some(Self { config, ipam, disk, now, token: 0, seeds: [0; 16] })
    }

    /// Handles an input and all timers that are then due.
    pub(super) fn handle(&mut self, ipam_input: IpamInput, fails: bool) {
        let mut next = Some(ipam_input);
        for _ in 0..MAX_TICKS {
            let Some(ipam_input) = next.take() else { return };
            let decision = self.ipam.decide(self.now, &mut |bytes| bytes.fill(7), ipam_input);
            self.carry_out(&decision, fails);
            next = self.ipam.poll_timeout().filter(|due| *due <= self.now).map(|_| IpamInput::Tick);
        }
        panic!("the state machine does not quiesce");
    }

    fn carry_out(&mut self, decision: &Decision, fails: bool) {
        if fails && !decision.changes.is_empty() {
            self.ipam.abandon(decision, "the disk is full").iter().for_each(check);
            return;
        }
        self.disk.apply(&decision.changes);
        self.ipam.apply(&decision.changes);
        for effect in &decision.effects {
            check(effect);
            if let Effect::Send { message: Message::Agree { seeds, .. }, .. } = effect {
                self.seeds = *seeds;
            }
        }
    }

    pub(super) fn step(&mut self, input: &mut Input<'_>) {
        let kind = input.byte();
        let (fails, who) = (kind & 0x80 != 0, usize::from(input.byte()));
        let Some(ipam_input) = self.ipam_input(kind % 8, who, input) else { return };
        self.handle(ipam_input, fails);
    }

    fn ipam_input(&mut self, kind: u8, who: usize, input: &mut Input<'_>) -> Option<IpamInput> {
        self.token += 1;
        let (token, from) = (self.token, id(1 + who % 3));
        Some(match kind {
            0 => {
                let bytes = input.part();
                records::again::<Message>(bytes, MAX_MESSAGE);
                IpamInput::Message { from, message: self.fix_up(frame::decode(bytes, MAX_MESSAGE).ok()?) }
            }
            1 => {
                let parts: Vec<(Ipv4Net, RingBlock)> = frame::decode(input.part(), MAX_ENTRIES_SIZE).ok()?;
                let parts = parts.into_iter().map(|(prefix, part)| (prefix, signed(prefix, part))).collect();
                IpamInput::RingEntries { origin: from, parts }
            }
            2 => {
                let (hint, ranges) = (input.byte(), input.part());
                peers(who, hint, frame::decode(ranges, MAX_ENTRIES_SIZE).ok())
            }
            3 => {
                self.now += Duration::from_millis(who as u64 * 50);
                IpamInput::Tick
            }
            4 => {
                let wished = [10, 32, input.byte() % 16, input.byte()].into();
                let wished = (who > 127).then_some(wished);
                let sandbox = format!("s{}", who % 8);
                let request = LeaseRequest { sandbox, interface: "eth0".to_owned(), wished, ..LeaseRequest::default() };
                IpamInput::Lease { token, request, deadline: self.now + Duration::from_secs(3) }
            }
            5 => IpamInput::Release { token, sandbox: format!("s{}", who % 8), interface: None },
            6 => IpamInput::PeerSynced(from),
            _ => match who % 5 {
                0 => IpamInput::Outranked,
                1 => IpamInput::Former {
                    parts: frame::decode(input.part(), MAX_ENTRIES_SIZE).ok()?,
                    pods: Vec::new(),
                    deed: WitnessSetRecord::default(),
                },
                2 => IpamInput::Above(Incarnation(self.config.incarnation.0 + 1)),
                3 => {
                    let (named, others) = (input.part(), input.part());
                    let others: Vec<SeedsRecord> = frame::decode(others, MAX_ENTRIES_SIZE).ok()?;
                    let others = others.into_iter().enumerate().map(|(number, record)| (id(number), record)).collect();
                    IpamInput::Seeds { named: frame::decode(named, MAX_ENTRIES_SIZE).ok()?, others }
                }
                _ => {
                    IpamInput::Elected(frame::decode(input.part(), MAX_ENTRIES_SIZE).map_err(|error| error.to_string()))
                }
            },
        })
    }

    /// Fixes up signatures and voter set IDs, which the fuzzer cannot guess.
    fn fix_up(&self, message: Message) -> Message {
        match message {
            Message::Gift { request, giver, gift } => {
                let part = signed(gift.prefix, gift.part);
                Message::Gift { request, giver, gift: Transfer { part, ..gift } }
            }
            Message::Agree { word, .. } => Message::Agree { seeds: self.seeds, word },
            other => other,
        }
    }
}

/// Builds a membership update with the given live peers, free space hint and ranges.
pub(super) fn peers(which: usize, hint: u8, ranges: Option<Ranges>) -> IpamInput {
    let alive: BTreeSet<PeerId> = (1..4).filter(|number| which & (1 << number) != 0).map(id).collect();
    let ranges = ranges.unwrap_or(Ranges { v4: range4(), v6: range6() });
    let about = |identity: &Arc<Identity>| Member {
        key: identity.public_key(),
        state: if alive.contains(&identity.peer_id()) { MemberState::Alive } else { MemberState::Dead },
        free: Some(FreeSpaceRecord { log2: (hint < 0xff).then_some(hint) }),
        ranges: Some(ranges),
        own6: None,
        deed: WitnessSetRecord::default(),
        removals: BTreeMap::new(),
    };
    IpamInput::Members(IDENTITIES.iter().skip(1).map(|identity| (identity.peer_id(), about(identity))).collect())
}

/// Signs a block transfer if the donor's first byte selects a known identity.
fn signed(prefix: Ipv4Net, mut part: RingBlock) -> RingBlock {
    let number = part.gift.as_ref().map(|gift| usize::from(gift.giver.0[0]));
    if let Some(identity) = number.and_then(|number| IDENTITIES.get(number)) {
        let giver = identity.peer_id();
        let signature = identity.sign(&part.signed_bytes(prefix, giver)).0.to_vec();
        part.gift = Some(TransferProof { giver, signature });
    }
    part
}

fn check(effect: &Effect) {
    match effect {
        Effect::Send { message, .. } => assert!(frame::encode(message).len() <= MAX_MESSAGE),
        Effect::Granted { lease, .. } => {
            assert!(lease.ipv4().is_some_and(|address| range4().contains(&address)));
            assert!(lease.ipv6().is_some_and(|address| node_prefix6(range6(), id(0)).contains(&address)));
        }
        _ => {}
    }
}

pub(super) fn run(bytes: &[u8]) {
    check_disk(&played(bytes));
}

/// The node after all steps of an input.
fn played(bytes: &[u8]) -> Node {
    let mut input = Input(bytes);
    let init = [Init::Seed, Init::Join, Init::Consensus { seeds: 3 }, Init::Elect][usize::from(input.byte() % 4)];
    let mut node = Node::restore(init, Snapshot::default()).expect("an empty snapshot is valid");
    node.handle(IpamInput::Started, false);
    node.handle(peers(0xe, 9, None), false);
    for _ in 0..MAX_STEPS {
        if input.is_empty() {
            break;
        }
        node.step(&mut input);
    }
    node
}

/// Checks that the stored state can be restored and has no duplicate lease.
pub(super) fn check_disk(node: &Node) {
    let leases: Vec<_> = node.disk.leases.values().flat_map(|lease| &lease.pod.addresses).collect();
    assert_eq!(leases.iter().collect::<BTreeSet<_>>().len(), leases.len());
    let restored = Ipam::restore(node.config.clone(), node.disk.clone(), node.now);
    assert!(restored.is_ok(), "{:?}", restored.err());
    assert!(node.ipam.status().owned <= 1 << 12);
    let owned: Vec<Ipv4Net> = node.ipam.ownership().values().flatten().copied().collect();
    assert!(owned.iter().all(|prefix| range4().contains(prefix)));
}

pub(super) fn some_part(giver: Option<u8>, owner: usize) -> RingBlock {
    let gift = giver.map(|giver| TransferProof { giver: PeerId([giver; 16]), signature: vec![9; 64] });
    let version = Version { incarnation: Incarnation(1), counter: 2 };
    RingBlock { ring: [7; 16], epoch: 0, version, owner: id(owner), gift }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let prefix = Ipv4Net::new_assert([10, 32, 8, 0].into(), 22);
    let request = Version { incarnation: Incarnation(3), counter: 1 };
    let message = |message: &Message| [&[0, 0][..], &part(&frame::encode(message))].concat();
    let ask = BlockRequest { request, ring: Some([7; 16]), round: None, want_log2: 8, urgent: true, within: None };
    let spare = message(&Message::Ask(BlockRequest { ring: None, want_log2: 40, urgent: false, ..ask }));
    let ask = message(&Message::Ask(ask));
    let denied = message(&Message::Denied { request, denial: meshwork_ipam::Denial::NoSpace });
    let gift = Transfer { prefix, part: some_part(Some(1), 0), round: 0 };
    let gift = message(&Message::Gift { request, giver: id(1), gift });
    let entries = |all: &[(Ipv4Net, RingBlock)]| [&[1, 0][..], &part(&frame::encode(all))].concat();
    let own = entries(&[(prefix, some_part(None, 1))]);
    let given = entries(&[(prefix, some_part(Some(2), 1)), (range4(), some_part(Some(1), 2))]);
    let lease = [4, 1, 0, 0, 3, 20, 4, 200, 1, 9, 5, 1];
    let of = |init: u8, steps: &[&[u8]]| of_kind(init, &steps.concat());
    let others = Ranges { v4: Ipv4Net::new_assert([10, 0, 0, 0].into(), 8), v6: range6() };
    let elsewhere = [&[2, 0xe, 200][..], &part(&frame::encode(&others))].concat();
    let former = [&[7, 1][..], &part(&frame::encode(&vec![(prefix, some_part(None, 0))]))].concat();
    vec![
        of(0, &[&lease, &ask, &spare, &denied]),
        of(0, &[&ask, &[3, 30], &lease, &own, &given, &[2, 0xe, 31, 0, 0, 3, 200]]),
        of(1, &[&elsewhere, &own, &ask, &[3, 200, 2, 2, 255, 0, 0], &lease, &gift, &[3, 200]]),
        of(1, &[&lease, &own, &[6, 0, 3, 120], &gift, &lease]),
        of(1, &[&given, &gift, &[3, 200], &lease]),
        of(0, &[&lease, &[7, 0], &former, &[7, 2, 3, 200], &lease]),
        of(2, &[&agreement()]),
        of(3, &[&[3, 120], &[7, 4], &part(&frame::encode(&first(0))), &lease]),
        of(0, &[&[0x84, 1, 0, 0, 3, 30], &lease, &[0x80, 0], &part(&ask[4..])]),
    ]
}

fn first(seed: usize) -> FirstEntry {
    FirstEntry { ring: [7; 16], range: range4(), seed: id(seed) }
}

/// Builds a Paxos bootstrap in which three seeds choose the local node.
fn agreement() -> Vec<u8> {
    let named = |numbers: [usize; 2]| -> BTreeMap<String, Option<PeerId>> {
        numbers.iter().map(|number| (format!("h{number}:1"), Some(id(*number)))).collect()
    };
    let others = [[0, 1], [0, 2], [0, 1]].map(|numbers| SeedsRecord { named: named(numbers), votes: true });
    let seeds = [&[7, 3][..], &part(&frame::encode(&named([1, 2]))), &part(&frame::encode(&others.to_vec()))].concat();
    let ballot = Ballot { round: 1, writer: id(0) };
    let say = |word| [&[0, 0][..], &part(&frame::encode(&Message::Agree { seeds: [0; 16], word }))].concat();
    let (promise, competing) = (PaxosMessage::Promise { ballot, cast: None }, Ballot { round: 9, writer: id(1) });
    let time = [3, 200];
    let words = [
        promise,
        PaxosMessage::Voted(ballot),
        PaxosMessage::Canvass(competing),
        PaxosMessage::Propose { ballot: competing, first: first(1) },
    ];
    [&seeds[..], &time, &time, &words.map(say).concat(), &say(PaxosMessage::Decided(first(0))), &time].concat()
}

#[cfg(test)]
mod tests {
    use meshwork_ipam::{BlockState, HeldBlock};

    use super::*;

    #[test]
    fn seeds_exercise_the_state_machine() {
        let played: Vec<Node> = seeds().iter().map(|seed| played(seed)).collect();
        let some = |what: &dyn Fn(&Node) -> bool| played.iter().any(what);
        assert!(some(&|node| !node.disk.leases.is_empty()), "addresses are leased");
        let given = |held: &HeldBlock| matches!(held.holding, BlockState::Given { .. });
        assert!(some(&|node| node.disk.parts.values().any(given)), "a block is transferred");
        let received = |held: &HeldBlock| held.holding == BlockState::Owned && held.part.gift.is_some();
        assert!(some(&|node| node.disk.parts.values().any(received)), "a block is received");
        let agreed = |node: &Node| node.disk.vote.is_some() && !node.disk.parts.is_empty();
        assert!(some(&agreed), "the seeds reach consensus");
        let elected = |node: &Node| node.config.init == Init::Elect && !node.disk.leases.is_empty();
        assert!(some(&elected), "an external election creates the ring");
    }
}
