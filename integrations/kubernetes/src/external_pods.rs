//! Add-on mode: tells the daemon which pods the cluster's own CNI runs on this node.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use meshwork_api::client::Client as Daemon;
use meshwork_api::external::{ExternalPod, ExternalPods};
use meshwork_api::model::Done;
use meshwork_kubernetes::{ObjectKey, WatchEvent};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// The daemon keeps labels only in memory, and looks up the pods' interfaces with each report.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The bytes of labels that one pod may add to a request, so that no tenant can push it over the daemon's limit.
const MAX_LABEL_BYTES: usize = 8 << 10;

type Labels = BTreeMap<String, String>;

/// Reads the events of the watches in [`crate::annotations`].
pub(crate) struct PodReporter {
    /// `None` unless add-on mode is on.
    state: Option<RefCell<State>>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// Each with the number of the event that gave it its addresses.
    pods: BTreeMap<ObjectKey, (u64, ExternalPod)>,
    events: u64,
    has_listed: bool,
    namespaces: BTreeMap<String, Labels>,
    has_listed_namespaces: bool,
}

impl PodReporter {
    pub(crate) fn new(is_add_on: bool) -> Self {
        Self { state: is_add_on.then(RefCell::default), changed: Notify::new() }
    }

    /// What both watches must keep in addition.
    pub(crate) const fn fields(&self) -> &'static [&'static str] {
        if self.state.is_some() { &["metadata.labels"] } else { &[] }
    }

    pub(crate) fn on_namespace(&self, event: &WatchEvent<Value>) {
        self.change(|state| match event {
            WatchEvent::Put(it) => drop(state.namespaces.insert(text(it, "name"), labels(it))),
            WatchEvent::Gone(key) => drop(state.namespaces.remove(&key.name)),
            WatchEvent::Listed => state.has_listed_namespaces = true,
        });
    }

    pub(crate) fn on_pod(&self, event: &WatchEvent<Value>) {
        self.change(|state| match event {
            WatchEvent::Put(pod) => state.put(pod),
            WatchEvent::Gone(key) => drop(state.pods.remove(key)),
            WatchEvent::Listed => state.has_listed = true,
        });
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        if let Some(state) = &self.state {
            change(&mut state.borrow_mut());
            self.changed.notify_one();
        }
    }

    /// Never returns. Until the first list, the daemon keeps the pods that it has.
    pub(crate) async fn run(&self, daemon: Daemon) {
        let Some(state) = &self.state else { return std::future::pending().await };
        let mut last_error = None;
        loop {
            let _ = timeout(REPEAT_INTERVAL, self.changed.notified()).await;
            let (Some(report), daemon) = (state.borrow().report(), daemon.clone()) else { continue };
            let sent = spawn_blocking(move || daemon.post::<_, Done>("/v1/pods/external", &report)).await;
            let error = sent.ok().and_then(Result::err).map(|error| error.to_string());
            if error.is_some() && error != last_error {
                tracing::warn!(error, "failed to report this node's pods to meshd; retrying");
            }
            last_error = error;
        }
    }
}

impl State {
    fn put(&mut self, object: &Value) {
        let (mut it, status) = (ExternalPod::default(), &object["status"]);
        (it.id, it.pod.labels) = (text(object, "uid"), labels(object));
        (it.pod.namespace, it.pod.name) = (text(object, "namespace"), text(object, "name"));
        it.addresses = status["podIPs"]
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(|it| std::net::IpAddr::deserialize(&it["ip"]))
            .collect();
        let key = ObjectKey { namespace: Some(it.pod.namespace.clone()), name: it.pod.name.clone() };
        let since = self.pods.remove(&key).filter(|(_, old)| (&old.id, &old.addresses) == (&it.id, &it.addresses));
        let has_ended = status["phase"] == "Succeeded" || status["phase"] == "Failed";
        self.events += 1;
        if !(has_ended || object["spec"]["hostNetwork"] == true || it.addresses.is_empty()) {
            self.pods.insert(key, (since.map_or(self.events, |(since, _)| since), it));
        }
    }

    /// An ending pod can still list an address that a new one has, so the latest come first. A pod whose labels are incomplete is
    /// left out, because a selector could match their absence.
    fn report(&self) -> Option<ExternalPods> {
        let (mut report, mut pods) = (ExternalPods::default(), Vec::from_iter(self.pods.values().cloned()));
        pods.sort_by_key(|(since, _)| Reverse(*since));
        report.pods.extend(pods.into_iter().filter_map(|(_, mut it)| {
            it.namespace_labels = self.namespaces.get(&it.pod.namespace)?.clone();
            let bytes: usize = it
                .pod
                .labels
                .iter()
                .chain(&it.namespace_labels)
                .map(|(key, value)| key.len() + value.len() + r#""":"","#.len())
                .sum();
            (bytes <= MAX_LABEL_BYTES).then_some(it)
        }));
        (self.has_listed && self.has_listed_namespaces).then_some(report)
    }
}

fn text(object: &Value, field: &str) -> String {
    object["metadata"][field].as_str().unwrap_or_default().to_owned()
}

fn labels(object: &Value) -> Labels {
    Labels::deserialize(&object["metadata"]["labels"]).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_running_pods_are_reported_and_the_latest_holder_of_an_address_comes_first() {
        let mut state = State {
            has_listed_namespaces: true,
            namespaces: [("shop".to_owned(), Labels::new())].into(),
            ..State::default()
        };
        for (name, phase, is_host) in [
            ("old", "Running", false),
            ("young", "Pending", false),
            ("old", "Running", false),
            ("job", "Succeeded", false),
            ("agent", "Running", true),
        ] {
            let status = json!({ "phase": phase, "podIPs": [{ "ip": "10.244.0.5" }] });
            state.put(&json!({ "metadata": { "name": name, "namespace": "shop" }, "spec": { "hostNetwork": is_host }, "status": status }));
        }
        assert_eq!(state.report(), None);
        state.has_listed = true;
        assert_eq!(Vec::from_iter(state.report().unwrap().pods.into_iter().map(|it| it.pod.name)), ["young", "old"]);
    }
}
