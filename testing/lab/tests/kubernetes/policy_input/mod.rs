//! Policy input against the real kubectl, API server and upstream CRDs.

mod differential;
mod kinds;
mod node;
mod outage;
mod sidecar;

use std::process::Output;

use meshwork_lab::Host;
use serde_json::json;

use crate::server::ApiServer;
use crate::tools;

pub(crate) fn kubectl(host: &Host, api: &ApiServer, arguments: &[&str]) -> Output {
    let mut command = host.namespace().command(tools::bin("kubernetes").join("kubectl")).unwrap();
    command.arg("--kubeconfig").arg(api.kubeconfig()).arg("--cache-dir").arg(host.directory().join("kubectl"));
    command.args(arguments).output().unwrap()
}

fn install_definitions(api: &ApiServer) {
    for (version, prefix) in [("v1alpha1", "Admin"), ("v1alpha1", "BaselineAdmin"), ("v1alpha2", "Cluster")] {
        let (group, plural) = ("policy.networking.k8s.io", format!("{}networkpolicies", prefix.to_lowercase()));
        let file = tools::share("policy_api", version).join(format!("{group}_{plural}.yaml"));
        api.apply_definition(&format!("{plural}.{group}"), &std::fs::read_to_string(file).unwrap()).unwrap();
        api.wait_for_kind(
            &json!({ "apiVersion": format!("{group}/{version}"), "kind": format!("{prefix}NetworkPolicy") }),
        );
    }
}
