//! `kubectl meshwork migrate`, from flannel and under traffic.

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use meshwork_lab::{Host, Lab, Progress, eventually, figure, took};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::kubeadm::{self, Networks};
use super::{TIMEOUT, flannel, images, shell_blocks};

const GUIDE: &str = "docs/guides/migrating-from-weave.md";
const HOST_PORT: u16 = 8081;

/// The ports that a migration from Weave Net needs, so that they are tested too.
const OTHER_PORTS: &str = "--set metrics.daemonPort=6788,metrics.policyPort=6787,settings.MESHD_LISTEN=0.0.0.0:6785";

/// Answers with its own address and the client's.
const SERVER: &str = r#"socat TCP-LISTEN:8080,fork,reuseaddr 'SYSTEM:echo $POD_IP $SOCAT_PEERADDR'"#;

/// Logs its own address before each answer. The timeouts allow for an overloaded machine.
const CLIENT: &str = r#"while sleep 0.5; do
    echo "$POD_IP $(socat -T20 -u TCP4:api.default.svc.cluster.local.:80,connect-timeout=20 - 2>&1)" >> /log/traffic
done"#;

#[test]
#[ignore = "needs a Kubernetes: make test-long"]
fn flannel_is_replaced_under_traffic() {
    // The fourth host is outside the cluster.
    let lab = Lab::build("migration").unwrap().hosts(4).without_daemons().unwrap();
    let (cluster, nodes) = (Cluster::start_on(&lab, 1..=3, Networks::IPV4), &lab.hosts()[..3]);
    flannel::install(&cluster, nodes);
    kubeadm::wait_for_coredns(&cluster);
    start_workloads(&cluster);
    let run = |line: &str| {
        let (started_at, output) = (Instant::now(), cluster.shell(&[line.to_owned()]));
        println!("$ {line}\n{output}({:.0?}; {} requests failed so far)", started_at.elapsed(), failures(nodes).len());
        output
    };
    let refused = |line: &str, reason: &str| {
        let error = cluster.try_shell(line).unwrap_err();
        assert!(error.contains(reason), "{error}");
    };
    let documented = |section: &str| shell_blocks(GUIDE, section).remove(0);

    let plan = run(&documented("Review the plan"));
    for expected in ["kube-flannel/kube-flannel-ds", "MESHD_IPAM_RANGE=10.32.0.0/12", "not encrypted by Meshwork"] {
        assert!(plan.contains(expected), "{expected}");
    }
    refused("kubectl meshwork migrate start", "not installed");
    let values = lab.host(1).directory().join("values.yaml");
    let install = documented("Install Meshwork beside").replace("values.yaml", values.to_str().unwrap());
    run(&install.replace("--wait", &format!("--wait {OTHER_PORTS}")));
    assert_eq!(progress(&cluster), ["h1 old", "h2 old", "h3 old"]);
    assert!(nodes.iter().all(|node| cni_configs(node) == ["10-flannel.conflist"]));

    // A disruption budget stops the drain, and a killed command resumes.
    set_budget(&cluster, 0);
    refused("kubectl meshwork migrate start h2 --timeout 15", "disruption budget");
    assert_eq!(progress(&cluster), ["h2 old moving", "h1 old", "h3 old"]);
    set_budget(&cluster, 1);
    let log = lab.host(1).directory().join("killed.log").display().to_string();
    run(&format!(
        "kubectl-meshwork migrate start h2 > {log} &
        until grep -qs switched {log}; do kill -0 $!; sleep 0.1; done; kill -9 $!; cat {log}"
    ));
    assert_eq!(progress(&cluster), ["h2 meshwork moving", "h1 old", "h3 old"]);
    run("kubectl meshwork migrate start h2");
    assert_eq!(progress(&cluster), ["h1 old", "h2 meshwork", "h3 old"]);
    assert_connectivity(&cluster, &lab, [true, false, true]);
    policy_selects_old_pods(&cluster);
    refused("kubectl meshwork migrate finish", "still in use on h1, h3");

    run("kubectl meshwork migrate rollback h2");
    assert_eq!(cni_configs(lab.host(2)), ["10-flannel.conflist"]);
    assert_connectivity(&cluster, &lab, [true; 3]);

    cluster.kubectl(&["cordon", "h3"]);
    let started_at = Instant::now();
    run("kubectl meshwork migrate start");
    took("three nodes migrated", started_at.elapsed());
    let cordoned = cluster.kubectl(&["get", "nodes", "--field-selector=spec.unschedulable=true", "-o", "name"]);
    assert_eq!(cordoned.trim(), "node/h3", "only the operator's own cordon stays");
    cluster.kubectl(&["uncordon", "h3"]);

    assert!(nodes.iter().all(|node| leftovers(node).len() >= 6), "{:?}", leftovers(&nodes[0]));
    run(&documented("Remove the old network"));
    for node in nodes {
        assert_eq!(leftovers(node), Vec::<String>::new());
        assert_eq!(cni_configs(node), ["10-meshwork.conflist"]);
        assert!(node.directory().join("root/opt/cni/bin/bridge").exists());
        assert!(!node.exec(["nft", "list", "table", "inet", "meshwork"]).unwrap().contains("10.244."));
    }
    assert_eq!(cluster.kubectl(&["get", "daemonsets", "-n", "kube-flannel", "-o", "name"]), "");
    assert_connectivity(&cluster, &lab, [false; 3]);
    run("kubectl meshwork check install --wait");

    let requests = traffic(nodes);
    assert_eq!(failures(nodes), Vec::<String>::new(), "of {} requests", requests.len());
    let networks = |line: &String| line.split(' ').take(2).map(is_old).collect::<Vec<_>>();
    assert_eq!(requests.iter().map(networks).collect::<BTreeSet<_>>().len(), 4, "each network reached each");
    figure(format!("{} requests by Service name, none failed or masqueraded", requests.len()));
}

