//! An operator replaces three hosts again and again, by every procedure of the manual, while the survivors restart.

use std::time::Duration;

use fastrand::Rng;
use meshwork_ipam::{Init, RemovalError};

use crate::availability::{mesh, owned, power_cut, remove};
use crate::mesh::random::{schedules, seed};
use crate::mesh::{Settings, World};

const RANGE_SIZE: u64 = 1 << 20;
const REPLACEMENTS: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Procedure {
    Drain,
    Remove,
    Revoke,
}

struct Operator {
    world: World,
    random: Rng,
    hosts: Vec<usize>,
    seconds: u32,
    is_calm: bool,
    forces: bool,
    log: Vec<String>,
}

impl Operator {
    fn new(seed: u64) -> Self {
        let inits = [Init::Seed, Init::Join, Init::Join];
        let mut world =
            World::begin(seed, "10.32.0.0/12", &inits, Settings::AVAILABLE, None, std::env::var_os("TRACE").is_some());
        (0..3).for_each(|node| world.expect_lease(node, "node"));
        world.run_for(10);
        let log = vec![format!("MESHWORK_SEED={seed}")];
        Self {
            world,
            random: Rng::with_seed(seed),
            hosts: vec![0, 1, 2],
            seconds: 0,
            is_calm: false,
            forces: false,
            log,
        }
    }

    fn departed(&self) -> Vec<usize> {
        (0..self.world.nodes.len()).filter(|node| self.world.nodes[*node].is_destroyed).collect()
    }

