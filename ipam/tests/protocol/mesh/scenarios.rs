//! Randomised scenarios: outages, and those that expose each injected bug and pass without it.

use meshwork_ipam::Init;

use super::bugs::Bug;
use super::node::identity;
use super::schedule::{Action, FaultModel, Schedule, Step};
use super::{Rng, Settings};

struct Scenario {
    random: Rng,
    count: usize,
    steps: Vec<Step>,
}

impl Scenario {
    fn into_schedule(self, kind: FaultModel, seed: u64) -> Schedule {
        let joined = self.steps.iter().filter(|step| matches!(step.action, Action::Join(_))).count();
        let inits = (0..self.count - joined).map(|node| if node == 0 { Init::Seed } else { Init::Join }).collect();
        Schedule {
            settings: Settings::STRICT,
            kind,
            seed,
            range: "10.9.0.0/25",
            inits,
            loss: 0,
            crashes: false,
            destroyed: Vec::new(),
            steps: self.steps,
        }
    }

    fn then(&mut self, action: Action) {
        let seed = self.random.u64(..);
        self.steps.push(Step { action, seed });
    }

    /// Adds a machine on a node's side of the partition.
    fn join(&mut self, beside: usize) -> usize {
        let seconds = self.random.u32(..12);
        self.then(Action::Join(beside));
        self.then(Action::Run(seconds));
        self.count += 1;
        self.count - 1
    }

    /// Starts pods on these nodes, with pauses for block transfers.
    fn lease(&mut self, nodes: &[usize], pods: usize) {
        for _ in 0..pods {
            self.wait_for_space(nodes, 1, 5000);
            if self.random.u64(..100) < 20 {
                self.then(Action::Run(1));
            }
        }
    }

    /// Requests leases with a timeout in milliseconds.
    fn wait_for_space(&mut self, nodes: &[usize], pods: usize, timeout: u64) {
        for node in (0..pods).flat_map(|_| nodes) {
            let pod = self.random.usize(..60);
            self.then(Action::Lease { node: *node, pod, timeout });
        }
    }

    /// Delivers some messages in random order, with little gossip.
    fn mix(&mut self, steps: usize) {
        for _ in 0..steps {
            let (one, other) = (self.random.usize(..self.count), self.random.usize(..self.count));
            let action = match self.random.usize(..12) {
                0 => Action::Sync(one, other),
                1 | 2 => Action::Wait(400),
                _ => Action::Deliver,
            };
            self.then(action);
        }
    }

    /// Stops a machine, exhausts the other nodes' blocks and waits until it can be removed.
    fn lose(&mut self, gone: usize) -> Vec<usize> {
        let others = self.others(&[gone]);
        self.then(Action::PowerOff(gone));
        self.lease(&others, 25);
        self.then(Action::Run(31));
        others
    }

    fn others(&mut self, gone: &[usize]) -> Vec<usize> {
        let mut others: Vec<usize> = (0..self.count).filter(|node| !gone.contains(node)).collect();
        self.random.shuffle(&mut others);
        others
    }
}

/// A schedule that is likely to expose the bug.
pub fn scenario(bug: Bug, seed: u64) -> Schedule {
    let mut random = Rng::with_seed(seed);
    let count = 5 + random.usize(..2);
    let mut scenario = Scenario { random, count, steps: Vec::new() };
    let kind = if bug == Bug::KeepsTies { FaultModel::Unsafe } else { FaultModel::Safe };
    match bug {
        Bug::AnswersBeforeDurable => return Schedule::generate(kind, seed, 200),
        Bug::KeepsTies => removed_on_both_sides(&mut scenario),
        Bug::AcceptsTwice => space_is_passed_on(&mut scenario),
        Bug::AllowsTwoRemovers => removed_by_two(&mut scenario),
        Bug::ResumesAlways => comes_back_after_its_removal(&mut scenario),
        Bug::MissesTransfers => unpublished_transfer(&mut scenario, false),
        Bug::CommitsOnOneWitness => unpublished_transfer(&mut scenario, true),
        Bug::TrustsOldDisks => donor_is_rolled_back(&mut scenario),
        Bug::BreaksPromises => returns_during_removal(&mut scenario),
        Bug::RecoversWithoutRound => comes_back_to_its_witnesses(&mut scenario),
    }
    scenario.into_schedule(kind, seed)
}

