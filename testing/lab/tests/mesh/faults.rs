//! After a random fault schedule ends, the mesh recovers and leaks nothing. `MESHWORK_SEED` replays a run.

use std::time::Duration;

use meshwork_lab::faults::{self, Action, Fault, Faults, RECOVERY_TIMEOUT};
use meshwork_lab::{Lab, figure, took};

const HOSTS: u16 = 4;
const DURATION: Duration = Duration::from_secs(25);

#[test]
fn a_mesh_recovers_from_random_faults() {
    let seed = faults::seed().unwrap();
    println!("MESHWORK_SEED={seed}");
    let lab = Lab::build("faults").unwrap().hosts(HOSTS).up().unwrap();
    let mut faults = Faults::new(&lab);
    let schedule = faults::schedule(seed, HOSTS, DURATION);
    faults.carry_out(&schedule).unwrap();
    faults.repair().unwrap();
    let recovery_time = faults.wait_until_whole(RECOVERY_TIMEOUT).unwrap();
    figure(format_args!("{} faults survived, {} pods live, nothing left over", schedule.len(), faults.pods()));
    took("mesh recovered after the last fault", recovery_time);
}

#[test]
fn a_pod_deleted_while_its_daemon_is_down_leaves_nothing() {
    let lab = Lab::build("faultsdel").unwrap().hosts(2).up().unwrap();
    let add = |name: &str| Action::AddPod(2, name.into());
    let actions = [add("kept"), add("deleted"), Action::Kill(2), Action::DeletePod(2, "deleted".into())];
    let mut faults = Faults::new(&lab);
    faults.carry_out(&actions.map(|action| Fault { at: Duration::ZERO, action })).unwrap();
    faults.repair().unwrap();
    faults.wait_until_whole(RECOVERY_TIMEOUT).unwrap();
    assert_eq!(faults.pods(), 1);
}
