//! Meshwork's installation in a cluster, and the kubectl calls that a migration makes.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use ipnet::IpNet;
use meshwork_migration::{LookupError, ObjectName, OldNetwork, detect};
use meshwork_sys::subprocess::{self, Limits};
use serde_json::Value;

use super::super::{CHECK_INTERVAL, Invocation, LIST_TIMEOUT};
use super::{items, text};
use crate::progress::Progress;

/// Enough for the output of draining a node or of cleaning it.
const MAX_OUTPUT_BYTES: usize = 16 << 20;

/// The ConfigMap with the daemon's variables.
pub(super) const SETTINGS: &str = "meshwork";

/// The result of one check: what was awaited, or what is still missing.
pub(super) type Awaited<T> = anyhow::Result<Result<T, String>>;

pub(super) struct Cluster<'a> {
    pub(super) invocation: &'a Invocation,
    /// The limit of each drain and each wait.
    pub(super) timeout: Duration,
}

/// The Meshwork installation.
pub(super) struct Installed {
    pub(super) daemon_set: ObjectName,
    /// The specification of the daemon's pods.
    pub(super) pod: Value,
    settings: Value,
}

impl Installed {
    /// The CIDRs in one of the daemon's variables.
    pub(super) fn ranges(&self, variable: &str) -> Vec<IpNet> {
        let ranges = meshwork_settings::list_items(text(&self.settings[variable])).flat_map(str::parse::<IpNet>);
        ranges.map(|range| range.trunc()).collect()
    }

    /// The source of one of the pod's volumes.
    pub(super) fn volume(&self, name: &str) -> Value {
        items(&self.pod["volumes"]).find(|volume| volume["name"] == name).cloned().unwrap_or_default()
    }
}

impl Cluster<'_> {
    pub(super) fn list(&self, what: &[&str]) -> anyhow::Result<Vec<Value>> {
        self.invocation.list(what)
    }

    /// Null if the object does not exist. Cluster-wide kinds ignore the namespace.
    pub(super) fn get(&self, kind: &str, namespace: &str, name: &str) -> anyhow::Result<Value> {
        let json = self.run(&["get", kind, name, "--namespace", namespace, "--ignore-not-found", "-o", "json"])?;
        if json.trim().is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_str(&json).context("cannot parse the output of kubectl")
    }

    /// Runs kubectl and returns its output.
    pub(super) fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.execute(arguments, "")
    }

    fn execute(&self, arguments: &[&str], input: &str) -> anyhow::Result<String> {
        let limits = Limits::new(self.timeout + LIST_TIMEOUT, MAX_OUTPUT_BYTES);
        let output = subprocess::run(self.invocation.kubectl().args(arguments), input.as_bytes(), limits);
        let output = output.with_context(|| format!("cannot run `kubectl {}`", arguments[0]))?;
        if !output.status.success() {
            bail!("kubectl {}: {}", arguments[0], subprocess::failure(&output));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs `kubectl create` with an object as its input.
    pub(super) fn create(&self, object: &Value, arguments: &[&str]) -> anyhow::Result<String> {
        self.execute(&[&["create", "--request-timeout=60s", "-f", "-"], arguments].concat(), &object.to_string())
    }

    pub(super) fn patch_node(&self, name: &str, patch: &Value) -> anyhow::Result<()> {
        self.run(&["patch", "node", name, "--type=merge", "--patch", &patch.to_string()]).map(drop)
    }

    /// kubectl's option for [`Self::timeout`].
    pub(super) fn timeout_option(&self) -> String {
        format!("--timeout={}s", self.timeout.as_secs())
    }

    /// Repeats `check` until it succeeds, fails or the timeout expires.
    pub(super) fn wait<T>(&self, what: &str, mut check: impl FnMut() -> Awaited<T>) -> anyhow::Result<T> {
        let (progress, deadline) = (Progress::start(what), Instant::now() + self.timeout);
        loop {
            match check()? {
                Ok(value) => return Ok(value),
                Err(missing) if Instant::now() >= deadline => bail!("timed out waiting for {what}: {missing}"),
                Err(missing) => progress.update(format!("{what}: {missing}")),
            }
            thread::sleep(CHECK_INTERVAL);
        }
    }

    pub(super) fn old_network(&self) -> anyhow::Result<OldNetwork> {
        let daemon_sets = self.invocation.administrators_daemon_sets()?;
        // `detect` shows a lookup error without its sources, so the text has to include them.
        let config_map = |namespace: &str, name: &str| {
            self.get("configmap", namespace, name).map_err(|error| LookupError::from(format!("{error:#}")))
        };
        Ok(detect(&daemon_sets, &config_map)?)
    }

    pub(super) fn installed(&self) -> anyhow::Result<Option<Installed>> {
        let is_daemon = |set: &Value| set["spec"]["selector"]["matchLabels"]["app.kubernetes.io/component"] == "node";
        let Some(mut set) = self.invocation.own_daemon_sets()?.into_iter().find(is_daemon) else {
            return Ok(None);
        };
        let daemon_set = ObjectName::of(&set);
        let settings = self.get("configmap", &daemon_set.namespace, SETTINGS)?["data"].clone();
        Ok(Some(Installed { daemon_set, pod: set["spec"]["template"]["spec"].take(), settings }))
    }
}
