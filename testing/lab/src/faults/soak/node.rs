//! A host's daemons: their settings, and a supervisor that restarts them as systemd would.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Mutex;
use std::time::Duration;

use serde_json::Value;

use super::history::{Recorder, Role, lock, overlap};
use super::network::LAN_PREFIXES;
use super::plan::{Cluster, Family, Feature, HUBS, Plan, Uplink};
use super::schedule::Action;
use crate::error::{Error, Result};
use crate::net::topology::{HostNumber, LabName};
use crate::{Binaries, Builder, Host, Running};

const RANGES: [&str; 2] = ["10.32.0.0/12,fd4d:6573:6877::/48", "10.64.0.0/12,fd4d:6573:6878::/48"];
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// In the host's directory: a link to the installed binaries, and libfaketime's offset.
const INSTALLED: &str = "bin";
const CLOCK: &str = "clock";

pub(super) struct Node<'a> {
    pub(super) host: &'a Host,
    plan: &'a Plan,
    recorder: &'a Recorder,
    services: Mutex<Services>,
}

#[derive(Default)]
struct Services {
    is_daemon_enabled: bool,
    is_released: bool,
    creates_ring: bool,
    controller: Option<Running>,
    controller_starts: u32,
}

pub(super) fn configure(builder: Builder, lab: &str, plan: &Plan, number: u16) -> Result<Builder> {
    let directory = LabName::new(lab)?.directory().join(format!("h{number}"));
    let builder = builder.daemon(number, &directory.join(INSTALLED).join("meshd"));
    let builder = if plan.is_separate(number) { builder.secret(number, &"2".repeat(64)) } else { builder };
    if !plan.steps.iter().any(|step| step.host == number && matches!(step.action, Action::StepClockHours(_))) {
        return Ok(builder);
    }
    // faketime fails if a killed daemon with the same process ID has left a semaphore behind.
    let script = "mount -t tmpfs tmpfs /dev/shm; faketime -m -f +0 printenv LD_PRELOAD";
    let output = Command::new("unshare").args(["--mount", "sh", "-ec", script]).output();
    let Output { status, stdout: library, stderr } = output.map_err(Error::io("run unshare"))?;
    if !status.success() {
        let cause = String::from_utf8_lossy(&stderr);
        return Err(Error::Unproven(format!("cannot run faketime, which `make soak` installs: {cause}")));
    }
    Ok(builder
        .environment(number, "LD_PRELOAD", String::from_utf8_lossy(&library).trim())
        .environment(number, "FAKETIME_TIMESTAMP_FILE", &directory.join(CLOCK).to_string_lossy())
        .environment(number, "FAKETIME_CACHE_DURATION", "1")
        .environment(number, "FAKETIME_DONT_FAKE_MONOTONIC", "1"))
}

/// Readers see the old text or the new one.
fn replace_file(path: &Path, text: &str) -> Result<()> {
    let staged = path.with_file_name(".staged");
    let written = fs::write(&staged, text).and_then(|()| fs::rename(&staged, path));
    written.map_err(Error::io(format!("write {}", path.display())))
}

impl<'a> Node<'a> {
    pub(super) fn new(host: &'a Host, plan: &'a Plan, recorder: &'a Recorder, earlier: Option<&Path>) -> Result<Self> {
        let number = host.number().get();
        let (is_released, creates_ring) = (plan.host(number).released, plan.ring_of(number)[0] == number);
        let services = Mutex::new(Services { is_released, creates_ring, ..Services::default() });
        let node = Self { host, plan, recorder, services };
        node.install(earlier.filter(|_| is_released))?;
        node.set_clock(0)?;
        fs::create_dir(node.policies()).map_err(Error::io("create the policy directory"))?;
        Ok(node)
    }

    pub(super) fn number(&self) -> u16 {
        self.host.number().get()
    }

    pub(super) fn is_released(&self) -> bool {
        lock(&self.services).is_released
    }

    fn install(&self, release: Option<&Path>) -> Result<()> {
        let (current, link) = (Binaries::find()?.meshd.with_file_name(""), self.host.directory().join(INSTALLED));
        self.host.exec([Path::new("ln"), Path::new("-sfnr"), release.unwrap_or(&current), &link]).map(drop)
    }

