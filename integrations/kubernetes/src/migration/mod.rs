//! The node's part of `kubectl meshwork migrate`.
//!
//! - [`gate`]: decides which pod network the runtime uses while both are installed
//! - [`probe`]: checks that pods on the two networks reach each other
//! - [`remove`]: deletes what the old network left on the node

pub(crate) mod gate;
pub(crate) mod probe;
pub(crate) mod remove;

use std::fs;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use meshwork_migration::Kind;

/// A pod network that Meshwork can replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OldCni {
    Flannel,
    Weave,
}

impl OldCni {
    fn kind(self) -> Kind {
        match self {
            Self::Flannel => Kind::Flannel,
            Self::Weave => Kind::Weave,
        }
    }

    /// Whether a CNI configuration file has this network's plugin as its main one.
    fn owns(self, config: &Path) -> bool {
        let plugin = match self {
            Self::Flannel => "flannel",
            Self::Weave => "weave-net",
        };
        crate::cni::main_plugin_type(config).is_some_and(|found| found == plugin)
    }
}

/// The paths in a directory; none if it is unreadable.
fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The files that a runtime would load as CNI configurations.
fn configs(directory: &Path) -> impl Iterator<Item = PathBuf> {
    entries(directory).filter(|path| [".conf", ".conflist", ".json"].iter().any(|end| file_name(path).ends_with(end)))
}