fn is_old(address: &str) -> bool {
    address.starts_with("10.244.")
}

/// Lines of the client's address, the server's, and the client's as the server saw it.
fn traffic(nodes: &[Host]) -> Vec<String> {
    let logs =
        nodes.iter().map(|node| fs::read_to_string(node.directory().join("root/var/log/traffic")).unwrap_or_default());
    logs.collect::<String>().lines().map(str::to_owned).collect()
}

fn failures(nodes: &[Host]) -> Vec<String> {
    let is_good = |line: &String| matches!(line.split(' ').collect::<Vec<_>>()[..], [own, _, seen] if own == seen);
    traffic(nodes).into_iter().filter(|line| !is_good(line)).collect()
}

fn progress(cluster: &Cluster<'_>) -> Vec<String> {
    let plan: Value = serde_json::from_str(&cluster.shell(&["kubectl meshwork migrate -o json".to_owned()])).unwrap();
    let describe = |node: &Value| {
        let [name, network] = ["name", "network"].map(|key| node[key].as_str().unwrap());
        format!("{name} {network}{}", if node["moving"] == true { " moving" } else { "" })
    };
    plan["nodes"].as_array().unwrap().iter().map(describe).collect()
}

fn cni_configs(node: &Host) -> Vec<String> {
    let directory = node.directory().join("root/etc/cni/net.d");
    node.exec(["ls", directory.to_str().unwrap()]).unwrap().lines().map(str::to_owned).collect()
}

/// The interfaces, routes, rules and files that mention flannel.
fn leftovers(node: &Host) -> Vec<String> {
    let root = node.directory().join("root");
    let script =
        format!("ip -o link; ip route; iptables-save; cd {}; find etc/cni opt/cni var/lib/cni; ls run", root.display());
    let all = node.exec(["sh", "-ec", &script]).unwrap().to_lowercase();
    all.lines()
        .filter(|line| ["flannel", "cni0", "cbr0"].iter().any(|word| line.contains(word)))
        .map(str::to_owned)
        .collect()
}

/// The name and address of the client pod on a node.
fn client(cluster: &Cluster<'_>, node: u16) -> (String, String) {
    let (on_node, fields) =
        (format!("--field-selector=spec.nodeName=h{node}"), "{.items[0].metadata.name} {.items[0].status.podIP}");
    let found = cluster.kubectl(&["get", "pods", "-l", "app=client", &on_node, "-o", &format!("jsonpath={fields}")]);
    found.split_once(' ').map(|(name, address)| (name.to_owned(), address.to_owned())).unwrap()
}

fn ask(cluster: &Cluster<'_>, pod: &str, address: &str) -> Result<String, String> {
    let answer = cluster.try_exec(pod, &["socat", "-u", &format!("TCP:{address}:8080,connect-timeout=5"), "-"]);
    answer.map(|answer| answer.trim().to_owned())
}

fn wait_for(what: &str, mut check: impl FnMut() -> Result<(), String>) {
    eventually(TIMEOUT, what, || Ok(check().map_or_else(Progress::Missing, Progress::Done))).unwrap();
}

