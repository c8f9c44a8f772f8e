//! Routes, metrics and JSON output of a running node.

use std::collections::BTreeSet;

use meshwork_api::policy::controller_socket;
use meshwork_lab::{Host, Lab, Progress, eventually};
use serde_json::{Map, Value};

use super::{DEADLINE, Snapshot};

/// Subcommands whose top-level keys are recorded. The API crate's own test covers every nested key.
const OUTPUTS: &str = "status,peers,clusters,connections,paths,map,multicast,ipam status,ipam check,\
    ipam reclaim --dry-run,dns list,policy list,services,expose,hide,version,ps,pool list,floating,routes,bgp,\
    token list,secret status";

fn request(host: &Host, server: &str, method: &str, path: &str) -> String {
    let (socket, port) = match server {
        "meshd" => (host.socket(), 6782),
        _ => (controller_socket(&host.socket()), 6781),
    };
    let url = format!("http://127.0.0.1:{port}{path}");
    let mut line = vec!["curl", "--silent", "--include", "--max-time", "20", "--request", method, &url];
    if path.starts_with("/v1/") {
        line.extend(["--unix-socket", socket.to_str().unwrap()]);
    }
    host.exec(line).unwrap()
}

/// Reads the `Allow` header, so that no handler runs.
fn has_route(host: &Host, route: &str) -> bool {
    let [server, path, method] = route.split(' ').collect::<Vec<_>>()[..] else { panic!("malformed route: {route}") };
    request(host, server, "OPTIONS", path).lines().any(|line| line.starts_with("allow:") && line.contains(method))
}

/// Names with their types and labels, and the values of labels that do not depend on the node's state.
fn metrics(exposition: &str) -> Vec<String> {
    let mut items = Vec::new();
    for line in exposition.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            items.push(declaration.to_owned());
        } else if let [name, labels, _] = line.split(['{', '}']).collect::<Vec<_>>()[..] {
            items.extend(labels.split(',').filter_map(|label| label.split_once('=')).map(|(key, value)| match key {
                "reason" | "kind" | "direction" => format!("{name}{{{key}={value}}}"),
                _ => format!("{name}{{{key}}}"),
            }));
        }
    }
    items
}

fn output_keys(host: &Host, subcommand: &str) -> Vec<String> {
    let words: Vec<_> = subcommand.split(' ').chain(["--output", "json"]).collect();
    let output = host.namespace().output(host.meshctl_line(&words)).unwrap();
    let document: Map<String, Value> =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{subcommand}: {error}: {output:?}"));
    document.keys().map(|key| format!("meshctl {subcommand}: {key}")).collect()
}

#[test]
fn released_routes_metrics_and_output_keys_exist() {
    let lab = Lab::build("interfaces").unwrap().hosts(2).up().unwrap();
    let (host, policies) = (lab.host(1), tempfile::tempdir().unwrap());
    let _controller = host.start_policy_controller(&["--policies", policies.path().to_str().unwrap()]).unwrap();
    eventually(DEADLINE, "the policy controller", || {
        Ok(match host.get::<Value>("/v1/policy") {
            Ok(list) if list["enforced"] == true => Progress::Done(()),
            other => Progress::Missing(format!("{other:?}")),
        })
    })
    .unwrap();
    // DNS metrics appear with the first query.
    host.pod("pod").unwrap().exec(["dig", "@169.254.67.53", "h1.mesh.local"]).unwrap();

    let routes = Snapshot::read("routes");
    routes.assert_kept_by(&routes.released.iter().filter(|route| has_route(host, route)).cloned().collect());
    assert!(!has_route(host, "meshd /v1/unknown GET") && !has_route(host, "meshd /v1/status POST"));

    let scraped = ["meshd", "mesh-npc"].map(|server| metrics(&request(host, server, "GET", "/metrics")));
    Snapshot::read("metrics").assert_kept_by(&BTreeSet::from_iter(scraped.concat()));

    let keys = OUTPUTS.split(',').flat_map(|subcommand| output_keys(host, subcommand));
    Snapshot::read("output-keys").assert_kept_by(&keys.collect());
}
