//! Policies select pods of another cluster by label. Labels are published only while a policy needs them.

use meshwork_api::model::StatusReport;
use meshwork_api::policy::{NodeLabels, SharedLabels};
use meshwork_lab::{Host, Lab, Namespace, Progress, eventually};

use super::manifests::Manifests;
use super::{DEADLINE, connect, enforces, listen};

/// A policy that lets only these peers reach `db`.
fn db_from(peer: &str) -> String {
    format!(
        "
kind: NetworkPolicy
apiVersion: networking.k8s.io/v1
metadata: {{name: db, namespace: lab}}
spec:
  podSelector: {{matchLabels: {{app: db}}}}
  ingress: [{{from: [{peer}]}}]
"
    )
}

const WEB_OF_B: &str =
    "{namespaceSelector: {matchLabels: {meshwork/cluster: b}}, podSelector: {matchLabels: {app: web}}}";

#[test]
fn policies_select_pods_of_another_cluster_by_labels_published_on_demand() {
    let lab = Lab::build("policyclusters").unwrap().hosts(3);
    let lab = lab.environment(1, "MESHD_CLUSTER", "a").environment(2, "MESHD_CLUSTER", "b");
    let lab = lab.environment(3, "MESHD_CLUSTER", "b").up().unwrap();
    let [here, there, plain] = [1, 2, 3].map(|number| lab.host(number));
    let [ours, theirs] = [here, there].map(|host| Manifests::new(&host.directory()));
    let _controllers = [(here, &ours), (there, &theirs)]
        .map(|(host, manifests)| host.start_policy_controller(&manifests.flags()).unwrap());
    [here, there].into_iter().for_each(|host| enforces(host, &[]));
    let (db, own) = (here.pod("db").unwrap(), here.pod("web").unwrap());
    let (web, other) = (there.pod("web").unwrap(), there.pod("other").unwrap());
    let by_hand = attached_by_hand(plain, "byhand");
    let _listener = listen(db.namespace());
    // The number of families in which each client connects. The first packets may precede the gossip about their
    // source.
    let reaching = || {
        let made = |from| db.addresses().iter().filter(|address| connect(from, **address).is_some()).count();
        [own.namespace(), web.namespace(), other.namespace(), &by_hand].map(made)
    };
    until_reached(&reaching, [2; 4]);

    ours.put("db", &db_from("{namespaceSelector: {}}"));
    enforces(here, &["lab/db"]);
    assert_eq!(reaching(), [2, 0, 0, 0], "the same namespace in another cluster is another one");
    assert_eq!(shared(here), [], "no labels are published without a request");

    ours.put("db", &db_from(WEB_OF_B));
    until_reached(&reaching, [0, 2, 0, 2]);
    let shared = shared(here);
    let reported: Vec<&str> = shared
        .iter()
        .flat_map(|node| &node.pods)
        .flat_map(|(_, labels)| labels.pod.values())
        .map(String::as_str)
        .collect();
    assert_eq!(reported, ["web"; 2], "{shared:?}");
    assert!(shared.iter().all(|node| (node.cluster == "a") == node.pods.is_empty()), "{shared:?}");
    explained(here);

    there.restart().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    until_reached(&reaching, [0, 2, 0, 2]);
    theirs.put("pods", "{kind: Pod, apiVersion: v1, metadata: {name: other, namespace: lab, labels: {app: web}}}");
    until_reached(&reaching, [0, 0, 2, 2]);

    let keys = Vec::from_iter((0..100).map(|number| format!("a{number}: x"))).join(", ");
    let greedy = db_from(&WEB_OF_B.replace("app: web", &keys)).replace("namespace: lab", "namespace: rival");
    ours.put("greedy", &greedy);
    eventually(DEADLINE, "a warning of too many label keys", || {
        let warnings = here.get::<StatusReport>("/v1/status").unwrap().warnings;
        let is_named = matches!(&warnings[..], [only] if only.starts_with("Namespace rival: "));
        Ok(if is_named { Progress::Done(()) } else { Progress::Missing(format!("{warnings:?}")) })
    })
    .unwrap();
    until_reached(&reaching, [0, 0, 2, 2]);

    ours.remove("greedy");
    ours.remove("db");
    enforces(here, &[]);
    until_reached(&reaching, [2; 4]);
    eventually(DEADLINE, "the withdrawal of requests and labels", || {
        let left = [here, there, plain].map(self::shared);
        Ok(if left.iter().all(Vec::is_empty) { Progress::Done(()) } else { Progress::Missing(format!("{left:?}")) })
    })
    .unwrap();
}

/// The label requests and published labels that a host knows.
fn shared(host: &Host) -> Vec<NodeLabels> {
    host.get::<SharedLabels>("/v1/policy/labels").unwrap().nodes
}

#[track_caller]
fn until_reached(reaching: &impl Fn() -> [usize; 4], wanted: [usize; 4]) {
    eventually(DEADLINE, "the labels of another cluster to count", || {
        let reached = reaching();
        Ok(if reached == wanted { Progress::Done(()) } else { Progress::Missing(format!("{reached:?}")) })
    })
    .unwrap();
}

/// A pod with a label on a host without a controller.
fn attached_by_hand(host: &Host, name: &str) -> Namespace {
    let netns = host.sandbox(name).netns;
    host.exec(["ip", "netns", "add", netns.file_name().unwrap().to_str().unwrap()]).unwrap();
    let netns = netns.to_str().unwrap();
    host.meshctl(&["attach", netns, "--namespace", "lab", "--pod", name, "--label", "app=web"]).unwrap();
    host.pod_namespace(name).unwrap()
}

fn explained(host: &Host) {
    let asked = |from: &str| {
        let line = host.meshctl_line(&["policy", "explain", from, "a/lab/db", "5432"]);
        String::from_utf8(host.namespace().output(line).unwrap().stdout).unwrap()
    };
    let (allowed, denied) = (asked("b/lab/web"), asked("b/lab/other"));
    assert!(allowed.starts_with("allow\n") && allowed.contains("policies of cluster b"), "{allowed}");
    assert!(denied.starts_with("deny\n") && denied.contains("isolated by lab/db"), "{denied}");
}
