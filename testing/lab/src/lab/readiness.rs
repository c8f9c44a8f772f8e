//! Polls the daemons until the mesh has formed.
//!
//! This includes agreement on address ownership. Until then, a node would drop packets from a newly transferred block
//! as spoofed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use meshwork_api::model::{Ipam, PathsReport, PeerState, Peers, Status};

use crate::error::{Error, Result};
use crate::host::Host;
use crate::wait::{Progress, eventually};

/// Up to this mesh size, daemons open sessions before there is traffic.
const EAGER_MEMBERS: usize = 32;

/// The reason of a path that never had a session.
const UNUSED: &str = "no traffic yet";

/// Waits until every daemon is ready and sees all others as alive. In a small mesh, all paths must be up too, or
/// idle after they have worked.
pub(crate) fn wait(hosts: &[Host], deadline: Duration) -> Result<()> {
    let what = format!("a mesh of {} hosts", hosts.len());
    let waited = eventually(deadline, &what, || {
        for host in hosts {
            host.check_daemon()?;
            if let Some(missing) = missing_on(host, hosts.len() - 1) {
                return Ok(Progress::Missing(format!("{}: {missing}", host.number())));
            }
        }
        disagreement(hosts)
    });
    waited.map_err(|error| with_logs(error, hosts))
}

/// Checks that all hosts agree on the owners of address blocks.
fn disagreement(hosts: &[Host]) -> Result<Progress<()>> {
    let mut first: Option<(&Host, Owners)> = None;
    for host in hosts {
        let seen = owners(host)?;
        match &first {
            Some((other, expected)) if *expected != seen => {
                return Ok(Progress::Missing(format!(
                    "{}: disagrees with {} on address ownership",
                    host.number(),
                    other.number()
                )));
            }
            Some(_) => {}
            None => first = Some((host, seen)),
        }
    }
    Ok(Progress::Done(()))
}

type Owners = BTreeMap<String, BTreeSet<IpNet>>;

fn owners(host: &Host) -> Result<Owners> {
    let ipam: Ipam = host.get("/v1/ipam")?;
    Ok(ipam.peers.into_iter().map(|peer| (peer.id.to_string(), peer.parts.into_iter().collect())).collect())
}

/// Returns why a host is not yet connected to `others` peers.
fn missing_on(host: &Host, others: usize) -> Option<String> {
    poll(host, others).unwrap_or_else(|error| Some(error.to_string()))
}

fn poll(host: &Host, others: usize) -> Result<Option<String>> {
    let status: Status = host.get("/v1/status")?;
    if !status.ready {
        return Ok(Some(format!("not ready: {}", status.reasons.join(", "))));
    }
    let peers: Peers = host.get("/v1/peers")?;
    let alive = peers.peers.iter().filter(|peer| !peer.is_self && peer.state == PeerState::Alive).count();
    if alive < others {
        return Ok(Some(format!("{alive} of {others} peers are alive")));
    }
    if others >= EAGER_MEMBERS {
        return Ok(None);
    }
    let PathsReport { paths, idle, .. } = host.get("/v1/paths")?;
    let up = paths.paths.iter().filter(|path| path.up || idle.contains(&path.peer) && path.reason != UNUSED).count();
    if up < others {
        let down =
            paths.paths.iter().filter(|path| !path.up).map(|path| format!("{} ({})", path.nickname, path.reason));
        return Ok(Some(format!("{up} of {others} paths are up; down: {}", down.collect::<Vec<_>>().join(", "))));
    }
    Ok(None)
}

/// Appends the affected host's log to a timeout error.
fn with_logs(error: Error, hosts: &[Host]) -> Error {
    let Error::TimedOut { what, deadline, missing } = error else { return error };
    let host = hosts.iter().find(|host| missing.starts_with(&format!("{}:", host.number())));
    let log = host.map(|host| format!("; last log lines:\n{}", host.log_tail())).unwrap_or_default();
    Error::TimedOut { what, deadline, missing: missing + &log }
}
