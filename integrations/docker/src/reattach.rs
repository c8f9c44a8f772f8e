//! Attaches the containers that `meshctl attach` saved again after they restart, and forgets removed ones.
//!
//! Polling needs neither a podman daemon nor a gapless event stream. A running container costs one check of its namespace;
//! its runtime is asked only when that fails.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::client::{Client, ClientError};
use meshwork_api::model::Leases;
use meshwork_attach::saved::{Runtime, SavedAttachment, SavedAttachments};
use meshwork_attach::{AttachError, AttachRequest, DetachRequest, attach_with_floating, detach, sandbox_of};
use meshwork_sys::inotify::DirectoryWatch;
use meshwork_sys::netlink::Netlink;
use meshwork_sys::subprocess::{self, Limits};

use crate::engine::Engine;
use crate::error::{Error, FailureLog, Result};

const INTERVAL: Duration = Duration::from_secs(1);

/// Running podman is expensive, so it is asked less often about a container that has been stopped for [`RESTART_WINDOW`].
const PODMAN_INTERVAL: Duration = Duration::from_secs(5);
const RESTART_WINDOW: Duration = Duration::from_secs(30);

/// Room for 200,000 containers.
const PODMAN_LIMITS: Limits = Limits::new(Duration::from_secs(20), 16 << 20);

pub(crate) struct Reattacher {
    mesh: Client,
    engine: Engine,
    saved: SavedAttachments,
    /// When each detached container was first found so.
    detached: BTreeMap<(String, String), Instant>,
    podman_asked: Option<Instant>,
}

impl Reattacher {
    pub(crate) fn new(mesh: Client, engine: Engine, saved: SavedAttachments) -> Self {
        Self { mesh, engine, saved, detached: BTreeMap::new(), podman_asked: None }
    }

    pub(crate) fn run(mut self) {
        let mut log = FailureLog::default();
        loop {
            log.report(
                self.pass().unwrap_or_else(|error| vec![format!("failed to check attached containers: {error}")]),
            );
            if let Err(error) = self.wait_while_empty() {
                tracing::debug!(%error, "failed to watch the saved attachments; polling instead");
            }
            thread::sleep(INTERVAL);
        }
    }

    fn wait_while_empty(&self) -> io::Result<()> {
        if !self.saved.list()?.is_empty() {
            return Ok(());
        }
        let watch = DirectoryWatch::new(self.saved.directory())?;
        // One may have been saved before the watch began.
        if self.saved.list()?.is_empty() { watch.wait() } else { Ok(()) }
    }

    /// Returns the failures of single containers.
    fn pass(&mut self) -> Result<Vec<String>> {
        let (mut failures, mut detached) = (Vec::new(), Vec::new());
        for saved in self.saved.list().map_err(Error::io("list the saved attachments"))? {
            match saved {
                Ok(saved) if is_attached(&saved)? => {}
                Ok(saved) => detached.push(saved),
                Err(error) => failures.push(format!("skipped a saved attachment: {error}")),
            }
        }
        let before = std::mem::take(&mut self.detached);
        // All stale leases go first: a new namespace may have the inode, and so the sandbox ID, of any of them.
        for saved in &detached {
            self.release_stale(saved)?;
        }
        let mut is_podman_due = self.podman_asked.is_none_or(|asked| asked.elapsed() >= PODMAN_INTERVAL);
        for saved in &detached {
            let key = (saved.container.clone(), saved.interface.clone());
            let since = before.get(&key).copied().unwrap_or_else(Instant::now);
            is_podman_due |= saved.runtime == Runtime::Podman && since.elapsed() < RESTART_WINDOW;
            self.detached.insert(key, since);
        }
        let uses = |runtime: Runtime| detached.iter().any(|saved| saved.runtime == runtime);
        let polls_docker = uses(Runtime::Docker) && !self.engine.is_stopped();
        let mut podman = None;
        if is_podman_due && uses(Runtime::Podman) {
            self.podman_asked = Some(Instant::now());
            match podman_pids() {
                Ok(pids) => podman = Some(pids),
                Err(error) => failures.push(format!("failed to reattach podman's containers: {error}")),
            }
        }
        for saved in &detached {
            let pid = match (saved.runtime, &podman) {
                (Runtime::Docker, _) if polls_docker => {
                    self.engine.container(&saved.container).map(|found| found.map(|details| details.state.pid))
                }
                (Runtime::Podman, Some(pids)) => Ok(pids.get(&saved.container).copied()),
                _ => continue,
            };
            if let Err(error) = pid.and_then(|pid| self.follow(saved, pid)) {
                failures.push(format!("failed to reattach {}: {error}", saved.pod.name));
            }
        }
        Ok(failures)
    }

