//! `meshctl connectivity test` against real daemons and policy controllers.

mod cleanup;
mod clusters;
mod faults;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Child, Output, Stdio};

use meshwork_api::client::ClientError;
use meshwork_api::connectivity::{Action, TEST_NAMESPACE, TestRequest, TestResponse};
use meshwork_api::model::{Lease, Leases, Status};
use meshwork_api::policy::PolicyList;
use meshwork_api::service::Services;
use meshwork_lab::{Binaries, Host, Lab, Running};
use meshwork_sys::process::{Signal, signal};
use meshwork_wire::PeerId;
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{can_ping, wait_for_ping, wait_until};

const DENY_ALL: &str = "
kind: ClusterNetworkPolicy
apiVersion: policy.networking.k8s.io/v1alpha2
metadata: {name: deny-all}
spec:
  tier: Admin
  priority: 0
  subject: {namespaces: {}}
  ingress: [{action: Deny, from: [{namespaces: {}}]}]
  egress: [{action: Deny, to: [{networks: [0.0.0.0/0, '::/0']}]}]
";

#[derive(Debug, Deserialize)]
struct Report {
    passed: bool,
    sample: Value,
    nodes: Vec<Value>,
    results: Vec<Row>,
}

#[derive(Debug, Deserialize)]
struct Row {
    from: String,
    to: Option<String>,
    check: String,
    family: Option<String>,
    verdict: String,
}

impl Report {
    #[track_caller]
    fn read(output: &Output) -> Self {
        let report: Self = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        assert_eq!(output.status.code(), Some(i32::from(!report.passed)));
        let failures = serde_json::from_slice::<Value>(&output.stdout).unwrap()["results"].as_array().unwrap().clone();
        failures.iter().filter(|row| row["verdict"] == "failed").for_each(|row| println!("{row}"));
        report
    }

    #[track_caller]
    fn of(host: &Host, options: &[&str]) -> Self {
        Self::read(&start(host, &[&["-o", "json"], options].concat()).wait_with_output().unwrap())
    }

    /// Lines such as `h1 h2 dns ipv4`.
    fn with(&self, verdict: &str) -> BTreeSet<String> {
        let line = |Row { from, to, check, family, .. }: &Row| {
            [Some(from), to.as_ref(), Some(check), family.as_ref()].into_iter().flatten().cloned().collect::<Vec<_>>()
        };
        self.results.iter().filter(|row| row.verdict == verdict).map(|row| line(row).join(" ")).collect()
    }

    fn states(&self) -> Vec<&str> {
        self.nodes.iter().map(|node| node["state"].as_str().unwrap()).collect()
    }
}

