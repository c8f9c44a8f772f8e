//! Watches the daemon for local pod links and the pods of all nodes.
//!
//! Each stream starts with a full snapshot. The last known state applies while the daemon is down.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::mpsc::SyncSender;
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::client::{Client, ClientError};
use meshwork_api::event::PodChange;
use meshwork_api::model::{Lease, POLICY_BYPASS_NETWORK};
use meshwork_api::policy::{MeshPodsChange, NodePods};
use meshwork_npc::{LocalNode, MeshNode, PodName};
use meshwork_wire::record::PodKey;
use serde::de::DeserializeOwned;

use super::{LinkedPod, Update, enqueue};

/// Delay before reconnecting to the daemon.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long to keep nodes that a restarted daemon has not rediscovered, so that their pods' connections survive.
const MISSING_NODE_GRACE: Duration = Duration::from_secs(300);

/// Sends the full set of local pod links after every change.
pub(super) fn watch_links(client: &Client, updates: &SyncSender<Update>) {
    let mut leases: BTreeMap<(String, String), Lease> = BTreeMap::new();
    let mut complete = false;
    watch_stream(client, "/v1/pods?watch", |change| {
        match change {
            None => {
                leases.clear();
                complete = false;
                return ControlFlow::Continue(());
            }
            Some(PodChange::Added { lease } | PodChange::Changed { lease }) => {
                leases.insert((lease.sandbox.clone(), lease.interface.clone()), lease);
            }
            Some(PodChange::Removed { lease }) => drop(leases.remove(&(lease.sandbox, lease.interface))),
            Some(PodChange::Synced) => complete = true,
            Some(PodChange::Missed { .. }) => return ControlFlow::Continue(()),
        }
        if !complete {
            return ControlFlow::Continue(());
        }
        let (others, ours): (Vec<&Lease>, _) = leases.values().partition(|lease| lease.address_only);
        let links = ours.into_iter().map(|lease: &Lease| (lease.host_interface.clone(), linked(lease)));
        let others = others.into_iter().map(|lease| PodName::told(&lease.pod, &lease.sandbox));
        enqueue(updates, Update::Links(links.collect(), others.collect()))
    });
}

/// Sends the pods of every node. `own` overrides the local node's nickname.
pub(super) fn watch_nodes(client: &Client, own: Option<&str>, updates: &SyncSender<Update>) {
    let mut here = None;
    let mut known = |told: &NodePods| {
        // This node comes first.
        let (id, cluster) = here.get_or_insert_with(|| (told.node.id, told.cluster.clone()));
        let node = if *id == told.node.id {
            cluster.clone_from(&told.cluster);
            let here = LocalNode { cluster: told.cluster.clone(), asked: told.asked.clone() };
            MeshNode { here: Some(here), ..MeshNode::told(told, own.unwrap_or(&told.node.nickname)) }
        } else if told.cluster == *cluster {
            MeshNode::told(told, &told.node.nickname)
        } else {
            MeshNode::remote(told)
        };
        (told.node.id.to_string(), node)
    };
    // The reported nodes, and expiry times for those missing since the daemon restarted.
    let (mut told, mut missing) = (BTreeSet::<String>::new(), BTreeMap::new());
    let mut first = Some(BTreeMap::new());
    watch_stream(client, "/v1/pods/mesh?watch", |change| {
        let (mut nodes, all) = match (change, &mut first) {
            (None, _) => {
                first = Some(BTreeMap::new());
                return ControlFlow::Continue(());
            }
            (Some(MeshPodsChange::Node(node)), Some(nodes)) => {
                nodes.extend([known(&node)]);
                return ControlFlow::Continue(());
            }
            (Some(MeshPodsChange::Node(node)), None) => (BTreeMap::from([known(&node)]), false),
            (Some(MeshPodsChange::Synced), _) => (first.take().unwrap_or_default(), true),
        };
        let now = Instant::now();
        if all {
            missing = told
                .iter()
                .filter(|id| !nodes.contains_key(*id))
                .map(|id| (id.clone(), now + MISSING_NODE_GRACE))
                .collect();
        }
        missing.retain(|id, _| !nodes.contains_key(id));
        told.extend(nodes.keys().cloned());
        let expired: Vec<String> = missing.extract_if(.., |_, until| *until <= now).map(|(id, _)| id).collect();
        nodes.extend(expired.into_iter().map(|id| (id, MeshNode::default())));
        enqueue(updates, Update::Mesh(nodes))
    });
}

/// Reads a stream and reconnects when it ends. `each` receives `None` before each reconnection.
fn watch_stream<T: DeserializeOwned>(client: &Client, path: &str, mut each: impl FnMut(Option<T>) -> ControlFlow<()>) {
    let mut told = false;
    loop {
        let mut ended = false;
        let outcome = client.watch(path, |change: T| -> Result<_, ClientError> {
            told = false;
            let flow = each(Some(change));
            ended = flow.is_break();
            Ok(flow)
        });
        if ended {
            return;
        }
        if let Err(error) = outcome
            && !std::mem::replace(&mut told, true)
        {
            tracing::warn!(%error, "cannot watch meshd; using the last known pods until it responds");
        }
        if each(None).is_break() {
            return;
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

fn linked(lease: &Lease) -> LinkedPod {
    let name = PodName::told(&lease.pod, &lease.sandbox);
    let key = PodKey { sandbox: lease.sandbox.clone(), interface: lease.interface.clone() };
    LinkedPod {
        key,
        name,
        addresses: lease.addresses.iter().copied().collect(),
        from_runtime: lease.network.is_some(),
        bypasses_policy: lease.network.as_deref() == Some(POLICY_BYPASS_NETWORK),
    }
}
