//! The Secret and the ConfigMaps that nodes fill, under tools that empty, delete or roll them back.

use std::fs;
use std::time::Instant;

use meshwork_lab::{Lab, took};
use serde_json::{Value, json};

use super::{
    Cluster, assert_pods_reach_each_other, images, run, wait_for, wait_for_failed_check, wait_for_passing_check,
};

const OBJECTS: &str = "secret/meshwork configmap/meshwork-ring configmap/meshwork-addresses";

/// What Argo CD's option `Replace` does.
const REPLACE: &str = "helm template meshwork deploy/chart -n mesh --kube-version 1.34 --set settings.MESHD_ENCRYPTION=off \
    --show-only templates/settings.yaml | kubectl replace -f -";

/// The data of each object, without the ring's changing list of holders.
fn contents(cluster: &Cluster<'_>) -> Vec<Value> {
    let list = run(cluster, &format!("kubectl -n mesh get {OBJECTS} --ignore-not-found -o json"));
    let list: Value = serde_json::from_str(&list).unwrap_or_default();
    let mut all = Vec::from_iter(list["items"].as_array().into_iter().flatten().map(|object| object["data"].clone()));
    for entry in all.iter_mut().filter_map(|data| data.get_mut("entry")) {
        *entry = serde_json::from_str::<Value>(entry.as_str().unwrap()).unwrap()["ring"].take();
    }
    all
}

fn keep_an_address(cluster: &Cluster<'_>) {
    let labels = json!({ "app": "db" });
    let metadata = json!({ "labels": labels, "annotations": { "meshwork/keep-ip": "true" } });
    let pod = json!({ "terminationGracePeriodSeconds": 0, "containers": [{ "name": "db", "image": images::TOOLS }] });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": { "metadata": metadata, "spec": pod } });
    cluster
        .apply(&json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "db" }, "spec": spec }));
    wait_for(cluster, "the kept address", || {
        ["default.db-0", "in-use"].iter().all(|key| contents(cluster)[2][key].is_string())
    });
}

pub(super) fn are_restored(cluster: &Cluster<'_>) {
    keep_an_address(cluster);
    let before = contents(cluster);
    assert!(before[0]["secret"].is_string() && before[1]["entry"].is_string(), "{before:?}");
    for (what, script) in [
        ("a forced upgrade", "helm upgrade meshwork deploy/chart -n mesh --reuse-values --force"),
        ("deletion", &format!("kubectl -n mesh delete {OBJECTS}")),
    ] {
        run(cluster, script);
        let started_at = Instant::now();
        wait_for(cluster, what, || contents(cluster) == before);
        took(&format!("the objects were restored after {what}"), started_at.elapsed());
    }
    let owner = run(cluster, "kubectl -n mesh get secret meshwork -o jsonpath={.metadata.annotations}");
    assert!(owner.contains("meta.helm.sh/release-name"), "Helm can adopt it again: {owner}");
    wait_for_passing_check(cluster);
}

pub(super) fn a_restored_backup_gets_the_current_secret(cluster: &mut Cluster<'_>, lab: &Lab) {
    let [store, backup] = ["store", "backup"].map(|name| lab.host(1).directory().join("kubernetes").join(name));
    let old = contents(cluster)[0]["secret"].clone();
    cluster.api.freeze();
    lab.host(1).exec(["cp".as_ref(), "-a".as_ref(), store.as_os_str(), backup.as_os_str()]).unwrap();
    cluster.api.thaw();
    run(cluster, "kubectl create configmap after-the-backup; kubectl meshwork secret rotate");
    wait_for(cluster, "the rotated secret", || contents(cluster)[0]["secret"] != old);
    let rotated = contents(cluster);
    cluster.api.crash();
    fs::remove_dir_all(&store).unwrap();
    fs::rename(backup, store).unwrap();
    cluster.api.resume();
    let started_at = Instant::now();
    wait_for(cluster, "the current secret", || contents(cluster) == rotated);
    took("the Secret was current after etcd was restored", started_at.elapsed());
    assert_eq!(run(cluster, "kubectl get configmap after-the-backup --ignore-not-found"), "");
}

/// The objects are emptied while no node can restore them.
pub(super) fn a_new_node_waits_for_them(cluster: &mut Cluster<'_>) {
    let before = contents(cluster);
    [1, 2].into_iter().for_each(|number| cluster.switch_off(number));
    run(cluster, REPLACE);
    cluster.switch_on(3, true);
    wait_for_failed_check(cluster, "the Secret meshwork is empty, but the cluster has a mesh on h1, h2");
    assert!(contents(cluster).iter().all(Value::is_null));

    [1, 2].into_iter().for_each(|number| cluster.start_node(number));
    wait_for(cluster, "the nodes' copies to restore the objects", || contents(cluster) == before);
    wait_for_passing_check(cluster);
    cluster.wait_for_answers("app=web", 3);
    assert_pods_reach_each_other(cluster, "10.244.");
}
