//! Draining a node and returning it to service.

use std::thread;

use meshwork_api::model::Status;
use meshwork_lab::Host;

use super::{SMALL_COUNT, answers, lease, owners, small};
use crate::support::{wait_until, wait_until_healthy};

#[test]
fn a_drained_host_transfers_its_blocks_after_its_last_pod_and_rejoins_on_restart_or_cancellation() {
    let lab = small("odrain", 3).up().unwrap();
    let (other, node) = (lab.host(1), lab.host(3));
    let (last, witness) = (node.pod("last").unwrap(), other.pod("witness").unwrap());
    let (code, reported) = drain(node, "3");
    assert_eq!(code, Some(1), "{reported}");
    assert!(reported.contains("1 pod(s) on this node") && reported.contains("lab/last"), "{reported}");
    assert!(answers(&witness, last.ipv4().unwrap()), "it lives on until it is ended");
    assert!(lease(node, "late", None).is_err(), "a node that leaves leases nothing");

    last.detach().unwrap();
    let (code, reported) = drain(node, "20");
    assert_eq!(code, Some(0), "{reported}");
    let status: Status = node.get("/v1/status").unwrap();
    assert!(!status.ready && status.overlay.is_empty(), "{status:?}");
    wait_until("others to own it all", || {
        let owners = owners(other);
        !owners.contains_key("h3") && owners.values().sum::<u64>() == SMALL_COUNT as u64 + 2
    });

    node.meshctl(&["drain", "--cancel"]).unwrap();
    wait_until_healthy(node);
    let again = node.pod("again").unwrap();
    wait_until("the new pod", || answers(&witness, again.ipv4().unwrap()));
    thread::scope(|scope| {
        let waiting = scope.spawn(|| drain(node, "60"));
        wait_until("the drain", || !node.get::<Status>("/v1/status").unwrap().healthy);
        node.meshctl(&["drain", "--cancel"]).unwrap();
        assert!(waiting.join().unwrap().1.contains("the drain was cancelled"));
    });
    wait_until_healthy(node);
    again.detach().unwrap();
    assert_eq!(drain(node, "20").0, Some(0));

    node.restart().unwrap();
    wait_until("the node in use again", || lease(node, "next", None).is_ok());
}

fn drain(host: &Host, seconds: &str) -> (Option<i32>, String) {
    let output = host.namespace().output(host.meshctl_line(&["drain", "--timeout", seconds])).unwrap();
    let reported = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&reported).into_owned())
}
