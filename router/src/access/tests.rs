//! A seeded simulation in which one peer writes arbitrary values to every row of the table.
//!
//! Node `h1` runs the daemon's gossip, trust, allocator and the components that read them. The event loop needs a kernel, so
//! [`World::settle`] connects them instead.

#[path = "certified_tests.rs"]
mod certified;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Parser;
use meshwork_api::connection::Terms;
use meshwork_api::fault::texts;
use meshwork_credentials::keychain::Enrollment;
use meshwork_credentials::status::Presence;
use meshwork_dns::WireName;
use meshwork_dns::zones::ZoneStore;
use meshwork_gossip::Gossip;
use meshwork_identity::Secret;
use meshwork_ipam::{Config, Effect, Init, Input, Ipam, LeaseRequest, RecoveryMode, Snapshot};
use meshwork_wire::record::{PeerRecord, Ranges, RemovalRecord, RingBlock};
use meshwork_wire::{Incarnation, Version};

use super::arbitrary_tests::Arbitrary;
use super::*;
use crate::config::Settings;
use crate::dns::zone::{MeshZone, put_records};
use crate::ipam::feed::AllocatorFeed;
use crate::ipam::holders::holders;
use crate::membership::connected::{Announcement, Connected, SideId};
use crate::membership::keyrings::PeerView;
use crate::membership::{faults, tokens};
use crate::testing::{Fixture, identity, node, secrets};

const RANGE_B: &str = "10.64.0.0/12";
const RANGE_C: &str = "10.80.0.0/12";
const RANGE_D: &str = "10.96.0.0/12";

/// The seeds of the secrets.
const MESH: u8 = 1;
const OF_B: u8 = 7;
const OF_C: u8 = 8;

pub(super) struct Attacker<'a> {
    now: Instant,
    gossip: &'a mut Gossip,
    values: &'a mut Arbitrary,
}

impl Attacker<'_> {
    /// Replaces the entries of a store.
    pub(super) fn write<S: Guarded>(&mut self) {
        let has_links = S::NAME == <Links as meshwork_wire::record::Store>::NAME;
        for (key, _) in Vec::from_iter(self.gossip.own::<S>().filter(|_| !has_links)) {
            self.gossip.remove::<S>(self.now, &key);
        }
        for _ in 0..12 {
            self.gossip.put::<S>(self.now, &self.values.value(), &self.values.value()).unwrap();
        }
    }
}

/// `h1` is alone in its range. `h2` and `h3` have the mesh secret, `h4` is cluster c, and `h5` and `h6` are cluster b.
/// `h3` and `h6` are offline, and `h5` is the attacker.
struct World {
    net: Fixture,
    ipam: Ipam,
    disk: Snapshot,
    feed: AllocatorFeed,
    granted: usize,
    /// What the attacker announces as a node of a connected mesh.
    announcement: Announcement,
}

fn id(number: u8) -> PeerId {
    identity(number).peer_id()
}

fn name(address: [u8; 4]) -> Vec<NameRecord> {
    vec![NameRecord { data: NameData::Address(address.into()), ttl_s: 5, owner: None }]
}

impl World {
    fn new(attackers_secret: u8, is_bound: bool) -> Self {
        let mut net = Fixture::new(&["--cluster", "a", "--other-range", &[RANGE_B, RANGE_C, RANGE_D].join(",")]);
        let ranges = format!("--cluster-range=c={RANGE_C}{}", if is_bound { ",b=10.64.0.0/12" } else { "" });
        net.mesh.confine_clusters(Settings::parse_from(["meshd", &ranges]).host.cluster_ranges, BTreeMap::new());
        let limited = [("b", OF_B), ("c", OF_C)].map(|(name, seed)| (name.to_owned(), Secret::generate([seed; 32])));
        net.mesh.set_secrets(net.now, secrets(MESH).with_limited(limited.to_vec()).unwrap());
        let (d, c, b) = (("d", RANGE_D), ("c", RANGE_C), ("b", RANGE_B));
        for (number, (cluster, range), secret) in
            [(2, d, MESH), (3, d, MESH), (4, c, OF_C), (5, b, attackers_secret), (6, b, OF_B)]
        {
            net.link(node(net.now, number, &["--cluster", cluster, "--ipam-range", range], secrets(secret)));
        }
        for (number, range) in [(2, RANGE_D), (4, RANGE_C)] {
            let block =
                RingBlock { ring: [number; 16], epoch: 0, version: Version::default(), owner: id(number), gift: None };
            net.publish::<Ring>(id(number), &range.parse().unwrap(), &block);
        }
        net.publish::<Names>(id(2), &"db".to_owned(), &name([10, 96, 0, 9]));
        [3, 6].into_iter().for_each(|number| drop(net.unlink(id(number))));

        let (range4, range6) = (net.mesh.config().range4, net.mesh.config().range6);
        let config = Config {
            identity: identity(1),
            incarnation: Incarnation(1),
            range4,
            range6,
            init: Init::Seed,
            resumed: true,
        };
        let mut ipam = Ipam::restore(config, Snapshot::default(), net.now).unwrap();
        ipam.set_recovery_mode(RecoveryMode::Available);
        let mut world = Self {
            net,
            ipam,
            disk: Snapshot::default(),
            feed: AllocatorFeed::default(),
            granted: 0,
            announcement: Announcement::default(),
        };
        world.input(Input::Started);
        world.settle(40);
        assert!(world.lease("pod"));
        world.settle(10);
        world
    }

