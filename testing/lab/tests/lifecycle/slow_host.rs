//! A blocked read of the host's configuration delays neither heartbeats nor the API. An `LD_PRELOAD` library blocks the
//! read.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use meshwork_api::event::{EventKind, Events};
use meshwork_api::model::{PeerState, Peers, Status};
use meshwork_lab::{Host, Lab, Progress, eventually, took, took_within};

const DEADLINE: Duration = Duration::from_secs(20);
/// Longer than the link liveness timeout.
const SLOW: Duration = Duration::from_secs(6);
const RESPONSE_TARGET: Duration = Duration::from_secs(1);

#[test]
fn a_blocked_host_read_does_not_block_the_daemon() {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let slow_while = directory.join("lkslow.reading");
    let _ = fs::remove_file(&slow_while);
    let lab = Lab::build("lkslow")
        .unwrap()
        .hosts(2)
        .environment(1, "LD_PRELOAD", library(directory).to_str().unwrap())
        .environment(1, "SLOW_WHILE", slow_while.to_str().unwrap())
        .up()
        .unwrap();
    let (host, other) = (lab.host(1), lab.host(2));
    fs::write(&slow_while, "").unwrap();
    host.exec(["ip", "address", "add", "198.19.7.8/32", "dev", "eth0"]).unwrap();
    let (slow, mut slowest) = (Instant::now(), Duration::ZERO);
    while slow.elapsed() < SLOW {
        let asked = Instant::now();
        assert!(host.get::<Status>("/v1/status").unwrap().ready);
        slowest = slowest.max(asked.elapsed());
        let peers: Peers = other.get("/v1/peers").unwrap();
        assert!(peers.peers.iter().all(|peer| peer.state == PeerState::Alive), "{peers:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
    took_within("slowest API response during the blocked read", slowest, RESPONSE_TARGET);
    assert!(!has_address_event(host, "198.19.7.8"), "the read is still under way");

    fs::remove_file(&slow_while).unwrap();
    let quick = Instant::now();
    eventually(DEADLINE, "the address that was added", || {
        Ok(if has_address_event(host, "198.19.7.8") { Progress::Done(()) } else { Progress::Missing("it".into()) })
    })
    .unwrap();
    took("new address reported after the read was unblocked", quick.elapsed());
}

fn has_address_event(host: &Host, address: &str) -> bool {
    let events: Events = host.get("/v1/events").unwrap();
    events.events.iter().any(|event| match &event.happening {
        EventKind::UnderlayChanged { addresses, .. } => addresses.iter().any(|known| known.to_string() == address),
        _ => false,
    })
}

/// Builds the `LD_PRELOAD` library.
fn library(directory: &Path) -> PathBuf {
    let library = directory.join("slow.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/slow.c");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&source).output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    library
}
