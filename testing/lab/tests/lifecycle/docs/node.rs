//! Compares the manual with the metrics, routes and drop reasons of a running node.

use std::collections::BTreeSet;

use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Progress, eventually};
use serde_json::Value;

use super::{DEADLINE, assert_current, read, repository, source, troubleshooting_keys};

/// One row per metric family in an OpenMetrics exposition.
fn metrics_table(exposition: &str) -> String {
    let mut table = "| Metric | Type | Labels | Description |\n|---|---|---|---|\n".to_owned();
    for family in exposition.split("# HELP ").skip(1) {
        let (name, help) = family.lines().next().unwrap().split_once(' ').unwrap();
        let kind = family.lines().find_map(|line| line.strip_prefix("# TYPE ")?.split(' ').nth(1)).unwrap();
        let samples = family.lines().skip(1).filter_map(|line| line.split(['{', '}']).nth(1));
        let keys = samples.flat_map(|labels| labels.split(',')).filter_map(|label| Some(label.split_once('=')?.0));
        let labels: BTreeSet<_> = keys.filter(|key| *key != "le").map(|key| format!("`{key}`")).collect();
        let suffix = if kind == "counter" { "_total" } else { "" };
        table += &format!("| `{name}{suffix}` | {kind} | {} | {help} |\n", Vec::from_iter(labels).join(", "));
    }
    table
}

/// Scrapes a local port until it has a series that starts with `series`.
fn scrape(host: &Host, port: u16, series: &str) -> String {
    let url = format!("http://127.0.0.1:{port}/metrics");
    eventually(DEADLINE, series, || {
        Ok(match host.exec(["curl", "--silent", "--max-time", "20", &url]) {
            Ok(text) if text.lines().any(|line| line.starts_with(series)) => Progress::Done(text),
            other => Progress::Missing(format!("{other:?}")),
        })
    })
    .unwrap()
}

#[test]
fn the_metrics_reference_is_current() {
    // Some families are empty without a peer, installed policy rules or a DNS query.
    let lab = Lab::build("docmetrics").unwrap().hosts(2).up().unwrap();
    let (host, policies) = (lab.host(1), tempfile::tempdir().unwrap());
    host.pod("pod").unwrap().exec(["dig", "@169.254.67.53", "h1.mesh.local"]).unwrap();
    let _controller = host.start_policy_controller(&["--policies", policies.path().to_str().unwrap()]).unwrap();
    let controller = metrics_table(&scrape(host, 6781, "meshwork_npc_drops_total{"));
    let daemon = metrics_table(&scrape(host, 6782, "meshwork_dns_questions_total{"));
    assert_current("docs/reference/metrics.md", &format!("## meshd\n\n{daemon}\n## mesh-npc\n\n{controller}"));
}

#[test]
fn a_fault_has_the_same_code_in_the_status_the_metrics_and_the_manual() {
    let lab = Lab::build("docfaults").unwrap().hosts(1).up().unwrap();
    let (host, series) = (lab.host(1), r#"meshwork_faults{code="reserved_interface_name"}"#);
    scrape(host, 6782, &format!("{series} 0"));
    host.exec("ip link add mwan0 up type bridge".split(' ')).unwrap();
    host.exec("ip address add 198.51.100.1/24 dev mwan0".split(' ')).unwrap();
    scrape(host, 6782, &format!("{series} 1"));
    let status: Value = host.get("/v1/status").unwrap();
    let field = |name: &str| status["faults"][0][name].as_str().unwrap();
    assert_eq!([field("code"), field("remedy")], ["reserved_interface_name", "rename it"]);
    assert_eq!(status["reasons"][0], format!("{}; rename it", field("cause")));
    let (page, entry) = field("link").split_once("/main/").unwrap().1.split_once('#').unwrap();
    assert!(read(page).contains(&format!("\n### {entry}\n")));
    host.exec("ip link delete mwan0".split(' ')).unwrap();
    scrape(host, 6782, &format!("{series} 0"));
}

/// The methods of a route, from the `Allow` header, so that no handler runs.
fn served_methods(host: &Host, path: &str) -> BTreeSet<String> {
    let (socket, url) = (host.socket(), format!("http://localhost{path}"));
    let curl = ["curl", "-si", "--max-time", "20", "-X", "OPTIONS", "--unix-socket", socket.to_str().unwrap(), &url];
    let response = host.exec(curl).unwrap().to_lowercase();
    let methods = response.lines().filter_map(|line| line.strip_prefix("allow:")).flat_map(|list| list.split(','));
    methods.map(str::trim).filter(|method| *method != "head").map(str::to_owned).collect()
}

#[test]
fn openapi_describes_exactly_the_served_routes() {
    let lab = Lab::build("docroutes").unwrap().hosts(1).up().unwrap();
    let document: Value = serde_json::from_str(&read("docs/reference/openapi.json")).unwrap();
    let described = document["paths"].as_object().unwrap();
    // axum cannot list its routes, so every path literal in the daemon's code is a candidate.
    let code = source(&repository().join("router/src"));
    let literals = code.split('"').filter(|text| text.starts_with("/v1/") && !text.contains([' ', '?']));
    let candidates: BTreeSet<_> = literals.collect();
    for path in described.keys() {
        assert!(candidates.contains(path.as_str()), "{path} is described but does not occur in the daemon's code");
    }
    for path in candidates {
        let operations = described.get(path).and_then(Value::as_object).into_iter().flatten();
        let methods: BTreeSet<_> = operations.map(|(method, _)| method.clone()).collect();
        assert_eq!(methods, served_methods(lab.host(1), path), "{path}: update crates/api/src/openapi/routes.rs");
    }
}

#[test]
fn troubleshooting_lists_exactly_the_drop_reasons() {
    let lab = Lab::build("docdrops").unwrap().hosts(1).up().unwrap();
    let documented = BTreeSet::from_iter(troubleshooting_keys("Drop reasons"));
    // The nftables counters appear once the daemon has first read them.
    eventually(DEADLINE, "the same drop reasons in the status and in troubleshooting.md", || {
        let reported = lab.host(1).get::<Status>("/v1/status")?.drops.into_keys().collect();
        let different: Vec<_> = documented.symmetric_difference(&reported).collect();
        Ok(if different.is_empty() {
            Progress::Done(())
        } else {
            Progress::Missing(format!("only in one: {different:?}"))
        })
    })
    .unwrap();
}
