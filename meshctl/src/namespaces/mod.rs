//! Resolves a path, an `ip netns` name, or a Docker, podman or containerd container to a network namespace.
//!
//! No runtime client library is needed: Docker is queried through its socket, podman through its CLI, and containerd
//! through its files in `/run`. An ambiguous name is rejected with its qualified forms. An unresponsive runtime is
//! skipped unless the name selects it.

mod containerd;
mod docker;
mod inspected;
mod podman;
mod subprocess;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use meshwork_attach::selectable_labels as labels;

/// Where `ip netns` keeps names.
const NETNS_DIRECTORY: &str = "/run/netns";

/// The prefix that selects an `ip netns` name.
const NETNS: &str = "netns";

/// Timeout for querying a runtime. A busy one takes a few tenths of a second.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum length of an ID prefix, as printed by the runtimes. Shorter strings are names.
const SHORT_ID: usize = 12;

/// A container runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Runtime {
    Docker,
    Podman,
    Containerd,
}

const RUNTIMES: [Runtime; 3] = [Runtime::Docker, Runtime::Podman, Runtime::Containerd];

impl Runtime {
    /// The prefix that selects this runtime.
    const fn prefix(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
            Self::Containerd => "containerd",
        }
    }

    fn find(self, name: &str) -> anyhow::Result<Vec<Container>> {
        match self {
            Self::Docker => docker::find(name),
            Self::Podman => podman::find(name),
            Self::Containerd => containerd::find(Path::new(containerd::TASKS), name),
        }
        .with_context(|| format!("cannot query {} for container {name}", self.prefix()))
    }
}

/// A container as reported by its runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Container {
    /// An unambiguous reference, such as `docker:web`.
    pub(crate) reference: String,
    /// The full ID; empty for containerd and for a removed container.
    pub(crate) id: String,
    /// The container name.
    pub(crate) name: String,
    /// Host PID of the init process; 0 if the container is stopped or removed.
    pub(crate) pid: u32,
    /// The labels that are valid pod labels.
    pub(crate) labels: BTreeMap<String, String>,
    /// The configured DNS servers, if the runtime reports them.
    pub(crate) nameservers: Option<Vec<IpAddr>>,
}

/// A resolved network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Namespace {
    pub(crate) path: PathBuf,
    /// The container that owns it, if any.
    pub(crate) container: Option<Container>,
}

impl Container {
    pub(crate) const fn is_running(&self) -> bool {
        self.pid != 0
    }
}

impl From<Container> for Namespace {
    fn from(container: Container) -> Self {
        // The path does not exist for a stopped container.
        Self { path: format!("/proc/{}/ns/net", container.pid).into(), container: Some(container) }
    }
}

/// Resolves a reference. The path may not exist, as with a stopped container or an unknown `ip netns` name.
///
/// # Errors
/// The reference is ambiguous, or selects a runtime that cannot be queried.
pub(crate) fn find(reference: &Path) -> anyhow::Result<Namespace> {
    let text = reference.to_string_lossy();
    if let Some((prefix, name)) = text.split_once(':') {
        if prefix == NETNS {
            return Ok(from_path(Path::new(NETNS_DIRECTORY).join(name)));
        }
        if let Some(runtime) = RUNTIMES.into_iter().find(|runtime| runtime.prefix() == prefix) {
            let gone = Container { reference: text.to_string(), name: name.to_owned(), ..Container::default() };
            return Ok(single_match(&text, None, runtime.find(name)?)?.unwrap_or_else(|| gone.into()));
        }
    }
    let Some(named) = bare(reference) else { return Ok(from_path(reference.to_owned())) };
    let containers = RUNTIMES.into_iter().flat_map(|runtime| runtime.find(&text).unwrap_or_default());
    let is_named = named.exists();
    Ok(single_match(&text, is_named.then_some(&*named), containers.collect())?.unwrap_or_else(|| from_path(named)))
}

const fn from_path(path: PathBuf) -> Namespace {
    Namespace { path, container: None }
}