    fn release_stale(&self, saved: &SavedAttachment) -> Result<()> {
        let leases = self.mesh.get::<Leases>("/v1/pods")?.leases;
        let stale = leases.into_iter().find(|lease| {
            lease.sandbox == saved.sandbox
                && lease.interface == saved.interface
                && Path::new(&lease.netns) == saved.netns
        });
        let Some(lease) = stale else { return Ok(()) };
        Ok(detach(
            &self.mesh,
            &DetachRequest { sandbox: lease.sandbox, interface: Some(lease.interface), netns: None },
        )?)
    }

    /// `pid` is 0 if the container is stopped, and `None` if it does not exist.
    fn follow(&self, saved: &SavedAttachment, pid: Option<u32>) -> Result<()> {
        if pid == Some(0) {
            return Ok(());
        }
        let locked = self.saved.lock().map_err(Error::io("lock the saved attachments"))?;
        // `meshctl` may have attached or detached it meanwhile.
        if !locked.contains(saved) {
            return Ok(());
        }
        let Some(pid) = pid else {
            tracing::info!(container = saved.pod.name, "forgot a removed container");
            return locked.remove(saved).map_err(Error::io("remove a saved attachment"));
        };
        let attached = self.attach(saved, PathBuf::from(format!("/proc/{pid}/ns/net")))?;
        tracing::info!(container = saved.pod.name, address = ?attached.address, "reattached a container");
        locked.save(&attached).map_err(Error::io("save an attachment"))
    }

    fn attach(&self, saved: &SavedAttachment, netns: PathBuf) -> Result<SavedAttachment> {
        let request = AttachRequest {
            sandbox: sandbox_of(&netns)?,
            interface: saved.interface.clone(),
            netns,
            pod: saved.pod.clone(),
            mtu: None,
            address: saved.address,
            claim: saved.address.is_some(),
            pool: saved.pool.clone(),
            routes: Vec::new(),
            network: None,
            masquerade: true,
        };
        let attachment = match attach_with_floating(&self.mesh, &request, &saved.floating) {
            Err(AttachError::Client(error @ ClientError::Api { status: 409, .. })) if !saved.is_address_fixed => {
                tracing::warn!(container = saved.pod.name, %error, "the container's address is taken; it gets a new one");
                attach_with_floating(
                    &self.mesh,
                    &AttachRequest { address: None, claim: false, ..request },
                    &saved.floating,
                )
            }
            attached => attached,
        };
        Ok(saved.clone().with_lease(&attachment?.lease))
    }
}

/// The PIDs of all containers, by full ID.
fn podman_pids() -> Result<BTreeMap<String, u32>> {
    let failure = |why: String| Error::Runtime { what: "run `podman ps`".to_owned(), why };
    let mut podman = Command::new("podman");
    // These variables select a remote host.
    podman.env_remove("CONTAINER_HOST").env_remove("CONTAINER_CONNECTION");
    podman.args(["ps", "--all", "--no-trunc", "--format", "{{.ID}} {{.Pid}}"]);
    let output = subprocess::run(&mut podman, b"", PODMAN_LIMITS).map_err(|error| failure(error.to_string()))?;
    if !output.status.success() {
        return Err(failure(subprocess::failure(&output)));
    }
    let printed = String::from_utf8_lossy(&output.stdout);
    parse_pids(&printed).ok_or_else(|| failure(format!("unexpected output {printed:?}")))
}

/// Any invalid line fails the list, because a container that is missing from it would be forgotten.
fn parse_pids(printed: &str) -> Option<BTreeMap<String, u32>> {
    let parse = |line: &str| {
        let (id, pid) = line.split_once(' ')?;
        Some((id.to_owned(), pid.trim().parse::<u32>().ok()?))
    };
    printed.lines().map(str::trim).filter(|line| !line.is_empty()).map(parse).collect()
}

/// The link ends with its namespace. The namespace is checked too, because a later one may reuse the link's name.
fn is_attached(saved: &SavedAttachment) -> Result<bool> {
    let is_same = sandbox_of(&saved.netns).is_ok_and(|sandbox| sandbox == saved.sandbox);
    Ok(is_same && Netlink::connect()?.link(&saved.host_interface)?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn podmans_list_is_read_whole_or_not_at_all() {
        let expected = BTreeMap::from([("ab".to_owned(), 7), ("cd".to_owned(), 0)]);
        assert_eq!(parse_pids("ab 7\ncd 0\n\n"), Some(expected));
        assert_eq!(parse_pids(""), Some(BTreeMap::new()));
        assert_eq!(parse_pids("ab 7\ncd\n"), None);
    }
}
