//! Installs pinned versions of the baselines with their native package managers.
//!
//! Each is cached in its own directory, so only the first run needs network access.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::bench::tunnels::baselines::{boringtun, nebula, tinc, wireguard};
use crate::bench::tunnels::datapath::Datapath;
use crate::error::{Error, Result};
use crate::net::namespace::combined_output;
use crate::{complain, say};

/// A package manager and the packages to install.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    /// Packages for `go install`.
    Go(&'static [&'static str]),
    /// A crate for `cargo install`.
    Cargo(&'static str),
    /// Packages to fetch with `apt-get download` and unpack. The first is pinned, in any Debian revision.
    Apt(&'static [&'static str]),
}

/// A third-party binary.
#[derive(Debug)]
pub(in crate::bench::tunnels) struct Package {
    pub(super) name: &'static str,
    /// Pinned so that runs are comparable.
    pub(super) version: &'static str,
    pub(super) client: Client,
    /// Path of the binary within the install directory.
    pub(super) program: &'static str,
}

/// Returns the package that provides a baseline.
pub(in crate::bench::tunnels) const fn package(datapath: Datapath) -> Option<&'static Package> {
    match datapath {
        Datapath::Tailscale => Some(&wireguard::TAILSCALE_PACKAGE),
        Datapath::WireguardGo => Some(&wireguard::PACKAGE),
        Datapath::Boringtun => Some(&boringtun::PACKAGE),
        Datapath::Nebula => Some(&nebula::PACKAGE),
        Datapath::Tinc => Some(&tinc::PACKAGE),
        Datapath::Meshwork | Datapath::MeshworkVxlan | Datapath::Vxlan | Datapath::Routing => None,
    }
}

impl Package {
    /// Installs the package unless it is cached, and returns its directory.
    pub(super) fn obtain(&self, cache: &Path) -> Result<PathBuf> {
        let folder = cache.join(self.name).join(self.version);
        fs::create_dir_all(&folder).map_err(Error::io(format!("create {}", folder.display())))?;
        // The package managers require an absolute path.
        let folder = folder.canonicalize().map_err(Error::io(format!("find {}", folder.display())))?;
        if !folder.join(self.program).exists() {
            say!("installing {} {} with {}", self.name, self.version, self.client.shown());
            self.install(&folder)?;
        }
        Ok(folder)
    }

    /// Describes the version and its source.
    pub(in crate::bench::tunnels) fn shown(&self) -> String {
        format!("{} {} ({})", self.name, self.version, self.client.shown())
    }

    fn install(&self, folder: &Path) -> Result<()> {
        match self.client {
            Client::Go(packages) => {
                let mut go = Command::new("go");
                go.env("GOBIN", folder).arg("install");
                run(go.args(packages.iter().map(|package| format!("{package}@{}", self.version))))
            }
            Client::Cargo(name) => {
                let mut cargo = Command::new("cargo");
                cargo.args(["install", "--quiet", "--locked", "--version", self.version, "--root"]);
                run(cargo.arg(folder).arg(name))
            }
            Client::Apt(packages) => self.unpack(packages, folder),
        }
    }

    fn unpack(&self, packages: &[&str], folder: &Path) -> Result<()> {
        let (own, others) =
            packages.split_first().ok_or_else(|| Error::Unproven("the package list is empty".into()))?;
        let mut apt = Command::new("apt-get");
        apt.current_dir(folder).args(["--quiet", "download", &format!("{own}={}-*", self.version)]);
        run(apt.args(others))?;
        let entries = fs::read_dir(folder).map_err(Error::io(format!("list {}", folder.display())))?;
        for archive in entries.flatten().map(|entry| entry.path()) {
            if archive.extension() == Some(OsStr::new("deb")) {
                run(Command::new("dpkg-deb").arg("--extract").arg(&archive).arg(folder))?;
            }
        }
        Ok(())
    }
}

impl Client {
    const fn shown(self) -> &'static str {
        match self {
            Self::Go(_) => "go install",
            Self::Cargo(_) => "cargo install",
            Self::Apt(_) => "apt-get download",
        }
    }
}

/// Installs all baselines into `cache`, printing a warning for each failure.
pub(in crate::bench::tunnels) fn obtain_all(cache: &Path) {
    for package in Datapath::ALL.into_iter().filter_map(package) {
        if let Err(error) = package.obtain(cache) {
            complain!("failed to install {}: {error}", package.name);
        }
    }
}

pub(super) fn run(command: &mut Command) -> Result<()> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let shown = words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ");
    let output = command.output().map_err(Error::io(format!("run `{shown}`")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(Error::Command {
        command: shown,
        place: "this machine".into(),
        status: output.status,
        output: combined_output(&output),
    })
}
