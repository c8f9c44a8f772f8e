//! What happens to an installation after its first day: Helm upgrades, service meshes, autoscalers, restores and rebuilds.

mod egress;
mod objects;
mod rollouts;

use std::fs;

use meshwork_lab::{Lab, Progress, eventually};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::kubeadm::{self, Networks};
use super::{TIMEOUT, images, node, web};

/// Not `kube-system`, which Pod Security usually exempts.
const NAMESPACE: &str = "mesh";

/// Installs with Helm on the first two hosts. The third joins later.
fn install(lab: &Lab) -> Cluster<'_> {
    let mut cluster = Cluster::start_on(lab, 1..=3, Networks::IPV4);
    kubeadm::stop_coredns(&cluster);
    cluster.kubectl(&["wait", "--for=create", "node/h3", "--timeout=60s"]);
    cluster.switch_off(3);
    run(&cluster, "kubectl delete node h3; kubectl create namespace mesh");
    run(&cluster, "kubectl label namespace mesh pod-security.kubernetes.io/enforce=baseline");
    run(&cluster, "helm install meshwork deploy/chart -n mesh --set settings.MESHD_ENCRYPTION=off");
    let report = wait_for_failed_check(&cluster, "Pod Security level");
    run(&cluster, report.split('`').find(|part| part.starts_with("kubectl label")).unwrap());
    wait_for_passing_check(&cluster);
    cluster.apply(&web());
    cluster.wait_for_answers("app=web", 2);
    cluster
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_rollout_applies_settings_and_spares_workloads_and_chained_plugins() {
    let lab = Lab::build("rollouts").unwrap().hosts(3).without_daemons().unwrap();
    let cluster = install(&lab);
    rollouts::a_change_of_settings_rolls(&cluster, &lab);
    rollouts::a_drain_ends_with_the_taint(&cluster, &lab);
    egress::is_restricted_on_a_new_installation(&cluster, &lab);
    rollouts::outdated_and_invalid_settings_are_reported(&cluster);
    rollouts::a_broken_release_stops_at_the_first_full_node(&cluster, &lab);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_mesh_outlives_its_objects_but_not_its_cluster() {
    let lab = Lab::build("restores").unwrap().hosts(3).without_daemons().unwrap();
    let mut cluster = install(&lab);
    objects::are_restored(&cluster);
    objects::a_restored_backup_gets_the_current_secret(&mut cluster, &lab);
    objects::a_new_node_waits_for_them(&mut cluster);

    drop(cluster);
    [1, 2].into_iter().for_each(|number| node::reset(lab.host(number)));
    fs::remove_dir_all(lab.host(1).directory().join("kubernetes")).unwrap();
    let cluster = Cluster::start_on(&lab, 1..=2, Networks { pods: "10.200.0.0/16", ..Networks::IPV4 });
    run(&cluster, "helm install meshwork deploy/chart -n kube-system");
    wait_for_passing_check(&cluster);
    cluster.apply(&web());
    cluster.wait_for_answers("app=web", 2);
    assert_pods_reach_each_other(&cluster, "10.200.");
    assert!(lab.host(1).directory().join("root/var/lib/meshwork/previous-cluster/meshwork.redb").exists());
}

fn run(cluster: &Cluster<'_>, script: &str) -> String {
    cluster.shell(&[script.to_owned()])
}

fn wait_for(cluster: &Cluster<'_>, what: &str, is_done: impl Fn() -> bool) {
    let waited =
        eventually(TIMEOUT, what, || Ok(if is_done() { Progress::Done(()) } else { Progress::Missing(String::new()) }));
    waited.unwrap_or_else(|error| panic!("{error}\n{}", cluster.state()));
}

fn wait_for_passing_check(cluster: &Cluster<'_>) -> String {
    run(cluster, "kubectl meshwork check install --wait --timeout 170")
}

fn wait_for_failed_check(cluster: &Cluster<'_>, words: &str) -> String {
    let report = eventually(TIMEOUT, words, || {
        Ok(match cluster.try_shell(&format!("kubectl meshwork check install -n {NAMESPACE}")) {
            Err(report) if report.contains(words) => Progress::Done(report),
            Ok(report) | Err(report) => Progress::Missing(report),
        })
    });
    report.unwrap()
}

fn assert_pods_reach_each_other(cluster: &Cluster<'_>, prefix: &str) {
    wait_for(cluster, "the pods' addresses", || {
        cluster.try_kubectl(&["rollout", "status", "daemonset/web", "--timeout=5s"]).is_ok()
    });
    let pods = cluster.pods("app=web");
    for (_, addresses) in &pods {
        assert!(addresses[0].starts_with(prefix), "{pods:?}");
        assert_eq!(pods.iter().filter(|(_, other)| other == addresses).count(), 1, "{pods:?}");
        cluster.exec(&pods[0].0, &["ping", "-n", "-c1", "-w10", &addresses[0]]);
    }
}

/// Starts a pod through the scheduler.
fn start_pod(cluster: &Cluster<'_>, name: &str, node: &str, requests: &Value) {
    let container = json!({ "name": "main", "image": images::TOOLS, "resources": { "requests": requests } });
    let spec = json!({ "nodeSelector": { "kubernetes.io/hostname": node }, "terminationGracePeriodSeconds": 0, "containers": [container] });
    cluster.apply(&json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec }));
    cluster.kubectl(&["wait", "--for=condition=Ready", "pod", name, "--timeout=90s"]);
}
