//! The admission policy on a real API server, with a token that is bound to a pod as the kubelet's are.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use meshwork_api::model::StatusReport;
use meshwork_lab::{Binaries, Host, Lab, Running};
use serde_json::{Value, json};

use super::DEPLOY;
use crate::pod_network::{ADMISSION_POLICY, install};
use crate::policy_input::kubectl;
use crate::server::{ApiServer, WITHOUT_ACCOUNTS};
use crate::support::wait_until;
use crate::tools;

const POLICY_KINDS: &str = "validatingadmissionpolicies,validatingadmissionpolicybindings";
const SECRET: &str = "secret/meshwork";

struct Cluster<'a> {
    host: &'a Host,
    api: ApiServer,
}

impl Cluster<'_> {
    /// Runs kubectl as the administrator, unless the words have a token.
    fn try_run(&self, words: &[&str]) -> Result<String, String> {
        let output = kubectl(self.host, &self.api, &[&["--namespace=kube-system"], words].concat());
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    #[track_caller]
    fn run(&self, words: &[&str]) -> String {
        self.try_run(words).unwrap()
    }

    fn helm(&self, words: &[&str]) {
        let (helm, config) = (tools::bin("kubernetes").join("helm"), self.api.kubeconfig());
        let start = [helm.to_str().unwrap(), "--namespace=kube-system", "--kubeconfig", config.to_str().unwrap()];
        self.host.exec(start.iter().chain(words)).unwrap();
    }

    fn count(&self, kinds: &str) -> usize {
        self.run(&["get", kinds, "--output=name"]).lines().count()
    }

    /// Whether the policy would admit this patch by a node. Any other failure is a mistake in the test.
    #[track_caller]
    fn admits(&self, token: &str, object: &str, patch: &Value) -> bool {
        let (token, patch) = (format!("--token={token}"), patch.to_string());
        let mut words = vec!["patch", object, "--dry-run=server", &token, "--patch", &patch];
        words.extend(object.starts_with("node/").then_some("--subresource=status"));
        let refusal = self.try_run(&words).err();
        assert!(refusal.as_ref().is_none_or(|text| text.contains("a Meshwork node may")), "{patch}: {refusal:?}");
        refusal.is_none()
    }

    fn patch_secret(&self, patch: &Value) {
        self.run(&["patch", SECRET, "--patch", &patch.to_string()]);
    }
}

fn condition(kind: &str) -> Value {
    json!({ "status": { "conditions": [{ "type": kind, "status": "False", "reason": "Test" }] } })
}

fn key(name: &str, value: &str) -> Value {
    json!({ "stringData": { name: value } })
}

