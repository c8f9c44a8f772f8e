//! `meshctl node drain`: transfers this node's address blocks to its peers and reports progress.

use std::time::{Duration, Instant};

use meshwork_api::client::Client;
use meshwork_api::model::{Done, Drain, Drained};

use crate::cli::Global;
use crate::output::print;
use crate::remove::RESPONSE_MARGIN;
use crate::table;
use crate::units::sanitize;

/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Returns false if addresses remain at the timeout. The daemon continues to drain.
pub(crate) fn drain(global: &Global, client: &Client) -> anyhow::Result<bool> {
    let (deadline, mut reported) = (Instant::now() + global.timeout(), String::new());
    loop {
        let step = deadline.saturating_duration_since(Instant::now()).min(REPORT_INTERVAL);
        let client = client.clone().with_timeout(step + RESPONSE_MARGIN);
        let response: Drained = client.post("/v1/drain", &Drain { patience_s: step.as_secs_f64() })?;
        if response.drained || Instant::now() >= deadline {
            print(global.output, &response, table::drained)?;
            return Ok(response.drained);
        }
        let progress = format!("{} addresses left: {}", response.addresses, sanitize(&response.reason));
        if progress != reported {
            eprintln!("meshctl: {progress}");
            reported = progress;
        }
    }
}

pub(crate) fn cancel(global: &Global, client: &Client) -> anyhow::Result<bool> {
    let done: Done = client.post("/v1/drain/cancel", &Done {})?;
    print(global.output, &done, |_, _| "any drain has ended; this node leases addresses\n".to_owned())?;
    Ok(true)
}
