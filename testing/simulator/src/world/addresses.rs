//! Runs IPAM over simulated gossip, as the daemon does, with a disk that survives restarts. A reference model tracks
//! each address's holder.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_gossip::{Event, Gossip};
use meshwork_ipam::{Config, Decision, Effect, Init, Input, Ipam, LeaseRequest, MAX_MESSAGE, Member, Message};
use meshwork_wire::record::{FreeSpace, Peers, PodKey, Pods, Ranges, Removals, Ring, Store, WitnessSets};
use meshwork_wire::{Incarnation, PeerId, frame};

use super::World;

/// Gossip topic of IPAM messages.
const RING_TOPIC: u16 = 1;

/// Maximum decisions per input.
const MAX_DECISIONS: usize = 10_000;

/// The IPAM ranges and reference model.
#[derive(Debug)]
pub(super) struct Space {
    ranges: Ranges,
    tokens: u64,
    /// The node and pod that each address was granted to.
    holders: BTreeMap<IpAddr, (usize, PodKey)>,
    granted: u64,
    /// Describes the first duplicate lease.
    double: Option<String>,
}

/// A running node's allocator and its pending inputs.
#[derive(Debug)]
pub(super) struct Allocator {
    ipam: Ipam,
    members: bool,
    rings: BTreeSet<PeerId>,
    synced: BTreeSet<PeerId>,
    messages: Vec<(PeerId, Message)>,
    superseded: bool,
    recovered: bool,
}

impl Allocator {
    pub(super) fn due(&self) -> Option<Instant> {
        self.ipam.poll_timeout()
    }

    /// Returns the next input. Membership precedes ring entries, which precede sync notifications.
    fn next_input(&mut self, gossip: &Gossip) -> Option<Input> {
        if std::mem::take(&mut self.superseded) {
            Some(Input::Outranked)
        } else if std::mem::take(&mut self.members) {
            Some(members(gossip))
        } else if let Some(origin) = self.rings.pop_first() {
            Some(Input::RingEntries { origin, parts: gossip.entries_of::<Ring>(origin).collect() })
        } else if let Some(peer) = self.synced.pop_first() {
            Some(Input::PeerSynced(peer))
        } else if std::mem::take(&mut self.recovered) {
            Some(Input::Former {
                parts: gossip.former::<Ring>().collect(),
                pods: gossip.former::<Pods>().collect(),
                deed: gossip.former::<WitnessSets>().next().map(|((), deed)| deed).unwrap_or_default(),
            })
        } else {
            let (from, message) = self.messages.pop()?;
            Some(Input::Message { from, message })
        }
    }
}

fn members(gossip: &Gossip) -> Input {
    let about = |member: meshwork_gossip::Member| Member {
        key: member.public_key,
        state: member.state,
        free: gossip.get::<FreeSpace>(member.id, &()),
        ranges: gossip.get::<Peers>(member.id, &()).map(|record| record.ranges),
        own6: None,
        deed: gossip.get::<WitnessSets>(member.id, &()).unwrap_or_default(),
        removals: gossip.entries_of::<Removals>(member.id).collect(),
    };
    Input::Members(gossip.members().map(|member| (member.id, about(member))).collect())
}

impl World {
    /// Enables IPAM on all nodes from their next start. The first node seeds the ring.
    pub fn share_addresses(&mut self, prefix: u8) {
        let v4 = Ipv4Net::new_assert(Ipv4Addr::new(10, 32, 0, 0), prefix);
        let ranges = Ranges { v4, v6: Ipv6Net::new_assert(Ipv6Addr::from_bits(0xfd4d_6573_6877 << 80), 48) };
        self.space = Some(Space { ranges, tokens: 0, holders: BTreeMap::new(), granted: 0, double: None });
    }

    /// Returns the advertised ranges, if IPAM is enabled.
    pub(super) fn ranges(&self) -> Option<Ranges> {
        self.space.as_ref().map(|space| space.ranges)
    }

    /// Leases that were granted so far.
    #[must_use]
    pub fn granted(&self) -> u64 {
        self.space.as_ref().map_or(0, |space| space.granted)
    }

