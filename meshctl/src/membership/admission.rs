//! Waits until a newly started daemon is a member of the mesh, or cannot become one.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::bail;
use meshwork_api::client::{Client, ClientError};
use meshwork_api::model::{Connection, ConnectionState, Connections, Direction, Status};
use meshwork_credentials::address::remedy_for_silence;

use crate::progress::Progress;
use crate::resource::POLL_INTERVAL;

/// Prefix of a connection's reason when authentication failed, as opposed to the network.
const REFUSED: &str = "refused: ";

/// Prefix of the reason when the address was silent.
const NO_ANSWER: &str = "no answer";

#[derive(Debug, PartialEq, Eq)]
enum Admission {
    /// Connected and holding an overlay address, with the remaining health problems.
    Member(Vec<String>),
    /// Not a member yet, and why.
    Pending(String),
    /// Every peer refused this node, so waiting cannot help.
    Refused(String),
}

/// Waits for a healthy member. Returns the health problems of a member that is still unhealthy at the timeout: they may be another
/// node's fault, so they do not undo the join.
pub(super) fn wait(client: &Client, timeout: Duration) -> anyhow::Result<Vec<String>> {
    let deadline = Instant::now() + timeout;
    let progress = Progress::start("meshd to start");
    loop {
        let admission =
            poll(client).unwrap_or_else(|error| Admission::Pending(format!("{error}; see `journalctl -u meshwork`")));
        let expired = Instant::now() >= deadline;
        match admission {
            Admission::Member(problems) if problems.is_empty() || expired => return Ok(problems),
            Admission::Refused(reason) => bail!("{reason}"),
            Admission::Pending(reason) if expired => bail!("timed out after {} s: {reason}", timeout.as_secs()),
            Admission::Pending(reason) => progress.update(format!("the node to join: {reason}")),
            Admission::Member(problems) => {
                progress.update(format!("the node to become healthy: {}", problems.join("; ")));
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn poll(client: &Client) -> Result<Admission, ClientError> {
    let Connections { connections, .. } = client.get("/v1/connections")?;
    if let Some(progress) = unconnected(&connections) {
        return Ok(progress);
    }
    // The status is provisional until the first datapath probe has ended.
    crate::install::probe_steps(client, &client.get("/v1/status")?)?;
    let Status { overlay, reasons, .. } = client.get("/v1/status")?;
    Ok(if overlay.is_empty() { Admission::Pending(reasons.join("; ")) } else { Admission::Member(reasons) })
}

/// Why the node has no connection. `None` if it has one, or has no peer to dial.
fn unconnected(connections: &[Connection]) -> Option<Admission> {
    // An outbound connection fails permanently only if it leads to this node itself.
    let is_target = |dial: &&Connection| dial.direction == Direction::Outbound && dial.state != ConnectionState::Failed;
    let targets: Vec<_> = connections.iter().filter(is_target).collect();
    if targets.is_empty() || connections.iter().any(|connection| connection.state == ConnectionState::Established) {
        return None;
    }
    let is_silent = |target: &&Connection| target.reason.is_empty() || target.reason.starts_with(NO_ANSWER);
    let describe = |target: &&Connection| {
        format!("{}: {}", target.address, if is_silent(target) { NO_ANSWER } else { &target.reason })
    };
    let mut reasons = targets.iter().map(describe).collect::<Vec<_>>().join("; ");
    if targets.iter().all(is_silent) {
        let addresses: Vec<String> = targets.iter().map(|target| target.address.clone()).collect();
        reasons = format!("{reasons}; {}", remedy_for_silence(&addresses));
    }
    let all_refused = targets.iter().all(|target| target.reason.starts_with(REFUSED));
    Some(if all_refused { Admission::Refused(reasons) } else { Admission::Pending(reasons) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::samples;

    fn target(state: ConnectionState, reason: &str) -> Connection {
        let sample = samples::connections().connections.remove(0);
        Connection { state, reason: reason.to_owned(), direction: Direction::Outbound, ..sample }
    }

    #[test]
    fn a_refusal_is_final_only_if_no_other_peer_can_accept() {
        let refused = || target(ConnectionState::Retrying, "refused: wrong secret");
        let with = |state| unconnected(&[refused(), target(state, "")]);
        assert!(matches!(with(ConnectionState::Failed), Some(Admission::Refused(_))));
        assert!(matches!(with(ConnectionState::Connecting), Some(Admission::Pending(_))));
        assert_eq!(with(ConnectionState::Established), None);
    }

    #[test]
    fn the_first_node_needs_no_connection() {
        assert_eq!(unconnected(&[]), None);
        assert_eq!(unconnected(&[target(ConnectionState::Failed, "this is the node itself")]), None);
    }
}