/// Correlated faults, which independent random actions almost never produce. Nodes join and blocks move during a long
/// partition, then machines die, whole sides lose power, and operators on either side trust disks and remove the dead.
pub fn outage(settings: Settings, seed: u64) -> Schedule {
    let mut random = Rng::with_seed(seed);
    let count = [2, 3, 4, 4, 5, 5, 5, 6, 7][random.usize(..9)];
    let mut scenario = Scenario { random, count, steps: Vec::new() };
    scenario.then(Action::Run(10));
    // The seed owns the most addresses, so it is the likeliest donor.
    let donor = if scenario.random.u64(..100) < 70 { 0 } else { scenario.random.usize(..count) };
    let others = scenario.others(&[donor]);
    let (far, near) = others.split_at((count - scenario.random.usize(..2)) / 2);
    far.iter().for_each(|node| scenario.then(Action::Partition(*node)));
    scenario.then(Action::Run(11));
    let mut near = near.to_vec();
    for side in [donor].iter().chain(far.first()) {
        for _ in 0..scenario.random.usize(..4).saturating_sub(1) {
            let newcomer = scenario.join(*side);
            near.extend((*side == donor).then_some(newcomer));
        }
    }
    scenario.lease(&near, 30);
    scenario.then(Action::Run(3));

    let mut dead = scenario.others(&[donor]);
    dead.truncate(scenario.random.usize(..((count - 1) / 2).max(1)));
    dead.push(donor);
    dead.iter().for_each(|node| scenario.then(Action::PowerOff(*node)));
    let alive = scenario.others(&dead);
    for _ in 0..2 {
        for (side, percent) in [(far, 60), (&near[..], 20)] {
            if scenario.random.u64(..100) < percent && !side.is_empty() {
                scenario.then(Action::PowerCycle(side[0]));
                if scenario.random.u64(..100) < 80 {
                    side.iter().for_each(|node| scenario.then(Action::Trust(*node)));
                }
            }
        }
        scenario.then(Action::Run(31));
        for &peer in &dead {
            let by = alive[scenario.random.usize(..alive.len())];
            let seconds = scenario.random.u32(..12);
            scenario.then(Action::Remove { by, peer });
            scenario.then(Action::Run(seconds));
        }
        scenario.lease(&alive, 4);
    }
    Schedule { settings, ..scenario.into_schedule(FaultModel::Safe, seed) }
}

/// An autoscaling group replaces the machines that it cannot reach, on both sides of a partition. Only a side that had
/// a majority before may remove the other.
pub fn autoscaling(seed: u64) -> Schedule {
    let mut random = Rng::with_seed(seed);
    let count = 2 + random.usize(..6);
    let mut scenario = Scenario { random, count, steps: Vec::new() };
    scenario.then(Action::Run(15));
    let nodes = scenario.others(&[]);
    let (far, near) = nodes.split_at(count / 2);
    far.iter().for_each(|node| scenario.then(Action::Partition(*node)));
    for _ in 0..4 {
        let side = if scenario.random.u64(..100) < 70 { far } else { near };
        match scenario.random.usize(..4) {
            0 => scenario.then(Action::PowerCycle(side[0])),
            _ => drop(scenario.join(side[0])),
        }
    }
    scenario.then(Action::Run(70));
    let kept = if near.len() > far.len() { near } else { &nodes };
    kept.iter().for_each(|node| scenario.then(Action::ExpectMember(*node)));
    Schedule { settings: Settings::AUTOMATIC, ..scenario.into_schedule(FaultModel::Safe, seed) }
}

/// Machines are replaced one by one. Then their last remover dies with other nodes, and the remaining majority reboots.
pub fn turnover(seed: u64) -> Schedule {
    let mut random = Rng::with_seed(seed);
    let count = 3 + random.usize(..5);
    let mut scenario = Scenario { random, count, steps: Vec::new() };
    scenario.then(Action::Run(15));
    let mut alive = scenario.others(&[]);
    for _ in 0..=scenario.random.usize(..2) {
        scenario.random.shuffle(&mut alive);
        let peer = alive[count - 1];
        scenario.then(Action::Destroy(peer));
        alive[count - 1] = scenario.join(alive[0]);
        scenario.then(Action::Run(31));
        scenario.then(Action::Remove { by: alive[0], peer });
        scenario.then(Action::Run(11));
    }
    let (lost, alive) = alive.split_at((count - 1) / 2);
    lost.iter().for_each(|node| scenario.then(Action::Destroy(*node)));
    scenario.then(Action::PowerCycle(alive[0]));
    Schedule { settings: Settings::AVAILABLE, ..scenario.into_schedule(FaultModel::Safe, seed) }
}

fn removed_on_both_sides(scenario: &mut Scenario) {
    scenario.then(Action::Run(20));
    let gone = scenario.random.usize(..scenario.count);
    let others = scenario.others(&[gone]);
    let (left, right) = others.split_at(2);
    scenario.then(Action::PowerOff(gone));
    right.iter().for_each(|node| scenario.then(Action::Partition(*node)));
    scenario.then(Action::Force { by: left[0], peer: gone });
    scenario.then(Action::Force { by: right[0], peer: gone });
    scenario.then(Action::Run(15));
    scenario.lease(&[left[0], right[0]], 30);
    scenario.then(Action::Heal);
}