    /// Passes time, during which hosts lose power or their links for a while.
    fn wait(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.seconds += 1;
            for node in 0..self.world.nodes.len() {
                match self.random.u8(..80) {
                    _ if self.world.nodes[node].is_destroyed => {}
                    _ if self.is_calm => self.heal(node),
                    0 | 1 => self.world.power_off(node),
                    2 => self.world.partition(node, node + 1),
                    3..12 => self.heal(node),
                    _ => {}
                }
            }
            self.world.run_for(1);
        }
    }

    fn heal(&mut self, node: usize) {
        self.world.partition(node, 0);
        self.world.start(node);
    }

    fn note(&mut self, event: String) {
        self.log.push(format!("{} s: {event}", self.seconds));
    }

    fn replace(&mut self, procedure: Procedure) {
        let old = self.hosts.remove(self.random.usize(..3));
        self.note(format!("{procedure:?} {old}"));
        if procedure == Procedure::Drain {
            self.drain(old);
        }
        self.world.destroy(old);
        if procedure == Procedure::Revoke {
            self.world.revoke(old);
            self.wait(1);
            self.world.rotate();
        }
        self.wait(3);
        let (sponsor, new) = (self.hosts[self.random.usize(..2)], self.world.join());
        self.hosts.push(new);
        if procedure != Procedure::Drain {
            self.insist("a removal", |this| this.remove(sponsor, old));
        }
        if procedure == Procedure::Revoke {
            self.insist("repeating the removals of a revoked peer", |this| this.remove_former_owners(sponsor));
        }
        self.insist("a join", |this| this.world.nodes[new].is_running() && owned(&this.world, &[new]) > 0);
        if self.random.u8(..4) == 0 {
            self.note("rotate".to_owned());
            self.world.rotate();
        }
    }

    /// Repeats an operation until it succeeds. The faults end after a minute.
    fn insist(&mut self, operation: &str, mut attempt: impl FnMut(&mut Self) -> bool) {
        let start = self.seconds;
        while !attempt(self) {
            self.is_calm = self.seconds > start + 60;
            if self.seconds > start + 120 {
                // Hosts that are replaced faster than voters are admitted take the majority with them.
                self.forces = self.seconds > start + 300;
                self.remove_all_dead();
            }
            assert!(self.seconds < start + 900, "{operation} does not succeed: {:?}", self.log);
            self.wait(1);
        }
        (self.is_calm, self.forces) = (false, false);
    }

    fn drain(&mut self, node: usize) {
        let drained = self.world.stats.left;
        self.insist("a drain", |this| {
            if this.world.nodes[node].is_running() && this.world.nodes[node].open.is_empty() {
                this.world.release(node, "node");
                this.world.leave(node, TIMEOUT);
            }
            this.world.stats.left > drained
        });
    }

    fn remove(&mut self, remover: usize, peer: usize) -> bool {
        self.world.nodes[peer].removal = None;
        if self.world.nodes[remover].is_running() {
            self.world.remove(remover, peer, self.forces, TIMEOUT);
        }
        while self.world.nodes[peer].removal.is_none() && self.world.nodes[remover].is_running() {
            self.wait(1);
        }
        let outcome = &self.world.nodes[peer].removal;
        let Some(Ok(reclaimed)) = *outcome else {
            return self.forces && matches!(outcome, Some(Err(RemovalError::Unknown(_))));
        };
        if reclaimed > 0 {
            self.note(format!("{remover} removes {peer}: {reclaimed}"));
        }
        true
    }

    fn remove_former_owners(&mut self, remover: usize) -> bool {
        let Some(owners) = self.world.nodes[remover].ipam.as_ref().map(|ipam| ipam.ownership()) else { return false };
        let former =
            Vec::from_iter(self.departed().into_iter().filter(|node| owners.contains_key(&self.world.id(*node))));
        // They may be each other's witnesses, so all are tried.
        former.into_iter().filter(|peer| !self.remove(remover, *peer)).count() == 0
    }

    /// Follows the advice of `status` on every host.
    fn remove_all_dead(&mut self) {
        self.note("removing all dead peers".to_owned());
        for host in self.hosts.clone() {
            for peer in self.departed() {
                self.remove(host, peer);
            }
        }
    }

    /// Ends the faults, and checks that the hosts come to own the whole range. Returns whether that took an adoption.
    fn finish(mut self) -> bool {
        let is_whole = |this: &Self| owned(&this.world, &this.hosts) == RANGE_SIZE;
        let warns = |this: &Self, host: usize| this.world.ipam(host).status().reason.contains("no known owner");
        self.is_calm = true;
        self.wait(60);
        for forces in [false, true] {
            if !is_whole(&self) {
                self.forces = forces;
                self.remove_all_dead();
                self.wait(60);
            }
        }
        let has_lost = !is_whole(&self);
        assert!(self.hosts.iter().all(|host| warns(&self, *host) == has_lost), "lost: {has_lost}, {:?}", self.log);
        self.world.adopt_unowned(self.hosts[2]);
        self.wait(25);
        assert!(is_whole(&self) && !self.hosts.iter().any(|host| warns(&self, *host)), "{:?}", self.log);
        let views = Vec::from_iter(self.hosts.iter().map(|host| self.world.ipam(*host).ownership()));
        assert!(views.iter().all(|view| *view == views[0]), "the hosts disagree: {:?}", self.log);
        assert_eq!(self.world.fault(), None, "{:?}", self.log);
        has_lost
    }
}

/// Returns whether addresses had to be adopted.
fn run(seed: u64) -> bool {
    let mut operator = Operator::new(seed);
    for _ in 0..REPLACEMENTS {
        let procedure = operator.random.choice([Procedure::Drain, Procedure::Remove, Procedure::Revoke]);
        operator.replace(procedure.unwrap());
    }
    operator.finish()
}

#[test]
fn no_order_of_replacements_and_faults_loses_addresses_permanently() {
    let (first, count) = (seed(), schedules().div_ceil(10));
    let adoptions = (0..count).filter(|number| run(first.wrapping_add(*number))).count();
    println!("{adoptions} of {count} schedules needed an adoption");
}

/// In this schedule a host misses a transfer to a node, and then removes that node after its revocation.
#[test]
fn a_revocation_after_a_missed_transfer_needs_no_adoption() {
    assert!(!run(93));
}

