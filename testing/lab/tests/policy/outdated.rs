//! Pods that change on another node while the controller is down.

use meshwork_lab::Lab;

use super::manifests::{DB_FROM_WEB, Manifests};
use super::{enforces, listen, reaches, wait_for_connections};
use crate::support::{new_namespace, wait_until};

const DENY_INTRUDER: &str = "
kind: Pod
apiVersion: v1
metadata: {name: intruder, namespace: lab, labels: {app: intruder}}
---
kind: Pod
apiVersion: v1
metadata: {name: vault, namespace: lab, labels: {app: vault}}
---
kind: Pod
apiVersion: v1
metadata: {name: web2, namespace: lab, labels: {app: web}}
---
kind: ClusterNetworkPolicy
apiVersion: policy.networking.k8s.io/v1alpha2
metadata: {name: vault}
spec:
  tier: Admin
  priority: 1
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: vault}}}}
  ingress: [{action: Deny, from: [{pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: intruder}}}}]}]
";

#[test]
fn a_new_pod_inherits_no_access_and_evades_no_denial() {
    replace_pods("policystale", false);
}

#[test]
fn a_hung_controller_counts_as_stopped_until_it_continues() {
    replace_pods("policyhung", true);
}

fn replace_pods(name: &str, hangs: bool) {
    let lab = Lab::build(name).unwrap().hosts(2).up().unwrap();
    let [here, there] = [1, 2].map(|number| lab.host(number));
    let manifests = Manifests::new(&here.directory());
    manifests.put("db", DB_FROM_WEB);
    manifests.put("vault", DENY_INTRUDER);
    let [web, unchanged] = ["web", "web2"].map(|name| there.pod(name).unwrap());
    let controller = here.start_policy_controller(&manifests.flags()).unwrap();
    enforces(here, &["vault", "lab/db"]);
    let [db, vault, open] = ["db", "vault", "open"].map(|name| here.pod(name).unwrap());
    let _listeners = [&db, &vault, &open].map(|pod| listen(pod.namespace()));
    wait_for_connections(web.namespace(), &db);
    assert!(!reaches(open.namespace(), &db));

    let signal = |name: &str, pid: u32| here.exec(["sh", "-c", &format!("kill -{name} {pid}")]).unwrap();
    let hung = hangs.then_some(controller).inspect(|hung| drop(signal("STOP", hung.id())));
    let reused = web.ipv4().unwrap().to_string();
    web.detach().unwrap();
    let heir = new_namespace(there, "heir");
    there.meshctl(&["attach", heir.name(), "--ip", &reused]).unwrap();
    let intruder = there.pod("intruder").unwrap();
    wait_until("the news of the last pod", || {
        let set = here.exec(["nft", "list", "set", "inet", "meshwork-npc", "outdated6"]).unwrap();
        set.contains(&intruder.ipv6().unwrap().to_string())
    });
    for (client, server) in [(&heir, &db), (intruder.namespace(), &vault)] {
        wait_for_connections(client, &open);
        wait_for_connections(unchanged.namespace(), server);
        assert!(!reaches(client, server), "{} reaches {}", client.name(), server.name());
    }

    let continued = hung.inspect(|hung| drop(signal("CONT", hung.id())));
    let _controller = continued.unwrap_or_else(|| here.start_policy_controller(&manifests.flags()).unwrap());
    wait_for_connections(&heir, &vault);
    wait_until("the controller's own rules", || !reaches(&heir, &db) && !reaches(intruder.namespace(), &vault));
}
