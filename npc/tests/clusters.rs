//! Cross-cluster policy tests. Explanations and compiled rules must agree.

#![allow(clippy::unwrap_used, reason = "a test ends at the first surprise")]

use std::collections::BTreeMap;
use std::net::IpAddr;

use meshwork_api::model::{PeerName, PodIdentity};
use meshwork_api::policy::{KnownLabels, MeshPod, NodePods};
use meshwork_npc::policy::{Direction, Protocol};
use meshwork_npc::{
    Connection, EvaluationMode, LocalNode, MeshNode, PodName, Source, Sources, compile, decide, manifest,
};
use meshwork_wire::PeerId;
use meshwork_wire::labels::LabelKeys;
use serde_json::{Value, json};

/// `shop/db` in cluster `a`, whose policies are evaluated.
const DB: [u8; 4] = [10, 32, 0, 2];
/// Of `shop/web` in cluster `a`.
const OWN_WEB: [u8; 4] = [10, 32, 0, 3];
/// Of `shop/web` in cluster `b`.
const WEB: [u8; 4] = [10, 32, 4, 2];
/// Of `ops/probe` in cluster `b`.
const PROBE: [u8; 4] = [10, 32, 4, 3];

/// A pod reported by the mesh: namespace, name, address and known labels.
type PublishedPod<'a> = (&'a str, &'a str, [u8; 4], KnownLabels);

fn node(id: u8, cluster: &str, pods: &[PublishedPod<'_>]) -> NodePods {
    let pod = |(namespace, name, address, known): &PublishedPod<'_>| MeshPod {
        sandbox: format!("{cluster}-{name}"),
        pod: PodIdentity { namespace: (*namespace).to_owned(), name: (*name).to_owned(), labels: BTreeMap::new() },
        addresses: vec![(*address).into()],
        known: known.clone(),
    };
    NodePods {
        node: PeerName { id: PeerId([id; 16]), nickname: format!("h{id}") },
        cluster: cluster.to_owned(),
        overlay: Vec::new(),
        pods: pods.iter().map(pod).collect(),
        asked: LabelKeys::default(),
    }
}

fn app(value: Option<&str>) -> KnownLabels {
    KnownLabels { pod: [("app".to_owned(), value.map(str::to_owned))].into(), ..KnownLabels::default() }
}

/// Cluster `a` with its pods and their labels, and cluster `b`, of whose labels nothing is known.
fn mesh() -> Sources {
    let mut sources = Sources::default();
    let unknown = KnownLabels::default;
    let here = node(1, "a", &[("shop", "db", DB, unknown()), ("shop", "web", OWN_WEB, unknown())]);
    let here = MeshNode {
        here: Some(LocalNode { cluster: "a".to_owned(), asked: LabelKeys::default() }),
        ..MeshNode::told(&here, "h1")
    };
    sources.put_mesh_nodes([("1".to_owned(), here)]);
    for name in ["db", "web"] {
        put(
            &mut sources,
            json!({
                "apiVersion": "v1", "kind": "Pod", "metadata": { "namespace": "shop", "name": name, "labels": { "app": name } },
            }),
        );
    }
    tell(&mut sources, unknown(), unknown());
    sources
}

/// Publishes the pod labels of cluster `b`.
fn tell(sources: &mut Sources, web: KnownLabels, probe: KnownLabels) {
    let there = node(2, "b", &[("shop", "web", WEB, web), ("ops", "probe", PROBE, probe)]);
    sources.put_mesh_nodes([("2".to_owned(), MeshNode::remote(&there))]);
}

fn put(sources: &mut Sources, object: Value) {
    manifest::read(object).into_iter().for_each(|object| sources.put(Source::Cluster, object.unwrap()));
    sources.ask();
}

/// Allows ingress to `db` in `a` only from these peers.
fn admit(sources: &mut Sources, from: Value) {
    put(
        sources,
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "namespace": "shop", "name": "db" },
            "spec": { "podSelector": { "matchLabels": { "app": "db" } }, "ingress": [{ "from": [from] }] },
        }),
    );
}

