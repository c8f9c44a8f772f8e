//! The short-lived pods that test and clean a node. They run `mesh-cluster` from the installed image.

use anyhow::{Context as _, bail};
use serde_json::{Value, json};

use super::cluster::{Awaited, Cluster, Installed};
use super::{HELPER_NAME, items, text};

const PROGRAM: &str = "/bin/mesh-cluster";

/// How many nodes are cleaned at once.
const CONCURRENT_NODES: usize = 20;

pub(super) struct Helpers<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) installed: &'a Installed,
}

/// The label selector of these pods, or with `!=` of all others.
pub(super) fn selector(operator: &str) -> String {
    format!("app.kubernetes.io/name{operator}{HELPER_NAME}")
}

impl Helpers<'_> {
    fn namespace(&self) -> &str {
        &self.installed.daemon_set.namespace
    }

    fn manifest(&self, node: &str, arguments: &[&str]) -> Value {
        let (template, command) = (&self.installed.pod, [&[PROGRAM], arguments].concat());
        let daemon =
            items(&template["containers"]).find(|container| container["name"] == "meshd").unwrap_or(&Value::Null);
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "generateName": format!("{HELPER_NAME}-"),
                "namespace": self.namespace(),
                "labels": { "app.kubernetes.io/name": HELPER_NAME },
            },
            "spec": {
                "nodeName": node,
                "restartPolicy": "Never",
                "terminationGracePeriodSeconds": 1,
                "automountServiceAccountToken": false,
                "enableServiceLinks": false,
                "tolerations": [{ "operator": "Exists" }],
                "imagePullSecrets": template["imagePullSecrets"],
                "containers": [{
                    "name": "helper",
                    "image": daemon["image"],
                    "imagePullPolicy": daemon["imagePullPolicy"],
                    "command": command,
                    "terminationMessagePolicy": "FallbackToLogsOnError",
                    "securityContext": {
                        "allowPrivilegeEscalation": false,
                        "readOnlyRootFilesystem": true,
                        "seccompProfile": { "type": "RuntimeDefault" },
                        "capabilities": { "drop": ["ALL"] },
                    },
                }],
            },
        })
    }

    /// Returns the pod's name.
    fn create(&self, manifest: &Value) -> anyhow::Result<String> {
        self.cluster.create(manifest, &["-o", "jsonpath={.metadata.name}"])
    }

    /// Starts a probe server on the pod network, and returns the pod's name.
    pub(super) fn start_probe(&self, node: &str) -> anyhow::Result<String> {
        self.create(&self.manifest(node, &["probe"]))
    }

    /// The pod, once it is in `phase`.
    pub(super) fn in_phase(&self, name: &str, phase: &str) -> Awaited<Value> {
        let pod = self.cluster.get("pod", self.namespace(), name)?;
        let (status, node) = (&pod["status"], text(&pod["spec"]["nodeName"]));
        let state = &status["containerStatuses"][0]["state"];
        match status["phase"].as_str() {
            None => bail!("the pod {name} was deleted; check that no other migration is running"),
            Some(found) if found == phase => Ok(Ok(pod)),
            Some("Failed") => {
                let message = state["terminated"]["message"].as_str().unwrap_or(text(&status["message"]));
                bail!("the pod {name} failed on {node}: {}", message.trim().lines().last().unwrap_or("no message"))
            }
            Some(found) => {
                let reason = state["waiting"]["reason"].as_str().unwrap_or(found);
                Ok(Err(format!("pod {}/{name} on {node} is in state {reason}", self.namespace())))
            }
        }
    }

    /// Connects from one probe to another and to the API server's Service, by name.
    pub(super) fn connect(&self, from: &Value, to: &Value) -> Result<(), String> {
        let (name, target) = (text(&from["metadata"]["name"]), text(&to["status"]["podIP"]));
        let exec = ["exec", "--namespace", self.namespace(), name, "--"];
        let probe = [PROGRAM, "probe", target, "--service=kubernetes.default.svc:443"];
        let node = text(&from["spec"]["nodeName"]);
        let seen =
            self.cluster.run(&[&exec[..], &probe[..]].concat()).map_err(|error| format!("from {node}: {error:#}"))?;
        if items(&from["status"]["podIPs"]).any(|own| own["ip"] == seen.trim()) {
            return Ok(());
        }
        Err(format!("a connection from {node} to {target} was masqueraded to {}", seen.trim()))
    }

    pub(super) fn delete(&self, name: &str) -> anyhow::Result<()> {
        self.cluster.run(&["delete", "pod", name, "--namespace", self.namespace(), "--wait=false"]).map(drop)
    }

    /// Also deletes those of an interrupted run.
    pub(super) fn delete_all(&self) -> anyhow::Result<()> {
        let (selector, timeout) = (selector("="), self.cluster.timeout_option());
        self.cluster.run(&["delete", "pods", "-l", &selector, "--namespace", self.namespace(), &timeout]).map(drop)
    }

    /// Runs `mesh-cluster remove-cni` on each node, and passes on the node's name and the output.
    pub(super) fn clean(
        &self,
        nodes: &[&str],
        options: &[&str],
        mut report: impl FnMut(&str, &str) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for batch in nodes.chunks(CONCURRENT_NODES) {
            let pods = batch.iter().map(|node| self.create(&self.cleaner(node, options)));
            for (node, pod) in batch.iter().zip(pods.collect::<anyhow::Result<Vec<String>>>()?) {
                self.cluster.wait("the clean-up", || self.in_phase(&pod, "Succeeded"))?;
                let log = self.cluster.run(&["logs", "--namespace", self.namespace(), &pod]);
                let log = log.with_context(|| format!("cannot read the result from {node}"))?;
                report(node, &log.replace(" /host/lib/", " /var/lib/").replace(" /host/run/", " /run/"))?;
            }
            self.delete_all()?;
        }
        Ok(())
    }

    fn cleaner(&self, node: &str, options: &[&str]) -> Value {
        let arguments = [&["remove-cni", "--lib-dir=/host/lib", "--run-dir=/host/run"], options].concat();
        let mut pod = self.manifest(node, &arguments);
        let [plugins, networks, lock] = ["plugins", "networks", "xtables-lock"].map(|name| self.installed.volume(name));
        let spec = &mut pod["spec"];
        spec["hostNetwork"] = true.into();
        spec["securityContext"] = self.installed.pod["securityContext"].clone();
        spec["volumes"] = json!([
            plugins,
            networks,
            lock,
            { "name": "lib", "hostPath": { "path": "/var/lib" } },
            { "name": "run", "hostPath": { "path": "/run" } },
        ]);
        let container = &mut spec["containers"][0];
        container["securityContext"]["capabilities"]["add"] = json!(["NET_ADMIN", "NET_RAW", "DAC_OVERRIDE"]);
        container["volumeMounts"] = json!([
            { "name": "plugins", "mountPath": "/opt/cni/bin" },
            { "name": "networks", "mountPath": "/etc/cni/net.d" },
            { "name": "xtables-lock", "mountPath": "/run/xtables.lock" },
            { "name": "lib", "mountPath": "/host/lib" },
            { "name": "run", "mountPath": "/host/run" },
        ]);
        pod
    }
}