    fn input(&mut self, input: Input) {
        let mut next = Some(input);
        while let Some(input) = next.take() {
            // The ring's ID equals the attacker's, so that arbitrary values often name the ring.
            let mut random = |bytes: &mut [u8]| bytes.iter_mut().zip(id(5).0).for_each(|(byte, own)| *byte = own);
            let decision = self.ipam.decide(self.net.now, &mut random, input);
            self.disk.apply(&decision.changes);
            self.ipam.apply(&decision.changes);
            self.granted += decision.effects.iter().filter(|effect| matches!(effect, Effect::Granted { .. })).count();
            next = self.ipam.poll_timeout().filter(|due| *due <= self.net.now).map(|_| Input::Tick);
        }
    }

    fn lease(&mut self, sandbox: &str) -> bool {
        let (request, before) = (LeaseRequest { sandbox: sandbox.to_owned(), ..LeaseRequest::default() }, self.granted);
        self.input(Input::Lease { token: 1, request, deadline: self.net.now + Duration::from_secs(1) });
        self.granted > before
    }

    /// Runs gossip, and passes all that it brought to the allocator.
    fn settle(&mut self, seconds: u32) {
        self.net.run(seconds);
        for peer in (2..=6).map(id) {
            self.net.mesh.removals_changed(peer);
            self.feed.member_changed(peer);
            self.feed.ring_changed(peer);
        }
        self.feed.peer_synced(id(2));
        self.net.mesh.update_removed();
        let mut inputs = Vec::new();
        let send = |input| {
            inputs.push(input);
            true
        };
        let distrust = |distrust| {
            self.ipam.set_distrust(distrust);
            true
        };
        self.feed.flush(self.net.now, &self.net.mesh, |_| None, distrust, send, |_, _| true);
        inputs.into_iter().for_each(|input| self.input(input));
    }

    /// Arbitrary credentials or ranges get a peer refused, so most rounds keep them.
    fn attack(&mut self, values: &mut Arbitrary, round: usize, (record, affiliation): &Credentials) {
        let is_locked = self.net.mesh.trust().enforces();
        let (now, gossip) = (self.net.now, self.net.peer(id(5)).gossip_mut());
        for_each_store(&mut Attacker { now, gossip, values });
        // The table cannot keep a peer from making a dead one seem reachable.
        for offline in [3, 6].map(id) {
            gossip.remove::<Links>(now, &offline);
        }
        if round % 4 != 3 {
            let mut arbitrary = PeerRecord { cluster: record.cluster.clone(), ..values.value() };
            if is_locked && round != 1 {
                arbitrary.nickname.clone_from(&record.nickname);
            }
            let ranges = match round {
                2 => arbitrary.ranges,
                6 | 10 | 14 => Ranges { v4: RANGE_C.parse().unwrap(), ..record.ranges },
                _ => record.ranges,
            };
            gossip.put::<Peers>(now, &(), &PeerRecord { ranges, ..arbitrary }).unwrap();
            gossip.put::<Affiliations>(now, &(), affiliation).unwrap();
            gossip.put::<Announcements>(now, &(), &self.announcement).unwrap();
        }
        self.settle(2);
        for _ in 0..200 {
            let message: Message = values.value();
            if admits_message(&self.net.mesh, id(5), &message) {
                self.input(Input::Message { from: id(5), message });
            }
        }
    }