/// Adds an Admin rule for all pods on the tested port.
fn rule(sources: &mut Sources, action: &str, from: &Value) {
    put(
        sources,
        json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": { "name": "first" },
            "spec": {
                "tier": "Admin", "priority": 1, "subject": { "namespaces": {} },
                "ingress": [{
                    "action": action, "protocols": [{ "tcp": { "destinationPort": { "number": 80 } } }], "from": [from],
                }],
            },
        }),
    );
}

/// Whether these addresses reach `db`, according to both the policies and the compiled rules.
#[track_caller]
fn reach<const N: usize>(sources: &Sources, from: [[u8; 4]; N]) -> [bool; N] {
    let name = PodName { cluster: None, namespace: "shop".to_owned(), name: "db".to_owned() };
    let ruleset = compile(sources.world(), &[("mw1".to_owned(), name)].into());
    from.map(|from| {
        let service = Some((Protocol::Tcp, 80));
        let connection = Connection { from: IpAddr::from(from), to: IpAddr::from(DB), service };
        let told = decide(sources.world(), &connection, EvaluationMode::InForce);
        assert_eq!(told.allows(), ruleset.allows("mw1", Direction::Ingress, &connection), "{}", told.ingress);
        told.allows()
    })
}

#[test]
fn an_accept_rule_defaults_to_the_local_cluster() {
    let mut sources = mesh();
    assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), [true; 3], "without policies");
    for from in [json!({ "namespaceSelector": {} }), json!({ "podSelector": {} })] {
        admit(&mut sources, from);
        assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), [true, false, false]);
    }
    admit(&mut sources, json!({ "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": "shop" } } }));
    assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), [true, false, false], "a namespace of the same name elsewhere");
    admit(&mut sources, json!({ "podSelector": { "matchLabels": { "app": "web" } } }));
    assert_eq!(reach(&sources, [OWN_WEB, WEB]), [true, false], "a pod of the same name elsewhere");
}

#[test]
fn the_cluster_is_a_label_of_every_namespace() {
    let mut sources = mesh();
    let expression = |operator: &str, values: Value| json!({ "namespaceSelector": { "matchExpressions": [{ "key": "meshwork/cluster", "operator": operator, "values": values }] } });
    for (from, reached) in [
        (json!({ "namespaceSelector": { "matchLabels": { "meshwork/cluster": "b" } } }), [false, true, true]),
        (expression("In", json!(["a"])), [true, false, false]),
        (expression("In", json!(["a", "b"])), [true, true, true]),
        (expression("NotIn", json!(["a"])), [false, true, true]),
        (expression("Exists", json!([])), [true, true, true]),
        (expression("DoesNotExist", json!([])), [false, false, false]),
        (
            json!({ "namespaceSelector": { "matchLabels": { "meshwork/cluster": "b", "kubernetes.io/metadata.name": "ops" } } }),
            [false, false, true],
        ),
    ] {
        admit(&mut sources, from.clone());
        assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), reached, "{from}");
    }
    assert!(sources.ask().is_empty(), "none of this takes anything that is not known anyway");
}

#[test]
fn remote_labels_are_requested_and_fail_closed_until_received() {
    let mut sources = mesh();
    let by_label = |operator: &str| {
        json!({
            "namespaceSelector": { "matchLabels": { "meshwork/cluster": "b" } },
            "podSelector": { "matchExpressions": [{ "key": "app", "operator": operator, "values": ["web"] }] },
        })
    };
    admit(&mut sources, by_label("NotIn"));
    assert_eq!(*sources.ask(), LabelKeys { pods: ["app".to_owned()].into(), ..LabelKeys::default() });
    assert_eq!(reach(&sources, [WEB, PROBE]), [false, false], "either may be a web server");
    assert_eq!(sources.world().doubted(), [("b", 2)].into());
    tell(&mut sources, app(Some("web")), app(None));
    assert_eq!(reach(&sources, [WEB, PROBE]), [false, true]);
    admit(&mut sources, by_label("In"));
    assert_eq!(reach(&sources, [WEB, PROBE]), [true, false]);
    tell(&mut sources, KnownLabels::default(), KnownLabels::default());
    assert_eq!(reach(&sources, [WEB, PROBE]), [true, false], "the latest update wins");
    admit(&mut sources, json!({ "podSelector": {} }));
    assert!(sources.ask().is_empty(), "a label request ends with its policy");
    admit(&mut sources, by_label("In"));
    assert_eq!(reach(&sources, [WEB]), [false], "and what it brought is forgotten");
}