/// The `ip netns` path of a bare name; `None` if the reference is itself a path.
pub(crate) fn bare(reference: &Path) -> Option<PathBuf> {
    let mut components = reference.components();
    match (components.next(), components.next()) {
        (Some(Component::Normal(name)), None) => Some(Path::new(NETNS_DIRECTORY).join(name)),
        _ => None,
    }
}

/// The single match, if any.
fn single_match(
    reference: &str,
    named: Option<&Path>,
    containers: Vec<Container>,
) -> anyhow::Result<Option<Namespace>> {
    let references = named.map(|_| format!("{NETNS}:{reference}")).into_iter();
    let references: Vec<_> = references.chain(containers.iter().map(|container| container.reference.clone())).collect();
    if references.len() > 1 {
        bail!("{reference} is ambiguous: use {}", references.join(" or "));
    }
    let container = containers.into_iter().next().map(Namespace::from);
    Ok(container.or_else(|| named.map(|path| from_path(path.to_owned()))))
}

/// Whether the text is a valid container name, and so cannot be mistaken for an option or a path.
fn is_name(reference: &str) -> bool {
    reference.starts_with(|first: char| first.is_ascii_alphanumeric())
        && reference.chars().all(|character| character.is_ascii_alphanumeric() || matches!(character, '_' | '.' | '-'))
}

/// Whether the reference is the container's name or a long enough prefix of its ID.
fn matches_container(reference: &str, name: &str, id: &str) -> bool {
    reference == name || reference.len() >= SHORT_ID && id.starts_with(reference)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(reference: &str, pid: u32) -> Container {
        Container { reference: reference.to_owned(), pid, ..Container::default() }
    }

    #[test]
    fn bare_names_and_paths_are_distinguished() {
        assert_eq!(bare(Path::new("web")), Some("/run/netns/web".into()));
        for path in ["/proc/1/ns/net", "./web", "a/web"] {
            assert_eq!(find(Path::new(path)).unwrap(), from_path(path.into()));
        }
        assert_eq!(find(Path::new("netns:web")).unwrap(), from_path("/run/netns/web".into()));
    }

    #[test]
    fn an_ambiguous_name_is_rejected_with_the_alternatives() {
        let named = Path::new("/run/netns/web");
        let (docker, podman) = (container("docker:web", 7), container("podman:web", 8));
        let refused = single_match("web", Some(named), vec![docker.clone(), podman]).unwrap_err().to_string();
        assert_eq!(refused, "web is ambiguous: use netns:web or docker:web or podman:web");
        assert_eq!(single_match("web", None, vec![docker]).unwrap().unwrap().path, Path::new("/proc/7/ns/net"));
        assert_eq!(single_match("web", Some(named), vec![]).unwrap(), Some(from_path(named.to_owned())));
        assert_eq!(single_match("web", None, vec![]).unwrap(), None);
    }

    #[test]
    fn a_removed_container_keeps_its_name() {
        let gone = find(Path::new("containerd:mwnowhere")).unwrap();
        let container = gone.container.unwrap();
        assert!(!container.is_running() && !gone.path.exists());
        assert_eq!((container.reference.as_str(), container.name.as_str()), ("containerd:mwnowhere", "mwnowhere"));
    }

    #[test]
    fn short_id_prefixes_do_not_match() {
        let id = "ab12ab12ab12ab12";
        assert!(matches_container("web", "web", id) && matches_container("ab12ab12ab12", "web", id));
        assert!(!matches_container("ab", "web", id) && !matches_container("ab12ab12ab13", "web", id));
        assert!(!is_name("--all") && !is_name("a/b") && !is_name("") && is_name("shop_web-1"));
    }

    #[test]
    fn invalid_label_values_are_dropped() {
        let given = [("app", "web"), ("empty", ""), ("org.opencontainers.image.title", "a b"), ("path", "/home/a")];
        let kept = labels(given.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        assert_eq!(kept.keys().collect::<Vec<_>>(), ["app", "empty"]);
    }
}
