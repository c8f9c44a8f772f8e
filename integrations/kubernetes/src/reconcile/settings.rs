//! Reports a daemon that started before the last change of the ConfigMap `meshwork`, which it reads only as its environment.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use meshwork_kubernetes::{Monitor, Watch, WatchEvent};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use crate::files::{PRIVATE, put};
use crate::pod_network::SETTINGS;

/// Beside the socket, so that it outlasts this container and is shared by both pods of a rollout.
const RECORD: &str = "started-with.json";

/// Covers the resolution of both clocks.
const TOLERANCE_S: f64 = 1.0;

/// How many variables the fault names.
const MAX_NAMED: usize = 8;

type Variables = BTreeMap<String, String>;

/// The ConfigMap as it was when a daemon was first seen.
#[derive(Serialize, Deserialize)]
struct Record {
    /// No earlier than the daemon's start, in seconds since boot.
    started_by_s: f64,
    variables: Variables,
}

pub(super) struct SettingsCheck {
    /// `None` before the first list.
    current: watch::Receiver<Option<Variables>>,
    path: PathBuf,
}

/// Unlike the wall clock, this is never stepped.
pub(super) fn seconds_since_boot() -> Option<f64> {
    fs::read_to_string("/proc/uptime").ok()?.split_whitespace().next()?.parse().ok()
}

impl SettingsCheck {
    pub(super) fn watch(client: Client, monitor: &Monitor, namespace: &str, socket: &Path) -> Self {
        let (sender, current) = watch::channel(None);
        let listener = move |event: WatchEvent<ConfigMap>| {
            sender.send_modify(|current| match event {
                WatchEvent::Put(map) => *current = Some(map.data.unwrap_or_default()),
                WatchEvent::Gone(_) => *current = Some(Variables::new()),
                WatchEvent::Listed => _ = current.get_or_insert_default(),
            });
            ControlFlow::Continue(())
        };
        let map = Watch::new(Api::<ConfigMap>::namespaced(client, namespace)).object(SETTINGS).fields(&["data"]);
        meshwork_supervisor::spawn("settings watch", map.monitored(monitor).run(listener));
        Self { current, path: socket.with_file_name(RECORD) }
    }

    /// `asked_at_s` is [`seconds_since_boot`] from before the daemon reported `uptime_s`.
    pub(super) fn fault(&self, asked_at_s: f64, uptime_s: f64) -> Option<String> {
        let current = self.current.borrow().clone()?;
        let record = fs::read(&self.path).ok().and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
        let Some(record) = record.filter(|record| asked_at_s - uptime_s <= record.started_by_s + TOLERANCE_S) else {
            let record = Record { started_by_s: seconds_since_boot()? - uptime_s, variables: current };
            if let Err(error) = put(&self.path, json!(record).to_string().as_bytes(), PRIVATE) {
                tracing::debug!(%error, "cannot record the daemon's settings; retrying");
            }
            return None;
        };
        let names = BTreeSet::from_iter(current.keys().chain(record.variables.keys()).map(String::as_str));
        let changed = names.into_iter().filter(|name| current.get(*name) != record.variables.get(*name));
        let changed = Vec::from_iter(changed.take(MAX_NAMED));
        (!changed.is_empty()).then(|| {
            format!(
                "meshd runs with outdated settings, because the ConfigMap {SETTINGS} has changed in {}; run `kubectl rollout \
                 restart daemonset/meshwork` in its namespace, or wait for the rollout",
                changed.join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_reported_until_it_is_undone_or_another_daemon_starts() {
        let directory = tempfile::tempdir().unwrap();
        let with = |mode: &str| Some(Variables::from([("MESHD_ENCRYPTION".to_owned(), mode.to_owned())]));
        let (sender, current) = watch::channel(with("off"));
        let check = SettingsCheck { current, path: directory.path().join(RECORD) };
        let fault = |uptime_s| check.fault(seconds_since_boot().unwrap(), uptime_s);
        assert_eq!(fault(600.0), None);
        for (variables, is_outdated) in [(with("required"), true), (with("off"), false), (Some(Variables::new()), true)]
        {
            sender.send_replace(variables);
            assert_eq!(fault(660.0).is_some_and(|fault| fault.contains("MESHD_ENCRYPTION")), is_outdated);
        }
        assert_eq!([fault(0.0), fault(60.0)], [None, None]);
    }
}
