//! Release artifacts, validated by their consumers: the image by a registry, and the chart by the Prometheus tools.

use std::fs;

use meshwork_lab::{Host, Progress, eventually, figure};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::{TIMEOUT, deployed, images};
use crate::tools;

const EVERYTHING: &str = "helm template meshwork deploy/chart -n kube-system --kube-version 1.34 \
    --set metrics.exposed=true,metrics.dashboard=true,metrics.podMonitor=true,metrics.alerts=true,logFormat=json \
    --set ipamRecovery=strict,serviceProxy.enabled=true,serviceProxy.apiServer=https://[2001:db8::1] \
    --set serviceProxy.nodePortAddresses={192.0.2.0/24}";

/// The manifests equal the chart's default output, and the chart is valid with every option enabled.
pub(crate) fn the_manifest_is_the_chart(cluster: &Cluster<'_>) {
    for (option, file) in [("", "meshwork.yaml"), ("--admission-policy", "admission-policy.yaml")] {
        let made = cluster.shell(&[format!("scripts/manifest {option} helm")]);
        assert!(made == fs::read_to_string(deployed(file)).unwrap(), "{file} is out of date: run scripts/manifest");
    }
    let json_logs = cluster.shell(&[EVERYTHING.to_owned()]);
    for binary in ["MESHD", "MESH_NPC", "MESH_CLUSTER"] {
        assert!(json_logs.contains(&format!(r#"{binary}_LOG_FORMAT, value: "json""#)), "{binary}");
    }
    // The init container, meshd, the sidecar and the policy controller.
    assert_eq!(json_logs.matches(r#"KUBERNETES_SERVICE_HOST, value: "2001:db8::1""#).count(), 4);
    let refusal = cluster.try_shell(&format!("{EVERYTHING} --set serviceProxy.apiServer=")).unwrap_err();
    assert!(refusal.contains("set serviceProxy.apiServer to HOST:PORT"), "{refusal}");
    let kinds = tools::share("kubernetes", "prometheus-operator");
    for kind in ["podmonitors", "prometheusrules"] {
        let file = kinds.join(format!("monitoring.coreos.com_{kind}.yaml"));
        cluster.kubectl(&["apply", "--server-side", "-f", file.to_str().unwrap()]);
        cluster.kubectl(&["wait", "--for=condition=Established", &format!("crd/{kind}.monitoring.coreos.com")]);
    }
    cluster.shell(&[format!("{EVERYTHING} | kubectl apply --dry-run=server --validate=strict -f -")]);
}

/// Prometheus parses every alert expression.
pub(crate) fn alerts_can_be_evaluated(cluster: &Cluster<'_>, host: &Host) {
    let made = cluster.shell(&[format!("{EVERYTHING} | kubectl create --dry-run=client -o json -f -")]);
    let objects = serde_json::Deserializer::from_str(&made).into_iter::<Value>().map(Result::unwrap);
    let lists = objects.flat_map(|object| object["items"].as_array().cloned().unwrap_or_else(|| vec![object]));
    let rules = lists.into_iter().find(|object| object["kind"] == "PrometheusRule").expect("alerts");
    let file = host.directory().join("alerts.json");
    fs::write(&file, rules["spec"].to_string()).unwrap();
    let message = host.exec(["promtool", "check", "rules", file.to_str().unwrap()]).unwrap();
    assert!(message.contains("SUCCESS"), "{message}");
}

/// A registry accepts the image and serves it.
pub(crate) fn the_image_is_pushed(host: &Host) {
    let folder = host.directory().join("registry");
    fs::create_dir(&folder).unwrap();
    let config = json!({
        "version": 0.1,
        "storage": { "filesystem": { "rootdirectory": folder } },
        "http": { "addr": "127.0.0.1:5000" },
    });
    let file = folder.join("config.json");
    fs::write(&file, config.to_string()).unwrap();
    let line = ["docker-registry", "serve", file.to_str().unwrap()];
    let _registry = host.namespace().spawn(line, &folder.join("log")).unwrap();
    let [_, _, meshwork, _] = images::all();
    let (archive, name) = (format!("oci-archive:{}", meshwork.display()), "docker://127.0.0.1:5000/meshwork:0.1.0");
    let push = ["skopeo", "--insecure-policy", "copy", "--dest-tls-verify=false", &archive, name];
    eventually(TIMEOUT, "a registry that takes the image", || {
        Ok(host.exec(push).map_or_else(|error| Progress::Missing(error.to_string()), Progress::Done))
    })
    .unwrap();
    let reported = host.exec(["skopeo", "inspect", "--tls-verify=false", name]).unwrap();
    let reported: Value = serde_json::from_str(&reported).unwrap();
    assert_eq!(
        (&reported["Os"], reported["Layers"].as_array().map(Vec::len)),
        (&json!("linux"), Some(1)),
        "{reported}"
    );
    figure("a registry took the image");
}