    /// The names of the aspects that an attack changes at any time.
    fn changes_by_attack(&mut self, seed: u64) -> BTreeSet<&'static str> {
        self.attack_and_compare(seed, Self::outside_b)
    }

    fn attack_and_compare(&mut self, seed: u64, aspects: fn(&Self) -> Aspects) -> BTreeSet<&'static str> {
        let prefixes = [
            "10.32.0.0/12",
            "10.32.0.1/32",
            "10.40.0.0/16",
            RANGE_B,
            "10.65.0.0/16",
            "10.80.0.0/16",
            "10.81.0.0/16",
            "10.96.0.9/32",
            "0.0.0.0/0",
        ];
        let mut values = Arbitrary {
            state: seed,
            ids: [1, 2, 3, 4, 6, 5, 5, 5, 5, 5].map(id).to_vec(),
            prefixes: prefixes.map(|prefix| prefix.parse().unwrap()).to_vec(),
            names: vec!["db", "h2", "h2.node", "a", "default", "", "shop", "db.shop", "certified.meshwork/site"],
        };
        let own = self.net.peer(id(5)).gossip();
        let credentials = (own.get::<Peers>(id(5), &()).unwrap(), own.get::<Affiliations>(id(5), &()).unwrap());
        let (before, mut changed) = (aspects(self), BTreeSet::new());
        for round in 0..17 {
            self.attack(&mut values, round, &credentials);
            changed.extend(differences(&before, &aspects(self)));
        }
        changed
    }

    /// What `h1` believes about everything but cluster b.
    fn outside_b(&self) -> Aspects {
        let (mesh, leases) = (&self.net.mesh, self.ipam.leases_by_name());
        let is_outside = |peer: &PeerId| ![id(5), id(6)].contains(peer);
        let range_b: IpNet = RANGE_B.parse().unwrap();
        let is_routed = |prefix: IpNet| mesh.config().overlay_ranges().iter().any(|range| range.contains(&prefix));
        let is_others = |prefix: IpNet| !range_b.contains(&prefix) && is_routed(prefix);

        let mut abroad = (*self.ipam.ownership_abroad()).clone();
        abroad.retain(|owner, blocks| is_outside(owner) || blocks.iter().any(|block| is_others((*block).into())));
        let prefixes6 = Vec::from_iter(
            self.ipam.prefixes6().iter().filter(|(peer, _)| is_outside(peer)).map(|(peer, prefix)| (*peer, *prefix)),
        );
        let peers = PeerView::new(mesh, Vec::new()).peers.into_iter();
        let evicted = peers.filter(|peer| peer.state == Presence::Removed).map(|peer| peer.id).filter(is_outside);
        let held = holders(mesh, leases).filter(|holder| is_others(holder.address.into()));
        // A revoked peer's record stays readable, but it gets no traffic.
        let held =
            held.filter(|holder| !mesh.trust().excludes(holder.node)).map(|holder| (holder.address, holder.node));

        let (mut zone, book) = (
            MeshZone::new(self.net.now, id(1)),
            ZoneStore::new(WireName::parse("mesh").unwrap(), None, Vec::new(), Vec::new()),
        );
        (2..=6).for_each(|number| zone.node_changed(id(number)));
        let updates = zone.take_updates(mesh, &[], leases, &BTreeMap::new());
        book.change(|zones| put_records(&mut zones.mesh, mesh, updates));
        let mut names = book.read(|zones| zones.mesh.list());
        names.retain(|record| ["db.mesh", "h2.node.mesh"].contains(&&*record.name));
        assert!(!names.is_empty());

        let gossip = mesh.gossip();
        BTreeMap::from([
            ("ring", format!("{:?}", self.ipam.ownership())),
            ("disk", format!("{:?}", self.disk)),
            ("allocator", format!("{:?}", self.ipam.status().state)),
            ("quarantine", self.ipam.quarantined().count().to_string()),
            ("other ranges", format!("{abroad:?}")),
            ("IPv6 prefixes", format!("{prefixes6:?}")),
            ("keyrings", format!("{:?}", Vec::from_iter(evicted))),
            ("holders", format!("{:?}", Vec::from_iter(held))),
            ("names", format!("{names:?}")),
            ("tokens", tokens::list(mesh).len().to_string()),
            (
                "pools",
                (gossip.entries::<PoolDefinitions>().count() + gossip.entries::<PoolMembers>().count()).to_string(),
            ),
            (
                "host routes",
                (gossip.entries::<Hosts>().count() + gossip.entries::<NativeRecords>().count()).to_string(),
            ),
            (
                "floating",
                gossip
                    .entries::<FloatingEntries>()
                    .filter(|(_, address, _)| is_others(IpAddr::V4(*address).into()))
                    .count()
                    .to_string(),
            ),
            ("bootstrap", gossip.entries::<Seeds>().count().to_string()),
            (
                "revocations",
                gossip
                    .entries::<Revocations>()
                    .any(|(_, name, it)| mesh.trust().accepts_revocation(&name, &it))
                    .to_string(),
            ),
            ("range bindings", gossip.entries::<BoundRanges>().count().to_string()),
            (
                "methods",
                METHODS[2..]
                    .iter()
                    .any(|(_, callers, privilege)| gossip.allows(id(5), *callers, *privilege))
                    .to_string(),
            ),
        ])
    }

    /// Makes the attacker a node of a connected mesh that has the range of `h1`, with that of cluster b as its alias.
    fn connect(&mut self) -> SideId {
        let ranges = serde_json::json!([{ "range": "10.32.0.0/12", "seen_as": RANGE_B }, { "range": "fd4d:6573:6877::/48", "seen_as": "fd4d:6573:6877::/48" }]);
        let (mut terms, secret) = (Terms::default(), Secret::generate([OF_B; 32]));
        (terms.remote.name, terms.remote.ranges) = ("far".to_owned(), serde_json::from_value(ranges).unwrap());
        let side = SideId::new(&secret, &terms);
        self.announcement.active.insert(side.opposite(), Vec::new());
        let mut record = self.net.mesh.record(id(5)).unwrap().clone();
        record.ranges.v4 = self.net.mesh.config().range4;
        self.net.publish::<Peers>(id(5), &(), &record);
        self.net.publish::<Announcements>(id(5), &(), &self.announcement);
        self.set_connected(
            Connected { active: vec![(side, terms)], ..Connected::default() },
            vec![(side.scope(), secret)],
        );
        side
    }

    fn set_connected(&mut self, connected: Connected, mut limited: Vec<(String, Secret)>) {
        limited.push(("c".to_owned(), Secret::generate([OF_C; 32])));
        self.net.mesh.set_connected(self.net.now, connected);
        self.net.mesh.set_secrets(self.net.now, secrets(MESH).with_limited(limited).unwrap());
        self.settle(2);
    }

    fn revoke(&mut self, number: u8) {
        self.net.mesh.set_enrollment(Enrollment { revoked: [id(number)].into(), ..Enrollment::default() });
        self.net.mesh.set_secrets(self.net.now, self.net.mesh.trust().secrets().clone());
        self.settle(2);
    }

    fn is_removed_by(&mut self, writer: u8, peer: u8, round: u32) -> bool {
        self.net.publish::<Removals>(id(writer), &id(peer), &RemovalRecord { round, settled: true });
        self.settle(0);
        self.is_removed(peer)
    }

    /// Whether a peer leaves the keyrings.
    fn is_removed(&self, number: u8) -> bool {
        let peers = PeerView::new(&self.net.mesh, Vec::new()).peers;
        peers.iter().any(|peer| peer.id == id(number) && peer.state == Presence::Removed)
    }
}

