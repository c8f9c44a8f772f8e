//! Random schedules of joins, leases, transfers, message loss, partitions, crashes and removals, checked against an oracle.
//!
//! `MESHWORK_SCHEDULES` sets their number and `MESHWORK_SEED` replays a run. A failure is shrunk and printed with its
//! seed and trace.

use crate::mesh::bugs::Bug;
use crate::mesh::random::{schedules, seed};
use crate::mesh::scenarios::{autoscaling, outage, scenario, turnover};
use crate::mesh::schedule::{Action, FaultModel, Schedule, Step};
use crate::mesh::shrink::{report, run, run_all, run_generated};
use crate::mesh::{Settings, Stats};

/// Schedules in which both sides of a partition remove the same node. Most produce a duplicate.
const BOTH_SIDES: u64 = 20;

/// Each recovery mode gets half of the schedules.
fn run_safe(settings: Settings) -> Stats {
    let count = schedules().div_ceil(2);
    let stats = run_all(settings, FaultModel::Safe, count, 500);
    assert!(stats.granted > count && stats.transfers > count && stats.removed > count / 8, "{stats:?}");
    stats
}

fn replay(schedule: Schedule) {
    if let Err(failure) = run(&schedule, None, false) {
        report(schedule, &failure);
    }
}

/// Rollbacks are rare in practice and get fewer schedules.
fn rollback_schedules() -> u64 {
    schedules().div_ceil(5)
}

#[test]
fn no_address_is_held_twice_and_none_is_lost() {
    let stats = run_safe(Settings::STRICT);
    assert_eq!((stats.duplicates, stats.unconfirmed), (0, 0));
}

#[test]
fn unconfirmed_leases_collide_only_if_a_removed_node_runs_again() {
    let stats = run_safe(Settings::AVAILABLE);
    assert!(stats.unconfirmed >= schedules() / 20, "{stats:?}");
}

#[test]
fn removals_after_partitions_and_power_cuts_take_no_block_from_a_running_node() {
    for (settings, count) in
        [(Settings::AVAILABLE, schedules().div_ceil(4)), (Settings::STRICT, schedules().div_ceil(20))]
    {
        let stats = run_generated(count, |seed| outage(settings, seed));
        assert!(stats.transfers > count && stats.granted > count, "{stats:?}");
    }
}

#[test]
fn automatic_removal_confines_duplicates_to_the_blocks_of_removed_nodes() {
    run_all(Settings::AUTOMATIC, FaultModel::Safe, schedules().div_ceil(10), 500);
}

#[test]
fn newcomers_let_no_side_without_a_majority_remove_running_nodes() {
    run_generated(schedules().div_ceil(10), autoscaling);
}

#[test]
fn a_majority_removes_the_dead_after_earlier_removals_are_forgotten() {
    run_generated(schedules().div_ceil(10), turnover);
}

#[test]
fn a_cancelled_drain_causes_no_duplicate_and_loses_no_space() {
    let stats = run_generated(schedules().div_ceil(10), |seed| {
        let mut schedule = Schedule::generate(FaultModel::Safe, seed, 500);
        for (index, step) in schedule.steps.iter_mut().enumerate().skip(20).step_by(20) {
            let node = step.action.last_node();
            step.action = if index % 40 == 0 { Action::Stay(node) } else { Action::Leave(node) };
        }
        Schedule { settings: if seed % 2 == 0 { Settings::STRICT } else { Settings::AVAILABLE }, ..schedule }
    });
    assert!(stats.transfers > 0 && stats.granted > 0, "{stats:?}");
}

/// A schedule in which two ephemeral nodes join at the start.
fn with_ephemeral_nodes(seed: u64) -> Schedule {
    let mut schedule = Schedule::generate(FaultModel::Safe, seed, 500);
    let workers = schedule.inits.drain(schedule.inits.len().saturating_sub(2).max(1)..).count();
    schedule.steps.splice(..0, vec![Step { action: Action::JoinEphemeral(0), seed }; workers]);
    Schedule { settings: Settings::AVAILABLE, ..schedule }
}

/// Silence removes ephemeral nodes even while they run, which allows duplicates in their blocks.
#[test]
fn ephemeral_nodes_endanger_only_their_own_blocks() {
    let stats = run_generated(schedules().div_ceil(10), with_ephemeral_nodes);
    assert!(stats.transfers > 0 && stats.granted > 0, "{stats:?}");
}

