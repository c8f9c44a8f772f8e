//! Random schedules. They are plain data, so that a failing one can be shrunk.

use std::fmt;

use meshwork_ipam::Init;

use super::{Bug, Rng, Settings, Stats, World};

/// Limit on joins, because the cost of a schedule grows with the square of its nodes.
const MAX_NODES: usize = 7;

/// The faults that a schedule may contain. Unless recovery is strict, each also allows duplicates in the blocks of a
/// node that was rolled back or that runs after its removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultModel {
    /// No rollbacks, and only stopped machines are removed. Duplicates are forbidden.
    Safe,
    /// Adds one rollback of a node whose stored records have two other witnesses. Duplicates are forbidden.
    OneRollback,
    /// Arbitrary rollbacks, and forced removal of running nodes.
    Unsafe,
}

/// One action. Pods are numbered per node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Lease {
        node: usize,
        pod: usize,
        timeout: u64,
    },
    Release {
        node: usize,
        pod: usize,
    },
    /// Releases the leases of stopped pods.
    Reconcile(usize),
    /// A complete sync from the first node to the second.
    Sync(usize, usize),
    /// A sync of about half the writers.
    PartialSync(usize, usize),
    /// Some messages arrive, in any order.
    Deliver,
    /// Milliseconds pass without communication.
    Wait(u64),
    /// Seconds pass with normal communication.
    Run(u32),
    Kill(usize),
    PowerOff(usize),
    /// Reboots all running machines on this node's side of the partition.
    PowerCycle(usize),
    /// Starts the first stopped node from this index.
    Start(usize),
    /// Starts a new machine on this node's side of the partition. Actions on it are skipped until then.
    Join(usize),
    /// Like `Join`, for an ephemeral machine.
    JoinEphemeral(usize),
    Destroy(usize),
    /// Fails if this node has been removed.
    ExpectMember(usize),
    Partition(usize),
    Heal,
    Freeze(usize),
    /// Resumes the first frozen node from this index.
    Thaw(usize),
    Remove {
        by: usize,
        peer: usize,
    },
    Force {
        by: usize,
        peer: usize,
    },
    Leave(usize),
    /// Cancels the drain of the first draining node from this index.
    Stay(usize),
    /// `meshctl ipam trust` on a node that was never removed or rolled back.
    Trust(usize),
    BackUp(usize),
    RollBack(usize),
}

