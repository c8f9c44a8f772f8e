//! Network policies between real pods on three nodes. The expected results follow the NetworkPolicy specification.

use std::collections::BTreeSet;
use std::thread;

use meshwork_lab::{Progress, eventually, figure};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::{TIMEOUT, images};

/// Namespace and name of each pod, and its node.
const PODS: [(&str, &str, &str); 3] = [("shop", "web", "h1"), ("shop", "db", "h2"), ("ops", "probe", "h3")];

/// Each pod listens on these ports. The first is named `http`.
const PORTS: [u16; 2] = [80, 81];

/// Successful connections, as source, destination and port.
type Reached = BTreeSet<(&'static str, &'static str, u16)>;

/// Applies each case. As a control, all connections succeed before and after.
pub(crate) fn hold_for_real_pods(cluster: &Cluster<'_>) {
    for (namespace, labels) in [("shop", json!({})), ("ops", json!({ "team": "ops" }))] {
        cluster.apply(
            &json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": namespace, "labels": labels } }),
        );
    }
    PODS.iter().for_each(|pod| cluster.apply(&listener(pod)));
    for (namespace, name, _) in PODS {
        cluster.kubectl(&["-n", namespace, "wait", "--for=condition=Ready", &format!("pod/{name}"), "--timeout=60s"]);
    }
    let address = |namespace: &str, name: &str| {
        cluster.kubectl(&["-n", namespace, "get", "pod", name, "-o", "jsonpath={.status.podIP}"])
    };
    let addresses = PODS.map(|(namespace, name, _)| address(namespace, name));
    let cases = cases(&addresses[0]);
    wait_for(cluster, &addresses, "nothing", |_, _, _| true);
    for Case { name, policies, allows } in &cases {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": policies });
        cluster.apply(&list);
        wait_for(cluster, &addresses, name, allows);
        cluster.kubectl(&["delete", "networkpolicies", "-A", "--all"]);
    }
    wait_for(cluster, &addresses, "nothing any more", |_, _, _| true);
    figure(format_args!("{} sets of policies held for three pods on three nodes", cases.len()));
    cluster.kubectl(&["delete", "namespace", "shop", "ops", "--wait=false"]);
}

/// Waits until exactly the allowed connections succeed.
fn wait_for(cluster: &Cluster<'_>, addresses: &[String; 3], case: &str, allows: impl Fn(&str, &str, u16) -> bool) {
    let all = PODS.iter().flat_map(|(_, from, _)| PODS.iter().map(move |(_, to, _)| (*from, *to)));
    let all = all.filter(|(from, to)| from != to).flat_map(|(from, to)| PORTS.map(|port| (from, to, port)));
    let wanted: Reached = all.filter(|(from, to, port)| allows(from, to, *port)).collect();
    eventually(TIMEOUT, "what policies allow", || {
        let reached = reached(cluster, addresses);
        Ok(if reached == wanted {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{case}: {reached:?} instead of {wanted:?}"))
        })
    })
    .unwrap();
}

fn reached(cluster: &Cluster<'_>, addresses: &[String; 3]) -> Reached {
    let from = |(index, (namespace, from, _)): (usize, &(&'static str, &'static str, &str))| {
        let others = (0..PODS.len()).filter(|other| *other != index);
        let targets: Vec<_> = others.flat_map(|to| PORTS.map(|port| (to, port))).collect();
        let ask = |(to, port): &(usize, u16)| {
            let address = &addresses[*to];
            format!("(socat -u TCP:{address}:{port},connect-timeout=1 /dev/null 2>/dev/null && echo {to} {port}) & ")
        };
        let script = targets.iter().map(ask).collect::<String>() + "wait";
        let printed = cluster.kubectl(&["-n", namespace, "exec", from, "--", "sh", "-c", &script]);
        let is_told = |(to, port): &(usize, u16)| printed.lines().any(|line| line == format!("{to} {port}"));
        targets.into_iter().filter(is_told).map(|(to, port)| (*from, PODS[to].1, port)).collect::<Vec<_>>()
    };
    thread::scope(|scope| {
        let asking: Vec<_> = PODS.iter().enumerate().map(|pod| scope.spawn(move || from(pod))).collect();
        asking.into_iter().flat_map(|one| one.join().unwrap()).collect()
    })
}