/// In this schedule the only trace of a block is an open transfer between two removed nodes.
#[test]
fn a_block_whose_donor_and_recipient_are_lost_is_reported_and_adopted() {
    assert!(run(524));
}

/// Three hosts that have been running for a while.
fn three_hosts() -> World {
    let mut world = Operator::new(seed()).world;
    world.run_for(20);
    world
}

#[test]
fn a_donors_outdated_claim_does_not_cost_a_revoked_peers_blocks() {
    for hears_of_the_transfer in [true, false] {
        let mut world = mesh(5, Settings::AVAILABLE);
        let donor = (0..5).max_by_key(|node| owned(&world, &[*node])).unwrap();
        let (remover, hosts) = ((donor + 1) % 5, [0, 1, 2, 3, 4]);
        let range_size = owned(&world, &hosts);
        world.partition(remover, 1);
        let revoked = world.join();
        world.expect_lease(revoked, "node");
        world.run_for(15);
        world.destroy(revoked);
        world.revoke(revoked);
        if !hears_of_the_transfer {
            world.partition(donor, 2);
            world.power_cycle(0);
        }
        world.partition(remover, 0);
        world.run_for(40);
        for host in [remover].into_iter().chain(hosts) {
            if !matches!(remove(&mut world, host, revoked), Err(RemovalError::Unknown(_))) {
                break;
            }
        }
        world.partition(donor, 0);
        world.run_for(40);
        assert_eq!((owned(&world, &hosts), world.fault()), (range_size, None), "{hears_of_the_transfer}");
    }
}

#[test]
fn a_transfer_to_a_host_that_drained_meanwhile_returns_without_an_operator() {
    let mut world = three_hosts();
    // The cut-off host still believes its peers to be alive when it starts to drain.
    world.detection_delay = Duration::from_secs(3);
    world.partition(0, 1);
    let recipient = |world: &World| Some(world.nodes[0].disk.deed.as_ref()?.deed.given.first()?.part.owner);
    world.release(0, "node");
    world.leave(0, TIMEOUT);
    let drained = (1..3).find(|node| Some(world.id(*node)) == recipient(&world)).unwrap();
    world.run_for(15);
    world.release(drained, "node");
    world.leave(drained, TIMEOUT);
    world.run_for(15);
    world.destroy(drained);
    world.partition(0, 0);
    world.run_for(40);
    assert_eq!((owned(&world, &[3 - drained]), world.fault()), (RANGE_SIZE, None));
}

#[test]
fn a_removal_that_ended_with_its_remover_is_finished_by_a_witness() {
    let mut world = mesh(5, Settings::AVAILABLE);
    let range_size = owned(&world, &[0, 1, 2, 3, 4]);
    world.destroy(4);
    world.run_for(35);
    world.remove(3, 4, false, TIMEOUT);
    let has_write = |world: &World, node: usize| {
        let stored = world.nodes[node].disk.wards.get(&world.id(4)).and_then(|state| state.deed.as_ref());
        stored.is_some_and(|record| record.ballot.writer == world.id(3))
    };
    let is_interrupted = (0..100).any(|_| {
        world.deliver();
        (0..3).any(|node| has_write(&world, node))
    });
    assert!(is_interrupted);
    world.destroy(3);
    let hosts = power_cut(&mut world, &[3, 4]);
    world.run_for(60);
    remove(&mut world, 0, 3).unwrap();
    world.run_for(60);
    assert_eq!((owned(&world, &hosts), world.fault()), (range_size, None));
}

#[test]
fn nothing_is_adopted_while_a_known_node_is_missing() {
    let mut world = three_hosts();
    let hosts = power_cut(&mut world, &[0]);
    world.run_for(90);
    let before = owned(&world, &hosts);
    world.adopt_unowned(1);
    assert!(owned(&world, &hosts) == before && before < RANGE_SIZE);
}
