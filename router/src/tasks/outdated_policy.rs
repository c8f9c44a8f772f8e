//! Keeps the rules of a stopped policy controller from applying to the wrong pods.
//!
//! Rules name pods by address. While the controller cannot update them, this task adds each address whose pod changes to
//! [`OUTDATED_SETS`], for which selectors fail closed. The controller empties those sets by replacing its table, which it does
//! when it starts and after any foreign change.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use axum::http::{Method, StatusCode};
use futures_util::FutureExt;
use meshwork_api::policy::{NodePods, OUTDATED_SETS};
use meshwork_sys::nft;
use meshwork_wire::PeerId;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::datapath::kernel::POLICY_TABLE;
use crate::node::NodeHandle;
use crate::observe::events::history::Since;
use crate::policy::PolicyGate;
use crate::policy::client::ControllerClient;

/// Coalesces changes, and gives a running controller the time to apply them.
const DELAY: Duration = Duration::from_millis(100);

/// A busy controller must not count as hung, because it would then have to replace its table.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// After a restart, pods that the rules already know keep arriving while gossip and the ring catch up.
const SETTLING_TIME: Duration = Duration::from_secs(10);

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the node stops.
pub(crate) async fn watch(policy: PolicyGate, socket: PathBuf, node: NodeHandle) {
    policy.registered().await;
    while node.has_synced_pods().await.is_ok_and(|has_synced| !has_synced) {
        sleep(DELAY).await;
    }
    let Ok((nodes, mut watcher)) = node.watch_node_pods().await else { return };
    let (mut holders, controller) = (Holders::new(&nodes), ControllerClient::new(&socket, RESPONSE_TIMEOUT));
    drop(nodes);
    // A running controller learns of late arrivals by itself.
    holders.is_complete = is_updating_rules(controller.clone()).await;
    let (mut pending, settles_at) = (BTreeSet::new(), Instant::now() + SETTLING_TIME);
    loop {
        let mut next = if pending.is_empty() { Some(watcher.next().await) } else { watcher.next().now_or_never() };
        // All batches are taken at once, so that a hung controller delays them only once.
        let mut changed = Some(BTreeSet::new());
        while let Some(batch) = next {
            match batch {
                Some(Since::Entries(peers)) => changed.iter_mut().for_each(|changed| changed.extend(&peers)),
                Some(Since::Missed(_)) => changed = None,
                None => return,
            }
            next = watcher.next().now_or_never();
        }
        let nodes = if let Some(peers) = changed { node.node_pods(peers).await } else { node.all_node_pods().await };
        holders.is_complete |= Instant::now() >= settles_at;
        let Ok(mut addresses) = nodes.map(|nodes| holders.update(&nodes)) else { return };
        pending.append(&mut addresses);
        sleep(DELAY).await;
        let is_needless = pending.is_empty() || !policy.is_registered() || is_updating_rules(controller.clone()).await;
        if is_needless || mark(&pending).await {
            pending.clear();
        } else {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns false if it must be retried.
async fn mark(addresses: &BTreeSet<IpAddr>) -> bool {
    let script = script(addresses);
    match spawn_blocking(move || nft::apply(&script)).await {
        // The sets are missing after a flush, which closes the pods anyway, and in the tables of earlier releases.
        Ok(Err(error)) if !error.is_not_found() => {
            tracing::warn!(%error, "cannot withdraw changed pods from the policy rules; start mesh-npc");
            false
        }
        result => result.is_ok(),
    }
}

async fn is_updating_rules(controller: ControllerClient) -> bool {
    let response = controller.exchange(Method::GET, "/readyz?scope=rules", Vec::new()).await;
    response.is_ok_and(|(status, _)| status != StatusCode::SERVICE_UNAVAILABLE)
}

fn script(addresses: &BTreeSet<IpAddr>) -> String {
    let element = |address: &IpAddr| {
        format!("add element inet {POLICY_TABLE} {} {{ {address} }}\n", OUTDATED_SETS[usize::from(address.is_ipv6())])
    };
    addresses.iter().map(element).collect()
}

/// The addresses on each node, with a hash of the pod that holds them.
#[derive(Default)]
struct Holders {
    local: Option<PeerId>,
    nodes: BTreeMap<PeerId, BTreeSet<(IpAddr, u64)>>,
    hasher: RandomState,
    /// Whether an unknown holder is a new one.
    is_complete: bool,
}

impl Holders {
    /// The first node is this one.
    fn new(nodes: &[NodePods]) -> Self {
        let mut holders = Self { local: nodes.first().map(|local| local.node.id), ..Self::default() };
        holders.update(nodes);
        holders
    }

    /// Returns the addresses whose holder changed.
    fn update(&mut self, nodes: &[NodePods]) -> BTreeSet<IpAddr> {
        let mut changed = BTreeSet::new();
        for node in nodes {
            let mut now: BTreeSet<_> = node.overlay.iter().map(|address| (*address, 0)).collect();
            for pod in &node.pods {
                let holder = self.hasher.hash_one((&pod.sandbox, &pod.pod.namespace, &pod.pod.name, &pod.pod.labels));
                now.extend(pod.addresses.iter().map(|address| (*address, holder)));
            }
            let before = self.nodes.remove(&node.node.id).unwrap_or_default();
            changed.extend(before.difference(&now).map(|(address, _)| address));
            // `--policy-wait` governs new local pods.
            if self.is_complete && self.local != Some(node.node.id) {
                changed.extend(now.difference(&before).map(|(address, _)| address));
            }
            if !now.is_empty() {
                self.nodes.insert(node.node.id, now);
            }
        }
        changed
    }
}
