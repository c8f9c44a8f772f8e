//! Addresses of which no running node has a record.

use std::time::Duration;

use meshwork_api::model::Status;
use meshwork_lab::{Host, Progress, eventually};

use super::{SMALL_COUNT, lease, owners, small};
use crate::support::wait_until;

/// Two scans, after one that the removal may have missed.
const REPORT_DEADLINE: Duration = Duration::from_secs(120);

#[test]
fn addresses_that_were_lost_with_all_their_records_are_reported_and_can_be_adopted() {
    let lab = small("olost", 3).without_daemons().unwrap();
    let (witness, lost, newcomer) = (lab.host(1), lab.host(2), lab.host(3));
    let start = |host: &Host| {
        host.start().unwrap();
        wait_until("a daemon that leases", || lease(host, "pod", None).is_ok());
    };
    [witness, lost].into_iter().for_each(start);
    // An open transfer would tell the newcomer of its recipient.
    lost.meshctl(&["status", "--wait"]).unwrap();
    lost.kill().unwrap();
    lab.reboot(1).unwrap();
    [witness, newcomer].into_iter().for_each(start);
    let refusal = witness.meshctl(&["ipam", "adopt"]).unwrap_err().to_string();
    assert!(refusal.contains("nothing_to_adopt"), "{refusal}");

    witness.kill().unwrap();
    newcomer.meshctl(&["peer", "remove", "h1", "--force"]).unwrap();
    let reason = || newcomer.get::<Status>("/v1/status").unwrap().ipam.reason;
    eventually(REPORT_DEADLINE, "a warning", || {
        Ok(if reason().contains("ipam adopt") {
            Progress::Done(())
        } else {
            Progress::Missing(newcomer.meshctl(&["ipam"])?)
        })
    })
    .unwrap();
    let owns_all = || owners(newcomer)["h3"] == SMALL_COUNT as u64 + 2;
    assert!(!owns_all());
    newcomer.meshctl(&["ipam", "adopt"]).unwrap();
    wait_until("the whole range, without a warning", || owns_all() && !reason().contains("ipam adopt"));
}
