//! Watches and parses the Kubernetes objects that policies depend on.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;

use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client};
use meshwork_kubernetes::{
    self as kubernetes, Churn, Definitions, DiskCache, Mirror, Monitor, ObjectKey, Server, Watch,
};
use meshwork_npc::manifest::{self, Object};
use meshwork_npc::policy::PolicyName;
use meshwork_npc::{ObjectName, PodName};
use serde_json::Value;

use super::{Update, discovery, enqueue};

const POLICY_GROUP: &str = "policy.networking.k8s.io";

const POLICY_FIELDS: &[&str] = &["metadata.annotations.meshwork/staged", "spec"];

/// These are cached on disk, so they must not include environment variables or arguments, which may be secret.
const POD_FIELDS: &[&str] = &[
    "metadata.labels",
    "spec.nodeName",
    "spec.hostNetwork",
    "spec.containers.ports",
    "spec.initContainers.ports",
    "spec.initContainers.restartPolicy",
    "status.phase",
    "status.podIP",
    "status.podIPs",
];

/// A watched resource.
pub(super) struct Kind {
    pub(super) name: &'static str,
    group: &'static str,
    /// Versions with the same schema, in order of preference.
    versions: &'static [&'static str],
    /// The fields that [`manifest::read`] uses.
    fields: &'static [&'static str],
}

pub(super) const KINDS: [Kind; 7] = [
    Kind { name: "Namespace", group: "", versions: &["v1"], fields: &["metadata.labels"] },
    Kind { name: "Node", group: "", versions: &["v1"], fields: &["metadata.labels", "status.addresses"] },
    Kind { name: "Pod", group: "", versions: &["v1"], fields: POD_FIELDS },
    Kind { name: "NetworkPolicy", group: "networking.k8s.io", versions: &["v1"], fields: POLICY_FIELDS },
    Kind {
        name: "ClusterNetworkPolicy",
        group: POLICY_GROUP,
        versions: &["v1beta1", "v1alpha2"],
        fields: POLICY_FIELDS,
    },
    Kind { name: "AdminNetworkPolicy", group: POLICY_GROUP, versions: &["v1alpha1"], fields: POLICY_FIELDS },
    Kind { name: "BaselineAdminNetworkPolicy", group: POLICY_GROUP, versions: &["v1alpha1"], fields: POLICY_FIELDS },
];

impl Kind {
    fn resource(&self, version: &str) -> ApiResource {
        ApiResource::from_gvk(&GroupVersionKind::gvk(self.group, version, self.name))
    }

    fn watch(&self, client: &Client, definitions: &Definitions) -> (Watch, Churn) {
        let api = |version| Api::<DynamicObject>::all_with(client.clone(), &self.resource(version));
        let watch = Watch::new(api(self.versions[0])).fields(self.fields);
        let watch = self.versions[1..].iter().fold(watch, |watch, version| watch.or_version(&api(version)));
        match self.name {
            "Node" => (watch, Churn::High),
            "Pod" => (watch.field_selector("status.phase!=Succeeded,status.phase!=Failed"), Churn::High),
            "Namespace" => (watch, Churn::Low),
            "NetworkPolicy" => (watch.heartbeat(), Churn::Low),
            "ClusterNetworkPolicy" => (watch.optional(definitions), Churn::Low),
            // Roles written for release 0.1.0 cover only the kinds above, which must still be enforced.
            _ => (watch.optional(definitions).skip_if_forbidden(), Churn::Low),
        }
    }
}

/// Where objects are kept for restarts. The DaemonSet mounts only this directory, because its parent has the mesh secret.
pub(super) fn cache(state_dir: &Path) -> PathBuf {
    state_dir.join("policy-cache")
}

/// Sends all objects, then every change. `has_rules` is set if the rules of a previous process are still installed.
pub(super) fn watch(server: &Server, monitor: &Monitor, cache: PathBuf, has_rules: bool, updates: &SyncSender<Update>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return tracing::error!(%error, "cannot start the runtime for Kubernetes watches"),
    };
    runtime.block_on(async {
        let connection = monitor.connect(server).await;
        let (client, definitions) = (&connection.client, Definitions::default());
        let mut mirror = Mirror::new(monitor, Some(DiskCache::new(cache, &connection)));
        if has_rules {
            mirror.forbid_rollback();
        }
        for kind in &KINDS {
            let ((watch, churn), mut reader) = (kind.watch(client, &definitions), Reader::new(kind, updates));
            mirror.add(watch, churn, move |event| reader.receive(event));
        }
        // If any watch ends, the thread and therefore the process exit.
        tokio::select! {
            () = mirror.run() => {}
            () = definitions.maintain(client.clone(), monitor, |name| name.contains("networkpolicies.")) => {}
            () = discovery::report_third_party(client, &definitions, updates) => {}
        }
    });
}

