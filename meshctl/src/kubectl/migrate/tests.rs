//! The DaemonSets here follow the structure of the upstream manifests and charts.

use ipnet::IpNet;
use meshwork_migration::{Kind, OldNetwork, detect};
use serde_json::{Value, json};

use super::plan::{Plan, Snapshot};
use super::policies::{blocks_moved_pods, check_exceptions};
use super::progress::{Network, NodeProgress, has_local_data, pending};

const SECRET: &str = "hunter2";

fn daemon_set(namespace: &str, name: &str, containers: Value) -> Value {
    let volumes = json!([{ "name": "cfg", "configMap": { "name": "kube-flannel-cfg" } }]);
    let pod = json!({ "hostNetwork": true, "containers": containers, "volumes": volumes });
    json!({ "metadata": { "namespace": namespace, "name": name }, "spec": { "template": { "spec": pod } } })
}

fn weave(env: Value, args: Value) -> Value {
    let router = json!({ "name": "weave", "image": "rajchaudhuri/weave-kube:2.9.0", "env": env, "args": args });
    daemon_set("kube-system", "weave-net", json!([router, { "name": "weave-npc" }]))
}

fn flannel(name: &str, command: Value) -> Value {
    let mounts = json!([{ "name": "cfg", "mountPath": "/etc/kube-flannel/" }]);
    daemon_set("kube-flannel", name, json!([{ "name": "kube-flannel", "command": command, "volumeMounts": mounts }]))
}

fn variables(pairs: &[(&str, &str)]) -> Value {
    pairs.iter().map(|(name, value)| json!({ "name": name, "value": value })).collect()
}

/// Every ConfigMap has this `data`.
fn read(sets: &[Value], data: &Value) -> Result<OldNetwork, String> {
    detect(sets, &|_, _| Ok(json!({ "data": data }))).map_err(|error| format!("{error:#}"))
}

fn plan(set: Value, data: &Value) -> Plan {
    let plan = Plan::new(read(&[set], data).unwrap(), &Snapshot::default(), &[]).unwrap();
    assert!(!plan.table().contains(SECRET) && !json!(plan).to_string().contains(SECRET), "{}", plan.table());
    plan
}

fn note<'a>(plan: &'a Plan, old: &str) -> &'a str {
    &plan.old.settings.iter().find(|setting| setting.old == old).unwrap_or_else(|| panic!("{}", plan.table())).note
}

#[test]
fn a_default_weave_needs_another_range_and_other_ports() {
    let plan = plan(weave(variables(&[("INIT_CONTAINER", "true"), ("WEAVE_PASSWORD", "")]), json!([])), &json!({}));
    let settings = json!({
        "MESHD_IPAM_RANGE": "10.208.0.0/12",
        "MESHD_IP_FAMILY": "ipv4",
        "MESHD_MIGRATE_FROM": "10.32.0.0/12",
        "MESHD_LISTEN": "0.0.0.0:6785",
        "MESHD_VXLAN_PORT": "6786",
    });
    let metrics = json!({ "exposed": true, "policyPort": 6787, "daemonPort": 6788 });
    assert_eq!(plan.values, json!({ "settings": settings, "metrics": metrics, "policy": { "nodeEgress": "open" } }));
    for statement in ["not encrypted by Meshwork", "which does not encrypt", "NetworkPolicy stays enforced"] {
        assert!(plan.table().contains(statement), "{statement}");
    }
}

#[test]
fn weave_settings_are_translated_or_named() {
    let mut env = variables(&[
        ("SUBNETS", "192.0.2.0/24,198.51.100.0/24"),
        ("WEAVE_MTU", "8912"),
        ("NO_MASQ_LOCAL", "1"),
        ("EXPECT_NPC", "0"),
        ("MY_KEY", SECRET),
        ("EXTRA_ARGS", "--trusted-subnets $(SUBNETS)  -log-level=warning --mtu=1300 --pkt-debug"),
    ]);
    env.as_array_mut().unwrap().extend([
        json!({ "name": "WEAVE_PASSWORD", "valueFrom": { "secretKeyRef": { "name": "weave-passwd", "key": "k" } } }),
        json!({ "name": "IPALLOC_RANGE", "valueFrom": { "configMapKeyRef": { "name": "net", "key": "range" } } }),
    ]);
    let plan = plan(weave(env, json!([])), &json!({ "range": "100.96.0.1/11\n" }));
    for (name, value) in [
        ("MESHD_MIGRATE_FROM", "100.96.0.0/11"),
        ("MESHD_MTU", "8912"),
        ("MESHD_ENCRYPTION", "trusted"),
        ("MESHD_TRUSTED_SUBNET", "192.0.2.0/24,198.51.100.0/24"),
        ("MESHD_LOG", "warn"),
    ] {
        assert_eq!(plan.values["settings"][name], value);
    }
    assert_eq!(plan.values["policy"]["enabled"], false);
    assert!(note(&plan, "WEAVE_PASSWORD in Secret weave-passwd").contains("new secret"));
    assert_eq!([note(&plan, "--pkt-debug"), note(&plan, "MY_KEY")], ["no equivalent"; 2]);
    assert_eq!(note(&plan, "NO_MASQ_LOCAL=1"), "always on");
}

