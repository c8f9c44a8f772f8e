//! Operations and faults. Each step undoes itself and waits for the steps that it conflicts with, so every subset of a
//! schedule is a schedule too.

use std::fmt;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::history::Role;
use super::plan::{Cluster, Feature, HUBS, Plan, Uplink, pick};

/// In seconds. These lie on both sides of failure detection (3 s), the health promise (15 s) and the death of a peer (30 s).
const DURATIONS: [u32; 8] = [1, 2, 5, 8, 12, 22, 22, 36];
/// Seconds between changes of membership, each of which can take most of a minute.
const MEMBERSHIP_INTERVAL: u32 = 90;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Step {
    /// Seconds from the start of the schedule.
    pub(super) at: u32,
    /// Seconds until the step is undone.
    pub(super) lasts: u32,
    pub(super) host: u16,
    pub(super) action: Action,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    RunPod(Role),
    EditPolicy,
    MoveFloatingAddress,
    Takeover,
    Rotate,
    /// The host is drained, and a new machine joins in its place.
    LeaveAndJoin,
    /// The host is destroyed, a new machine joins in its place, and the old one is removed.
    Replace,
    Revoke,
    /// The host and these others are cut off from the rest.
    Partition(Vec<u16>),
    Cut(u16),
    CutOneWay(u16),
    LossPercent(u8),
    DelayMillis(u16),
    MtuBlackHole,
    LinkDown,
    LanDown,
    /// A cloud host gets another public address. Any other NAT forgets its mappings.
    ChangeAddress,
    Kill,
    Pause,
    KillPolicyController,
    PowerCut,
    FullDisk,
    ReadOnlyDisk,
    StepClockHours(i32),
    FlushFirewall,
    DeleteRoutes,
    /// Never generated.
    Break(Break),
}

/// Deliberate breaks, which show that the oracle can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Break {
    MirrorToUnderlay,
    RemovePolicy,
    DuplicateAddress,
    LeakAddress,
    /// Neither `status` nor `trace` can see a rule inside the sending pod.
    DropInsidePod,
    LeakRoutingRule,
}

/// What only one step can change at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Membership,
    Cuts,
    Policy,
    FloatingAddress,
    Daemon(u16),
    Controller(u16),
    Disk(u16),
    Link(u16),
    Lan(u16),
    Kernel(u16),
    Clock(u16),
}

impl Action {
    pub(super) fn others(&self) -> &[u16] {
        match self {
            Self::Partition(others) => others,
            Self::Cut(other) | Self::CutOneWay(other) => std::slice::from_ref(other),
            _ => &[],
        }
    }
}

impl Step {
    pub(super) fn resources(&self) -> Vec<Resource> {
        use Resource::{Clock, Controller, Cuts, Daemon, Disk, FloatingAddress, Kernel, Lan, Link, Membership, Policy};
        let host = self.host;
        let machine = [Daemon(host), Controller(host), Disk(host), Link(host), Lan(host), Kernel(host)];
        match self.action {
            Action::RunPod(_) | Action::Break(_) => vec![],
            Action::EditPolicy => vec![Policy],
            Action::MoveFloatingAddress => vec![FloatingAddress],
            Action::Rotate => vec![Membership],
            Action::LeaveAndJoin | Action::Replace | Action::Revoke => [&machine[..], &[Membership]].concat(),
            Action::Partition(_) | Action::Cut(_) | Action::CutOneWay(_) => vec![Cuts],
            Action::LossPercent(_) | Action::DelayMillis(_) | Action::MtuBlackHole => vec![Link(host)],
            Action::LinkDown | Action::ChangeAddress => vec![Link(host)],
            Action::LanDown => vec![Lan(host)],
            Action::Kill | Action::Pause => vec![Daemon(host)],
            Action::Takeover => vec![Daemon(host), Controller(host)],
            Action::KillPolicyController => vec![Controller(host)],
            Action::PowerCut => machine.to_vec(),
            Action::FullDisk => vec![Disk(host)],
            Action::ReadOnlyDisk => vec![Disk(host), Daemon(host)],
            Action::StepClockHours(_) => vec![Clock(host)],
            Action::FlushFirewall | Action::DeleteRoutes => vec![Kernel(host)],
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "at {} s for {} s: h{} {:?}", self.at, self.lasts, self.host, self.action)
    }
}

