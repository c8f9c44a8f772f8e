//! Path selection: direct where possible, otherwise relayed, with failover on outages, low MTUs and loss. Checked with
//! `ping`, TCP streams and `tcpdump` on the fabric.

mod failover;
mod line;
mod schedules;
mod sites;
mod slow_links;

use std::time::Duration;

use meshwork_api::model::{Path, PathKind, Paths};
use meshwork_lab::{Host, Lab, Progress, eventually};

const DEADLINE: Duration = Duration::from_secs(30);

fn path(host: &Host, to: &str) -> Path {
    known_path(host, to).unwrap()
}

/// `None` while a restarted daemon does not respond or does not know the peer yet.
fn known_path(host: &Host, to: &str) -> Option<Path> {
    let paths: Paths = host.get("/v1/paths").ok()?;
    paths.paths.into_iter().find(|path| path.nickname == to)
}

/// Waits until the path is up and of this kind, and returns it.
fn wait_for(host: &Host, to: &str, kind: PathKind, deadline: Duration) -> Path {
    eventually(deadline, &format!("path of {} to {to} by {kind:?}", host.number()), || {
        Ok(match known_path(host, to) {
            Some(path) if path.up && path.kind == kind => Progress::Done(path),
            other => Progress::Missing(format!("{other:#?}")),
        })
    })
    .unwrap()
}

/// Adds nftables rules to the fabric until [`remove_fabric_rules`].
fn add_fabric_rules(lab: &Lab, rules: &[String]) {
    let chain = "type filter hook forward priority 0;";
    let script = format!("table inet breaks {{\nchain forward {{\n{chain}\n{}\n}}\n}}\n", rules.join("\n"));
    lab.fabric().namespace().exec(["nft", &script]).unwrap();
}

fn remove_fabric_rules(lab: &Lab) {
    lab.fabric().namespace().exec(["nft", "delete table inet breaks"]).unwrap();
}
