//! `meshctl check connectivity`: checks the pod network between temporary endpoints on a [`sample`] of nodes.

mod report;
mod sample;
mod session;

use std::io::{self, Write as _};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::{Args, value_parser};
use meshwork_api::client::Client;
use meshwork_api::model::Peers;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use self::report::Report;
use self::sample::{MAX_NODES, MAX_PAIRS, Sample};
use self::session::Session;
use crate::cli::Global;
use crate::output::print;
use crate::units::sanitize;

#[derive(Debug, Args)]
pub(crate) struct TestArguments {
    /// Test these nodes, by nickname or ID prefix; at most 64
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', conflicts_with = "sample")]
    nodes: Vec<String>,
    /// Number of nodes to choose at random, at most 64; raised to include every cluster
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u16).range(1..=MAX_NODES as i64))]
    sample: u16,
    /// Number of source and destination pairs, at most 1024; raised to include every tested node
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(1..=MAX_PAIRS as i64))]
    max_pairs: u16,
}

pub(crate) fn run(global: &Global, client: &Client, arguments: &TestArguments) -> anyhow::Result<bool> {
    let peers = client.get::<Peers>("/v1/peers")?.peers;
    let mut random = [0; 4];
    aws_lc_rs::rand::fill(&mut random).ok().context("cannot start the test: the random number generator failed")?;
    let test = u32::from_le_bytes(random);
    let sample = match arguments.nodes.as_slice() {
        [] => Sample::random(&peers, arguments.sample.into(), test),
        names => Sample::named(&peers, names)?,
    };
    let session = Arc::new(Session::new(client.clone(), test, sample, arguments.max_pairs.into()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let report = runtime.block_on(run_and_clean_up(session, global.explicit_timeout()))?;
    print(global.output, &report, Report::table)?;
    Ok(report.passed)
}

/// The first signal ends the checks, and a second one the cleanup.
async fn run_and_clean_up(session: Arc<Session>, timeout: Option<Duration>) -> anyhow::Result<Report> {
    let [mut interrupt, mut terminate] = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
    let running = Arc::clone(&session);
    let checks = in_thread(move || running.run())?;
    let report = tokio::select! {
        report = checks => report.ok(),
        () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() => {
            Some(Err(anyhow!("the connectivity test did not finish in time; raise --timeout, or test fewer nodes")))
        }
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    };
    let cleanup = in_thread(move || session.clean_up())?;
    tokio::select! {
        _ = cleanup => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    let Some(report) = report else { bail!("the connectivity test was interrupted") };
    report
}

/// Unlike a blocking task, a thread does not keep the process from exiting.
fn in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<oneshot::Receiver<T>> {
    let (sender, result) = oneshot::channel();
    thread::Builder::new().spawn(move || drop(sender.send(work())))?;
    Ok(result)
}

/// Prints progress. A closed standard error, as after `kubectl exec` was interrupted, must not prevent the cleanup.
fn announce(message: &str) {
    let _ = writeln!(io::stderr(), "meshctl: {}", sanitize(message));
}