#[test]
fn deny_and_pass_rules_fail_closed_on_possible_matches() {
    for action in ["Deny", "Pass"] {
        let mut sources = mesh();
        let bad = json!({ "pods": {
            "namespaceSelector": { "matchExpressions": [{ "key": "meshwork/cluster", "operator": "Exists" }] },
            "podSelector": { "matchLabels": { "app": "bad" } },
        } });
        rule(&mut sources, action, &bad);
        assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), [true, false, false], "{action}");
        tell(&mut sources, app(Some("bad")), app(None));
        assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), [true, action == "Pass", true], "{action}");
    }
}

#[test]
fn deny_and_pass_rules_default_to_all_clusters() {
    let mut sources = mesh();
    let own = json!({ "namespaces": { "matchLabels": { "meshwork/cluster": "a" } } });
    for (from, reached) in [(json!({ "namespaces": {} }), [false; 3]), (own, [false, true, true])] {
        rule(&mut sources, "Deny", &from);
        assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), reached, "{from}");
    }
    let bad = json!({ "pods": { "namespaceSelector": {}, "podSelector": { "matchLabels": { "app": "bad" } } } });
    rule(&mut sources, "Deny", &bad);
    assert_eq!(*sources.ask(), LabelKeys { pods: ["app".to_owned()].into(), ..LabelKeys::default() });
    assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), [true, false, false], "either may be bad");
    tell(&mut sources, app(Some("bad")), app(None));
    assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), [true, false, true]);

    admit(&mut sources, json!({ "ipBlock": { "cidr": "192.0.2.0/24" } }));
    for (action, reached) in [("Accept", [true, false, false]), ("Deny", [false; 3])] {
        rule(&mut sources, action, &json!({ "namespaces": {} }));
        assert_eq!(reach(&sources, [OWN_WEB, WEB, PROBE]), reached, "{action}");
    }
}

#[test]
fn remote_pods_have_no_named_ports() {
    let mut sources = mesh();
    let to = json!([{ "pods": {
        "namespaceSelector": { "matchLabels": { "meshwork/cluster": "b" } }, "podSelector": {},
    } }]);
    let name = PodName { cluster: None, namespace: "shop".to_owned(), name: "db".to_owned() };
    for action in ["Accept", "Deny"] {
        put(
            &mut sources,
            json!({
                "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": { "name": "named" },
                "spec": {
                    "tier": "Admin", "priority": 1, "subject": { "namespaces": {} },
                    "egress": [{ "action": action, "protocols": [{ "destinationNamedPort": "http" }], "to": to }],
                },
            }),
        );
        let connection =
            Connection { from: IpAddr::from(DB), to: IpAddr::from(WEB), service: Some((Protocol::Tcp, 80)) };
        let told = decide(sources.world(), &connection, EvaluationMode::InForce);
        let ruleset = compile(sources.world(), &[("mw1".to_owned(), name.clone())].into());
        assert_eq!(told.allows(), ruleset.allows("mw1", Direction::Egress, &connection), "{action}: {}", told.egress);
        assert_eq!(told.allows(), action == "Accept", "any of its ports may be called so: {}", told.egress);
        assert!(told.ingress.to_string().contains("cluster b"), "{}", told.ingress);
    }
}