/// Parses objects of one kind.
struct Reader<'a> {
    api_version: String,
    kind: &'static str,
    updates: &'a SyncSender<Update>,
    /// The error for each invalid object.
    refused: BTreeMap<ObjectName, String>,
}

impl<'a> Reader<'a> {
    fn new(kind: &Kind, updates: &'a SyncSender<Update>) -> Self {
        Self {
            api_version: kind.resource(kind.versions[0]).api_version,
            kind: kind.name,
            updates,
            refused: BTreeMap::new(),
        }
    }

    fn receive(&mut self, event: kubernetes::WatchEvent<Value>) -> ControlFlow<()> {
        match event {
            kubernetes::WatchEvent::Put(object) => self.put(object),
            kubernetes::WatchEvent::Gone(key) => self.gone(self.name(key)),
            kubernetes::WatchEvent::Listed => enqueue(self.updates, Update::Listed(self.kind)),
        }
    }

    fn put(&mut self, mut object: Value) -> ControlFlow<()> {
        let name = self.name(ObjectKey::of_json(&object));
        if let Some(fields) = object.as_object_mut() {
            // List items omit these.
            fields.insert("apiVersion".to_owned(), self.api_version.as_str().into());
            fields.insert("kind".to_owned(), self.kind.into());
        }
        let read = manifest::read(object);
        let before = self.refused.remove(&name);
        let refused = read.iter().find_map(|read| match read {
            Ok(Object::Policy(_, policy)) => policy.faults.first().map(|fault| format!("{name}: {fault}")),
            Ok(_) => None,
            Err(error) => Some(error.to_string()),
        });
        if let Some(error) = &refused {
            // Unless there is a fail-closed substitute, the previous version stays in force.
            tracing::warn!(%error, "invalid Kubernetes object");
            self.refused.insert(name, error.clone());
        }
        if before.is_some() || refused.is_some() {
            self.send_errors()?;
        }
        read.into_iter().flatten().try_for_each(|object| enqueue(self.updates, Update::Put(object)))
    }

    fn gone(&mut self, name: ObjectName) -> ControlFlow<()> {
        if self.refused.remove(&name).is_some() {
            self.send_errors()?;
        }
        enqueue(self.updates, Update::Gone(name))
    }

    fn send_errors(&self) -> ControlFlow<()> {
        enqueue(self.updates, Update::Refused(self.kind, self.refused.values().cloned().collect()))
    }

    fn name(&self, ObjectKey { namespace, name }: ObjectKey) -> ObjectName {
        match self.kind {
            "Namespace" => ObjectName::Namespace(name),
            "Node" => ObjectName::Node(name),
            "Pod" => ObjectName::Pod(PodName { cluster: None, namespace: namespace.unwrap_or_default(), name }),
            _ => ObjectName::Policy(PolicyName::of_kind(self.kind, namespace, name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_objects_are_reported_until_fixed() {
        let (updates, heard) = sync_channel(16);
        let mut reader = Reader::new(&KINDS[2], &updates);
        let pod = json!({ "metadata": { "name": "web" }, "spec": { "containers": "none" }, "status": {} });
        let key = ObjectKey::of_json(&pod);
        assert!(reader.receive(kubernetes::WatchEvent::Put(pod)).is_continue());
        let event = heard.try_recv();
        assert!(matches!(&event, Ok(Update::Refused("Pod", faults)) if faults.len() == 1));
        assert!(reader.receive(kubernetes::WatchEvent::Gone(key)).is_continue());
        assert!(matches!(heard.try_recv(), Ok(Update::Refused("Pod", faults)) if faults.is_empty()));
        assert!(matches!(heard.try_recv(), Ok(Update::Gone(_))));
    }
}
