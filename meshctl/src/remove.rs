//! `meshctl peer remove`: removes a dead peer and transfers its address blocks to this node.

use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::client::{Client, ClientError};
use meshwork_api::model::{Removal, RemovalReport};

use crate::cli::Global;
use crate::output::print;
use crate::progress::Progress;
use crate::resource::POLL_INTERVAL;
use crate::table::{self, Width};
use crate::units::sanitize;

/// Time allowed for the daemon's response beyond the timeout in the request.
pub(crate) const RESPONSE_MARGIN: Duration = Duration::from_secs(5);

/// Removes the peer and prints the result.
pub(crate) fn remove(global: &Global, client: &Client, name: &str, force: bool) -> anyhow::Result<()> {
    let removed = request(global, client, name, force)?;
    print(global.output, &removed, |report, width| describe(name, report, width))
}

fn describe(name: &str, report: &RemovalReport, width: Width) -> String {
    match (report.already_removed, report.removed.addresses) {
        (false, _) => table::removed(&report.removed, width),
        (true, 0) => format!("{} was already removed; nothing changed\n", sanitize(name)),
        (true, count) => format!("{} was already removed; this node has {count} of its addresses\n", sanitize(name)),
    }
}

/// Sends the request once or, with `--wait`, until the peer counts as dead and this node is ready.
fn request(global: &Global, client: &Client, name: &str, force: bool) -> Result<RemovalReport, ClientError> {
    let deadline = Instant::now() + global.timeout();
    let progress = Progress::start(format!("the removal of {name}"));
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let removal = Removal { peer: name.to_owned(), force, patience_s: left.as_secs_f64() };
        match client.clone().with_timeout(left + RESPONSE_MARGIN).post("/v1/peers/remove", &removal) {
            Err(error) if global.wait && left > POLL_INTERVAL && is_transient(&error) => {
                progress.update(format!("the removal of {name}: {error}"));
                thread::sleep(POLL_INTERVAL);
            }
            response => return response,
        }
    }
}

/// Whether a retry may succeed.
fn is_transient(error: &ClientError) -> bool {
    matches!(error, ClientError::Api { error, .. } if ["peer_alive", "not_ready"].contains(&error.code.as_str()))
}
