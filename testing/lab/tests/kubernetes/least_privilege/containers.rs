//! The security contexts and mounts of every container, in the manifests and with each value that adds or changes one.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::DEPLOY;
use crate::tools;

const OPTIONAL_CONTAINERS: &str = "--set=aws.routeTables={rtb-0000000a},policy.enabled=false";

fn render(values: &[&str]) -> String {
    let mut helm = Command::new(tools::bin("kubernetes").join("helm"));
    let output =
        helm.args(["template", &format!("{DEPLOY}/chart"), "--kube-version=1.34"]).args(values).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn read(file: &str) -> String {
    fs::read_to_string(Path::new(DEPLOY).join(file)).unwrap()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Each container, with its pod's specification.
fn containers(manifest: &str) -> Vec<(Value, Value)> {
    let objects: Vec<Value> = serde_saphyr::from_multiple(manifest).unwrap();
    let pods = objects.iter().map(|object| &object["spec"]["template"]["spec"]);
    pods.flat_map(|pod| {
        items(&pod["initContainers"]).chain(items(&pod["containers"])).map(|one| (one.clone(), pod.clone()))
    })
    .collect()
}

#[test]
fn every_container_has_a_seccomp_profile_no_escalation_and_a_read_only_root() {
    for (manifest, count, is_privileged) in [
        (read("meshwork.yaml"), 5, false),
        (read("uninstall.yaml"), 4, false),
        (render(&[OPTIONAL_CONTAINERS]), 5, false),
        (render(&["--set=trust.enabled=true"]), 6, false),
        (render(&["--set=privileged=true"]), 5, true),
    ] {
        let containers = containers(&manifest);
        assert_eq!(containers.len(), count);
        for (container, _) in containers {
            let (name, context) = (&container["name"], &container["securityContext"]);
            assert_eq!(context["seccompProfile"], json!({ "type": "RuntimeDefault" }), "{name}");
            assert_eq!(context["readOnlyRootFilesystem"], true, "{name}");
            assert_eq!(context["capabilities"]["drop"], json!(["ALL"]), "{name}");
            // The API server rejects a container that has both.
            let expected = if is_privileged && name == "meshd" { json!([true, null]) } else { json!([null, false]) };
            assert_eq!(json!([context["privileged"], context["allowPrivilegeEscalation"]]), expected, "{name}");
        }
    }
}

/// The names of the containers that see this file of the host.
fn readers(manifest: &str, file: &str) -> Vec<String> {
    let sees = |(container, pod): &(Value, Value)| {
        let is_mounted =
            |volume: &&Value| items(&container["volumeMounts"]).any(|mount| mount["name"] == volume["name"]);
        let mut paths =
            items(&pod["volumes"]).filter(is_mounted).filter_map(|volume| volume["hostPath"]["path"].as_str());
        paths.any(|path| Path::new(file).starts_with(path))
    };
    containers(manifest).into_iter().filter(sees).map(|(one, _)| one["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn only_containers_that_manage_the_secret_can_reach_it() {
    let (default, optional) = (read("meshwork.yaml"), render(&[OPTIONAL_CONTAINERS]));
    for (manifest, name, full) in [
        (&default, "policy", &["prepare", "meshd", "cluster", "link-socket"][..]),
        (&optional, "aws", &["prepare", "meshd", "cluster"]),
    ] {
        assert_eq!(readers(manifest, "/run/meshwork/meshd.sock"), full);
        assert_eq!(readers(manifest, "/var/lib/meshwork/secret"), ["prepare", "meshd"]);
        assert_eq!(readers(manifest, &format!("/run/meshwork/sidecars/{name}/meshd.sock")), [full, &[name]].concat());
    }
    let (aws, _) = containers(&optional).pop().unwrap();
    let token = "/var/run/secrets/kubernetes.io/serviceaccount";
    assert!(items(&aws["volumeMounts"]).any(|mount| mount["name"] == "no-token" && mount["mountPath"] == token));

    let for_earlier_images = render(&["--set=restrictedSockets=false"]);
    assert!(readers(&for_earlier_images, "/run/meshwork/meshd.sock").contains(&"policy".to_owned()));
}

#[test]
fn the_daemons_confinement_settings_reach_it() {
    let ranges = "b=10.64.0.0/12,b=fd4d:6573:6878::/48";
    let settings = json!({ "MESHD_CLUSTER_RANGE": ranges, "MESHD_REMOTE_DIAGNOSTICS": "off" });
    let manifest = render(&[&format!("--set-json=settings={settings}")]);
    let objects: Vec<Value> = serde_saphyr::from_multiple(&manifest).unwrap();
    let map = objects.iter().find(|one| one["kind"] == "ConfigMap" && one["metadata"]["name"] == "meshwork").unwrap();
    assert_eq!(map["data"], settings);
    let (daemon, _) = containers(&manifest).into_iter().find(|(one, _)| one["name"] == "meshd").unwrap();
    assert_eq!(daemon["envFrom"], json!([{ "configMapRef": { "name": "meshwork" } }]));
    assert!(items(&daemon["env"]).all(|variable| settings.get(variable["name"].as_str().unwrap()).is_none()));
}
