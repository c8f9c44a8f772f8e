//! Several clusters in one mesh. Checked with `ping` and `ip`.

mod ranges;
mod secrets;
mod versions;

use std::time::Duration;

use meshwork_api::model::{PeerState, Peers, Status};
use meshwork_lab::{Host, Pod, Progress, eventually};

const DEADLINE: Duration = Duration::from_secs(60);
const RANGE_A: &str = "10.32.0.0/12,fd4d:6573:6877::/48";
const RANGE_B: &str = "10.64.0.0/12,fd4d:6573:6878::/48";

fn reach(from: &Pod, to: &Pod) {
    for address in [to.ipv4().unwrap(), to.ipv6().unwrap()] {
        eventually(DEADLINE, &format!("an answer of {address}"), || {
            Ok(if from.ping(address)?.received == 1 { Progress::Done(()) } else { Progress::Missing("any".into()) })
        })
        .unwrap();
    }
}

fn healthy(host: &Host) {
    eventually(DEADLINE, &format!("health of {}", host.number()), || {
        let Ok(Status { healthy, reasons, .. }) = host.get("/v1/status") else {
            return Ok(Progress::Missing(host.log_tail()));
        };
        let peers = host.get::<Peers>("/v1/peers")?.peers;
        let alone = peers.iter().all(|peer| peer.is_self || peer.state != PeerState::Alive);
        Ok(if healthy && !alone { Progress::Done(()) } else { Progress::Missing(format!("{reasons:?}")) })
    })
    .unwrap();
}

/// Waits for a status reason that contains all of `words`.
fn wait_for_reason(host: &Host, words: &[&str]) {
    eventually(DEADLINE, &format!("{words:?} in status of {}", host.number()), || {
        let Ok(Status { reasons, .. }) = host.get("/v1/status") else { return Ok(Progress::Missing(host.log_tail())) };
        let reported = reasons.iter().any(|reason| words.iter().all(|word| reason.contains(word)));
        Ok(if reported { Progress::Done(()) } else { Progress::Missing(format!("{reasons:?}")) })
    })
    .unwrap();
}