fn start(host: &Host, options: &[&str]) -> Child {
    let line = host.meshctl_line(&[&["connectivity", "test"], options].concat());
    let mut command = host.namespace().command(&line[0]).unwrap();
    command.args(&line[1..]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn id(host: &Host) -> PeerId {
    host.get::<Status>("/v1/status").unwrap().peer.id
}

/// Asks `host` to have `node` perform a step.
fn step(host: &Host, node: &Host, test: u32, action: Action) -> Result<TestResponse, ClientError> {
    host.api().post("/v1/connectivity", &TestRequest { node: id(node), test, action })
}

fn endpoints(host: &Host) -> Vec<Lease> {
    let leases = host.get::<Leases>("/v1/pods").unwrap().leases;
    leases.into_iter().filter(|lease| lease.pod.namespace == TEST_NAMESPACE).collect()
}

/// The TAP devices with the name of a pod link.
fn links(host: &Host) -> Vec<String> {
    let links: Vec<Value> =
        serde_json::from_str(&host.exec(["ip", "-j", "link", "show", "type", "tun"]).unwrap()).unwrap();
    let names = links.iter().filter_map(|link| link["ifname"].as_str());
    names.filter(|name| name.starts_with("mw") && name.len() == 13).map(str::to_owned).collect()
}

/// Leases and links are gone already. The withdrawal of services still has to be gossiped.
#[track_caller]
fn assert_nothing_left(lab: &Lab) {
    for host in lab.hosts() {
        assert_eq!((endpoints(host), links(host)), (vec![], vec![]), "on {}", host.number());
    }
    for host in lab.hosts() {
        wait_until("no service", || host.get::<Services>("/v1/services").unwrap().services.is_empty());
    }
}

fn write_script(path: &Path, script: &str) {
    fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Starts a test and holds it at the policy gate of h2, with all links in place, until `controller` gets `SIGCONT`.
fn start_held(lab: &Lab, controller: &Running, options: &[&str]) -> Child {
    signal(controller.id(), Signal::Stop).unwrap();
    let test = start(lab.host(1), options);
    lab.hosts().iter().for_each(|host| wait_until("the endpoints' links", || links(host).len() == 2));
    test
}

/// Three hosts with policy controllers, h3 in another cluster. The daemons have only the capabilities of the DaemonSet.
fn mesh(name: &str, directory: &Path) -> (Lab, Vec<Running>) {
    let (meshd, policies) = (directory.join("meshd"), directory.join("policies"));
    let capabilities = "--inh-caps -all --bounding-set -all,+net_admin,+net_raw,+net_broadcast,+net_bind_service";
    write_script(&meshd, &format!("exec setpriv {capabilities} {} \"$@\"", Binaries::find().unwrap().meshd.display()));
    let lab = (1..=3).fold(Lab::build(name).unwrap().hosts(3), |lab, host| lab.daemon(host, &meshd));
    let lab = (1..=3).fold(lab, |lab, host| lab.environment(host, "MESHD_REMOTE_DIAGNOSTICS", "mesh"));
    let lab = lab.environment(3, "MESHD_CLUSTER", "other").up().unwrap();
    fs::create_dir(&policies).unwrap();
    let start = |host: &Host| host.start_policy_controller(&["--policies", policies.to_str().unwrap()]).unwrap();
    let controllers = lab.hosts().iter().map(start).collect();
    wait_for_policies(&lab, 0);
    (lab, controllers)
}

fn wait_for_policies(lab: &Lab, count: usize) {
    let is_enforced = |list: PolicyList| list.enforced && list.policies.len() == count && list.faults.is_empty();
    lab.hosts().iter().for_each(|host| wait_until("the policies", || host.get("/v1/policy").is_ok_and(is_enforced)));
}

#[test]
fn a_healthy_mesh_passes_each_fault_fails_its_check_and_nothing_is_left() {
    let directory = TempDir::new().unwrap();
    let (lab, controllers) = mesh("connectivity", directory.path());
    let [web, db] = [1, 2].map(|host| lab.host(host).pod("pod").unwrap());
    wait_for_ping(&web, &db);
    fs::write(directory.path().join("policies/deny-all.yaml"), DENY_ALL).unwrap();
    wait_for_policies(&lab, 1);

    let report = Report::read(&through_kubectl(lab.host(1), directory.path()));
    assert_eq!(report.with("failed"), BTreeSet::new());
    let passed = report.with("passed");
    let checks =
        ["pod-to-pod", "full-size", "dns", "service", "policy-ingress", "policy-egress", "multicast", "encryption"];
    for (from, to) in (1..=3).flat_map(|from| (1..=3).map(move |to| (from, to))) {
        for (check, family) in checks.into_iter().flat_map(|check| [(check, "ipv4"), (check, "ipv6")]) {
            let line = format!("h{from} h{to} {check} {family}");
            assert_eq!(passed.contains(&line), from != to || check != "encryption", "{line}");
        }
    }
    assert!(report.with("skipped").is_superset(&["h1 cluster-dns", "h1 cluster-ip"].map(str::to_owned).into()));
    assert_nothing_left(&lab);

    assert!(matches!(step(lab.host(1), lab.host(2), 1, Action::Create), Ok(TestResponse::Created { .. })));
    assert!(!can_ping(&web, &db), "the users' policies stay in force during a test");
    step(lab.host(1), lab.host(2), 1, Action::Remove).unwrap();
    let pod = json!({ "sandbox": "s", "interface": "eth0", "netns": "", "pod": { "namespace": TEST_NAMESPACE } });
    assert!(lab.host(1).api().post::<_, Lease>("/v1/pods", &pod).unwrap_err().to_string().contains("reserved"));

    faults::each_fault_fails_one_check_of_one_pair(&lab, &controllers[1]);
    cleanup::a_signal_removes_everything(&lab, &controllers[1]);
    cleanup::endpoints_are_bounded_and_belong_to_their_creator(&lab);
}

/// Runs the kubectl plugin with a `kubectl` that has one node and executes commands on `host`.
fn through_kubectl(host: &Host, directory: &Path) -> Output {
    let (meshctl, plugin) = (Binaries::find().unwrap().meshctl, directory.join("kubectl-meshwork"));
    let metadata =
        json!({ "name": "p", "ownerReferences": [{ "kind": "DaemonSet", "name": "meshwork", "controller": true }] });
    let pod = json!({ "metadata": metadata, "spec": { "nodeName": "h1" }, "status": { "phase": "Running" } });
    let (pods, run) =
        (json!({ "items": [pod] }), format!("{} --socket {}", meshctl.display(), host.socket().display()));
    write_script(
        &directory.join("kubectl"),
        &format!("[ $1 = get ] && exec echo '{pods}'\nshift 8\nexec {run} \"$@\""),
    );
    symlink(meshctl, &plugin).unwrap();
    let mut command = host.namespace().command(&plugin).unwrap();
    let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap());
    command.env("PATH", path).args(["connectivity", "test", "-o", "json"]).output().unwrap()
}