type Aspects = BTreeMap<&'static str, String>;
type Credentials = (PeerRecord, meshwork_wire::cluster::AffiliationRecord);

fn differences(before: &Aspects, after: &Aspects) -> BTreeSet<&'static str> {
    before.keys().copied().filter(|aspect| before[aspect] != after[aspect]).collect()
}

#[test]
fn a_restricted_cluster_changes_nothing_outside_itself() {
    for seed in 0..6 {
        let mut world = World::new(OF_B, true);
        assert_eq!(world.changes_by_attack(seed), BTreeSet::new(), "seed {seed}");
        assert!(world.net.mesh.is_active(id(5)) && world.lease("later"), "seed {seed}");

        // Its entries stay readable after a revocation, so that its blocks can be reclaimed.
        let (before, mesh) = (world.outside_b(), &mut world.net.mesh);
        mesh.set_revocation("b", mesh.trust().next_revocation("b", true), "");
        mesh.set_secrets(world.net.now, mesh.trust().secrets().clone());
        world.settle(2);
        assert!(world.net.mesh.gossip().confinement(id(5)).is_some(), "seed {seed}");
        assert_eq!(differences(&before, &world.outside_b()), BTreeSet::new(), "seed {seed}");
    }
}

#[test]
fn a_connected_mesh_with_the_same_range_changes_nothing_outside_its_alias() {
    for seed in 0..4 {
        let mut world = World::new(OF_B, true);
        let (before, side) = (world.outside_b(), world.connect());
        assert_eq!(world.changes_by_attack(seed), BTreeSet::new(), "seed {seed}");
        assert!(world.net.mesh.is_active(id(5)), "seed {seed}");
        match seed % 2 {
            0 => world.revoke(5),
            _ => world.set_connected(Connected { removed: [(side, false)].into(), ..Connected::default() }, Vec::new()),
        }
        assert!(world.net.mesh.is_unrelated(id(5)), "seed {seed}");
        assert_eq!(differences(&before, &world.outside_b()), BTreeSet::new(), "seed {seed}");
    }
}

