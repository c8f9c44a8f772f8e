//! Replays CRI-O's CNI calls through its library ocicni, on the configuration that the sidecar writes. CRI-O itself does not run.

use std::fs;
use std::os::unix::fs::symlink;

use meshwork_lab::{Binaries, Lab};
use serde_json::{Value, json};

use crate::pod_network::install;
use crate::support::wait_until;
use crate::tools;

#[test]
#[ignore = "needs ocicni: make test-long"]
fn a_pod_without_a_bandwidth_limit_passes_the_status_call_of_cri_o() {
    let lab = Lab::build("crio").unwrap().hosts(1).up().unwrap();
    let (host, binaries, programs) = (lab.host(1), Binaries::find().unwrap(), tools::bin("ocicni"));
    let (api, directory) = (install(host), host.directory().join("cni"));
    fs::create_dir(&directory).unwrap();
    symlink(binaries.mesh_cni, directory.join("mesh-cni")).unwrap();
    symlink(programs.join("bandwidth"), directory.join("bandwidth")).unwrap();
    let spec = json!({ "nodeName": "h1", "containers": [{ "name": "web", "image": "none" }] });
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "web", "namespace": "default" }, "spec": spec });
    api.apply(&pod).unwrap();
    let uid = api.all_like(&pod)[0]["metadata"]["uid"].as_str().unwrap().to_owned();

    let follow = r#"exec "$0" --kubeconfig="$1/node.config" follow --node=h1 --socket="$1/meshd.sock" --plugins="$1/cni" --networks="$1/cni""#;
    let follow = ["sh".into(), "-c".into(), follow.into(), binaries.mesh_cluster, host.directory()];
    let sidecar = host.namespace().spawn(follow, &host.directory().join("sidecar.log")).unwrap();
    let path = directory.join("10-meshwork.conflist");
    wait_until("the configuration", || fs::read_to_string(&path).is_ok_and(|list| list.contains("bandwidth")));
    let script = r#"unshare --net sleep 60 >/dev/null 2>&1 & trap 'kill $!' EXIT
        until [ "$(readlink /proc/$!/ns/net)" != "$(readlink /proc/$$/ns/net)" ]; do sleep 0.1; done
        "$0" "$1" /proc/$!/ns/net default web "$2""#;
    let start = || {
        host.exec([
            "sh".into(),
            "-c".into(),
            script.into(),
            programs.join("sandbox"),
            directory.clone(),
            uid.clone().into(),
        ])
    };
    assert!(start().unwrap().contains("eth0"));

    drop(sidecar);
    let mut list: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    list["disableCheck"] = false.into();
    fs::write(path, list.to_string()).unwrap();
    let error = start().unwrap_err().to_string();
    assert!(error.contains("nil pointer"), "this version of `bandwidth` crashes in CHECK: {error}");
}
