//! Finds the pod network to replace among a cluster's DaemonSets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::container::Container;
use crate::error::{Error, LookupError, Result};
use crate::{flannel, items, text, weave};

/// Looks up a ConfigMap by namespace and name; null if it does not exist.
pub type ConfigMaps<'a> = &'a dyn Fn(&str, &str) -> std::result::Result<Value, LookupError>;

/// A pod network that Meshwork can replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// flannel.
    Flannel,
    /// Weave Net.
    Weave,
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Flannel => "flannel",
            Self::Weave => "Weave Net",
        })
    }
}

/// Identifies a Kubernetes object of a known kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectName {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl ObjectName {
    /// Reads an object's metadata.
    #[must_use]
    pub fn of(object: &Value) -> Self {
        let [namespace, name] = ["namespace", "name"].map(|key| text(&object["metadata"][key]).to_owned());
        Self { namespace, name }
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

/// The installation to replace. It holds no secret, because it is printed and stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OldNetwork {
    /// The product.
    pub kind: Kind,
    /// Several in old flannel manifests, which have one per architecture.
    pub daemon_sets: Vec<ObjectName>,
    /// The pod CIDRs.
    pub ranges: Vec<IpNet>,
    /// The `name` in its CNI configuration.
    pub network: String,
    /// The pods' bridge on each node.
    pub bridge: String,
    /// Whether it encrypts traffic between nodes.
    pub encrypted: bool,
    /// Whether it enforces NetworkPolicy.
    pub enforces_policy: bool,
    /// Its settings with their translations.
    pub settings: Vec<Setting>,
}

/// One old setting and what becomes of it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Setting {
    /// As the user wrote it.
    pub old: String,
    /// Helm values by their dotted path; empty if none is needed or none exists.
    pub values: BTreeMap<String, Value>,
    /// What the user should know about the translation.
    pub note: String,
}

impl Setting {
    /// A setting without Helm values.
    pub fn new(old: impl Into<String>, note: impl Into<String>) -> Self {
        Self { old: old.into(), values: BTreeMap::new(), note: note.into() }
    }

    /// Only the name is shown, because the value of an unknown setting may be secret.
    pub(crate) fn unknown(name: impl Into<String>) -> Self {
        Self::new(name, "no equivalent")
    }

    /// Sets a Helm value.
    #[must_use]
    pub fn with(mut self, path: &str, value: impl Into<Value>) -> Self {
        self.values.insert(path.to_owned(), value.into());
        self
    }

    /// Sets the daemon's variable `MESHD_<name>`.
    #[must_use]
    pub fn with_variable(self, name: &str, value: impl ToString) -> Self {
        self.with(&format!("settings.MESHD_{name}"), value.to_string())
    }

    /// Sets the pod MTU if `meshd` supports it.
    pub(crate) fn mtu(old: String, bytes: Option<u64>) -> Self {
        match bytes.filter(|bytes| (1280..=65_435).contains(bytes)) {
            Some(bytes) => Self::new(old, "omit it to use the underlay's MTU minus 100").with_variable("MTU", bytes),
            None => Self::new(old, "no equivalent: the pod MTU must be 1280 to 65435"),
        }
    }
}

/// The containers of a DaemonSet.
pub(crate) fn containers(daemon_set: &Value) -> impl Iterator<Item = &Value> {
    items(&daemon_set["spec"]["template"]["spec"]["containers"])
}

/// The last part of a container's image name, without its tag or digest.
pub(crate) fn image(container: &Value) -> &str {
    let name = text(&container["image"]).rsplit('/').next().unwrap_or_default();
    name.split([':', '@']).next().unwrap_or_default()
}

/// A DaemonSet's network and main container.
fn recognise(daemon_set: &Value) -> Option<(Kind, &Value)> {
    let pod = &daemon_set["spec"]["template"]["spec"];
    if pod["hostNetwork"] != true || pod["nodeSelector"]["kubernetes.io/os"] == "windows" {
        return None;
    }
    containers(daemon_set).find_map(|container| {
        let runs = |program| items(&container["command"]).any(|word| text(word).contains(program));
        if image(container).starts_with("weave-kube") || runs("/weave/launch.sh") {
            Some((Kind::Weave, container))
        } else {
            // A script in another image may only mention flanneld, as a monitor does.
            let is_flannel = container["name"] == "kube-flannel"
                || text(&container["command"][0]).ends_with("flanneld")
                || (image(container).contains("flannel") && runs("flanneld"));
            is_flannel.then_some((Kind::Flannel, container))
        }
    })
}

/// What the DaemonSets of one installation share: the namespace and the mounted ConfigMaps.
fn installation(daemon_set: &Value) -> (&str, BTreeSet<&str>) {
    let volumes = items(&daemon_set["spec"]["template"]["spec"]["volumes"]);
    let config_maps = volumes.filter_map(|volume| volume["configMap"]["name"].as_str()).collect();
    (text(&daemon_set["metadata"]["namespace"]), config_maps)
}

/// Finds the installation and reads its settings.
///
/// # Errors
/// If there is none, it cannot be migrated, or its settings are unreadable.
pub fn detect(daemon_sets: &[Value], config_maps: ConfigMaps<'_>) -> Result<OldNetwork> {
    let found: Vec<(&Value, (Kind, &Value))> =
        daemon_sets.iter().filter_map(|set| Some((set, recognise(set)?))).collect();
    let largest = found.iter().max_by_key(|(set, _)| set["status"]["desiredNumberScheduled"].as_u64());
    let Some(&(set, (kind, main))) = largest else {
        return Err(Error::NotFound);
    };
    let name = ObjectName::of(set);
    if let Some((other, _)) = found.iter().find(|(_, (other, _))| *other != kind) {
        return Err(Error::TwoNetworks(name, ObjectName::of(other)));
    }
    if containers(set).any(|container| container["name"] == "calico-node") {
        return Err(Error::Canal(name));
    }
    let in_settings = |error| Error::Settings(name.clone(), Box::new(error));
    let container = Container::read(main, &name.namespace, config_maps).map_err(in_settings)?;
    let read = match kind {
        Kind::Flannel => flannel::read(set, main, &container, config_maps),
        Kind::Weave => weave::read(set, &container, config_maps),
    };
    let mut old = read.map_err(in_settings)?;
    for &(other, _) in &found {
        if installation(other) == installation(set) {
            old.daemon_sets.push(ObjectName::of(other));
        } else {
            let note = "has another configuration, so `finish` does not delete it";
            old.settings.push(Setting::new(format!("DaemonSet {}", ObjectName::of(other)), note));
        }
    }
    old.settings.extend(container.unread());
    Ok(old)
}