#[test]
fn a_password_is_never_shown_and_trust_needs_one() {
    let dashed = format!("-{SECRET}");
    for (env, args) in [
        (variables(&[("WEAVE_PASSWORD", SECRET)]), json!([])),
        (variables(&[("EXTRA_ARGS", &format!("--password={SECRET}"))]), json!([])),
        (variables(&[("WEAVE_PASSWORD", SECRET)]), json!(["--conn-limit=$(WEAVE_PASSWORD)"])),
        (json!([]), json!(["--password", dashed])),
    ] {
        assert!(plan(weave(env, args), &json!({})).old.encrypted);
    }
    let open = plan(weave(json!([]), json!(["--trusted-subnets=192.0.2.0/24"])), &json!({}));
    assert!(open.values["settings"].get("MESHD_ENCRYPTION").is_none());
}

#[test]
fn flannel_is_read_from_its_config_map() {
    let config = json!({
        "network": "10.244.0.0/16",
        "EnableIPv6": true,
        "IPv6Network": "fd00:10:244::/56",
        "Backend": { "Type": "wireguard", "PSK": SECRET, "MTU": 9000 },
    });
    let cni = json!({ "name": "pods", "plugins": [{ "delegate": { "bridge": "br7" } }, { "type": "tuning" }] });
    let data = json!({ "net-conf.json": config.to_string(), "cni-conf.json": cni.to_string() });
    let command = json!(["/bin/sh", "-c", "exec /opt/bin/flanneld --kube-subnet-mgr --iface eth1"]);
    let plan = plan(flannel("kube-flannel-ds", command), &data);
    let settings = json!({
        "MESHD_IPAM_RANGE": "10.32.0.0/12,fd4d:6573:6877::/48",
        "MESHD_IP_FAMILY": "dual",
        "MESHD_MIGRATE_FROM": "10.244.0.0/16,fd00:10:244::/56",
        "MESHD_MTU": "8900",
    });
    assert_eq!(plan.values, json!({ "settings": settings }));
    assert_eq!((plan.old.network.as_str(), plan.old.bridge.as_str(), plan.old.encrypted), ("pods", "br7", true));
    for old in ["--iface", "no --ip-masq", "chained CNI plugin tuning"] {
        assert!(note(&plan, old).starts_with("no equivalent"), "{old}");
    }
    assert!(plan.table().contains("flannel does not enforce NetworkPolicy"));
}

