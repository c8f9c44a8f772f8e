//! The init container chooses the pod network, against a real API server and under the role that we ship.

use std::{fs, thread};

use meshwork_lab::{Binaries, Host, Lab};
use serde_json::{Value, json};

use crate::server::{ApiServer, WITHOUT_ACCOUNTS};

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/meshwork.yaml");
pub(crate) const ADMISSION_POLICY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/admission-policy.yaml");

#[test]
fn a_new_mesh_adopts_the_pod_cidr_and_an_existing_one_keeps_its_range() {
    let lab = Lab::build("podcidr").unwrap().hosts(1).without_daemons().unwrap();
    let host = lab.host(1);
    let api = install(host);
    let ipv4 = |range: &str| format!(r#"ipam-range = ["{range}"] ip-family = "ipv4""#);
    let reset = |data: Value| {
        let ring = config_map("meshwork-ring", &data);
        api.delete(&ring);
        api.apply(&ring).unwrap();
    };

    // Each object takes precedence over those before it.
    let mut node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "h1" } });
    let mut cases = vec![(node.clone(), "10.208.0.0/12")];
    node["spec"] = json!({ "podCIDRs": ["10.42.1.0/24"] });
    node["metadata"]["labels"] = json!({ "node-role.kubernetes.io/control-plane": "" });
    cases.push((node.clone(), "10.42.0.0/16"));
    let manager = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "kube-controller-manager-h1", "namespace": "kube-system" },
        "spec": { "containers": [{ "name": "manager", "image": "none", "command": ["--cluster-cidr=10.42.0.0/18"] }] },
    });
    node["metadata"]["annotations"] = json!({ "k3s.io/node-args": r#"["server","--cluster-cidr","10.42.0.0/20"]"# });
    let proxy = |cidr: &str| config_map("kube-proxy", &json!({ "config.conf": format!("clusterCIDR: {cidr}") }));
    cases.extend([(manager, "10.42.0.0/18"), (node, "10.42.0.0/20"), (proxy("10.244.0.0/16"), "10.244.0.0/16")]);
    for (object, range) in cases {
        reset(json!({}));
        api.apply(&object).unwrap();
        thread::scope(|scope| {
            for name in ["first", "second"] {
                scope.spawn(move || assert_eq!(prepare(host, name), ipv4(range)));
            }
        });
    }

    let adopted = ipv4("10.244.0.0/16");
    api.apply(&proxy("10.245.0.0/16")).unwrap();
    assert_eq!(prepare(host, "late"), adopted, "the cluster was reconfigured");

    mark_as_used(host, "first");
    reset(json!({}));
    assert_eq!(prepare(host, "first"), adopted, "the ConfigMap was lost");
    assert_eq!(prepare(host, "late"), adopted, "the init container restored it");
    reset(json!({}));
    mesh_cluster(host, "first", r#"elect <<<'{"ring":"01","range":"10.244.0.0/16","seed":"02"}'"#);
    assert_eq!(prepare(host, "late"), adopted, "the election restored it");

    reset(json!({ "entry": r#"{"ring":"01","range":"10.32.0.0/12","seed":"02","holders":[]}"# }));
    assert_eq!(prepare(host, "late"), "", "a new node in a mesh of the earlier release");
    reset(json!({}));
    mark_as_used(host, "upgraded");
    assert_eq!(prepare(host, "upgraded"), "", "a node of the earlier release");

    reset(json!({ "network": r#"{"ranges":[],"family":"ipv4"}"# }));
    assert_eq!([prepare(host, "upgraded"), prepare(host, "late")], ["", ""], "an upgraded node restores both families");

    reset(json!({ "network": "{" }));
    assert_eq!(prepare(host, "first"), adopted, "a damaged record does not stop a member");

    reset(json!({}));
    api.apply(&config_map("meshwork", &json!({ "MESHD_IPAM_RANGE": "10.48.0.0/12" }))).unwrap();
    assert_eq!(prepare(host, "late"), r#"ip-family = "ipv4""#, "an explicit range");

    an_unusual_api_server_port_is_exempt_from_node_encryption(host, &api);
}

fn an_unusual_api_server_port_is_exempt_from_node_encryption(host: &Host, api: &ApiServer) {
    for (port, expected) in [(7443, Some("node-encryption-api-port = 7443")), (6443, None)] {
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": { "name": "kubernetes", "namespace": "default" },
            "addressType": "IPv4", "endpoints": [], "ports": [{ "name": "https", "port": port }],
        });
        api.apply(&slice).unwrap();
        prepare(host, "late");
        let settings = fs::read_to_string(host.directory().join("late/node.toml")).unwrap();
        assert_eq!(settings.lines().find(|line| line.starts_with("node-encryption")), expected);
    }
}

/// Starts an API server with the Service range of k3s, and applies both manifests.
pub(crate) fn install(host: &Host) -> ApiServer {
    let flags = [
        WITHOUT_ACCOUNTS,
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.43.0.0/16",
        "--endpoint-reconciler-type=none",
    ];
    let (token, address) = ("node,system:serviceaccount:kube-system:meshwork,node\n", host.underlay()[0].to_string());
    let api = ApiServer::start_at(host.namespace(), &host.directory(), &address, &flags.map(str::to_owned), token);
    api.kubeconfig_in(&host.directory(), "node");
    let output = crate::policy_input::kubectl(
        host,
        &api,
        &["apply", "--validate=false", "-f", ADMISSION_POLICY, "-f", MANIFEST],
    );
    assert!(output.status.success(), "{output:?}");
    api
}

pub(crate) fn config_map(name: &str, data: &Value) -> Value {
    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name, "namespace": "kube-system" }, "data": data })
}

/// Makes a state directory look as if the daemon had run.
fn mark_as_used(host: &Host, state: &str) {
    fs::create_dir_all(host.directory().join(state)).unwrap();
    fs::write(host.directory().join(state).join("meshwork.redb"), "").unwrap();
}

/// Runs the init container with this state directory, and returns its address settings.
fn prepare(host: &Host, state: &str) -> String {
    mesh_cluster(host, state, &format!("prepare --plugin=/dev/null --plugins={state} --settings={state}/node.toml"));
    let settings = fs::read_to_string(host.directory().join(state).join("node.toml")).unwrap();
    settings.lines().filter(|line| line.starts_with("ip")).collect::<Vec<_>>().join(" ")
}

fn mesh_cluster(host: &Host, state: &str, arguments: &str) {
    let script = format!(r#"cd "$1" && "$0" --kubeconfig="$1/node.config" {arguments} --node=h1 --state-dir={state}"#);
    host.exec(["bash".into(), "-c".into(), script.into(), Binaries::find().unwrap().mesh_cluster, host.directory()])
        .unwrap();
}
