//! Decides whether new pods on this node join the mesh or the old network.
//!
//! The old network's configuration is never touched, because its DaemonSet would restore it. Ours is absent until the Node
//! has [`MIGRATED_LABEL`], and then has a name that sorts first.

use std::ops::ControlFlow;
use std::path::Path;

use clap::ValueEnum as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ApiResource, DynamicObject};
use kube::{Api, Client};
use meshwork_kubernetes::{Monitor, Watch, WatchEvent};
use meshwork_pod_network::MIGRATED_LABEL;
use serde_json::Value;
use tokio::sync::watch;

use super::{OldCni, configs, file_name};

/// The label, as a path in the Node.
const LABEL_FIELD: &str = "metadata.labels.meshwork/migrated";

/// What to do with our CNI configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// No migration is under way: install it.
    Normal,
    /// The node is on the old network: remove it.
    Withhold,
    /// The node has been migrated: install it ahead of the old one.
    Override,
    /// The Node has not been read yet, or another CNI is in charge: change nothing.
    Unknown,
}

#[derive(Clone, Default)]
pub(crate) enum Gate {
    #[default]
    Open,
    /// Whether the Node has the label.
    Migrating(watch::Receiver<Option<bool>>),
    AddOn,
}

impl Gate {
    pub(crate) fn watch(client: Client, monitor: &Monitor, node: &str) -> Self {
        let nodes = Api::<DynamicObject>::all_with(client, &ApiResource::erase::<Node>(&()));
        let (sender, label) = watch::channel(None);
        let listener = move |event: WatchEvent<Value>| {
            if let WatchEvent::Put(node) = event {
                sender.send_replace(Some(node["metadata"]["labels"][MIGRATED_LABEL] == "true"));
            }
            ControlFlow::Continue(())
        };
        let own = Watch::new(nodes).object(node).fields(&[LABEL_FIELD]).monitored(monitor);
        meshwork_supervisor::spawn("migration label watch", own.run(listener));
        Self::Migrating(label)
    }

    /// `networks` is the CNI configuration directory. Once the old network has left it, the label no longer matters.
    pub(crate) fn mode(&self, networks: &Path) -> Mode {
        match self {
            Self::AddOn => Mode::Unknown,
            Self::Migrating(label) if has_old_config(networks) => match *label.borrow() {
                None => Mode::Unknown,
                Some(true) => Mode::Override,
                Some(false) => Mode::Withhold,
            },
            Self::Open | Self::Migrating(_) => Mode::Normal,
        }
    }
}

/// The name counts too, because the old network rewrites its file in place.
fn has_old_config(networks: &Path) -> bool {
    configs(networks).any(|path| {
        ["flannel", "weave"].iter().any(|name| file_name(&path).contains(name))
            || OldCni::value_variants().iter().any(|old| old.owns(&path))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_label_decides_only_while_an_old_configuration_exists() {
        assert!(LABEL_FIELD.ends_with(MIGRATED_LABEL));
        let directory = tempfile::tempdir().unwrap();
        let modes = || {
            [None, Some(false), Some(true)].map(|label| Gate::Migrating(watch::channel(label).1).mode(directory.path()))
        };
        fs::write(directory.path().join("87-podman.conflist"), r#"{"plugins":[{"type":"bridge"}]}"#).unwrap();
        fs::write(directory.path().join("10-flannel.conflist.bak"), "").unwrap();
        assert_eq!(modes(), [Mode::Normal; 3]);
        for (name, content) in [("10-flannel.conflist", ""), ("20-pods.conf", r#"{"type":"weave-net"}"#)] {
            fs::write(directory.path().join(name), content).unwrap();
            assert_eq!(modes(), [Mode::Unknown, Mode::Withhold, Mode::Override], "{name}");
            assert_eq!(Gate::default().mode(directory.path()), Mode::Normal);
            fs::remove_file(directory.path().join(name)).unwrap();
        }
    }
}