/// Each node's client is on the expected network, and is reached by the others and through its host port.
fn assert_connectivity(cluster: &Cluster<'_>, lab: &Lab, on_flannel: [bool; 3]) {
    let clients = [1, 2, 3].map(|node| client(cluster, node));
    assert_eq!(clients.each_ref().map(|(_, address)| is_old(address)), on_flannel, "{clients:?}");
    for (node, (_, address)) in (1..).zip(&clients) {
        for (pod, own) in clients.iter().filter(|(_, own)| own != address) {
            assert_eq!(ask(cluster, pod, address), Ok(format!("{address} {own}")));
        }
        let port = format!("TCP:{}:{HOST_PORT},connect-timeout=20", lab.host(node).underlay()[0]);
        let answer = lab.host(4).exec(["socat", "-u", &port, "-"]).unwrap();
        assert_eq!(answer.split(' ').next(), Some(address.as_str()));
    }
    cluster.kubectl(&["rollout", "status", "deployment/api", "--timeout=170s"]);
}

/// A policy for a migrated pod admits one pod on flannel by its label, and not another.
fn policy_selects_old_pods(cluster: &Cluster<'_>) {
    let ((friend, _), (_, target)) = (client(cluster, 3), client(cluster, 2));
    let stranger =
        cluster.kubectl(&["get", "pods", "-l", "app=api", "--field-selector=spec.nodeName=h3", "-o", "name"]);
    ask(cluster, stranger.trim(), &target).unwrap();
    let clients = json!({ "matchLabels": { "app": "client" } });
    let spec = json!({ "podSelector": clients, "ingress": [{ "from": [{ "podSelector": clients }] }] });
    cluster.apply(&object("networking.k8s.io/v1", "NetworkPolicy", "clients", spec));
    wait_for("the policy", || ask(cluster, stranger.trim(), &target).map_or(Ok(()), Err));
    ask(cluster, &friend, &target).unwrap();
    cluster.kubectl(&["delete", "networkpolicy", "clients"]);
}

fn object(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({ "apiVersion": version, "kind": kind, "metadata": { "name": name }, "spec": spec })
}

fn set_budget(cluster: &Cluster<'_>, unavailable: u8) {
    let spec = json!({ "maxUnavailable": unavailable, "selector": { "matchLabels": { "app": "api" } } });
    cluster.apply(&object("policy/v1", "PodDisruptionBudget", "api", spec));
}

fn workload(app: &str, script: &str) -> Value {
    let container = json!({
        "name": app,
        "image": images::TOOLS,
        "command": ["sh", "-c", script],
        "env": [{ "name": "POD_IP", "valueFrom": { "fieldRef": { "fieldPath": "status.podIP" } } }],
        "readinessProbe": { "tcpSocket": { "port": 8080 }, "periodSeconds": 2, "timeoutSeconds": 10 },
    });
    let template = json!({ "metadata": { "labels": { "app": app } }, "spec": { "containers": [container] } });
    json!({ "selector": { "matchLabels": { "app": app } }, "template": template })
}

/// A Service with a backend on each node, and a client on each node that calls it by name.
fn start_workloads(cluster: &Cluster<'_>) {
    // The shell ignores SIGTERM, so a backend serves for its whole grace period while kube-proxy stops using it.
    let mut api = workload("api", &format!("{SERVER} & wait"));
    let apart = json!([{ "labelSelector": api["selector"], "topologyKey": "kubernetes.io/hostname" }]);
    api["replicas"] = 3.into();
    let pod = &mut api["template"]["spec"];
    pod["terminationGracePeriodSeconds"] = 6.into();
    pod["affinity"] = json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": apart } });
    cluster.apply(&object("apps/v1", "Deployment", "api", api));
    let service = json!({ "selector": { "app": "api" }, "ports": [{ "port": 80, "targetPort": 8080 }] });
    cluster.apply(&object("v1", "Service", "api", service));
    cluster.kubectl(&["-n", "kube-system", "create", "pdb", "dns", "--selector=k8s-app=kube-dns", "--min-available=1"]);
    cluster.kubectl(&["rollout", "status", "deployment/api", "--timeout=170s"]);

    // Logging starts once the Service works on this node.
    let wait = "[ -e /log/traffic ] || until socat -u TCP4:api:80,connect-timeout=2 -; do sleep 1; done";
    let mut client = workload("client", &format!("{SERVER} &\n{wait}\n{CLIENT}"));
    let pod = &mut client["template"]["spec"];
    pod["terminationGracePeriodSeconds"] = 1.into();
    pod["volumes"] = json!([{ "name": "log", "hostPath": { "path": "/var/log" } }]);
    pod["containers"][0]["volumeMounts"] = json!([{ "name": "log", "mountPath": "/log" }]);
    pod["containers"][0]["ports"] = json!([{ "containerPort": 8080, "hostPort": HOST_PORT }]);
    cluster.apply(&object("apps/v1", "DaemonSet", "client", client));
    cluster.kubectl(&["rollout", "status", "daemonset/client", "--timeout=170s"]);
}
