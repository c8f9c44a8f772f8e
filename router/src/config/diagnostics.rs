//! Which nodes may run traces, flow listings and connectivity tests on this one.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use super::help;

/// Exists in state directories that were created since the setting was introduced. Earlier releases ignore it.
const MARKER: &str = "restricts-diagnostics";

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::MONITORING)]
pub(crate) struct DiagnosticsSettings {
    /// Serve traces, flows and connectivity tests to no other node (off), this cluster (cluster) or also all holders of
    /// the mesh secret (mesh) [default: cluster; mesh if an earlier release created the state directory]
    #[arg(long, env = "MESHD_REMOTE_DIAGNOSTICS", value_name = "SCOPE", value_enum, hide_possible_values = true)]
    remote_diagnostics: Option<Scope>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Scope {
    // YAML 1.1, as read by Helm, turns an unquoted `off` into `false`.
    #[value(alias = "false")]
    Off,
    Cluster,
    Mesh,
}

/// The setting in effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RemoteDiagnostics {
    Off,
    #[default]
    Cluster,
    Mesh,
    /// Like `Mesh`, but the operator has not chosen it.
    MeshSinceUpgrade,
}

impl DiagnosticsSettings {
    /// The file that gives a state directory the default of a new installation.
    pub(crate) fn marker(state_dir: &Path) -> PathBuf {
        state_dir.join(MARKER)
    }

    pub(crate) fn resolve(&self, state_dir: &Path) -> RemoteDiagnostics {
        match self.remote_diagnostics {
            Some(Scope::Off) => RemoteDiagnostics::Off,
            Some(Scope::Cluster) => RemoteDiagnostics::Cluster,
            Some(Scope::Mesh) => RemoteDiagnostics::Mesh,
            // A failure to look must not widen access.
            None if Self::marker(state_dir).try_exists().unwrap_or(true) => RemoteDiagnostics::Cluster,
            None => RemoteDiagnostics::MeshSinceUpgrade,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RemoteDiagnostics::{Cluster, Mesh, MeshSinceUpgrade, Off};
    use super::*;
    use crate::config::Settings;

    #[test]
    fn the_default_depends_on_the_state_directory_and_a_setting_overrides_it() {
        let directory = tempfile::tempdir().unwrap();
        let resolve = |text: &str| {
            Some(meshwork_settings::from_toml::<Settings>(text).ok()?.host.diagnostics.resolve(directory.path()))
        };
        for default in [MeshSinceUpgrade, Cluster] {
            assert_eq!(resolve(""), Some(default));
            for (value, expected) in [("'off'", Off), ("false", Off), ("'cluster'", Cluster), ("'mesh'", Mesh)] {
                assert_eq!(resolve(&format!("remote-diagnostics = {value}")), Some(expected));
            }
            std::fs::write(DiagnosticsSettings::marker(directory.path()), "").unwrap();
        }
        assert_eq!(resolve("remote-diagnostics = true"), None);
    }
}