/// Patches that the roles allow and that the product never makes.
fn forbidden() -> Vec<(&'static str, Value)> {
    let (label, hex) = (json!({ "metadata": { "labels": { "planted": "yes" } } }), "b6".repeat(32));
    let owner = json!([{ "apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "1" }]);
    vec![
        ("node/h2", condition("NetworkUnavailable")),
        ("node/h1", condition("Ready")),
        ("node/h1", label.clone()),
        ("node/h1", json!({ "metadata": { "labels": { "meshwork/full-node": "another-uid" } } })),
        ("node/h1", json!({ "metadata": { "annotations": { "planted": "yes" } } })),
        ("node/h1", json!({ "status": { "addresses": [{ "type": "InternalIP", "address": "192.0.2.9" }] } })),
        ("node/h1", json!({ "status": { "capacity": null, "allocatable": null } })),
        (SECRET, key("join-settings", "{}")),
        (SECRET, key("join-claim", "[]")),
        (SECRET, key("join", "meshwork+token+planted")),
        (SECRET, key("accepted", &hex)),
        (SECRET, key("cluster-secrets", &json!([{ "cluster": "planted", "secret": hex }]).to_string())),
        (SECRET, key("other", "")),
        (SECRET, json!({ "data": { "secret": null } })),
        (SECRET, json!({ "immutable": true })),
        (SECRET, json!({ "metadata": { "ownerReferences": owner } })),
        ("configmap/meshwork-ring", json!({ "data": { "other": "" } })),
        ("configmap/meshwork-ring", json!({ "data": { "network": null } })),
        ("configmap/meshwork-addresses", label),
        ("configmap/meshwork-addresses", json!({ "binaryData": { "other": "AA==" } })),
    ]
}

#[test]
fn a_node_writes_only_its_own_condition_and_the_keys_that_it_maintains() {
    let lab = Lab::build("admission").unwrap().hosts(1).up().unwrap();
    let cluster = Cluster { host: lab.host(1), api: install(lab.host(1)) };
    let token = token_of_a_pod_on_h1(&cluster);
    // kubectl reads what it patches, and a patch is shorter than the update that the roles allow. Admission sees no difference.
    cluster.run(&[
        "create",
        "clusterrole",
        "kubectl",
        "--verb=get,patch",
        "--resource=nodes/status,secrets,configmaps",
    ]);
    cluster.run(&[
        "create",
        "clusterrolebinding",
        "kubectl",
        "--clusterrole=kubectl",
        "--serviceaccount=kube-system:meshwork",
    ]);
    wait_until("the role", || cluster.try_run(&["get", "node/h1", "--subresource=status", "--token", &token]).is_ok());
    wait_until("the policy to apply", || !cluster.admits(&token, "node/h2", &condition("NetworkUnavailable")));
    the_products_writes_pass(&cluster, &token);
    for (object, patch) in forbidden() {
        assert!(!cluster.admits(&token, object, &patch), "{object}: {patch}");
    }
    assert!(cluster.admits(&token, "node/h1", &condition("NetworkUnavailable")));
    assert!(cluster.admits(&token, "configmap/meshwork-addresses", &json!({ "data": { "shop.db-0": "" } })));
    let manifest = format!("{DEPLOY}/meshwork.yaml");
    only_the_opaque_secret_can_be_created(&cluster, &token);

    cluster.run(&["delete", "validatingadmissionpolicybinding/meshwork"]);
    for (object, patch) in forbidden() {
        wait_until("the roles alone to allow the patch", || cluster.admits(&token, object, &patch));
    }
    let sidecar = start_sidecar(&cluster);
    wait_until("a warning of the missing binding", || warns(cluster.host));
    cluster.run(&["apply", "--validate=false", "-f", ADMISSION_POLICY]);
    wait_until("the warning to end", || !warns(cluster.host));
    drop(sidecar);
    wait_until("the policy to apply again", || !cluster.admits(&token, SECRET, &key("other", "")));
    the_settings_are_written_once_for_a_token(&cluster, &token);

    cluster.run(&["delete", "-f", &manifest, "-f", ADMISSION_POLICY]);
    assert_eq!(cluster.count(POLICY_KINDS), 0);
    cluster.helm(&["install", "meshwork", &format!("{DEPLOY}/chart")]);
    assert_eq!(cluster.count(POLICY_KINDS), 2);
    let role = || cluster.run(&["get", "clusterrole/meshwork", "--output=json"]);
    assert!(role().contains("validatingadmissionpolicies"));
    cluster.helm(&["upgrade", "meshwork", &format!("{DEPLOY}/chart"), "--set=admissionPolicy=false"]);
    assert_eq!(cluster.count(POLICY_KINDS), 0);
    assert!(!role().contains("validatingadmissionpolicies"), "the nodes do not look for it");
    cluster.helm(&["rollback", "meshwork"]);
    assert_eq!(cluster.count(POLICY_KINDS), 2);
    cluster.helm(&["uninstall", "meshwork"]);
    assert_eq!(cluster.count(POLICY_KINDS), 0);
}

fn only_the_opaque_secret_can_be_created(cluster: &Cluster<'_>, token: &str) {
    let data = cluster.run(&["get", SECRET, "--output=jsonpath={.data}"]);
    cluster.run(&["delete", SECRET]);
    let create = |name: &str, kind: &str, annotations: Value| {
        let (metadata, file) =
            (json!({ "name": name, "annotations": annotations }), cluster.host.directory().join("secret.json"));
        let data: Value = serde_json::from_str(&data).unwrap();
        let object = json!({ "apiVersion": "v1", "kind": "Secret", "type": kind, "metadata": metadata, "data": data });
        fs::write(&file, object.to_string()).unwrap();
        cluster.try_run(&["apply", "--server-side", "--validate=false", "--token", token, "-f", file.to_str().unwrap()])
    };
    let account = json!({ "kubernetes.io/service-account.name": "default" });
    for (name, kind, annotations, refusal) in [
        ("bootstrap-token-abcdef", "Opaque", json!({}), "forbidden"),
        ("meshwork", "kubernetes.io/service-account-token", account, "a Meshwork node may"),
        ("meshwork", "example.com/other", json!({}), "only an opaque Secret"),
        ("meshwork", "Opaque", json!({ "example.com/replicate": "true" }), "may not change labels"),
    ] {
        let error = create(name, kind, annotations).unwrap_err();
        assert!(error.contains(refusal), "{error}");
    }
    create("meshwork", "Opaque", json!({ "helm.sh/resource-policy": "keep" })).unwrap();
}

fn token_of_a_pod_on_h1(cluster: &Cluster<'_>) -> String {
    for name in ["h1", "h2"] {
        let status = json!({ "capacity": { "pods": "110" }, "conditions": [{ "type": "Ready", "status": "True" }] });
        let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": name }, "status": status });
        cluster.api.apply(&node).unwrap();
    }
    let spec =
        json!({ "nodeName": "h1", "serviceAccountName": "meshwork", "containers": [{ "name": "a", "image": "none" }] });
    let metadata = json!({ "name": "own", "namespace": "kube-system" });
    cluster.api.apply(&json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec })).unwrap();
    cluster
        .run(&["create", "token", "meshwork", "--bound-object-kind=Pod", "--bound-object-name=own"])
        .trim()
        .to_owned()
}

/// The tests of tokens, rotation and kept addresses also run under the policy.
fn the_products_writes_pass(cluster: &Cluster<'_>, token: &str) {
    let (host, file) = (cluster.host, cluster.host.directory().join("node.config"));
    let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    config["users"][0]["user"]["token"] = token.into();
    fs::write(&file, config.to_string()).unwrap();
    let line = |words| mesh_cluster(host, words);
    host.exec(line("prepare --plugin=/dev/null --plugins=own --settings=own/node.toml --state-dir=own")).unwrap();
    host.exec(line(r#"elect --state-dir=own <<<'{"ring":"01","range":"10.208.0.0/12","seed":"02"}'"#)).unwrap();
    let _sidecar = start_sidecar(cluster);
    assert_no_warning(host);
}

fn mesh_cluster(host: &Host, words: &str) -> [PathBuf; 5] {
    let script = format!(r#"cd "$1" && exec "$0" --kubeconfig="$1/node.config" {words} --node=h1"#);
    ["bash".into(), "-c".into(), script.into(), Binaries::find().unwrap().mesh_cluster, host.directory()]
}

/// Returns once a sidecar has written the condition, which needs a ready daemon.
fn start_sidecar(cluster: &Cluster<'_>) -> Running {
    let host = cluster.host;
    let follow = mesh_cluster(host, r#"follow --socket="$1/meshd.sock" --plugins=own --networks=own"#);
    let sidecar = host.namespace().spawn(follow, &host.directory().join("sidecar.log")).unwrap();
    wait_until("the sidecar's condition", || cluster.run(&["get", "node/h1", "--output=json"]).contains("MeshworkIs"));
    sidecar
}

/// Waits for two of the sidecar's reports, because the first can precede its check.
fn assert_no_warning(host: &Host) {
    thread::sleep(Duration::from_secs(5));
    assert!(!warns(host));
}

fn warns(host: &Host) -> bool {
    host.get::<StatusReport>("/v1/status").unwrap().warnings.iter().any(|line| line.contains("admission-policy.yaml"))
}

fn the_settings_are_written_once_for_a_token(cluster: &Cluster<'_>, token: &str) {
    let admits = |patch: Value| cluster.admits(token, SECRET, &patch);
    cluster.patch_secret(&key("join", &format!("meshwork+{}+192.0.2.1", "a5".repeat(32))));
    assert!(!admits(key("join-settings", "{}")), "an invitation has no settings");
    for prefix in ["", " ", "\r\n", "\u{feff}"] {
        cluster.patch_secret(&key("join", &format!("{prefix}meshwork+token+abc")));
        for name in ["join-claim", "join-settings", "cluster-secrets"] {
            assert!(admits(key(name, "[]")), "{name} after {prefix:?}");
        }
    }
    cluster
        .patch_secret(&json!({ "stringData": { "join-settings": "{}", "cluster-secrets": "[]", "accepted": "a5" } }));
    assert!(!admits(key("join-settings", "invalid")) && !admits(json!({ "data": { "join-settings": null } })));
    assert!(!admits(key("cluster-secrets", "[{}]")));
    assert!(admits(key("join", "")) && admits(key("accepted", "")));
    cluster.patch_secret(&json!({ "stringData": { "join": "", "accepted": "" } }));
    assert!(admits(key("secret", "c7")) && !admits(key("accepted", "c7")), "empty values count as absent");
}

#[test]
fn a_cluster_without_admission_policies_can_install() {
    let lab = Lab::build("noadmission").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let group = "admissionregistration.k8s.io/v1";
    let flags = [
        format!("{WITHOUT_ACCOUNTS},ValidatingAdmissionPolicy"),
        "--authorization-mode=RBAC".to_owned(),
        format!(
            "--runtime-config={group}/validatingadmissionpolicies=false,{group}/validatingadmissionpolicybindings=false"
        ),
    ];
    let address = host.underlay()[0].to_string();
    let tokens = "node,system:serviceaccount:kube-system:meshwork,node\n";
    let api = ApiServer::start_at(host.namespace(), &host.directory(), &address, &flags, tokens);
    let cluster = Cluster { host, api };
    assert!(cluster.try_run(&["get", POLICY_KINDS]).is_err());

    let manifest = format!("{DEPLOY}/meshwork.yaml");
    cluster.run(&["apply", "--validate=false", "-f", &manifest]);
    assert_eq!(cluster.count("daemonsets"), 2);
    let errors = cluster.try_run(&["apply", "--validate=false", "-f", ADMISSION_POLICY]).unwrap_err();
    assert_eq!(errors.matches("no matches for kind").count(), 2, "{errors}");
    cluster.api.kubeconfig_in(&host.directory(), "node");
    cluster.api.apply(&json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "h1" } })).unwrap();
    let sidecar = start_sidecar(&cluster);
    wait_until("a warning of the role that came without the policy", || warns(host));
    cluster.run(&["delete", "rolebinding/meshwork-restore"]);
    wait_until("the warning to end", || !warns(host));
    drop(sidecar);
    cluster.run(&["delete", "-f", &manifest]);
    assert_eq!(cluster.count("daemonsets"), 0);

    cluster.helm(&["install", "meshwork", &format!("{DEPLOY}/chart")]);
    assert_eq!(cluster.count("daemonsets"), 2);
}
