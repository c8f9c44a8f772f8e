//! Join tokens, secret rotation and node revocation.

mod ephemeral;
mod revocation;
mod rotation;
mod tokens;
mod without_udp;

use std::fs;
use std::time::Duration;

use meshwork_api::rotation::{Rotation, RotationPhase};
use meshwork_lab::{Host, Progress, eventually};

/// Covers the dialler's longest backoff.
const DEADLINE: Duration = Duration::from_secs(90);

fn secret_of(host: &Host) -> String {
    fs::read_to_string(host.secret()).unwrap().trim().to_owned()
}

/// Waits until each of these nodes has recorded all of them as holders of its secrets.
#[track_caller]
fn wait_for_members(hosts: &[&Host]) {
    crate::support::wait_until("all nodes to be members", || {
        hosts.iter().all(|host| host.get::<Rotation>("/v1/secret").is_ok_and(|state| state.members == hosts.len()))
    });
}

/// Waits until these nodes accept only one secret, the same.
#[track_caller]
fn wait_for_rotation(hosts: &[&Host]) {
    eventually(DEADLINE, "the rotation to complete", || {
        let states = hosts.iter().map(|host| host.get::<Rotation>("/v1/secret").ok());
        let states: Vec<_> = states.map(|state| state.map(|state| (state.phase, state.key_id))).collect();
        let is_done =
            matches!(states[0], Some((RotationPhase::Complete, _))) && states.iter().all(|state| *state == states[0]);
        Ok(if is_done { Progress::Done(()) } else { Progress::Missing(format!("{states:?}")) })
    })
    .unwrap();
}