/// In this schedule a node drains into an ephemeral one, which the other side of a partition removes meanwhile.
#[test]
fn blocks_that_a_node_received_after_its_removal_are_reclaimed() {
    replay(with_ephemeral_nodes(918_273_645_506));
}

/// In this schedule an ephemeral node receives a block while the other side of a partition starts to remove it.
#[test]
fn an_interrupted_removal_loses_no_block_that_it_did_not_know() {
    replay(with_ephemeral_nodes(7_024_891_355_841_490));
}

/// In this schedule a draining node without blocks declines a transfer, and is then asked about it again.
#[test]
fn a_transfer_that_a_node_without_blocks_declines_returns_to_its_donor() {
    replay(Schedule::generate(FaultModel::Safe, 7_024_692_909_031_295, 500));
}

/// In this schedule a newcomer that has heard of no other node removes a peer that has accepted a transfer.
#[test]
fn a_removal_by_a_node_without_the_ring_causes_no_duplicate() {
    replay(Schedule::generate(FaultModel::Safe, 7_024_717_258_218_901, 500));
}

/// In this schedule a node drains during a partition, while the other side starts to remove it.
#[test]
fn an_interrupted_removal_does_not_undo_a_published_transfer() {
    replay(Schedule { settings: Settings::AUTOMATIC, ..Schedule::generate(FaultModel::Safe, 24_178_714, 500) });
}

/// In this schedule refused transfers return to a node at a higher epoch, while the other side starts to remove it.
#[test]
fn an_interrupted_removal_does_not_lower_a_published_epoch() {
    let schedule = Schedule::generate(FaultModel::Safe, 7_025_448_856_217_238, 500);
    replay(Schedule { settings: Settings::AUTOMATIC, ..schedule });
}

/// In this schedule a removed node returns and removes its remover, which has no witness left.
#[test]
fn a_strict_node_without_witnesses_is_not_removed_unnoticed() {
    for older in [None, Some(1)] {
        let schedule = Schedule::generate(FaultModel::Safe, 7_025_448_894_682_498, 500);
        replay(Schedule { range: "10.9.0.0/17", settings: Settings { older, ..Settings::STRICT }, ..schedule });
    }
}

#[test]
fn one_rollback_causes_no_duplicate() {
    let stats = run_all(Settings::STRICT, FaultModel::OneRollback, rollback_schedules(), 250);
    assert_eq!(stats.duplicates, 0);
    assert!(stats.granted > rollback_schedules() && stats.restored > rollback_schedules() / 20, "{stats:?}");
}

#[test]
fn unsafe_faults_stay_confined_and_converge_to_one_owner() {
    let run = |settings| run_all(settings, FaultModel::Unsafe, rollback_schedules().div_ceil(2), 250);
    let mut stats = run(Settings::AVAILABLE);
    stats.add(&run(Settings::STRICT));
    // A single replayed schedule may lack either the rollback or the removal.
    let is_replay = rollback_schedules() == 1;
    assert!(is_replay || stats.restored > rollback_schedules() / 10 && stats.removed > 0, "too few faults: {stats:?}");
}

/// Claims split blocks below their ordinary minimum size only in a range larger than /18.
#[test]
fn claims_of_single_addresses_in_a_large_range_cause_no_duplicate() {
    let run = |older| {
        let settings = Settings { older, ..Settings::STRICT };
        let generate =
            |seed| Schedule { range: "10.9.0.0/17", settings, ..Schedule::generate(FaultModel::Safe, seed, 500) };
        run_generated(schedules().div_ceil(20).max(25), generate)
    };
    let (upgraded, mixed) = (run(None), run(Some(1)));
    assert_eq!((upgraded.duplicates, mixed.duplicates), (0, 0));
    assert!(upgraded.small_transfers > 0, "no block was split: {upgraded:?}");
}

/// Random schedules rarely produce duplicates, so both sides of a partition force the same removal.
#[test]
fn duplicates_are_resolved_when_a_partition_heals() {
    let seed = seed();
    let duplicates = (0..BOTH_SIDES).map(|number| {
        let scenario = scenario(Bug::KeepsTies, seed.wrapping_add(number));
        run(&scenario, None, false).map_or_else(|failure| report(scenario, &failure), |stats| stats.duplicates)
    });
    assert!(duplicates.sum::<u64>() > 0, "no address was held twice");
}
