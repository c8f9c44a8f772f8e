//! The health of a node that enforces network policy.

use std::time::Instant;

use meshwork_api::health::{PROBE_COUNTER, ProbeReport};
use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Progress, eventually, figure};

use super::manifests::{DENY_ALL, Manifests};
use super::{DEADLINE, enforces};

#[test]
fn the_probe_passes_default_deny_and_a_hung_or_stopped_controller_is_reported() {
    let lab = Lab::build("npchealth").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let manifests = Manifests::new(&host.directory());
    manifests.put("nothing", DENY_ALL);
    let controller = host.start_policy_controller(&manifests.flags()).unwrap();
    enforces(host, &["lab/nothing"]);
    let _pod = host.pod("db").unwrap();
    let counted =
        |name| !host.exec(["nft", "list", "counter", "inet", "meshwork-npc", name]).unwrap().contains("packets 0 ");
    wait_for(host, "a probe through the policy table", |status| status.healthy && counted(PROBE_COUNTER));

    let signal = |name: &str| host.exec(["sh", "-c", &format!("kill -{name} {}", controller.id())]).unwrap();
    signal("STOP");
    reports(host, "mesh-npc does not respond");
    signal("CONT");
    wait_for(host, "recovery", |status| status.healthy);
    assert_eq!(passed_steps(host), ["forward", "tunnel", "dns"]);
    assert!(!counted("dropped_ingress") && !counted("dropped_egress"));

    drop(controller);
    reports(host, "mesh-npc is not running");
    host.purge_policies().unwrap();
    wait_for(host, "recovery", |status| status.healthy);
}

#[test]
fn the_table_of_an_earlier_controller_suspends_the_forwarding_steps() {
    let lab = Lab::build("npcearlier").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    wait_for(host, "all steps", |_| passed_steps(host).len() == 3);
    let table =
        "add table inet meshwork-npc; add chain inet meshwork-npc forward { type filter hook forward priority 0; }
                 add rule inet meshwork-npc forward iifname \"mw*\" drop";
    host.exec(["nft", table]).unwrap();
    wait_for(host, "only the DNS step", |status| status.healthy && passed_steps(host) == ["dns"]);
}

fn passed_steps(host: &Host) -> Vec<String> {
    let steps = host.get::<ProbeReport>("/v1/health").unwrap().steps;
    steps.into_iter().filter(|step| step.good).map(|step| step.what).collect()
}

fn reports(host: &Host, fault: &str) {
    let start = Instant::now();
    wait_for(host, fault, |status| status.ready && !status.healthy && status.reasons[0].contains(fault));
    figure(format_args!("{fault}: reported after {:.1?}", start.elapsed()));
}

fn wait_for(host: &Host, what: &str, condition: impl Fn(&Status) -> bool) {
    let progress = |status: Status| {
        if condition(&status) { Progress::Done(()) } else { Progress::Missing(status.reasons.join("; ")) }
    };
    eventually(DEADLINE, what, || host.get("/v1/status").map(progress)).unwrap();
}