fn space_is_passed_on(scenario: &mut Scenario) {
    scenario.then(Action::Run(10));
    for _ in 0..6 {
        let node = scenario.random.usize(..scenario.count);
        scenario.lease(&[node], 12);
    }
}

fn removed_by_two(scenario: &mut Scenario) {
    scenario.then(Action::Run(20));
    let gone = scenario.random.usize(..scenario.count);
    let others = scenario.lose(gone);
    scenario.wait_for_space(&others[..2], 4, 60_000);
    scenario.then(Action::Remove { by: others[0], peer: gone });
    let steps = scenario.random.usize(..3);
    scenario.mix(steps);
    scenario.then(Action::Remove { by: others[1], peer: gone });
    scenario.mix(30);
    scenario.then(Action::Run(10));
}

fn comes_back_after_its_removal(scenario: &mut Scenario) {
    scenario.then(Action::Run(20));
    let gone = scenario.random.usize(..scenario.count);
    scenario.lease(&[gone], 15);
    let others = scenario.lose(gone);
    scenario.then(Action::Remove { by: others[0], peer: gone });
    scenario.then(Action::Run(10));
    scenario.lease(&others, 10);
    scenario.then(Action::Partition(gone));
    scenario.then(Action::Start(gone));
    scenario.lease(&[gone], 30);
}

/// Only witnesses know of a transfer: the donor is down, the recipient is frozen and gossip has restarted. Optionally,
/// one witness is down too.
fn unpublished_transfer(scenario: &mut Scenario, is_witness_gone: bool) {
    scenario.then(Action::Run(20));
    // Most nodes have the peer with the lowest ID as a witness.
    let witness = (0..scenario.count).min_by_key(|node| identity(*node).peer_id()).unwrap();
    let others = scenario.others(&[witness]);
    let [donor, receiver, remover] = [others[0], others[1], others[2]];
    scenario.then(Action::Partition(remover));
    scenario.then(Action::Run(2));
    scenario.wait_for_space(&[receiver], 20, 5000);
    scenario.then(Action::Run(4));
    scenario.then(Action::Freeze(receiver));
    scenario.then(Action::PowerOff(donor));
    if is_witness_gone {
        scenario.then(Action::PowerOff(witness));
    }
    for node in others[3..].iter().copied().chain((!is_witness_gone).then_some(witness)) {
        scenario.then(Action::Kill(node));
        scenario.then(Action::Start(node));
    }
    scenario.then(Action::Heal);
    scenario.then(Action::Run(31));
    scenario.lease(&[remover], 20);
    scenario.wait_for_space(&[remover], 30, 60_000);
    scenario.then(Action::Remove { by: remover, peer: donor });
    scenario.then(Action::Run(10));
}

fn donor_is_rolled_back(scenario: &mut Scenario) {
    let donor = scenario.random.usize(..2);
    scenario.then(Action::Run(10));
    scenario.then(Action::BackUp(donor));
    let others = scenario.others(&[donor]);
    scenario.lease(&others, 20);
    scenario.then(Action::RollBack(donor));
    scenario.then(Action::Partition(donor));
    scenario.then(Action::Start(donor));
    scenario.lease(&[donor], 30);
}

/// The peer returns while or after its blocks are reclaimed.
fn comes_back_to_its_witnesses(scenario: &mut Scenario) {
    scenario.then(Action::Run(20));
    let gone = scenario.random.usize(..scenario.count);
    let others = scenario.lose(gone);
    scenario.wait_for_space(&others[..1], 6, 60_000);
    scenario.then(Action::Remove { by: others[0], peer: gone });
    if scenario.random.u64(..100) < 70 {
        scenario.then(Action::Run(5));
    } else {
        scenario.mix(8);
    }
    scenario.then(Action::Start(gone));
    scenario.wait_for_space(&[gone], 6, 60_000);
    scenario.mix(30);
    scenario.then(Action::Run(10));
}

/// The peer returns while its remover is partitioned, and is down again when the remover continues.
fn returns_during_removal(scenario: &mut Scenario) {
    scenario.then(Action::Run(20));
    let gone = scenario.random.usize(..scenario.count);
    let others = scenario.lose(gone);
    scenario.wait_for_space(&others[..1], 6, 60_000);
    scenario.then(Action::Remove { by: others[0], peer: gone });
    let steps = scenario.random.usize(..12);
    scenario.mix(steps);
    scenario.then(Action::Partition(others[0]));
    scenario.then(Action::Start(gone));
    scenario.wait_for_space(&[gone], 6, 60_000);
    scenario.then(Action::Run(12));
    scenario.then(Action::Kill(gone));
    scenario.then(Action::Heal);
    scenario.mix(30);
}