    /// Starts a node's allocator.
    pub(super) fn begin_allocator(&mut self, node: usize) {
        let Some(ranges) = self.ranges() else { return };
        let state = &mut self.nodes[node];
        let config = Config {
            identity: state.identity.clone(),
            incarnation: Incarnation(state.incarnation),
            range4: ranges.v4,
            range6: ranges.v6,
            init: if node == 0 { Init::Seed } else { Init::Join },
            resumed: false,
        };
        let ipam = Ipam::restore(config, state.disk.clone(), self.now).expect("the stored state is valid");
        let (rings, synced) = (BTreeSet::new(), BTreeSet::new());
        let messages = Vec::new();
        let allocator = Allocator { ipam, members: true, rings, synced, messages, superseded: false, recovered: false };
        state.allocator = Some(allocator);
        self.input(node, Input::Started);
    }

    /// Requests a lease for a pod.
    pub fn lease(&mut self, node: usize, pod: u32, timeout: Duration) {
        let deadline = self.now + timeout;
        let request = LeaseRequest { sandbox: pod.to_string(), interface: "eth0".to_owned(), ..Default::default() };
        if let Some(token) = self.token(node) {
            self.input(node, Input::Lease { token, request, deadline });
            self.drain(node);
        }
    }

    /// Frees the address of a pod.
    pub fn release(&mut self, node: usize, pod: u32) {
        if let Some(token) = self.token(node) {
            self.input(node, Input::Release { token, sandbox: pod.to_string(), interface: None });
            self.drain(node);
        }
    }

    /// Records the loss of a node's machine and all its pods.
    pub fn destroy(&mut self, node: usize) {
        if let Some(space) = &mut self.space {
            space.holders.retain(|_, (holder, _)| *holder != node);
        }
    }

    /// Has a node remove another one from the ring.
    pub fn remove_peer(&mut self, node: usize, peer: usize) {
        let (peer, deadline) = (self.ids[peer], self.now + Duration::from_secs(20));
        if let Some(token) = self.token(node) {
            self.input(node, Input::Remove { token, peer, force: false, deadline });
            self.drain(node);
        }
    }

    fn token(&mut self, node: usize) -> Option<u64> {
        let space = self.space.as_mut().filter(|_| self.nodes[node].allocator.is_some())?;
        space.tokens += 1;
        Some(space.tokens)
    }

    /// Queues a gossip event for a node's allocator.
    pub(super) fn note_for_allocator(&mut self, node: usize, event: &Event) {
        let own = self.ids[node];
        let Some(allocator) = self.nodes[node].allocator.as_mut() else { return };
        match event {
            Event::Member { .. } => allocator.members = true,
            Event::Changed { store, .. }
                if [Peers::ID, FreeSpace::ID, WitnessSets::ID, Removals::ID].contains(store) =>
            {
                allocator.members = true;
            }
            Event::Changed { store, origin } if *store == Ring::ID && *origin != own => {
                allocator.members = true;
                allocator.rings.insert(*origin);
            }
            Event::Synced { peer } => drop(allocator.synced.insert(*peer)),
            Event::Outranked { .. } => allocator.superseded = true,
            Event::Recovered { .. } => allocator.recovered = true,
            Event::Message { from, topic: RING_TOPIC, payload } => {
                let message = frame::decode(payload, MAX_MESSAGE).ok();
                allocator.messages.extend(message.map(|message| (*from, message)));
            }
            _ => {}
        }
    }

    /// Processes an allocator's pending inputs and timers.
    pub(super) fn allocate(&mut self, node: usize) {
        for _ in 0..MAX_DECISIONS {
            let (now, state) = (self.now, &mut self.nodes[node]);
            let (None, Some(allocator), Some(gossip)) = (state.paused_until, &mut state.allocator, &state.gossip)
            else {
                return;
            };
            let due = allocator.due().is_some_and(|due| due <= now);
            let Some(input) = allocator.next_input(gossip).or_else(|| due.then_some(Input::Tick)) else { return };
            self.input(node, input);
        }
        panic!("the allocator of node {node} does not quiesce");
    }

