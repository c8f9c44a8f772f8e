//! Rollouts on nodes that are full, about to be scaled down, or have a service mesh's plugin.

use std::time::Duration;
use std::{fs, thread};

use meshwork_api::model::{Drain, Drained, Status};
use meshwork_lab::Lab;
use serde_json::{Value, json};

use super::{
    Cluster, assert_pods_reach_each_other, node, run, start_pod, wait_for, wait_for_failed_check,
    wait_for_passing_check,
};
use crate::tools;

const UPGRADE: &str = "helm upgrade meshwork deploy/chart -n mesh";
const SOMAXCONN: &str = "517";

/// Appends `tuning` on h1 as the installers of Istio and Linkerd append their plugins.
fn chain_a_plugin(cluster: &Cluster<'_>, lab: &Lab) {
    let root = lab.host(1).directory().join("root");
    let path = root.join("etc/cni/net.d/10-meshwork.conflist");
    let mut list: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let entries = list["plugins"].as_array_mut().unwrap();
    assert!(entries.iter().map(|entry| &entry["type"]).eq(["mesh-cni", "portmap", "bandwidth"]), "{entries:?}");
    entries.push(json!({ "type": "tuning", "sysctl": { "net.core.somaxconn": SOMAXCONN } }));
    fs::write(path, list.to_string()).unwrap();
    wait_for_failed_check(cluster, "has added the CNI plugin tuning");
    fs::copy(tools::bin("ocicni").join("tuning"), root.join("opt/cni/bin/tuning")).unwrap();
}

/// Requests all but 100m of a node's CPU, beside Meshwork's own 270m.
fn fill(cluster: &Cluster<'_>, node: &str, pod: &str) {
    let cores: u32 = run(cluster, "kubectl get node h2 -o jsonpath={.status.allocatable.cpu}").parse().unwrap();
    start_pod(cluster, pod, node, &json!({ "cpu": format!("{}m", cores * 1000 - 370) }));
}

fn fill_a_node(cluster: &Cluster<'_>) {
    assert!(!wait_for_passing_check(cluster).contains("restarts meshd in place"));
    fill(cluster, "h2", "tenant");
    wait_for(cluster, "the full node's label", || {
        run(cluster, "kubectl get nodes -l meshwork/full-node -o name") == "node/h2\n"
    });
    assert!(wait_for_passing_check(cluster).contains("restarts meshd in place"));
}

pub(super) fn a_change_of_settings_rolls(cluster: &Cluster<'_>, lab: &Lab) {
    let modes = || [1, 2].map(|number| lab.host(number).get::<Status>("/v1/status").unwrap().encryption);
    assert_eq!(modes(), ["off", "off"]);
    chain_a_plugin(cluster, lab);
    fill_a_node(cluster);
    run(cluster, "kubectl taint node h1 ToBeDeletedByClusterAutoscaler:NoSchedule");

    run(cluster, &format!("{UPGRADE} --set settings.MESHD_ENCRYPTION=required"));
    run(cluster, "kubectl -n mesh rollout status daemonset/meshwork --timeout=240s");
    wait_for(cluster, "the old pods to end", || run(cluster, "kubectl -n mesh get pods -o name").lines().count() == 4);
    assert_eq!(modes(), ["required", "required"]);
    cluster.exec("tenant", &["hostname"]);
    assert_eq!(run(cluster, "kubectl get events -A --field-selector=reason=Preempted -o name"), "");

    run(cluster, "kubectl taint node h1 ToBeDeletedByClusterAutoscaler-");
    start_pod(cluster, "meshed", "h1", &json!({}));
    assert_eq!(cluster.exec("meshed", &["cat", "/proc/sys/net/core/somaxconn"]).trim(), SOMAXCONN);
    assert_ne!(cluster.exec("tenant", &["cat", "/proc/sys/net/core/somaxconn"]).trim(), SOMAXCONN);
    run(cluster, "kubectl delete pod tenant");
    wait_for_passing_check(cluster);
    assert_pods_reach_each_other(cluster, "10.244.");
}