    pub(super) fn cluster(&self) -> &'static str {
        if self.plan.host(self.number()).cluster == Cluster::First { "east" } else { "west" }
    }

    pub(super) fn ranges(&self) -> &'static str {
        RANGES[usize::from(self.plan.host(self.number()).cluster == Cluster::OwnRange)]
    }

    /// The addresses that the host dials.
    pub(super) fn targets(&self) -> Vec<String> {
        let (plan, number) = (self.plan, self.number());
        let hubs = if plan.is_separate(number) { plan.ring_of(number) } else { HUBS.to_vec() };
        let port = if plan.host(number).uplink == Uplink::WithoutUdp { 443 } else { 6783 };
        let target = |hub: HostNumber| match plan.underlay {
            Family::Ipv6 => format!("[{}]:{port}", hub.address6()),
            _ => format!("{}:{port}", hub.address4()),
        };
        hubs.into_iter().filter(|hub| *hub != number).filter_map(HostNumber::new).map(target).collect()
    }

    fn flags(&self, services: &Services) -> String {
        let (plan, number) = (self.plan, self.number());
        let (own, is_hub) = (plan.host(number), HUBS.contains(&number));
        let mut flags = vec![
            format!("--ipam-init {}", if services.creates_ring { "seed" } else { "join" }),
            format!("--cluster {}", self.cluster()),
            format!("--ip-family {:?}", plan.pods).to_lowercase(),
            format!("--datapath-workers {}", if plan.has(Feature::Workers) { 4 } else { 1 }),
        ];
        flags.extend(self.targets().iter().map(|target| format!("--peer {target}")));
        if plan.hosts.iter().any(|host| host.cluster == Cluster::OwnRange) {
            let other = usize::from(own.cluster != Cluster::OwnRange);
            flags.push(format!("--ipam-range {} --other-range {}", self.ranges(), RANGES[other]));
        }
        if plan.has(Feature::SubnetRoutes) {
            flags.push(format!("--{}-route {LAN_PREFIXES}", if is_hub { "advertise" } else { "accept" }));
        }
        let switches = [
            (plan.is_add_on(number), "--add-on"),
            (own.allows_plaintext, "--encryption off"),
            (own.allows_plaintext && plan.has(Feature::NativeRouting), "--native-routing"),
            (plan.has(Feature::NodeEncryption), "--node-encryption"),
            (is_hub && plan.has(Feature::TcpFallback), "--tcp-listen 443"),
            (is_hub && plan.has(Feature::SubnetRoutes) && !services.is_released, "--route-site lan"),
            // A new host cannot know otherwise that a controller is about to start.
            (plan.has(Feature::Policy), "--policy-wait closed"),
        ];
        flags.extend(switches.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned()));
        flags.join(" ")
    }

    pub(super) fn start_daemon(&self) -> Result<()> {
        lock(&self.services).is_daemon_enabled = true;
        self.supervise()
    }

    pub(super) fn kill_daemon(&self) {
        lock(&self.services).is_daemon_enabled = false;
        self.host.end();
    }

    pub(super) fn stop_daemon(&self) -> Result<()> {
        lock(&self.services).is_daemon_enabled = false;
        self.host.stop().map(drop)
    }

    /// Starts `meshd` if it should run. Only a faulty disk is a reason for it to exit.
    pub(super) fn supervise(&self) -> Result<()> {
        let services = lock(&self.services);
        if !services.is_daemon_enabled {
            return Ok(());
        }
        if let Err(error) = self.host.check_daemon() {
            self.report_unless_disk_is_faulty(&error);
        }
        if self.host.daemon_id().is_none() {
            self.host.start_with(&Vec::from_iter(self.flags(&services).split(' ')))?;
        }
        Ok(())
    }

    fn report_unless_disk_is_faulty(&self, error: &Error) {
        let recently = self.recorder.now() - 5.0..self.recorder.now();
        let is_faulty = self.recorder.history().steps.iter().any(|(step, time)| {
            step.host == self.number()
                && matches!(step.action, Action::FullDisk | Action::ReadOnlyDisk)
                && overlap(time, &recently)
        });
        if !is_faulty {
            self.recorder.incident(error.to_string());
        }
    }

    /// Replaces the daemon with this build, and the policy controller too if that is an upgrade.
    pub(super) fn take_over(&self) -> Result<()> {
        self.install(None)?;
        let mut services = lock(&self.services);
        let is_upgrade = std::mem::take(&mut services.is_released);
        if let Err(error) = self.host.take_over_with(&Vec::from_iter(self.flags(&services).split(' '))) {
            self.report_unless_disk_is_faulty(&error);
        }
        drop(services);
        if is_upgrade {
            self.kill_controller();
            self.start_controller()?;
        }
        Ok(())
    }

    pub(super) fn start_controller(&self) -> Result<()> {
        if !self.plan.has(Feature::Policy) {
            return Ok(());
        }
        let (mut services, directory) = (lock(&self.services), self.host.directory());
        let flags =
            [("--socket", self.host.socket()), ("--state-dir", self.host.state()), ("--policies", self.policies())];
        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.into(), value]);
        let line = [directory.join(INSTALLED).join("mesh-npc")].into_iter().chain(flags);
        services.controller_starts += 1;
        let log = directory.join(format!("mesh-npc-{}.log", services.controller_starts));
        services.controller = Some(self.host.namespace().spawn(line, &log)?);
        Ok(())
    }

    pub(super) fn kill_controller(&self) {
        lock(&self.services).controller = None;
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = (&'static str, u32)> {
        let controller = lock(&self.services).controller.as_ref().map(|it| ("mesh-npc", it.id()));
        self.host.daemon_id().map(|id| ("meshd", id)).into_iter().chain(controller)
    }

    /// Makes the stopped host a new machine with the secret of `sponsor`.
    pub(super) fn reinstall(&self, sponsor: &Self) -> Result<()> {
        lock(&self.services).creates_ring = false;
        self.host.exec(["find", &self.host.state().to_string_lossy(), "-mindepth", "1", "-delete"])?;
        self.host.prepare(&sponsor.secret()?)
    }

    pub(super) fn secret(&self) -> Result<String> {
        Ok(fs::read_to_string(self.host.secret()).map_err(Error::io("read a mesh secret"))?.trim().to_owned())
    }

    pub(super) fn set_clock(&self, hours: i32) -> Result<()> {
        replace_file(&self.host.directory().join(CLOCK), &format!("{hours:+}h\n"))
    }

    pub(super) fn policies(&self) -> PathBuf {
        self.host.directory().join("policies")
    }

    /// Writes the policies that [`super::oracle::access`] models.
    pub(super) fn write_policies(&self, admitted: Role) -> Result<()> {
        let pods = |role: Role| format!("podSelector: {{matchLabels: {{app: {}}}}}", role.label());
        let clusters = "namespaceSelector: {matchExpressions: [{key: meshwork/cluster, operator: Exists}]}";
        let rules = [(Role::Db, "Ingress", "from", admitted), (Role::Guest, "Egress", "to", Role::Db)];
        let policies = rules.map(|(subject, direction, key, peer)| {
            let (name, section, subject, peer) = (subject.label(), direction.to_lowercase(), pods(subject), pods(peer));
            format!(
                "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {name}, namespace: lab}}\n\
                 spec: {{{subject}, policyTypes: [{direction}], {section}: [{{{key}: [{{{clusters}, {peer}}}]}}]}}\n"
            )
        });
        replace_file(&self.policies().join("lab.yaml"), &policies.join("---\n"))
    }

    /// Reads a route of the control API without the product's client or types.
    pub(super) fn get(&self, route: &str) -> Result<Value> {
        let request = || {
            let (mut stream, mut response) = (UnixStream::connect(self.host.socket())?, String::new());
            stream.set_read_timeout(Some(API_TIMEOUT))?;
            stream.write_all(format!("GET {route} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
            stream.read_to_string(&mut response)?;
            let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
            if head.split(' ').nth(1) != Some("200") {
                return Err(io::Error::other(body));
            }
            Ok(serde_json::from_str(body)?)
        };
        request().map_err(Error::io(format!("get {route}")))
    }

    pub(super) fn id(&self) -> Result<String> {
        Ok(self.get("/v1/status")?["peer"]["id"].as_str().unwrap_or_default().to_owned())
    }

    /// Why `meshctl status` would fail.
    pub(super) fn fault(&self) -> Option<String> {
        match self.get("/v1/status") {
            Ok(status) => (status["healthy"] != true).then(|| status["reasons"].to_string()),
            Err(error) => Some(error.to_string()),
        }
    }
}
