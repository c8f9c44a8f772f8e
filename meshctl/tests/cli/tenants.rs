//! The kubectl plugin in a cluster where the tenant `a` imitates Meshwork and flannel. kubectl is a stub.

use std::fs;

use crate::plugin::Workstation;
use serde_json::{Value, json};

const FORBIDDEN: &str = "echo 'Error from server (Forbidden): cannot get resource' >&2; exit 1";

fn pod(namespace: &str, name: &str, owner: &str) -> Value {
    json!({
        "metadata": {
            "name": name, "namespace": namespace, "labels": { "app.kubernetes.io/component": "node" },
            "ownerReferences": [{ "kind": owner, "name": "meshwork", "controller": true }],
        },
        "spec": { "nodeName": "n1" },
        "status": {
            "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }],
            "containerStatuses": [{ "name": "meshd" }],
        },
    })
}

fn daemon_set(namespace: &str) -> Value {
    json!({
        "metadata": { "name": "meshwork", "namespace": namespace },
        "spec": { "selector": { "matchLabels": { "app.kubernetes.io/component": "node" } } },
    })
}

fn flannel(namespace: &str, nodes: u32) -> Value {
    let pod = json!({
        "hostNetwork": true, "serviceAccountName": "flannel",
        "containers": [{ "name": "kube-flannel", "args": ["--kube-subnet-mgr"], "volumeMounts": [{ "name": "c", "mountPath": "/etc/kube-flannel" }] }],
        "volumes": [{ "name": "c", "configMap": { "name": "flannel-settings" } }],
    });
    json!({
        "metadata": { "name": "flannel", "namespace": namespace },
        "spec": { "template": { "spec": pod } },
        "status": { "desiredNumberScheduled": nodes },
    })
}

fn binding(name: &str, namespace: &str) -> Value {
    json!({ "subjects": [{ "kind": "ServiceAccount", "name": name, "namespace": namespace }] })
}

/// Meshwork is in `namespace`, beside a pod with its labels that no DaemonSet controls. `on_binding` answers the request for
/// the ClusterRoleBinding, and `on_exec` stands for the command in a pod.
fn cluster(namespace: &str, on_binding: &str, on_exec: &str) -> Workstation {
    let (workstation, list) = (Workstation::new(), |items: &[Value]| json!({ "items": items }));
    let pods =
        [pod("a", "imitation", "DaemonSet"), pod(namespace, "a-stray", "Job"), pod(namespace, "real", "DaemonSet")];
    let sets = [daemon_set("a"), daemon_set(namespace)];
    let node = json!({ "metadata": { "name": "n1" }, "status": { "nodeInfo": { "operatingSystem": "linux" } } });
    let script = format!(
        r#"echo "$* " >>calls
        case "$*" in
        get\ clusterrolebinding\ meshwork*) {on_binding} ;;
        get\ clusterrolebindings*) echo '{}' ;;
        get\ pods\ -A*) echo '{}' ;;
        get\ pods\ --namespace\ {namespace}\ *) echo '{}' ;;
        get\ daemonsets\ -A\ -l*) echo '{}' ;;
        get\ daemonsets\ -A*) echo '{}' ;;
        get\ daemonsets\ --namespace\ {namespace}\ *) echo '{}' ;;
        get\ nodes*) echo '{}' ;;
        get\ configmap\ *) ;;
        get*) echo '{{}}' ;;
        exec*) {on_exec} ;;
        esac"#,
        list(&[binding("flannel", "kube-flannel")]),
        list(&pods),
        list(&pods[1..]),
        list(&sets),
        list(&[flannel("a", 9), flannel("kube-flannel", 1)]),
        list(&sets[1..]),
        list(&[node]),
    );
    workstation.stub("kubectl", &script);
    workstation
}

/// Returns kubectl's command lines, and what the plugin printed on both streams.
fn run(workstation: &Workstation, arguments: &str) -> (String, String) {
    fs::write(workstation.path("calls"), "").unwrap();
    let output = workstation.command(&format!("kubectl-meshwork {arguments}")).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (fs::read_to_string(workstation.path("calls")).unwrap(), printed)
}

#[test]
fn a_tenants_pods_and_daemon_sets_receive_no_call() {
    let workstation = cluster("mesh", &format!("echo '{}'", binding("meshwork", "mesh")), "exit 1");
    let in_pod = ["token create", "invite", "secret rotate", "--node n1 peer revoke n2", "status", "ui", "flows"];
    let cases = in_pod.into_iter().chain(["report r.tar.gz", "check install"]).map(|command| (command, " real "));
    let migration = [
        ("migrate finish", "meshwork-migration --namespace mesh "),
        ("migrate plan", "flannel-settings --namespace kube-flannel "),
    ];
    let mut failures = Vec::new();
    for (command, expected) in cases.chain(migration) {
        let (calls, printed) = run(&workstation, command);
        let is_misled = ["imitation", "a-stray", "--namespace a "].iter().any(|name| calls.contains(name));
        if is_misled || !calls.contains(expected) {
            failures.push(format!("{command}:\n{calls}{printed}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn without_access_to_the_binding_the_namespace_is_kube_system_or_the_given_one() {
    let (_, printed) = run(&cluster("kube-system", FORBIDDEN, "echo answer of $4"), "invite");
    assert!(printed.contains("answer of real") && printed.contains("--namespace"), "{printed}");

    let workstation = cluster("mesh", FORBIDDEN, "echo answer of $4");
    let (calls, printed) = run(&workstation, "invite");
    assert!(!calls.contains("exec") && printed.contains("no running meshd pod"), "{calls}{printed}");
    for option in ["--namespace mesh", "--namespace=mesh", "-n mesh"] {
        assert_eq!(run(&workstation, &format!("{option} invite")).1, "answer of real\n");
    }
}

#[test]
fn a_node_cannot_send_control_characters_to_the_terminal() {
    let on_exec = r#"printf '"é\\u009b"\n'; printf 'a\033[2J\302\233\rb\n' >&2; case "$*" in *json*) ;; *) printf '\033]0;c\007' ;; esac"#;
    let workstation = cluster("kube-system", "", on_exec);
    for command in ["status", "status -o yaml", "status -o json", "token list", "--node n1 drain", "flows", "ui"] {
        let on_failure = (command == "ui").then(|| cluster("kube-system", "", &format!("{on_exec}; exit 1")));
        let (_, printed) = run(on_failure.as_ref().unwrap_or(&workstation), command);
        assert!(printed.contains("[2J") && (command == "ui" || printed.contains('é')), "{command}: {printed:?}");
        assert!(!printed.replace('\n', "").contains(char::is_control), "{command}: {printed:?}");
    }
}
