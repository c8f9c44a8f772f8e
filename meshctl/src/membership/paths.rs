//! Locations of the files that `meshctl join` installs.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use meshwork_sys::file::{self, Durability};

/// Paths under a root directory, which is `/` except in tests.
#[derive(Debug)]
pub(super) struct InstallPaths(PathBuf);

impl Default for InstallPaths {
    fn default() -> Self {
        Self(PathBuf::from("/"))
    }
}

impl InstallPaths {
    #[cfg(test)]
    pub(super) fn under(root: &Path) -> Self {
        Self(root.to_owned())
    }

    pub(super) fn config(&self) -> PathBuf {
        self.0.join("etc/meshwork/meshd.toml")
    }

    /// The service's environment variables.
    pub(super) fn environment(&self) -> PathBuf {
        self.0.join("etc/meshwork/meshd.env")
    }

    pub(super) fn state(&self) -> PathBuf {
        self.0.join("var/lib/meshwork")
    }

    /// The root and certificates of a locked mesh.
    pub(super) fn registry(&self) -> PathBuf {
        self.state().join(meshwork_credentials::trust::REGISTRY_FILE)
    }

    /// The daemon's default secret file.
    pub(super) fn secret(&self) -> PathBuf {
        self.0.join("var/lib/meshwork/secret")
    }

    /// A secret of another cluster, from a join token.
    pub(super) fn cluster_secret(&self, number: usize) -> PathBuf {
        self.0.join(format!("var/lib/meshwork/cluster-secret-{number}"))
    }

    /// Identifies this host to a token's issuer during a join.
    pub(super) fn claim(&self) -> PathBuf {
        self.0.join("var/lib/meshwork/join-claim")
    }

    /// Exists if the host was booted with systemd (sd_booted(3)).
    pub(super) fn systemd(&self) -> PathBuf {
        self.0.join("run/systemd/system")
    }

    /// Whether the package or the administrator provides a configuration file, named relative to `/etc` or `/usr/lib`.
    pub(super) fn is_installed(&self, file: &str) -> bool {
        ["etc", "lib", "usr/lib"].iter().any(|directory| self.0.join(directory).join(file).exists())
    }

    pub(super) fn etc(&self, file: &str) -> PathBuf {
        self.0.join("etc").join(file)
    }

    pub(super) fn remove_config(&self) -> anyhow::Result<()> {
        remove(&self.config())
    }
}

/// Writes a file atomically and durably. With mode 0600, new parent directories are private too.
pub(super) fn write(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    let private = if mode == 0o600 { 0o700 } else { 0o755 };
    DirBuilder::new()
        .recursive(true)
        .mode(private)
        .create(directory)
        .and_then(|()| file::replace(path, text.as_bytes(), mode, Durability::Durable))
        .with_context(|| format!("cannot write {}", path.display()))
}

pub(super) fn remove(path: &Path) -> anyhow::Result<()> {
    file::remove(path).with_context(|| format!("cannot remove {}", path.display()))
}
