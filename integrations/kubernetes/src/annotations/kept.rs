//! Lets StatefulSet pods keep their first address.
//!
//! A pod's node stores the address in the [`Ledger`] by compare-and-swap, every node keeps it from other pods, and the
//! leader removes it when the replica is gone. None of these tasks returns, or sends a request while the ledger is unused.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::PostParams;
use meshwork_api::annotations::{KEPT_ADDRESSES, KeptAddress};
use meshwork_api::client::Client as Daemon;
use meshwork_api::model::{Done, Reservations};
use meshwork_api::quota::Overflow;
use meshwork_kubernetes::ObjectKey;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::ledger::{Entry, Ledger};
use super::{LocalPod, RETRY_INTERVAL, Shared};
use crate::error::has_code;
use crate::objects::IN_USE;
use crate::overflows::Source;
use crate::services::DaemonClient;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Each conflict means that another node's update succeeded, so retries need no delay.
const MAX_CONFLICTS: usize = 8;

/// Reservations are repeated, because the daemon drops them during a takeover and may fail to save them.
const RESERVE_INTERVAL: Duration = Duration::from_secs(1);

const RELEASE_INTERVAL: Duration = Duration::from_secs(10);

/// Nodes restore an emptied ledger within half of this.
const RESTORE_LIMIT: Duration = Duration::from_secs(15);

/// The pause between the leader's requests for StatefulSets.
const REQUEST_SPACING: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Server(#[from] Box<kube::Error>),
    #[error("the API server did not answer")]
    Timeout,
    #[error("it has been emptied, and is not restored yet")]
    Emptied,
}

async fn request<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, RequestError> {
    Ok(timeout(REQUEST_TIMEOUT, request).await.map_err(|_| RequestError::Timeout)?.map_err(Box::new)?)
}

/// Applies a change to the current ledger and returns the result.
async fn update(
    shared: &Shared,
    config_maps: &Api<ConfigMap>,
    change: impl Fn(&mut Ledger),
) -> Result<Ledger, RequestError> {
    let mut conflicts = 0;
    loop {
        let mut object = request(config_maps.get(KEPT_ADDRESSES)).await?;
        let before = Ledger::new(object.data.take().unwrap_or_default());
        if shared.state.borrow().restores_ledger && !before.is_in_use() {
            return Err(RequestError::Emptied);
        }
        let mut after = before.clone();
        change(&mut after);
        if after == before {
            return Ok(after);
        }
        object.data = Some(after.clone().into_data());
        match request(config_maps.replace(KEPT_ADDRESSES, &PostParams::default(), &object)).await {
            Err(RequestError::Server(error)) if has_code(&error, 409) && conflicts < MAX_CONFLICTS => conflicts += 1,
            result => return result.map(|_| after),
        }
    }
}

/// Looks up and stores the addresses of this node's pods. It reads the ledger from the server, because a stale watch would
/// give a moved pod a new address.
pub(super) async fn assign(shared: &Shared, config_maps: &Api<ConfigMap>, fault: watch::Sender<Option<String>>) {
    // An address is stored once per pod, so that a running pod does not undo its release.
    let mut recorded: Vec<LocalPod> = Vec::new();
    let (mut is_failing, mut emptied_since) = (false, None::<Instant>);
    loop {
        fault.send_replace(emptied_since.filter(|since| since.elapsed() >= RESTORE_LIMIT).map(|_| {
            format!(
                "pods that keep their address cannot start, because the ConfigMap {KEPT_ADDRESSES} was emptied and is not \
                 restored; let the nodes write to it, or add the key `{IN_USE}` to give up the kept addresses"
            )
        }));
        if is_failing {
            sleep(RETRY_INTERVAL).await;
        } else {
            shared.kept_changed.notified().await;
        }
        let mut pods: BTreeMap<ObjectKey, LocalPod> = shared.state.borrow().pods.clone();
        pods.retain(|_, pod| pod.keeps_address);
        if pods.is_empty() {
            shared.overflows.set(Source::KeptAddresses, Vec::new());
            (is_failing, emptied_since) = (false, None);
            continue;
        }
        let record = |ledger: &mut Ledger| {
            for (key, pod) in pods.iter().filter(|(_, pod)| !recorded.contains(pod)) {
                if let (Some(owner), Some(address)) = (&pod.owner, pod.address) {
                    ledger.record(key, owner, address);
                }
            }
        };
        let updated = update(shared, config_maps, record).await;
        // A refused write must not keep pods from the addresses that are stored already.
        if matches!(updated, Err(RequestError::Server(_)))
            && let Ok(ledger) = update(shared, config_maps, |_| ()).await
        {
            publish(shared, &ledger, &pods);
        }
        emptied_since =
            matches!(updated, Err(RequestError::Emptied)).then(|| emptied_since.unwrap_or_else(Instant::now));
        let was_failing = std::mem::replace(&mut is_failing, updated.is_err());
        match updated {
            Ok(ledger) => {
                publish(shared, &ledger, &pods);
                // A pod that found no room tries again when there is some.
                pods.retain(|key, pod| ledger.lookup(key, pod.owner.as_deref()) != KeptAddress::LimitReached);
                recorded = pods.into_values().collect();
            }
            Err(_) if was_failing => {}
            Err(error) => tracing::warn!(
                %error,
                "cannot use the ConfigMap {KEPT_ADDRESSES}, so no address can be kept, and pods that keep theirs may wait; if it is missing, apply the manifest again"
            ),
        }
    }
}

