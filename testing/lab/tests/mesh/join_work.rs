//! Bounds the work that a join causes on each other daemon. It counts events instead of time, so load does not matter.

use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Progress, eventually};

const HOSTS: u16 = 8;
const DEADLINE: Duration = Duration::from_secs(60);

/// The most that a link carries in each direction for liveness: a heartbeat, four probes and their replies.
const LIVENESS_FRAMES_PER_SECOND: f64 = 10.0;

#[test]
fn the_work_per_join_is_bounded() {
    let lab = Lab::build("joinwork").unwrap().hosts(HOSTS).without_daemons().unwrap();
    let started = Instant::now();
    lab.host(1).start().unwrap();
    // One at a time, so that no batching hides the cost.
    lab.hosts()[1..].iter().for_each(join);
    lab.wait_until_ready(DEADLINE).unwrap();
    let scrape = |host: &Host| host.exec(["curl", "-s", "http://127.0.0.1:6782/metrics"]).unwrap();
    let metrics: Vec<String> = lab.hosts().iter().map(scrape).collect();
    let liveness = started.elapsed().as_secs_f64() * LIVENESS_FRAMES_PER_SECOND;

    for (name, limit) in [
        ("gossip_frames", 60.0 + liveness),
        ("gossip_signature_checks", 25.0),
        ("reconciliations", 40.0),
        ("tunnel_peer_updates", 8.0),
    ] {
        let prefix = format!("meshwork_{name}_total ");
        let count = |text: &String| text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse::<f64>().ok());
        let total: f64 = metrics.iter().map(|text| count(text).unwrap()).sum();
        let per_join = total / f64::from(HOSTS * (HOSTS - 1));
        println!("{name}: {per_join:.1} per daemon and peer");
        assert!(per_join > 0.0 && per_join <= limit, "{name}: {per_join:.1} per daemon and peer; limit {limit:.0}");
    }
}

fn join(host: &Host) {
    host.start().unwrap();
    eventually(DEADLINE, &format!("{} to become ready", host.number()), || {
        Ok(match host.get::<Status>("/v1/status") {
            Ok(status) if status.ready => Progress::Done(()),
            other => Progress::Missing(format!("{:?}", other.map(|status| status.reasons))),
        })
    })
    .unwrap();
}
