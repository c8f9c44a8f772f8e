//! `meshctl peer connect`: adds a dial target and optionally waits for a connection.

use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::client::Client;
use meshwork_api::model::{Connection, ConnectionState, Connections, Target};

use crate::cli::Global;
use crate::output::print;
use crate::progress::Progress;
use crate::resource::POLL_INTERVAL;
use crate::units::sanitize;

/// The connection state of a target.
#[derive(Debug, PartialEq, Eq)]
enum TargetState {
    Connected,
    /// Not connected yet, with the reason.
    Waiting(String),
    /// Failed permanently, with the reason.
    Failed(String),
}

/// Returns false if `--wait` is set and the target does not connect in time.
pub(crate) fn connect(global: &Global, client: &Client, address: &str) -> anyhow::Result<bool> {
    let target: Target = client.post("/v1/connect", &Target { address: address.to_owned(), passing: false })?;
    print(global.output, &target, |_, _| String::new())?;
    if global.wait { wait(client, &target.address, global.timeout()) } else { Ok(true) }
}

fn wait(client: &Client, target: &str, timeout: Duration) -> anyhow::Result<bool> {
    let deadline = Instant::now() + timeout;
    let progress = Progress::start(format!("a connection to {target}"));
    loop {
        let Connections { connections, .. } = client.get("/v1/connections")?;
        let reason = match target_state(&connections, target) {
            TargetState::Connected => return Ok(true),
            TargetState::Waiting(reason) if Instant::now() < deadline => {
                progress.update(format!("a connection to {target}: {reason}"));
                thread::sleep(POLL_INTERVAL);
                continue;
            }
            TargetState::Waiting(reason) | TargetState::Failed(reason) => reason,
        };
        eprintln!("meshctl: cannot connect to {}: {}", sanitize(target), sanitize(&reason));
        return Ok(false);
    }
}

fn target_state(connections: &[Connection], target: &str) -> TargetState {
    if connections.iter().flat_map(|connection| &connection.targets).any(|listed| listed == target) {
        return TargetState::Connected;
    }
    let of_target = |connection: &&Connection| connection.address == target && connection.peer.is_none();
    match connections.iter().find(of_target) {
        Some(failed) if failed.state == ConnectionState::Failed => TargetState::Failed(failed.reason.clone()),
        Some(waiting) if !waiting.reason.is_empty() => TargetState::Waiting(waiting.reason.clone()),
        Some(_) => TargetState::Waiting("still dialling".to_owned()),
        None => TargetState::Waiting("the target was removed".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::samples;

    #[test]
    fn a_target_is_connected_if_a_connection_lists_it() {
        let connections = samples::connections().connections;
        assert_eq!(target_state(&connections, "192.0.2.2:6783"), TargetState::Connected);
        let waiting = TargetState::Waiting("no answer within 3 s".to_owned());
        assert_eq!(target_state(&connections, "192.0.2.9:7000"), waiting);
        assert!(
            matches!(target_state(&connections, "[2001:db8::3]:6783"), TargetState::Waiting(_)),
            "the connection is inbound"
        );
    }

    #[test]
    fn a_permanent_failure_ends_the_wait() {
        let mut connections = samples::connections().connections;
        connections[2].state = ConnectionState::Failed;
        assert_eq!(
            target_state(&connections, "192.0.2.9:7000"),
            TargetState::Failed("no answer within 3 s".to_owned())
        );
    }
}
