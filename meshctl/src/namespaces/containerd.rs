//! Finds containers of `ctr` and `nerdctl` in containerd's task directory, where `NAMESPACE/ID` holds the init PID and
//! the OCI configuration.
//!
//! Docker's containers are left to [`super::docker`], which knows their names.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use serde::Deserialize;

use super::subprocess::output;
use super::{Container, Runtime, is_name, labels, matches_container};

pub(super) const TASKS: &str = "/run/containerd/io.containerd.runtime.v2.task";

/// The containerd namespace that Docker uses.
const DOCKER_NAMESPACE: &str = "moby";

/// The annotation in which `nerdctl` stores the container name.
const NAME_ANNOTATION: &str = "nerdctl/name";

/// Size limit of an OCI configuration, which typically has tens of kilobytes.
const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// The relevant part of the OCI runtime configuration.
#[derive(Debug, Default, Deserialize)]
struct Spec {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// The relevant output of `ctr containers info`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Info {
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
}

/// Finds the containers that match `[NAMESPACE/]NAME`.
pub(super) fn find(tasks: &Path, name: &str) -> anyhow::Result<Vec<Container>> {
    Ok(find_with(tasks, name, current_labels))
}

/// Returns the labels of a container, given its namespace and ID.
type LabelQuery = fn(&str, &str) -> Option<BTreeMap<String, String>>;

fn find_with(tasks: &Path, name: &str, query: LabelQuery) -> Vec<Container> {
    let (within, name) = name.split_once('/').map_or((None, name), |(within, name)| (Some(within), name));
    let mut found = Vec::new();
    for namespace in names_in(tasks).into_iter().filter(|namespace| within.is_none_or(|within| within == namespace)) {
        if namespace == DOCKER_NAMESPACE || !is_name(name) {
            continue;
        }
        let directory = tasks.join(&namespace);
        found.extend(names_in(&directory).iter().filter_map(|id| container(&directory, &namespace, id, name, query)));
    }
    found
}

/// The entries of a directory; empty if it cannot be read.
fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn container(directory: &Path, namespace: &str, id: &str, reference: &str, query: LabelQuery) -> Option<Container> {
    let annotations = serde_json::from_str::<Spec>(&read(&directory.join(id).join("config.json"))).unwrap_or_default();
    let name = annotations.annotations.get(NAME_ANNOTATION).map_or(id, String::as_str).to_owned();
    if reference != id && !matches_container(reference, &name, id) {
        return None;
    }
    let pid = read(&directory.join(id).join("init.pid")).trim().parse().unwrap_or_default();
    let mut all_labels = query(namespace, id).unwrap_or(annotations.annotations);
    all_labels.retain(|key, _| !key.starts_with("nerdctl/"));
    let reference = format!("{}:{namespace}/{id}", Runtime::Containerd.prefix());
    Some(Container { reference, id: String::new(), name, pid, labels: labels(all_labels), nameservers: None })
}

/// The container's current labels.
fn current_labels(namespace: &str, id: &str) -> Option<BTreeMap<String, String>> {
    let output = output(Command::new("ctr").args(["--namespace", namespace, "containers", "info", id])).ok()?;
    serde_json::from_slice::<Info>(&output).ok()?.labels
}

fn read(path: &Path) -> String {
    let mut text = String::new();
    // An unreadable file counts as empty.
    let _ = File::open(path).and_then(|file| file.take(MAX_CONFIG_BYTES).read_to_string(&mut text));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_found_by_id_and_name() {
        let tasks = tempfile::tempdir().unwrap();
        let make = |place: &str, pid: &str, config: &str| {
            let directory = tasks.path().join(place);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("init.pid"), pid).unwrap();
            fs::write(directory.join("config.json"), config).unwrap();
        };
        make("default/mwbox", "379", r#"{"ociVersion":"1.0.2","annotations":{"a":"b"}}"#);
        make("default/0123456789abcdef", "380", r#"{"annotations":{"nerdctl/name":"mwweb","nerdctl/hostname":"h"}}"#);
        make("other/mwbox", "381", "{}");
        make("moby/mwlone", "382", "{}");
        let found = |name: &str| -> Vec<_> {
            let mut all = find_with(tasks.path(), name, |_, _| None);
            all.sort_by_key(|container| container.pid);
            all.into_iter().map(|container| (container.reference, container.name, container.pid)).collect()
        };
        let of = |reference: &str, name: &str, pid| (format!("containerd:{reference}"), name.to_owned(), pid);
        assert_eq!(found("mwbox"), [of("default/mwbox", "mwbox", 379), of("other/mwbox", "mwbox", 381)]);
        assert_eq!(found("other/mwbox"), [of("other/mwbox", "mwbox", 381)]);
        assert_eq!(found("mwweb"), [of("default/0123456789abcdef", "mwweb", 380)]);
        assert_eq!(found("mwlone"), [], "Docker's");
        assert_eq!(find_with(tasks.path(), "other/mwbox", |_, _| None)[0].labels, BTreeMap::new());
        assert_eq!(find(Path::new("/nonexistent"), "mwbox").unwrap(), []);
    }
}