pub(super) fn generate(random: &mut Rng, plan: &Plan, seconds: u32) -> Vec<Step> {
    let (mut steps, mut at, mut next_membership) = (Vec::new(), 0, 0);
    while at < seconds {
        let host = random.u16(plan.numbers());
        let mut actions = possible_actions(random, plan, host);
        if at >= next_membership {
            actions.extend([Action::Rotate, Action::LeaveAndJoin, Action::Replace, Action::Revoke]);
        }
        let action = actions.swap_remove(random.usize(..actions.len()));
        let step = Step { at, lasts: pick(random, &DURATIONS), host, action };
        if step.resources().contains(&Resource::Membership) {
            next_membership = at + MEMBERSHIP_INTERVAL;
        }
        steps.push(step);
        at += random.u32(0..=8);
    }
    steps
}

fn possible_actions(random: &mut Rng, plan: &Plan, host: u16) -> Vec<Action> {
    let mut others: Vec<u16> = plan.numbers().filter(|other| *other != host).collect();
    random.shuffle(&mut others);
    let mut roles = vec![Role::Web];
    let mut actions = vec![
        Action::Takeover,
        Action::Partition(others[..random.usize(..others.len())].to_vec()),
        Action::Cut(others[0]),
        Action::CutOneWay(others[0]),
        Action::LossPercent(pick(random, &[2, 10, 20])),
        Action::DelayMillis(pick(random, &[20, 150])),
        Action::MtuBlackHole,
        Action::LinkDown,
        Action::Kill,
        Action::Pause,
        Action::PowerCut,
        Action::FullDisk,
        Action::ReadOnlyDisk,
        Action::StepClockHours(pick(random, &[-9600, -1, 1, 9600])),
        Action::FlushFirewall,
        Action::DeleteRoutes,
    ];
    if plan.has(Feature::Policy) {
        roles.extend([Role::Db, Role::Guest]);
        actions.extend([Action::EditPolicy, Action::EditPolicy, Action::KillPolicyController]);
    }
    if plan.has(Feature::Pools) && plan.host(host).cluster != Cluster::OwnRange {
        roles.push(Role::Pooled);
    }
    if plan.has(Feature::FloatingAddress) {
        actions.push(Action::MoveFloatingAddress);
    }
    if plan.has(Feature::SubnetRoutes) && HUBS.contains(&host) {
        actions.extend([Action::LanDown, Action::LanDown]);
    }
    if plan.host(host).uplink.is_translated() {
        let weight = if plan.host(host).uplink == Uplink::Cloud { 3 } else { 1 };
        actions.extend(vec![Action::ChangeAddress; weight]);
    }
    actions.extend(vec![Action::RunPod(pick(random, &roles)); 5]);
    actions
}

/// Removes ever smaller runs of steps while `still_fails` holds, in at most `attempts` calls.
pub(super) fn shorten<E>(
    mut steps: Vec<Step>,
    attempts: u32,
    mut still_fails: impl FnMut(&[Step]) -> Result<bool, E>,
) -> Result<Vec<Step>, E> {
    let (mut size, mut start) = (steps.len().div_ceil(2), 0);
    for _ in 0..attempts {
        if start >= steps.len() {
            if size <= 1 || steps.is_empty() {
                break;
            }
            (size, start) = (size.div_ceil(2), 0);
        }
        let mut candidate = [&steps[..start], &steps[(start + size).min(steps.len())..]].concat();
        let first = candidate.iter().map(|step| step.at).min().unwrap_or_default();
        candidate.iter_mut().for_each(|step| step.at -= first);
        if still_fails(&candidate)? {
            steps = candidate;
        } else {
            start += size;
        }
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortening_keeps_only_the_steps_that_the_failure_needs() {
        let steps = Vec::from_iter((1..=12).map(|host| Step { at: host.into(), lasts: 1, host, action: Action::Kill }));
        let fails = |steps: &[Step]| Ok::<_, ()>([4, 11].iter().all(|host| steps.iter().any(|it| it.host == *host)));
        let short = shorten(steps.clone(), 100, fails).unwrap();
        assert_eq!(Vec::from_iter(short.iter().map(|step| (step.at, step.host))), [(0, 4), (7, 11)]);
        assert_eq!(shorten(steps.clone(), 0, fails).unwrap(), steps);
        assert_eq!(shorten(steps, 100, |_| Ok::<_, ()>(true)).unwrap(), []);
    }
}
