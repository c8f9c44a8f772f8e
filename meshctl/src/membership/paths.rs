//! Locations of the files that `meshctl join` installs.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;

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

/// Writes a file atomically. With mode 0600, new parent directories are private too.
pub(super) fn write(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    let private = if mode == 0o600 { 0o700 } else { 0o755 };
    let new = path.with_extension("new");
    let write = || {
        fs::DirBuilder::new().recursive(true).mode(private).create(directory)?;
        let _ = fs::remove_file(&new);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

pub(super) fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
    .with_context(|| format!("cannot remove {}", path.display()))
}
