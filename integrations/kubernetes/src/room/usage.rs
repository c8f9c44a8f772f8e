//! Computes, as the scheduler does, whether a second daemon pod fits on this node. No I/O.

use std::collections::BTreeMap;

use meshwork_kubernetes::{ObjectKey, WatchEvent};
use meshwork_migration::items;
use serde_json::Value;

use crate::daemon_pods;

/// The fields of a Pod that this module reads.
pub(crate) const POD_FIELDS: &[&str] = &[
    "metadata.labels",
    "spec.containers.resources",
    "spec.initContainers.resources",
    "spec.initContainers.restartPolicy",
    "spec.overhead",
    "spec.resources",
    "status.phase",
];

const PODS: &str = "pods";
const RESOURCES: [&str; 4] = ["cpu", "memory", "ephemeral-storage", PODS];

/// The suffixes of a quantity, with the base and exponent of their factors.
const SUFFIXES: [(&str, f64, i32); 15] = [
    ("Ki", 1024.0, 1),
    ("Mi", 1024.0, 2),
    ("Gi", 1024.0, 3),
    ("Ti", 1024.0, 4),
    ("Pi", 1024.0, 5),
    ("Ei", 1024.0, 6),
    ("n", 1000.0, -3),
    ("u", 1000.0, -2),
    ("m", 1000.0, -1),
    ("k", 1000.0, 1),
    ("M", 1000.0, 2),
    ("G", 1000.0, 3),
    ("T", 1000.0, 4),
    ("P", 1000.0, 5),
    ("E", 1000.0, 6),
];

/// Thousandths of each of [`RESOURCES`].
type Amounts = [f64; 4];

/// The requests of this node's pods.
#[derive(Default)]
pub(crate) struct Usage {
    /// With whether the pod is a daemon's.
    pods: BTreeMap<ObjectKey, (Amounts, bool)>,
    is_listed: bool,
}

impl Usage {
    /// `namespace` is the daemon's.
    pub(crate) fn apply(&mut self, event: &WatchEvent<Value>, namespace: &str) {
        match event {
            WatchEvent::Put(pod) if ["Succeeded", "Failed"].iter().any(|phase| pod["status"]["phase"] == *phase) => {
                self.pods.remove(&ObjectKey::of_json(pod));
            }
            WatchEvent::Put(pod) => {
                let amounts = RESOURCES.map(|resource| request(pod, resource));
                self.pods.insert(ObjectKey::of_json(pod), (amounts, daemon_pods::is_one(pod, namespace)));
            }
            WatchEvent::Gone(key) => _ = self.pods.remove(key),
            WatchEvent::Listed => self.is_listed = true,
        }
    }

    /// Whether two daemon pods exceed what the Node offers. The answer is the same during a rollout. `None` if it is unknown.
    pub(super) fn is_full(&self, allocatable: &Value) -> Option<bool> {
        let lacks = |(index, resource): (usize, &&str)| {
            let of = |daemons| self.pods.values().filter(move |(_, is_daemon)| *is_daemon == daemons);
            let own = of(true).map(|(amounts, _)| amounts[index]).fold(0.0, f64::max);
            let others: f64 = of(false).map(|(amounts, _)| amounts[index]).sum();
            own > 0.0 && thousandths(&allocatable[*resource]).is_some_and(|offered| others + 2.0 * own > offered)
        };
        self.is_listed.then(|| RESOURCES.iter().enumerate().any(lacks))
    }
}

/// Init containers run one at a time, beside the sidecars before them. A request of the whole pod replaces its containers'.
fn request(pod: &Value, resource: &str) -> f64 {
    if resource == PODS {
        return 1000.0;
    }
    let (spec, of) = (&pod["spec"], |owner: &Value| thousandths(&owner["resources"]["requests"][resource]));
    let (mut sidecars, mut peak) = (0.0, 0.0_f64);
    for container in items(&spec["initContainers"]) {
        let running = sidecars + of(container).unwrap_or_default();
        peak = peak.max(running);
        if container["restartPolicy"] == "Always" {
            sidecars = running;
        }
    }
    let containers = peak.max(sidecars + items(&spec["containers"]).filter_map(of).sum::<f64>());
    of(spec).unwrap_or(containers) + thousandths(&spec["overhead"][resource]).unwrap_or_default()
}

fn thousandths(quantity: &Value) -> Option<f64> {
    let text = quantity.as_str()?;
    let scaled =
        SUFFIXES.iter().find_map(|(suffix, base, exponent)| Some((text.strip_suffix(suffix)?, base.powi(*exponent))));
    let (number, factor) = scaled.unwrap_or((text, 1.0));
    Some((number.parse::<f64>().ok()? * factor * 1000.0).round())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cpu(amount: &str) -> Value {
        json!({ "resources": { "requests": { "cpu": amount } } })
    }

    #[test]
    fn a_request_counts_sidecars_init_containers_and_overhead() {
        let mut sidecar = cpu("100m");
        sidecar["restartPolicy"] = "Always".into();
        for (spec, expected) in [
            (json!({ "containers": [cpu("1"), cpu("250m"), {}] }), 1250.0),
            (json!({ "containers": [cpu("1")], "initContainers": [sidecar, cpu("500m")] }), 1100.0),
            (json!({ "containers": [cpu("1")], "initContainers": [sidecar, cpu("2")] }), 2100.0),
            (
                json!({ "containers": [cpu("1")], "resources": cpu("3")["resources"], "overhead": { "cpu": "5m" } }),
                3005.0,
            ),
            (json!({ "containers": [cpu("1Ki"), cpu("1e3"), cpu("text")] }), 2_024_000.0),
        ] {
            assert!((request(&json!({ "spec": spec }), "cpu") - expected).abs() < 0.5, "{spec}");
        }
    }

    #[test]
    fn a_node_is_full_without_the_requests_or_the_slot_for_a_second_daemon() {
        let labels = json!({ "app.kubernetes.io/name": "meshwork", "app.kubernetes.io/component": "node" });
        let mut usage = Usage::default();
        for (namespace, name, amount, phase) in [
            ("kube-system", "old", "260m", "Running"),
            ("kube-system", "new", "260m", "Running"),
            ("shop", "impostor", "1480m", "Running"),
            ("shop", "job", "2", "Succeeded"),
        ] {
            let metadata = json!({ "namespace": namespace, "name": name, "labels": labels });
            let pod =
                json!({ "metadata": metadata, "spec": { "containers": [cpu(amount)] }, "status": { "phase": phase } });
            usage.apply(&WatchEvent::Put(pod), "kube-system");
        }
        assert_eq!(usage.is_full(&json!({})), None);
        usage.apply(&WatchEvent::Listed, "kube-system");
        for (cpu, pods, is_full) in [("2", "3", false), ("1999m", "3", true), ("2", "2", true)] {
            assert_eq!(usage.is_full(&json!({ "cpu": cpu, "pods": pods, "memory": "0" })), Some(is_full));
        }
    }
}