    fn input(&mut self, node: usize, input: Input) {
        let (now, random, state) = (self.now, &mut self.random, &mut self.nodes[node]);
        let Some(allocator) = state.allocator.as_mut() else { return };
        let mut fill = |bytes: &mut [u8]| {
            for part in bytes.chunks_mut(8) {
                part.copy_from_slice(&random.draw().to_le_bytes()[..part.len()]);
            }
        };
        let Decision { changes, effects } = allocator.ipam.decide(now, &mut fill, input);
        state.disk.apply(&changes);
        allocator.ipam.apply(&changes);
        effects.into_iter().for_each(|effect| self.perform(node, effect));
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        let (now, state) = (self.now, &mut self.nodes[node]);
        let (Some(gossip), Some(space)) = (state.gossip.as_mut(), self.space.as_mut()) else { return };
        match effect {
            Effect::Send { to, message } => gossip.send(now, to, RING_TOPIC, frame::encode(&message)),
            Effect::Publish { upserts, withdrawals } => {
                for prefix in withdrawals {
                    gossip.remove::<Ring>(now, &prefix);
                }
                for (prefix, part) in upserts {
                    gossip.put::<Ring>(now, &prefix, &part).expect("it fits");
                }
            }
            Effect::PublishFreeSpace(record) => gossip.put::<FreeSpace>(now, &(), &record).expect("it fits"),
            Effect::PublishDeed(record) => gossip.put::<WitnessSets>(now, &(), &record).expect("it fits"),
            Effect::PublishRemoval(peer, record) => gossip.put::<Removals>(now, &peer, &record).expect("it fits"),
            Effect::WithdrawRemoval(peer) => drop(gossip.remove::<Removals>(now, &peer)),
            Effect::PublishPod(key, record) => gossip.put::<Pods>(now, &key, &record).expect("it fits"),
            Effect::WithdrawPod(key) => drop(gossip.remove::<Pods>(now, &key)),
            Effect::Granted { lease, .. } => {
                space.granted += 1;
                space.take(node, &lease.name, &lease.pod.addresses);
            }
            Effect::Released { leases, .. } => {
                let freed = leases.iter().flat_map(|lease| &lease.pod.addresses);
                freed.for_each(|address| drop(space.holders.remove(address)));
            }
            Effect::Refused { .. }
            | Effect::Removed { .. }
            | Effect::Left { .. }
            | Effect::OwnershipChanged
            // The first node is configured to seed the ring.
            | Effect::PublishSeeds(_)
            | Effect::Elect(_) => {}
        }
    }

    /// Checks that no address was ever leased twice.
    ///
    /// # Errors
    /// Describes the first duplicate.
    pub fn shares_soundly(&self) -> Result<(), String> {
        self.space.as_ref().and_then(|space| space.double.clone()).map_or(Ok(()), Err)
    }

    /// Checks that all nodes agree on ownership and that no blocks overlap.
    ///
    /// # Errors
    /// Describes the first conflict.
    pub fn agrees_on_space(&self) -> Result<(), String> {
        self.shares_soundly()?;
        let allocators = self.nodes.iter().filter_map(|node| Some((node.id, &node.allocator.as_ref()?.ipam)));
        let allocators: Vec<(PeerId, &Ipam)> = allocators.collect();
        let mut owned: Vec<(Ipv4Addr, Ipv4Addr, PeerId)> = Vec::new();
        for (id, ipam) in &allocators {
            if ipam.ownership() != allocators[0].1.ownership() {
                return Err(format!("{} and {} disagree on address ownership", id.short(), allocators[0].0.short()));
            }
            owned.extend(ipam.parts_of(*id).iter().map(|part| (part.network(), part.broadcast(), *id)));
        }
        owned.sort_unstable();
        let twice = owned.windows(2).find(|pair| pair[0].1 >= pair[1].0);
        twice.map_or(Ok(()), |pair| Err(format!("{} is owned twice", pair[1].0)))
    }
}

impl Space {
    fn take(&mut self, node: usize, pod: &PodKey, addresses: &[IpAddr]) {
        for address in addresses {
            let before = self.holders.insert(*address, (node, pod.clone()));
            if before.as_ref().is_some_and(|before| *before != (node, pod.clone())) {
                self.double.get_or_insert(format!("{address} is held by {before:?} and by node {node}, {pod:?}"));
            }
        }
    }
}