/// It is also the positive control: the same values take effect if their writer has the mesh secret.
#[test]
fn revoking_a_member_undoes_whatever_it_wrote() {
    let (mut changed, untouched) = (BTreeSet::new(), World::new(OF_B, true).outside_b());
    for seed in 0..6 {
        let mut world = World::new(MESH, true);
        changed.extend(world.changes_by_attack(seed));
        world.revoke(5);
        // The attacker's removal record has started a recovery, and no other node of the range can confirm it.
        world.input(Input::Trust);
        world.settle(10);
        let deadline = world.net.now + Duration::from_secs(30);
        world.input(Input::Remove { token: 2, peer: id(5), force: true, deadline });
        (0..15).for_each(|_| world.settle(2));
        assert_eq!(differences(&untouched, &world.outside_b()), ["disk"].into(), "seed {seed}");
        assert!(world.lease("later"), "seed {seed}: {}", world.ipam.status().reason);
    }
    // Arbitrary values have no valid hash or HMAC. `no_revocation_record_prevents_a_later_one` signs its records.
    let unaffected = Vec::from_iter(untouched.into_keys().filter(|aspect| !changed.contains(aspect)));
    assert_eq!(unaffected, ["IPv6 prefixes", "revocations"]);
}

#[test]
fn a_restricted_cluster_names_only_its_own_part_of_a_shared_ipv6_range() {
    let mut world = World::new(OF_B, true);
    let counts = [5, 6, 1, 2, 4].map(|node| {
        let address = meshwork_ipam::node_prefix6(world.net.mesh.config().range6, id(node)).addr().into();
        let records = vec![NameRecord { data: NameData::Address(address), ttl_s: 5, owner: None }];
        world.net.publish::<Names>(id(5), &"web".to_owned(), &records);
        world.net.mesh.gossip().get::<Names>(id(5), &"web".to_owned()).is_some()
    });
    assert_eq!(counts, [true, true, false, false, false]);
}

#[test]
fn a_restricted_cluster_removes_only_its_own_members() {
    let mut world = World::new(OF_B, true);
    assert_eq!([3, 9, 6].map(|peer| world.is_removed_by(5, peer, 1)), [false, false, true]);
    assert!(!world.is_removed_by(5, 1, 1) && world.ipam.is_proven(), "a running node starts no recovery");
    assert_eq!([3, 9].map(|peer| world.is_removed_by(2, peer, 1)), [true, true], "a holder of the mesh secret");
}

#[test]
fn a_removal_needs_a_valid_round_and_a_writer_that_is_not_revoked() {
    let mut world = World::new(OF_B, true);
    for round in [u32::MAX, u32::MAX / 2 - 1] {
        assert!(!world.is_removed_by(2, 3, round) && !world.is_removed_by(2, 1, round) && world.ipam.is_proven());
    }
    assert!(world.is_removed_by(2, 3, 1));
    world.revoke(2);
    assert!(!world.is_removed(3));
}

#[test]
fn a_cluster_that_declares_another_range_is_refused_if_it_has_a_bound_one() {
    for is_bound in [true, false] {
        let mut world = World::new(OF_B, is_bound);
        let (mut record, range) = (world.net.mesh.record(id(5)).unwrap().clone(), world.net.mesh.config().range4);
        record.ranges.v4 = range;
        world.net.publish::<Peers>(id(5), &(), &record);
        let block = RingBlock {
            ring: id(5).0,
            epoch: 1,
            version: Version { incarnation: Incarnation(1), counter: 1 },
            owner: id(5),
            gift: None,
        };
        world.net.publish::<Ring>(id(5), &range, &block);
        world.settle(2);
        assert_eq!(world.ipam.quarantined().count(), usize::from(!is_bound));
        let names_setting = |texts: Vec<String>| texts.iter().any(|text| text.contains("--cluster-range b="));
        assert_eq!(names_setting(texts(&faults::all(world.net.now, &world.net.mesh, &[]))), is_bound);
        assert_eq!(names_setting(world.net.mesh.binding_warnings()), !is_bound);
    }
}