impl Action {
    /// The highest node that it names.
    pub fn last_node(self) -> usize {
        use Action::*;
        match self {
            Deliver | Wait(_) | Run(_) | Heal => 0,
            Sync(one, other) | PartialSync(one, other) => one.max(other),
            Remove { by, peer } | Force { by, peer } => by.max(peer),
            Lease { node, .. } | Release { node, .. } | Reconcile(node) | Leave(node) | Trust(node) => node,
            Kill(node) | PowerOff(node) | PowerCycle(node) | Start(node) | Freeze(node) | Thaw(node) => node,
            JoinEphemeral(node) | Stay(node) => node,
            Join(node) | Destroy(node) | ExpectMember(node) | Partition(node) | BackUp(node) | RollBack(node) => node,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub action: Action,
    /// Seeds the random choices within this step.
    pub seed: u64,
}

#[derive(Debug, Clone)]
pub struct Schedule {
    pub settings: Settings,
    pub kind: FaultModel,
    pub seed: u64,
    pub range: &'static str,
    pub inits: Vec<Init>,
    pub loss: u64,
    pub crashes: bool,
    /// Machines that are destroyed after the last step.
    pub destroyed: Vec<usize>,
    pub steps: Vec<Step>,
}

/// A violation and its trace.
#[derive(Debug, Clone)]
pub struct Failure {
    pub what: String,
    pub trace: Vec<String>,
}

impl Schedule {
    pub fn generate(kind: FaultModel, seed: u64, length: usize) -> Self {
        let mut random = Rng::with_seed(seed);
        let count = 2 + random.usize(..6);
        let first = if random.u64(..100) < 50 { Init::Seed } else { Init::Auto { has_peers: false } };
        let other = if random.u64(..100) < 50 { Init::Join } else { Init::Auto { has_peers: true } };
        let inits = (0..count).map(|node| if node == 0 { first } else { other }).collect();
        // Small ranges get exhausted; larger ones allow transfers of all sizes.
        let range = ["10.9.0.0/26", "10.9.0.0/24", "10.9.0.0/20"][random.usize(..3)];
        let (loss, crashes) = (random.u64(..40), random.u64(..100) < 80);
        let destroyed = if random.u64(..100) < 40 { vec![random.usize(..count)] } else { Vec::new() };
        let mut all: Vec<Action> = Vec::new();
        let mut joined = count;
        while all.len() < length {
            if joined < MAX_NODES && random.usize(..length) == 0 {
                all.push(Action::Join(random.usize(..joined)));
                joined += 1;
            }
            all.extend(actions(&mut random, joined));
        }
        let extra_faults = extra_faults(kind, &mut random, count);
        let mut places: Vec<usize> = extra_faults.iter().map(|_| random.usize(..all.len())).collect();
        places.sort_unstable();
        for (place, action) in places.into_iter().zip(extra_faults).rev() {
            all.insert(place, action);
        }
        let steps = all.into_iter().map(|action| Step { action, seed: random.u64(..) }).collect();
        Self { settings: Settings::STRICT, kind, seed, range, inits, loss, crashes, destroyed, steps }
    }

    /// Runs all steps, lets the mesh converge and checks the invariants.
    pub fn run(&self, bug: Option<Bug>, is_traced: bool) -> Result<Stats, Failure> {
        let mut world = World::begin(self.seed, self.range, &self.inits, self.settings, bug, is_traced);
        (world.loss, world.crashes) = (self.loss, self.crashes);
        for step in &self.steps {
            world.random = Rng::with_seed(step.seed);
            world.execute(self.kind, step.action);
            if world.fault().is_some() {
                return Err(world.failure());
            }
        }
        self.destroyed.iter().for_each(|node| world.execute(self.kind, Action::Destroy(*node)));
        world.check_local_liveness();
        world.check_transfer_liveness();
        world.converge();
        if world.fault().is_none() {
            world.check_invariants();
            world.check_liveness();
        }
        if world.fault().is_some() { Err(world.failure()) } else { Ok(world.stats) }
    }
}

/// Random actions that every fault model allows.
fn actions(random: &mut Rng, count: usize) -> Vec<Action> {
    let (node, peer) = (random.usize(..count), random.usize(..count));
    let pod = random.usize(..30);
    let action = match random.usize(..200) {
        0..50 => Action::Lease { node, pod, timeout: random.u64(..8000) },
        50..72 => Action::Release { node, pod },
        72..74 => Action::Reconcile(node),
        74..94 => Action::Sync(node, peer),
        94..108 => Action::PartialSync(node, peer),
        108..139 => Action::Deliver,
        139..155 => Action::Wait(random.u64(..3000)),
        155..159 => Action::Run(1 + random.usize(..5) as u32),
        159..160 => Action::Run(31 + random.usize(..10) as u32),
        160..164 => Action::Kill(node),
        164..166 => Action::PowerOff(node),
        166..182 => Action::Start(node),
        182..185 => Action::Partition(node),
        185..188 => Action::Heal,
        188..189 => Action::Freeze(node),
        189..191 => Action::Thaw(node),
        191..196 => Action::Remove { by: node, peer },
        196 => Action::Trust(node),
        197 if random.u64(..100) < 20 => Action::Leave(node),
        // A machine stays down long enough to be removed.
        198 => return vec![Action::PowerOff(peer), Action::Run(31), Action::Remove { by: node, peer }],
        _ => Action::Deliver,
    };
    vec![action]
}

/// The fault model's additional actions, in order.
fn extra_faults(kind: FaultModel, random: &mut Rng, count: usize) -> Vec<Action> {
    let node = random.usize(..count);
    let old_disk = vec![
        Action::BackUp(node),
        Action::BackUp(node),
        Action::BackUp(node),
        Action::RollBack(node),
        Action::Start(node),
    ];
    let force = vec![Action::Force { by: random.usize(..count), peer: node }];
    match kind {
        FaultModel::Safe => Vec::new(),
        // Only the first safe rollback is executed.
        FaultModel::OneRollback => {
            let copies = [Action::BackUp(node); 4].into_iter().chain([Action::RollBack(node); 4]);
            copies.chain([Action::Start(node)]).collect()
        }
        FaultModel::Unsafe => match random.usize(..3) {
            0 => old_disk,
            1 => force,
            _ => [old_disk, force].concat(),
        },
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { settings, kind, range, inits, loss, crashes, destroyed, steps, .. } = self;
        let actions: Vec<Action> = steps.iter().map(|step| step.action).collect();
        write!(
            f,
            "{settings:?}, {kind:?}, {} nodes share {range}, {loss} % of messages lost, crashes: {crashes}, ",
            inits.len()
        )?;
        write!(f, "destroyed: {destroyed:?}, {actions:?}")
    }
}
