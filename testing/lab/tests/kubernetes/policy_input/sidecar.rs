//! What `mesh-cluster` maintains on its node: dial targets, the CNI configuration and the `NetworkUnavailable` condition.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;

use meshwork_api::model::Status;
use meshwork_lab::Binaries;
use serde_json::{Value, json};

use super::node::Node;
use super::outage::wait_until;
use crate::tools;

pub(super) fn maintains_the_node(node: &Node<'_>) {
    wait_until("a report of the missing plugin", || condition(node)["message"].to_string().contains("portmap"));
    a_new_node_becomes_a_dial_target(node);
    a_runtime_calls_status(node);
    an_unwritable_configuration_is_a_fault(node);
    another_network_is_a_fault_but_multus_is_not(node);

    wait_until("the report to be withdrawn", || !condition(node)["message"].to_string().contains("portmap"));
    let unavailable = json!({ "type": "NetworkUnavailable", "status": "True", "reason": "NoRouteCreated" });
    node.api.patch_status(&object("h1", json!({ "conditions": [unavailable] }))).unwrap();
    wait_until("the condition to be reasserted", || condition(node)["status"] == "False");
}

fn object(name: &str, status: Value) -> Value {
    json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": name }, "status": status })
}

fn condition(node: &Node<'_>) -> Value {
    // Each poll starts curl.
    std::thread::sleep(std::time::Duration::from_millis(500));
    let nodes = node.api.all_like(&object("h1", Value::Null));
    let mut conditions = nodes[0]["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|one| one["type"] == "NetworkUnavailable").cloned().unwrap_or_default()
}

/// The watch delivers only metadata, so the address has to be fetched.
fn a_new_node_becomes_a_dial_target(node: &Node<'_>) {
    let target = SocketAddr::new(node.api_host.underlay()[1], 6783);
    let is_target = || node.host.get::<Status>("/v1/status").unwrap().targets.contains(&target.to_string());
    assert!(!is_target());
    let other = object("h2", json!({ "addresses": [{ "type": "InternalIP", "address": target.ip() }] }));
    node.api.apply(&other).unwrap();
    wait_until("the new target", is_target);
    node.api.delete(&other);
    wait_until("the target to be removed", || !is_target());
}

/// libcni skips STATUS and GC unless it has negotiated version 1.1.0.
fn a_runtime_calls_status(Node { host, .. }: &Node<'_>) {
    let (directory, programs) = (host.directory().join("cni"), tools::bin("cnitool"));
    symlink(programs.join("portmap"), directory.join("portmap")).unwrap();
    let list = directory.join("10-meshwork.conflist");
    wait_until("portmap to be chained", || {
        fs::read_to_string(&list).is_ok_and(|text| text.contains("portmap") && text.contains("1.1.0"))
    });
    let mut status = host.namespace().command(programs.join("cnitool")).unwrap();
    status.args(["status", "meshwork", "/none"]).env("NETCONFPATH", &directory).env("CNI_PATH", &directory);
    let without_plugin = status.output().unwrap();
    assert!(String::from_utf8_lossy(&without_plugin.stderr).contains("mesh-cni"), "{without_plugin:?}");
    symlink(Binaries::find().unwrap().mesh_cni, directory.join("mesh-cni")).unwrap();
    let with_plugin = status.output().unwrap();
    assert!(with_plugin.status.success(), "{with_plugin:?}");
}

fn an_unwritable_configuration_is_a_fault(node: &Node<'_>) {
    // Permissions do not stop root, but a directory in place of the temporary file does.
    let [list, obstacle] = ["10-meshwork.conflist", ".10-meshwork.conflist.meshwork-new"]
        .map(|name| node.host.directory().join("cni").join(name));
    fs::create_dir(&obstacle).unwrap();
    fs::remove_file(&list).unwrap();
    node.wait_for_status(&["mesh-cluster:"], "cannot write the CNI configuration");
    fs::remove_dir(obstacle).unwrap();
    node.wait_for_status(&[], "");
    assert!(list.exists());
}

fn another_network_is_a_fault_but_multus_is_not(node: &Node<'_>) {
    let directory = node.host.directory().join("cni");
    fs::write(directory.join("05-other.conf"), json!({ "type": "other" }).to_string()).unwrap();
    node.wait_for_status(&["mesh-cluster:"], "05-other.conf takes precedence");
    let multus = json!({ "type": "multus-shim", "clusterNetwork": directory.join("10-meshwork.conflist") });
    fs::write(directory.join("00-multus.conf"), multus.to_string()).unwrap();
    node.wait_for_status(&[], "");
}
