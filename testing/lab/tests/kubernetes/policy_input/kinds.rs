//! AdminNetworkPolicy, BaselineAdminNetworkPolicy and policies of other plugins, under the role that we ship.

use meshwork_lab::Lab;
use serde_json::{Value, json};

use super::node::Node;
use super::{install_definitions, outage};
use crate::server::ApiServer;

fn policy(kind: &str, action: &str) -> Value {
    let (all, ports) = (json!({ "namespaces": {} }), json!([{ "portNumber": { "port": 80 } }]));
    json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha1", "kind": kind, "metadata": { "name": "default" },
        "spec": { "subject": all, "ingress": [{ "action": action, "from": [all], "ports": ports }] },
    })
}

/// Creates an object under a minimal CRD: the controller only lists names.
fn create_third_party(api: &ApiServer, group: &str, version: &str, kind: &str) {
    let plural = kind.to_lowercase().replace("policy", "policies");
    let name = format!("{plural}.{group}");
    let versions = json!([{ "name": version, "served": true, "storage": true, "schema": { "openAPIV3Schema": { "type": "object" } } }]);
    api.apply(&json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": { "name": name },
        "spec": { "group": group, "scope": "Cluster", "names": { "plural": plural, "kind": kind }, "versions": versions },
    }))
    .unwrap();
    let object = json!({ "apiVersion": format!("{group}/{version}"), "kind": kind, "metadata": { "name": "legacy" } });
    api.wait_for_kind(&object);
    api.apply(&object).unwrap();
}

/// One test, because an API server is expensive to start.
#[test]
fn all_policy_kinds_are_enforced_and_survive_a_reboot_during_an_outage() {
    let lab = Lab::build("policykinds").unwrap().hosts(2).up().unwrap();
    let node = Node::new(&lab);
    let (api, [client, server]) = (&node.api, node.attach());

    // A role that predates these kinds is enough until the cluster has them.
    let old_role = [("adminnetworkpolicies", "none"), ("customresourcedefinitions", "none")];
    node.install(&old_role);
    let controller = node.start_controller();
    node.wait_for_policies(0, &[]);
    client.assert_access(&server, true);
    drop(controller);

    let [controller, sidecar] = outage::a_failing_watch_stops_a_rollout(&node);
    super::sidecar::maintains_the_node(&node);
    install_definitions(api);
    api.apply(&policy("BaselineAdminNetworkPolicy", "Deny")).unwrap();
    node.wait_for_policies(1, &[]);
    client.assert_access(&server, false);
    drop(controller);

    // Without a cache, the kinds that the role covers are still enforced.
    node.host.purge_policies().unwrap();
    node.install(&old_role);
    let controller = node.start_controller();
    node.wait_for_policies(0, &["cannot watch adminnetworkpolicies, baselineadminnetworkpolicies"]);

    node.install(&[]);
    create_third_party(api, "crd.projectcalico.org", "v1", "GlobalNetworkPolicy");
    create_third_party(api, "cilium.io", "v2", "CiliumClusterwideNetworkPolicy");
    let warnings = ["(crd.projectcalico.org) legacy", "(cilium.io) legacy"];
    let mut admin = policy("AdminNetworkPolicy", "Allow");
    admin["spec"]["priority"] = 1.into();
    api.apply(&admin).unwrap();
    node.wait_for_policies(2, &warnings);
    client.assert_access(&server, true);
    api.delete(&admin);
    node.wait_for_policies(1, &warnings);
    client.assert_access(&server, false);

    drop((client, server));
    outage::a_node_reboots_during_an_outage(&lab, &node, [controller, sidecar], &warnings);
}