#[test]
fn unsupported_installations_are_explained() {
    let data = json!({ "net-conf.json": r#"{"Network":"10.244.0.0/16"}"# });
    let usual = |name| flannel(name, json!(["/opt/bin/flanneld", "--kube-subnet-mgr"]));
    let old = read(&[usual("ds-amd64"), usual("ds-arm64"), daemon_set("a", "proxy", json!([{}]))], &data).unwrap();
    assert_eq!((old.kind, old.daemon_sets.len()), (Kind::Flannel, 2));
    let hidden = json!([{ "name": "IPALLOC_RANGE", "valueFrom": { "secretKeyRef": { "name": "s" } } }]);
    for (sets, reason) in [
        (vec![], "no Weave Net or flannel"),
        (vec![usual("ds"), weave(json!([]), json!([]))], "two pod networks"),
        (vec![flannel("ds", json!(["flanneld"]))], "etcd"),
        (vec![daemon_set("a", "canal", json!([{ "name": "calico-node" }, { "name": "kube-flannel" }]))], "Canal"),
        (vec![weave(variables(&[("IPALLOC_RANGE", "10.32/12")]), json!([]))], "not a CIDR"),
        (vec![weave(hidden, json!([]))], "literal value"),
    ] {
        let error = read(&sets, &data).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    assert!(read(&[usual("ds")], &json!({})).unwrap_err().contains("missing or not JSON"));
}

#[test]
fn the_new_range_avoids_everything_in_use() {
    let with_node = |address: &str, requested: &[&str]| {
        let mut cluster = Snapshot::default();
        cluster.nodes.push(json!({ "status": { "addresses": [{ "address": address }] } }));
        cluster.networks.add_node(&cluster.nodes[0]);
        cluster.networks.add_service_range("10.96.0.0/12");
        let requested: Vec<IpNet> = requested.iter().map(|range| range.parse().unwrap()).collect();
        let plan = Plan::new(read(&[weave(json!([]), json!([]))], &json!({})).unwrap(), &cluster, &requested);
        plan.map_or_else(|error| error.to_string(), |plan| plan.new_ranges[0].to_string())
    };
    assert_eq!(with_node("10.210.0.1", &[]), "172.24.0.0/14");
    assert_eq!(with_node("192.0.2.1", &["10.48.0.1/12"]), "10.48.0.0/12");
    for (requested, reason) in
        [("10.40.0.0/16", "10.32.0.0/12"), ("10.100.0.0/16", "10.96.0.0/12"), ("10.1.0.0/30", "prefix length")]
    {
        assert!(with_node("192.0.2.1", &[requested]).contains(reason), "{requested}");
    }
    assert!(with_node("10.33.0.1", &[]).contains("contains the node address"));
}

#[test]
fn the_plan_names_the_policies_that_weave_does_not_enforce_as_written() {
    let policy = |name: &str, port: Value| json!({ "metadata": { "namespace": "a", "name": name }, "spec": { "ingress": [{ "ports": [port] }] } });
    let policies = vec![
        policy("named", json!({ "port": "http" })),
        policy("range", json!({ "port": 80, "endPort": 90 })),
        policy("plain", json!({ "port": 80, "endPort": 80 })),
    ];
    let (old, cluster) =
        (read(&[weave(json!([]), json!([]))], &json!({})).unwrap(), Snapshot { policies, ..Snapshot::default() });
    let table = Plan::new(old, &cluster, &[]).unwrap().table();
    assert_eq!(
        ["a/named has a named port", "a/range has a port range", "a/plain"].map(|note| table.contains(note)),
        [true, true, false]
    );
}

#[test]
fn the_plan_names_what_needs_attention() {
    let policy = |name: &str, block: Value| json!({ "metadata": { "namespace": "a", "name": name }, "spec": { "egress": [{ "to": [{ "ipBlock": block }] }] } });
    let cluster = Snapshot {
        policies: vec![
            policy("pods", json!({ "cidr": "10.32.0.0/12" })),
            policy("all", json!({ "cidr": "0.0.0.0/0" })),
            policy("outside", json!({ "cidr": "0.0.0.0/0", "except": ["10.32.0.0/12"] })),
        ],
        pods: vec![json!({ "metadata": { "namespace": "a", "name": "bare" }, "status": { "podIP": "10.32.0.5" } })],
        ..Snapshot::default()
    };
    let table = Plan::new(read(&[weave(json!([]), json!([]))], &json!({})).unwrap(), &cluster, &[]).unwrap().table();
    assert_eq!(
        ["a/pods", "a/all", "a/outside", "not recreated: a/bare"].map(|name| table.contains(name)),
        [true, false, true, true]
    );
}

#[test]
fn an_interrupted_node_is_resumed_first_and_keeps_its_cordon() {
    let node = |name: &str, labels: Value| json!({ "metadata": { "name": name, "labels": labels }, "spec": {} });
    let migrated = json!({ "meshwork/migrated": "true" });
    let mut nodes = [
        node("a", json!({ "node-role.kubernetes.io/control-plane": "" })),
        node("b", json!({})),
        node("c", migrated.clone()),
        node("d", migrated.clone()),
        node("e", migrated),
    ];
    for was_cordoned in [false, true] {
        nodes[4]["metadata"]["annotations"] = json!({});
        nodes[4]["spec"]["unschedulable"] = was_cordoned.into();
        let begun = NodeProgress::of(&nodes[4]).begin();
        (nodes[4]["metadata"]["annotations"], nodes[4]["spec"]) =
            (begun["metadata"]["annotations"].clone(), begun["spec"].clone());
        assert_eq!(NodeProgress::of(&nodes[4]).end()["spec"]["unschedulable"], was_cordoned);
    }
    let pod = |node: &str, phase: &str| json!({ "spec": { "nodeName": node }, "status": { "podIP": "10.32.0.5", "phase": phase } });
    let all =
        NodeProgress::all(&nodes, &[pod("c", "Succeeded"), pod("d", "Running")], &["10.32.0.0/12".parse().unwrap()]);
    assert_eq!(pending(&all, &[], Network::Meshwork).unwrap(), ["e", "b", "d", "a"]);
    assert_eq!(pending(&all, &[], Network::Old).unwrap(), ["e", "c", "d"]);
    assert_eq!(pending(&all, &["b".to_owned(), "c".to_owned()], Network::Meshwork).unwrap(), ["b"]);
    assert!(pending(&all, &["f".to_owned()], Network::Old).is_err());
}

#[test]
fn ip_blocks_are_judged_rule_by_rule() {
    let [old, new] = ["10.244.0.0/16", "10.32.0.0/12"].map(|range| [range.parse::<IpNet>().unwrap()]);
    let block = |cidr: &str, except: &[&str]| json!({ "ipBlock": { "cidr": cidr, "except": except } });
    let (pods, all) = (block("10.244.0.0/16", &[]), block("0.0.0.0/0", &[]));
    let (stale, updated) = (block("0.0.0.0/0", &["10.244.0.0/16"]), block("0.0.0.0/0", &["10.0.0.0/8"]));
    for (rules, is_blocked, is_refused) in [
        (json!([{ "to": [pods] }, { "to": [all] }]), true, false),
        (json!([{ "to": [pods, block("10.32.0.0/12", &[])] }]), false, false),
        (json!([{ "to": [stale] }, { "to": [updated] }]), false, true),
        (json!([{ "to": [updated] }]), false, false),
        (json!([{ "to": [block("0.0.0.0/0", &["10.32.0.0/12"])] }]), true, false),
    ] {
        let policies = [json!({ "spec": { "egress": rules } })];
        assert_eq!(blocks_moved_pods(&policies[0], &old, &new), is_blocked, "{rules}");
        assert_eq!(check_exceptions(&policies, &old, &new).is_err(), is_refused, "{rules}");
    }
}

#[test]
fn other_daemon_sets_are_kept_and_windows_nodes_are_refused() {
    let mut linux = flannel("linux", json!(["/opt/bin/flanneld", "--kube-subnet-mgr"]));
    linux["status"] = json!({ "desiredNumberScheduled": 3 });
    let mut windows = flannel("windows", json!(["powershell"]));
    windows["spec"]["template"]["spec"]["volumes"][0]["configMap"]["name"] = "kube-flannel-windows-cfg".into();
    let monitor = daemon_set("kube-flannel", "monitor", json!([{ "command": ["sh", "-c", "pgrep flanneld"] }]));
    let old = read(&[linux, windows, monitor], &json!({ "net-conf.json": r#"{"Network":"10.244.0.0/16"}"# })).unwrap();
    assert_eq!(json!(old.daemon_sets), json!([{ "namespace": "kube-flannel", "name": "linux" }]));
    let nodes = vec![json!({ "status": { "nodeInfo": { "operatingSystem": "windows" } } })];
    let error = Plan::new(old, &Snapshot { nodes, ..Snapshot::default() }, &[]).unwrap_err();
    assert!(error.to_string().contains("runs Windows"), "{error}");
}

#[test]
fn an_empty_dir_needs_consent_except_in_a_daemon_set() {
    let needs_consent = |kind: &str, volume: Value| {
        let owners = json!([{ "kind": kind, "controller": true }]);
        has_local_data(&json!({ "metadata": { "ownerReferences": owners }, "spec": { "volumes": [volume] } }))
    };
    assert!(needs_consent("ReplicaSet", json!({ "emptyDir": {} })));
    assert!(!needs_consent("ReplicaSet", json!({ "secret": {} })));
    assert!(!needs_consent("DaemonSet", json!({ "emptyDir": {} })));
}