/// Drains as the hook of an earlier release does in an upgrade.
pub(super) fn a_drain_ends_with_the_taint(cluster: &Cluster<'_>, lab: &Lab) {
    let pods = run(
        cluster,
        "kubectl -n mesh get pods -l app.kubernetes.io/component=node --field-selector=spec.nodeName=h2 -o json",
    );
    let pods: Value = serde_json::from_str(&pods).unwrap();
    let containers = pods["items"][0]["status"]["containerStatuses"].as_array().unwrap();
    let sidecar = containers.iter().find(|container| container["name"] == "cluster").unwrap();
    let id = sidecar["containerID"].as_str().unwrap().trim_start_matches("containerd://");
    let signal = |name| node::ctr(lab.host(2), "tasks", &["kill", "--signal", name, id]);
    for restarts_sidecar in [false, true] {
        run(cluster, "kubectl taint node h2 karpenter.sh/disrupted:NoSchedule");
        assert!(!lab.host(2).api().post::<_, Drained>("/v1/drain", &Drain { patience_s: 0.5 }).unwrap().drained);
        wait_for_failed_check(cluster, "took this node out of service");
        let marker = lab.host(2).directory().join("root/run/meshwork/deletion-pending");
        wait_for(cluster, "the sidecar to see the taint", || marker.exists());
        if restarts_sidecar {
            signal("SIGSTOP");
        }
        run(cluster, "kubectl taint node h2 karpenter.sh/disrupted-");
        if restarts_sidecar {
            signal("SIGKILL");
        }
        start_pod(cluster, "after-scale-down", "h2", &json!({}));
        run(cluster, "kubectl delete pod after-scale-down");
        wait_for_passing_check(cluster);
        assert!(!marker.exists());
    }
}

pub(super) fn outdated_and_invalid_settings_are_reported(cluster: &Cluster<'_>) {
    let set = |value: Value| {
        let patch = json!({ "data": { "MESHD_MTU": value } });
        run(cluster, &format!("kubectl -n mesh patch configmap meshwork -p '{patch}'"))
    };
    set("1300".into());
    wait_for_failed_check(cluster, "has changed in MESHD_MTU");
    set(Value::Null);
    wait_for_passing_check(cluster);

    // The schema cannot judge this value, so it stops at the first node, whose daemon keeps running.
    run(cluster, &format!("{UPGRADE} --reuse-values --set settings.MESHD_MTU=large"));
    wait_for_failed_check(cluster, "container meshd exited with 2: meshd: environment variable MESHD_MTU");
    assert_pods_reach_each_other(cluster, "10.244.");
    run(cluster, "helm rollback meshwork -n mesh");
    wait_for_passing_check(cluster);
}

pub(super) fn a_broken_release_stops_at_the_first_full_node(cluster: &Cluster<'_>, lab: &Lab) {
    ["h1", "h2"].into_iter().for_each(|node| fill(cluster, node, &format!("tenant-{node}")));
    wait_for(cluster, "the labels", || {
        run(cluster, "kubectl get nodes -l meshwork/full-node -o name").lines().count() == 2
    });
    run(cluster, &format!("{UPGRADE} --reuse-values --set settings.MESHD_MTU=large"));
    wait_for_failed_check(cluster, "container meshd exited with 2");
    wait_for_failed_check(cluster, "anti-affinity");
    // Longer than the second node would need to make way.
    thread::sleep(Duration::from_secs(30));
    let running = [1, 2].map(|number| lab.host(number).get::<Status>("/v1/status").is_ok());
    assert_ne!(running[0], running[1]);
    run(cluster, "helm rollback meshwork -n mesh");
    wait_for_passing_check(cluster);
    assert_eq!(run(cluster, "kubectl get events -A --field-selector=reason=Preempted -o name"), "");
}
