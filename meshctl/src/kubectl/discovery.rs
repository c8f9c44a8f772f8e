//! Finds Meshwork's own objects in a cluster.
//!
//! Any tenant can put our labels on a pod or a DaemonSet, so labels are used only within the installation's namespace. That
//! comes from the command line or from a ClusterRoleBinding, which tenants cannot write.

use anyhow::{Context as _, bail};
use meshwork_migration::{items, text};
use meshwork_pod_network::SYSTEM_NAMESPACE;
use meshwork_sys::subprocess::{self, Limits};
use serde_json::Value;

use super::{Invocation, LIST_TIMEOUT, MAX_LIST_BYTES, NAME};

/// Label selector for Meshwork's objects.
pub(super) const SELECTOR: &str = "app.kubernetes.io/name=meshwork";

/// Label selector for the daemon's pods.
pub(super) const DAEMON_SELECTOR: &str = "app.kubernetes.io/name=meshwork,app.kubernetes.io/component=node";

/// The name of the daemon's ServiceAccount and of its ClusterRoleBinding.
const ACCOUNT: &str = "meshwork";

const DAEMON_SETS: [&str; 2] = ["meshwork", "meshwork-policy"];

impl Invocation {
    /// The installation's namespace. It is `kube-system` if the binding is missing or the user may not read it.
    pub(super) fn namespace(&self) -> anyhow::Result<&str> {
        if let Some(namespace) = self.namespace.get() {
            return Ok(namespace);
        }
        let get = ["get", "clusterrolebinding", ACCOUNT, "--ignore-not-found", "-o", "json"];
        let output = subprocess::run(self.kubectl().args(get), b"", Limits::new(LIST_TIMEOUT, MAX_LIST_BYTES));
        let output = output.context("cannot run `kubectl get`; check that it works with your kubeconfig")?;
        if !output.status.success() {
            let cause = subprocess::failure(&output);
            if !cause.contains("(Forbidden)") {
                bail!("kubectl: {cause}");
            }
            eprintln!(
                "{NAME}: warning: you may not read the ClusterRoleBinding {ACCOUNT}, so Meshwork is assumed to be in \
                 {SYSTEM_NAMESPACE}; name its namespace with --namespace"
            );
            return Ok(self.namespace.get_or_init(|| SYSTEM_NAMESPACE.to_owned()));
        }
        // Not remembered, because `check install --wait` may be waiting for the installation.
        if output.stdout.trim_ascii().is_empty() {
            return Ok(SYSTEM_NAMESPACE);
        }
        let binding: Value = serde_json::from_slice(&output.stdout).context("cannot parse the output of kubectl")?;
        let accounts = service_accounts(&binding).filter(|(_, name)| *name == ACCOUNT);
        match Vec::from_iter(accounts)[..] {
            [] => Ok(SYSTEM_NAMESPACE),
            [(namespace, _)] => Ok(self.namespace.get_or_init(|| namespace.to_owned())),
            _ => bail!("the ClusterRoleBinding {ACCOUNT} names several namespaces; choose one with --namespace"),
        }
    }

    pub(super) fn own_daemon_sets(&self) -> anyhow::Result<Vec<Value>> {
        let mut sets = self.list(&["daemonsets", "--namespace", self.namespace()?, "-l", SELECTOR])?;
        sets.retain(|set| DAEMON_SETS.contains(&text(&set["metadata"]["name"])));
        Ok(sets)
    }

    /// The pods of those DaemonSets that match `selector`.
    pub(super) fn own_pods(&self, selector: &str) -> anyhow::Result<Vec<Value>> {
        let is_own = |owner: &Value| {
            owner["controller"] == true && owner["kind"] == "DaemonSet" && DAEMON_SETS.contains(&text(&owner["name"]))
        };
        let mut pods = self.list(&["pods", "--namespace", self.namespace()?, "-l", selector])?;
        pods.retain(|pod| items(&pod["metadata"]["ownerReferences"]).any(is_own));
        Ok(pods)
    }

    /// The DaemonSets that a cluster administrator has installed: those in `kube-system`, and those whose ServiceAccount has a
    /// ClusterRoleBinding, as every pod network needs one to read Nodes.
    pub(super) fn administrators_daemon_sets(&self) -> anyhow::Result<Vec<Value>> {
        let (mut sets, bindings) = (self.list(&["daemonsets", "-A"])?, self.list(&["clusterrolebindings"])?);
        let bound = Vec::from_iter(bindings.iter().flat_map(service_accounts));
        sets.retain(|set| {
            let namespace = text(&set["metadata"]["namespace"]);
            let account = set["spec"]["template"]["spec"]["serviceAccountName"].as_str().unwrap_or("default");
            namespace == SYSTEM_NAMESPACE || bound.contains(&(namespace, account))
        });
        Ok(sets)
    }
}

/// The namespace and name of each ServiceAccount in a binding.
fn service_accounts(binding: &Value) -> impl Iterator<Item = (&str, &str)> {
    let accounts = items(&binding["subjects"]).filter(|subject| subject["kind"] == "ServiceAccount");
    accounts.map(|subject| (text(&subject["namespace"]), text(&subject["name"])))
}