fn publish(shared: &Shared, ledger: &Ledger, pods: &BTreeMap<ObjectKey, LocalPod>) {
    let (state, mut refused) = (&mut *shared.state.borrow_mut(), Vec::new());
    for (key, pod) in pods {
        // It may have been deleted during the request.
        if state.pods.get(key).is_some_and(|current| current.uid == pod.uid) {
            let kept = ledger.lookup(key, pod.owner.as_deref());
            state.kept_files.put(&pod.uid, serde_json::json!(kept).to_string().into_bytes());
            if kept == KeptAddress::LimitReached {
                refused.push((key.namespace.as_deref().unwrap_or_default(), key.name.as_str()));
            }
        }
    }
    let message = format!(
        "cannot keep its address, because its namespace has used up its share of the ConfigMap {KEPT_ADDRESSES}; keep \
         fewer addresses"
    );
    shared.overflows.set(Source::KeptAddresses, Overflow::of_node("Pod", refused, &message));
    shared.files_changed.notify_one();
}

/// Tells the daemon not to give kept and reserved addresses to ordinary pods.
pub(super) async fn reserve(shared: &Shared, daemon: Daemon) {
    let daemon = DaemonClient::new(daemon);
    // An earlier process may have left some.
    let mut daemon_has_some = true;
    loop {
        if let Some(addresses) = set_aside(shared).filter(|addresses| daemon_has_some || !addresses.is_empty()) {
            let (has_some, body) = (!addresses.is_empty(), Reservations { addresses });
            let sent = daemon.call(move |daemon| daemon.post::<_, Done>("/v1/ipam/reservations", &body)).await;
            daemon_has_some = has_some || sent.is_err();
            if let Err(error) = sent {
                tracing::debug!(%error, "failed to reserve kept addresses; retrying");
            }
        }
        sleep(RESERVE_INTERVAL).await;
    }
}

/// The kept and reserved addresses, once both are known.
fn set_aside(shared: &Shared) -> Option<BTreeSet<Ipv4Addr>> {
    let state = shared.state.borrow();
    let (reserved, overflows) = state.reserved.addresses()?;
    shared.overflows.set(Source::ReservedAddresses, overflows);
    Some(state.ledger.as_ref()?.entries().map(|entry| entry.address).chain(reserved).collect())
}

/// On the leader, removes the entries of StatefulSets that were deleted or scaled down.
pub(super) async fn release(shared: &Shared, config_maps: &Api<ConfigMap>, daemon: Daemon) {
    let mut daemon = DaemonClient::new(daemon);
    loop {
        sleep(RELEASE_INTERVAL).await;
        let mut by_set: BTreeMap<(String, String), Vec<Entry>> = BTreeMap::new();
        for entry in shared.state.borrow().ledger.iter().flat_map(Ledger::entries) {
            by_set.entry((entry.namespace.clone(), entry.stateful_set.clone())).or_default().push(entry);
        }
        if by_set.is_empty() || !daemon.is_leader().await.unwrap_or(false) {
            continue;
        }
        for ((namespace, name), entries) in by_set {
            if let Err(error) = release_unwanted(shared, config_maps, &namespace, &name, entries).await {
                tracing::warn!(%error, namespace, name, "cannot check the kept addresses of a StatefulSet; retrying");
            }
            sleep(REQUEST_SPACING).await;
        }
    }
}

async fn release_unwanted(
    shared: &Shared,
    config_maps: &Api<ConfigMap>,
    namespace: &str,
    name: &str,
    mut entries: Vec<Entry>,
) -> Result<(), RequestError> {
    let sets = Api::<StatefulSet>::namespaced(config_maps.clone().into_client(), namespace);
    let set = request(sets.get_opt(name)).await?;
    entries.retain(|entry| !set.as_ref().is_some_and(|set| entry.is_wanted_by(set)));
    if !entries.is_empty() {
        update(shared, config_maps, |ledger| ledger.remove(&entries)).await?;
        tracing::info!(namespace, name, addresses = entries.len(), "released kept addresses of a StatefulSet");
    }
    Ok(())
}
