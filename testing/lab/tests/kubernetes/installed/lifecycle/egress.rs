//! Egress policy for a pod's own node, whose DNS server answers in place of CoreDNS.

use meshwork_lab::{Lab, Progress, eventually};
use serde_json::{Value, json};

use super::{Cluster, TIMEOUT, run, start_pod};

const EVERYTHING: &str = "kubelet api node-dns cluster-dns";

pub(super) fn is_restricted_on_a_new_installation(cluster: &Cluster<'_>, lab: &Lab) {
    // The API server runs on h1.
    start_pod(cluster, "sandbox", "h1", &json!({}));
    run(cluster, "kubectl label pod sandbox app=sandbox");
    let node = lab.host(1).underlay()[0];
    let targets = [&format!("{node}:10250"), "$KUBERNETES_SERVICE_HOST:443", "169.254.67.53:53", "10.96.0.10:53"];
    let probe = |(name, to)| format!("socat -u /dev/null TCP:{to},connect-timeout=1 2>/dev/null && echo {name}; ");
    let script = EVERYTHING.split(' ').zip(targets).map(probe).collect::<String>() + "true";
    let expect = |expected: &str| {
        let reached = eventually(TIMEOUT, "what the policy allows", || {
            let found = Vec::from_iter(cluster.exec("sandbox", &["sh", "-c", &script]).split_whitespace()).join(" ");
            Ok(if found == expected { Progress::Done(()) } else { Progress::Missing(found) })
        });
        reached.unwrap_or_else(|error| panic!("expected `{expected}`: {error}"));
    };
    let allow = |egress: Value| {
        let spec = json!({ "podSelector": { "matchLabels": { "app": "sandbox" } }, "policyTypes": ["Egress"], "egress": egress });
        let metadata = json!({ "name": "sandbox" });
        cluster.apply(
            &json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec }),
        );
    };
    expect(EVERYTHING);
    allow(json!([]));
    expect("");
    let dns = json!({ "namespaceSelector": {}, "podSelector": { "matchLabels": { "k8s-app": "kube-dns" } } });
    allow(json!([{ "to": [dns], "ports": [{ "port": 53 }] }]));
    expect("node-dns cluster-dns");
    allow(json!([{ "to": [{ "ipBlock": { "cidr": format!("{node}/32") } }], "ports": [{ "port": 6443 }] }]));
    expect("api");
    let explained =
        run(cluster, &format!("kubectl meshwork --node h1 policy explain default/sandbox {node} 10250 || true"));
    assert!(explained.contains("isolated by default/sandbox"), "{explained}");

    run(cluster, "helm upgrade meshwork deploy/chart -n mesh --reuse-values --set policy.nodeEgress=open");
    expect(EVERYTHING);
    run(cluster, "kubectl delete networkpolicy/sandbox pod/sandbox");
}
