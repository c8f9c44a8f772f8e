//! Configures and creates a lab.

use std::ffi::OsString;
use std::fs;
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::host::binaries::Binaries;
use crate::host::{Host, Settings};
use crate::lab::Lab;
use crate::lab::cleanup;
use crate::net::cloud;
use crate::net::fabric::Fabric;
use crate::net::link::Link;
use crate::net::namespace::Namespace;
use crate::net::nat::{self, Nat};
use crate::net::topology::{HostNumber, LabName, MAX_HOSTS};

/// The configuration of a new lab.
#[derive(Debug)]
pub struct Builder {
    name: LabName,
    hosts: u16,
    begins: Vec<(u16, Vec<OsString>)>,
    flags: Vec<(u16, Vec<OsString>)>,
    environment: Vec<(u16, OsString, OsString)>,
    daemons: Vec<(u16, PathBuf)>,
    secrets: Vec<(u16, String)>,
    links: Vec<(u16, Link)>,
    nats: Vec<(u16, Nat)>,
    clouds: Vec<u16>,
}

impl Builder {
    pub(crate) fn new(name: LabName) -> Self {
        Self {
            name,
            hosts: 1,
            begins: Vec::new(),
            flags: Vec::new(),
            environment: Vec::new(),
            daemons: Vec::new(),
            secrets: Vec::new(),
            links: Vec::new(),
            nats: Vec::new(),
            clouds: Vec::new(),
        }
    }

    /// Sets the number of hosts, named `h1` to `hN`.
    #[must_use]
    pub fn hosts(mut self, count: u16) -> Self {
        self.hosts = count;
        self
    }

    /// Replaces a host's bootstrap flags. By default `h1` seeds the ring and the others join `h1`.
    #[must_use]
    pub fn begins(mut self, number: u16, flags: &[&str]) -> Self {
        self.begins.push((number, flags.iter().map(OsString::from).collect()));
        self
    }

    /// Adds flags to the daemon of host `number`.
    #[must_use]
    pub fn flags(mut self, number: u16, flags: &[&str]) -> Self {
        self.flags.push((number, flags.iter().map(OsString::from).collect()));
        self
    }

    /// Sets a variable in the environment of the daemon of host `number`.
    #[must_use]
    pub fn environment(mut self, number: u16, name: &str, value: &str) -> Self {
        self.environment.push((number, name.into(), value.into()));
        self
    }

    /// Uses a different daemon binary on a host, such as an older release.
    #[must_use]
    pub fn daemon(mut self, number: u16, program: &Path) -> Self {
        self.daemons.push((number, program.to_owned()));
        self
    }

    /// Gives a host its own mesh secret.
    #[must_use]
    pub fn secret(mut self, number: u16, secret: &str) -> Self {
        self.secrets.push((number, secret.to_owned()));
        self
    }

    /// Sets the initial conditions of a host's link.
    #[must_use]
    pub fn link(mut self, number: u16, link: Link) -> Self {
        self.links.push((number, link));
        self
    }

    /// Puts a host behind NAT.
    #[must_use]
    pub fn nat(mut self, number: u16, kind: Nat) -> Self {
        self.nats.push((number, kind));
        self
    }

    /// Puts a host in a cloud of its own: behind 1:1 NAT, with only a private address. This overrides [`Self::nat`].
    #[must_use]
    pub fn cloud(mut self, number: u16) -> Self {
        self.clouds.push(number);
        self
    }

    /// Creates the lab, starts the daemons and waits for the mesh to form.
    ///
    /// # Errors
    /// If any step fails. The partial lab is removed.
    pub fn up(self) -> Result<Lab> {
        let mut lab = self.without_daemons()?;
        lab.start()?;
        Ok(lab)
    }

    /// Creates the lab without starting daemons, after removing leftovers with the same name.
    ///
    /// # Errors
    /// If any step fails. The partial lab is removed.
    pub fn without_daemons(self) -> Result<Lab> {
        let binaries = Binaries::find()?;
        self.with(&binaries)
    }

    fn with(self, binaries: &Binaries) -> Result<Lab> {
        if self.hosts == 0 || self.hosts > MAX_HOSTS {
            return Err(Error::Unproven(format!("a lab must have 1 to {MAX_HOSTS} hosts, not {}", self.hosts)));
        }
        cleanup::clear(&self.name)?;
        let secret = fresh_secret()?;
        let hosts = (1..=self.hosts).filter_map(HostNumber::new);
        let hosts = hosts.map(|number| {
            let own = self.daemons.iter().find(|(host, _)| *host == number.get()).map(|(_, program)| program.clone());
            let meshd = own.unwrap_or_else(|| binaries.meshd.clone());
            Host::new(&self.name, number, Binaries { meshd, ..binaries.clone() }, self.settings(number))
        });
        let hosts = hosts.collect();
        let fabric = Fabric::existing(&self.name);
        // From here on, dropping `lab` cleans up.
        let lab = Lab::of(self.name.clone(), fabric, hosts);
        make_directory(&self.name)?;
        Fabric::create(&self.name)?;
        for host in lab.hosts() {
            Namespace::create(host.namespace().name().to_owned())?;
            let nat = self.nats.iter().find(|(number, _)| *number == host.number().get());
            if self.clouds.contains(&host.number().get()) {
                cloud::create(&self.name, host.number())?;
            } else if let Some((_, kind)) = nat {
                nat::create(&self.name, host.number(), *kind)?;
            }
            host.attach(lab.fabric())?;
            let own = self.secrets.iter().find(|(number, _)| *number == host.number().get());
            host.prepare(own.map_or(&secret, |(_, secret)| secret))?;
        }
        for (number, link) in &self.links {
            lab.link(*number, link)?;
        }
        Ok(lab)
    }

    fn settings(&self, number: HostNumber) -> Settings {
        let own = self.begins.iter().find(|(host, _)| *host == number.get());
        let begin = own.map_or_else(|| begin(number), |(_, flags)| flags.clone());
        let added = self.flags.iter().filter(|(host, _)| *host == number.get()).flat_map(|(_, flags)| flags.clone());
        let variables = self.environment.iter().filter(|(host, ..)| *host == number.get());
        let environment = variables.map(|(_, name, value)| (name.clone(), value.clone())).collect();
        Settings { flags: begin.into_iter().chain(added).collect(), environment }
    }
}

fn begin(number: HostNumber) -> Vec<OsString> {
    match number {
        HostNumber::FIRST => vec!["--ipam-init".into(), "seed".into()],
        _ => vec!["--peer".into(), HostNumber::FIRST.address4().to_string().into()],
    }
}

/// Creates the lab directory with mode 0700, because it holds secrets.
fn make_directory(lab: &LabName) -> Result<()> {
    let directory = lab.directory();
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
    made.map_err(Error::io(format!("create {}", directory.display())))
}

fn fresh_secret() -> Result<String> {
    let mut bytes = [0; 32];
    let read = fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    read.map_err(Error::io("read /dev/urandom"))?;
    Ok(data_encoding::HEXLOWER.encode(&bytes))
}
