//! Finds the pod network to replace among a cluster's DaemonSets. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::bail;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{flannel, items, text, weave};

/// Looks up a ConfigMap by namespace and name; null if it does not exist.
pub(super) type ConfigMaps<'a> = &'a dyn Fn(&str, &str) -> anyhow::Result<Value>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Flannel,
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ObjectName {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl ObjectName {
    pub(super) fn of(object: &Value) -> Self {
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
pub(super) struct OldNetwork {
    pub(super) kind: Kind,
    /// Several in old flannel manifests, which have one per architecture.
    pub(super) daemon_sets: Vec<ObjectName>,
    pub(super) ranges: Vec<IpNet>,
    /// The `name` in its CNI configuration.
    pub(super) network: String,
    pub(super) bridge: String,
    pub(super) encrypted: bool,
    pub(super) enforces_policy: bool,
    pub(super) settings: Vec<Setting>,
}

/// One old setting and what becomes of it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Setting {
    pub(super) old: String,
    /// Helm values by their dotted path; empty if none is needed or none exists.
    pub(super) values: BTreeMap<String, Value>,
    pub(super) note: String,
}

impl Setting {
    pub(super) fn new(old: impl Into<String>, note: impl Into<String>) -> Self {
        Self { old: old.into(), values: BTreeMap::new(), note: note.into() }
    }

    /// Only the name is shown, because the value of an unknown setting may be secret.
    pub(super) fn unknown(name: impl Into<String>) -> Self {
        Self::new(name, "no equivalent")
    }

    pub(super) fn with(mut self, path: &str, value: impl Into<Value>) -> Self {
        self.values.insert(path.to_owned(), value.into());
        self
    }

    /// Sets the daemon's variable `MESHD_<name>`.
    pub(super) fn with_variable(self, name: &str, value: impl ToString) -> Self {
        self.with(&format!("settings.MESHD_{name}"), value.to_string())
    }

    /// Sets the pod MTU if `meshd` supports it.
    pub(super) fn mtu(old: String, bytes: Option<u64>) -> Self {
        match bytes.filter(|bytes| (1280..=65_435).contains(bytes)) {
            Some(bytes) => Self::new(old, "omit it to use the underlay's MTU minus 100").with_variable("MTU", bytes),
            None => Self::new(old, "no equivalent: the pod MTU must be 1280 to 65435"),
        }
    }
}

/// A container's variables and options.
#[derive(Default)]
pub(super) struct Container {
    /// `None` for a value that is not read, such as one in a Secret.
    pub(super) variables: BTreeMap<String, Option<String>>,
    /// The Secrets that variables come from.
    pub(super) secrets: BTreeMap<String, String>,
    /// The Secrets of `envFrom`, whose variables are unknown.
    pub(super) imported_secrets: Vec<String>,
    /// `command` and `args`.
    pub(super) words: Vec<String>,
}

impl Container {
    pub(super) fn read(spec: &Value, namespace: &str, config_maps: ConfigMaps<'_>) -> anyhow::Result<Self> {
        let mut container = Self::default();
        for source in items(&spec["envFrom"]) {
            container.imported_secrets.extend(source["secretRef"]["name"].as_str().map(str::to_owned));
            let Some(name) = source["configMapRef"]["name"].as_str() else { continue };
            for (key, value) in config_maps(namespace, name)?["data"].as_object().into_iter().flatten() {
                container.variables.insert(format!("{}{key}", text(&source["prefix"])), Some(text(value).to_owned()));
            }
        }
        for variable in items(&spec["env"]) {
            let (name, from) = (text(&variable["name"]).to_owned(), &variable["valueFrom"]);
            let value = if let Some(map) = from["configMapKeyRef"]["name"].as_str() {
                Some(text(&config_maps(namespace, map)?["data"][text(&from["configMapKeyRef"]["key"])]).to_owned())
            } else {
                from.is_null().then(|| container.expand(text(&variable["value"])))
            };
            container
                .secrets
                .extend(from["secretKeyRef"]["name"].as_str().map(|secret| (name.clone(), secret.to_owned())));
            container.variables.insert(name, value);
        }
        // Both programs treat an empty variable as unset.
        container.variables.retain(|_, value| value.as_ref().is_none_or(|value| !value.trim().is_empty()));
        let mut is_script = false;
        for word in items(&spec["command"]).chain(items(&spec["args"])).map(text) {
            let word = container.expand(word);
            if std::mem::replace(&mut is_script, word == "-c") {
                container.words.extend(word.split_whitespace().map(str::to_owned));
            } else if !is_script {
                container.words.push(word);
            }
        }
        Ok(container)
    }

    /// Substitutes `$(NAME)` as the kubelet does, except for secrets.
    fn expand(&self, text: &str) -> String {
        let known = self.variables.iter().filter(|(name, _)| !is_secret(name));
        let known = known.filter_map(|(name, value)| Some((format!("$({name})"), value.as_deref()?)));
        known.fold(text.to_owned(), |text, (reference, value)| text.replace(&reference, value))
    }

    /// A variable that the plan depends on.
    pub(super) fn variable(&self, name: &str) -> anyhow::Result<Option<&str>> {
        match self.variables.get(name) {
            Some(None) => bail!("cannot read {name}: it comes from a Secret or the pod; give it a literal value"),
            value => Ok(value.and_then(Option::as_deref).map(str::trim)),
        }
    }

    /// Rows for the Secrets whose variables could not be translated.
    pub(super) fn unread(&self) -> impl Iterator<Item = Setting> {
        let unread = |name| Setting::new(format!("variables in Secret {name}"), "not read; translate them yourself");
        self.imported_secrets.iter().map(unread)
    }
}

fn is_secret(name: &str) -> bool {
    ["password", "token"].iter().any(|word| name.to_ascii_lowercase().contains(word))
}

/// The options in a Go program's arguments: `-name`, `--name`, `--name=value` or `--name value`.
pub(super) fn options<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<(String, String)> {
    let (mut words, mut options) = (words.into_iter().peekable(), Vec::new());
    while let Some(word) = words.next() {
        let Some(option) = word.strip_prefix('-').map(|rest| rest.trim_start_matches('-')) else { continue };
        let (name, value) = option.split_once('=').unwrap_or_else(|| {
            (option, words.next_if(|next| is_secret(option) || !next.starts_with('-')).unwrap_or_default())
        });
        options.push((name.to_owned(), value.to_owned()));
    }
    options
}

/// The containers of a DaemonSet.
pub(super) fn containers(daemon_set: &Value) -> impl Iterator<Item = &Value> {
    items(&daemon_set["spec"]["template"]["spec"]["containers"])
}

/// The last part of a container's image name, without its tag or digest.
pub(super) fn image(container: &Value) -> &str {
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

pub(super) fn detect(daemon_sets: &[Value], config_maps: ConfigMaps<'_>) -> anyhow::Result<OldNetwork> {
    let found: Vec<(&Value, (Kind, &Value))> =
        daemon_sets.iter().filter_map(|set| Some((set, recognise(set)?))).collect();
    let largest = found.iter().max_by_key(|(set, _)| set["status"]["desiredNumberScheduled"].as_u64());
    let Some(&(set, (kind, main))) = largest else {
        bail!("no Weave Net or flannel DaemonSet was found; the flannel that is built into k3s cannot be migrated")
    };
    let name = ObjectName::of(set);
    if let Some((other, _)) = found.iter().find(|(_, (other, _))| *other != kind) {
        bail!("found two pod networks, {name} and {}; delete the unused one", ObjectName::of(other));
    }
    if containers(set).any(|container| container["name"] == "calico-node") {
        bail!("{name} is Canal, which cannot be migrated because Calico manages its pods");
    }
    let container = Container::read(main, &name.namespace, config_maps)?;
    let read = match kind {
        Kind::Flannel => flannel::read(set, main, &container, config_maps),
        Kind::Weave => weave::read(set, &container, config_maps),
    };
    let mut old = read.map_err(|error| error.context(format!("cannot read the settings of {name}")))?;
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
