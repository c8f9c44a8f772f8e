//! The one watch of this host's Node, which several tasks share.

use std::ops::ControlFlow;

use k8s_openapi::api::core::v1::Node;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams};
use kube::{Api, Client};
use meshwork_kubernetes::{Monitor, Watch, WatchEvent};
use serde_json::Value;
use tokio::sync::watch;

const FIELDS: &[&str] = &[
    "metadata.uid",
    "metadata.labels",
    "metadata.annotations.meshwork/certificate-request",
    "metadata.deletionTimestamp",
    "spec.taints.key",
    "status.allocatable",
    "status.conditions",
];

#[derive(Clone)]
pub(crate) struct OwnNode {
    /// Untyped, so that other controllers' conditions cannot make a response undecodable.
    nodes: Api<DynamicObject>,
    name: String,
    observed: watch::Receiver<Option<Value>>,
}

impl OwnNode {
    pub(crate) fn watch(client: Client, monitor: &Monitor, name: &str) -> Self {
        let nodes = Api::all_with(client, &ApiResource::erase::<Node>(&()));
        let (sender, observed) = watch::channel(None);
        let listener = move |event: WatchEvent<Value>| {
            match event {
                WatchEvent::Put(node) => _ = sender.send_replace(Some(node)),
                WatchEvent::Gone(_) => _ = sender.send_replace(None),
                WatchEvent::Listed => {}
            }
            ControlFlow::Continue(())
        };
        let own = Watch::new(nodes.clone()).object(name).fields(FIELDS).monitored(monitor);
        meshwork_supervisor::spawn("own Node watch", own.run(listener));
        Self { nodes, name: name.to_owned(), observed }
    }

    /// `None` while there is no Node.
    pub(crate) fn get(&self) -> Option<Value> {
        self.observed.borrow().clone()
    }

    /// The role covers only the status subresource, which accepts labels too.
    pub(crate) async fn patch_status(&self, patch: &Patch<Value>) -> kube::Result<()> {
        self.nodes.patch_status(&self.name, &PatchParams::default(), patch).await.map(drop)
    }
}