struct Case {
    name: &'static str,
    policies: Vec<Value>,
    /// Whether one pod may reach another at a port.
    allows: fn(&str, &str, u16) -> bool,
}

fn cases(web: &str) -> Vec<Case> {
    let db = json!({ "matchLabels": { "app": "db" } });
    let of_web = json!({ "matchLabels": { "app": "web" } });
    let all_closed = policy("closed", json!({ "podSelector": {}, "policyTypes": ["Ingress"] }));
    let web_to_db = policy(
        "web-to-db",
        json!({
            "podSelector": db, "ingress": [{ "from": [{ "podSelector": of_web }], "ports": [{ "port": 80 }] }],
        }),
    );
    let ops_by_name = policy(
        "ops",
        json!({
            "podSelector": of_web,
            "ingress": [{ "from": [{ "namespaceSelector": { "matchLabels": { "team": "ops" } } }], "ports": [{ "port": "http" }] }],
        }),
    );
    let stranger = policy(
        "stranger",
        json!({
            "podSelector": db,
            "ingress": [{ "from": [{
                "namespaceSelector": { "matchLabels": { "team": "ops" } }, "podSelector": { "matchLabels": { "app": "other" } },
            }] }],
        }),
    );
    let only_to_db = policy(
        "only-to-db",
        json!({
            "podSelector": of_web, "policyTypes": ["Egress"],
            "egress": [{ "to": [{ "podSelector": db }], "ports": [{ "port": 80, "endPort": 81 }] }],
        }),
    );
    let all_but_web = policy(
        "all-but-web",
        json!({
            "podSelector": db,
            "ingress": [{ "from": [{ "ipBlock": { "cidr": "10.0.0.0/8", "except": [format!("{web}/32")] } }] }],
        }),
    );
    vec![
        Case { name: "a closed namespace", policies: vec![all_closed.clone()], allows: |_, to, _| to == "probe" },
        Case {
            name: "one pod at one port",
            policies: vec![web_to_db.clone()],
            allows: |from, to, port| to != "db" || (from, port) == ("web", 80),
        },
        Case {
            name: "a namespace at a named port",
            policies: vec![ops_by_name.clone()],
            allows: |from, to, port| to != "web" || (from, port) == ("probe", 80),
        },
        Case { name: "a pod that is not there", policies: vec![stranger], allows: |_, to, _| to != "db" },
        Case {
            name: "egress to one pod at a range of ports",
            policies: vec![only_to_db],
            allows: |from, to, _| from != "web" || to == "db",
        },
        Case {
            name: "a block without one address",
            policies: vec![all_but_web],
            allows: |from, to, _| (from, to) != ("web", "db"),
        },
        Case {
            name: "several that add up",
            policies: vec![all_closed, web_to_db, ops_by_name],
            allows: |from, to, port| {
                to == "probe" || port == 80 && matches!((from, to), ("web", "db") | ("probe", "web"))
            },
        },
    ]
}

/// A policy in the namespace `shop`.
fn policy(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": name, "namespace": "shop" }, "spec": spec,
    })
}

fn listener((namespace, name, node): &(&str, &str, &str)) -> Value {
    let listen = PORTS.map(|port| format!("socat TCP-LISTEN:{port},fork,reuseaddr EXEC:hostname & ")).concat() + "wait";
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "namespace": namespace, "labels": { "app": name } },
        "spec": {
            "nodeName": node,
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "listener",
                "image": images::TOOLS,
                "command": ["sh", "-c", listen],
                "ports": [{ "name": "http", "containerPort": PORTS[0] }],
            }],
        },
    })
}
