//! Startup, the loop that follows `meshd`, and the modes that run once.

use std::convert::Infallible;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use meshwork_api::client::Client;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::ec2::{Ec2, backoff};
use crate::error::Error;
use crate::flags::{Flags, MAX_ROUTE_TABLES};
use crate::ownership::Ownership;
use crate::report::{self, Reporter, Summary};
use crate::state::State;
use crate::sync::Pass;

/// How often `meshd` is asked for this node's blocks, and a lock is tried.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The first delay before a synchronisation that confirms changes or retries.
const FIRST_RESYNC: Duration = Duration::from_secs(2);

const ENCRYPTION_REQUIRED: &str = "no VPC routes are installed, because they carry unencrypted traffic and meshd has \
    --encryption required; allow it with --encryption trusted and --native-routing, or stop mesh-aws";

/// Runs until SIGTERM or SIGINT, which leave the routes in place, or once for `--purge` and `--dry-run`.
///
/// # Errors
/// The settings or the state directory cannot be used, or a single run is incomplete.
pub fn run(flags: &Flags) -> Result<(), Error> {
    meshwork_logging::start(&flags.log, flags.log_format)
        .map_err(|error| Error::Invalid(format!("invalid value for --log: {error}")))?;
    if flags.route_table.len() > MAX_ROUTE_TABLES || (flags.route_table.is_empty() && !flags.removes_routes()) {
        return Err(Error::Invalid(format!("set --route-table to the IDs of 1 to {MAX_ROUTE_TABLES} route tables")));
    }
    meshwork_supervisor::install();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::Start)?;
    let result =
        runtime.block_on(async { if flags.purge || flags.dry_run { once(flags).await } else { serve(flags).await } });
    // Do not wait for a request to meshd or a DNS lookup.
    runtime.shutdown_background();
    result
}

/// The keys of `/v1/status` that decide whether routes are of use.
#[derive(Deserialize)]
struct Status {
    encryption: String,
    native_routing: Option<IgnoredAny>,
}

/// What `meshd` reports.
struct View {
    ownership: Ownership,
    allows_unencrypted: bool,
    routes_natively: bool,
}

impl View {
    async fn read(flags: &Flags) -> Result<Self, Error> {
        let client = Client::new(&flags.socket);
        let read = move || {
            let ownership = Ownership::new(&client.get("/v1/ipam")?, &client.get("/v1/peers")?).ok_or(Error::NoRing)?;
            let status: Status = client.get("/v1/status")?;
            let allows_unencrypted = matches!(status.encryption.as_str(), "trusted" | "off");
            Ok(Self { ownership, allows_unencrypted, routes_natively: status.native_routing.is_some() })
        };
        let view = tokio::task::spawn_blocking(read).await.map_err(|error| Error::Start(error.into()))?;
        match view {
            // The ledger is enough to remove the routes.
            Err(_) if flags.removes_routes() => {
                Ok(Self { ownership: Ownership::unknown(), allows_unencrypted: false, routes_natively: false })
            }
            view => view,
        }
    }

    /// Other nodes' changes do not count, so that one transfer does not make all nodes call EC2 at once.
    fn asks_the_same_as(&self, other: &Self) -> bool {
        self.allows_unencrypted == other.allows_unencrypted
            && self.ownership.own_prefixes() == other.ownership.own_prefixes()
    }
}

/// What lasts from one synchronisation to the next.
struct Agent<'a> {
    flags: &'a Flags,
    state: State,
    reporter: Reporter,
    ec2: Option<Ec2>,
}

impl Agent<'_> {
    async fn sync(&mut self, view: &Result<View, Error>) -> Summary {
        let mut summary = Summary::default();
        match view {
            Ok(view) => self.try_sync(view, &mut summary).await.unwrap_or_else(|error| summary.fail(&error)),
            Err(error) => summary.fail(error),
        }
        summary
    }

    async fn try_sync(&mut self, view: &View, summary: &mut Summary) -> Result<(), Error> {
        let flags = self.flags;
        if flags.withdraw {
            summary.notes.push("this node installs no routes because of --withdraw".to_owned());
        } else if !flags.purge && !view.allows_unencrypted {
            summary.problems.push(ENCRYPTION_REQUIRED.to_owned());
        } else if !flags.purge && !view.routes_natively {
            summary.notes.push("peers do not use these routes until meshd has --native-routing".to_owned());
        }
        let ec2 = match &mut self.ec2 {
            Some(ec2) => ec2,
            none => none.insert(Ec2::new(flags, self.reporter.clone()).await?),
        };
        let wants_routes = view.allows_unencrypted && !flags.removes_routes();
        Pass { flags, ownership: &view.ownership, wants_routes, ec2, state: &mut self.state, summary }.run().await
    }

    async fn follow(&mut self) -> Infallible {
        let interval = self.flags.interval();
        let (mut attempt, mut delayed_since) = (0, None);
        let mut view = View::read(self.flags).await;
        loop {
            let summary = self.sync(&view).await;
            delayed_since = (!summary.delays.is_empty()).then(|| delayed_since.unwrap_or_else(Instant::now));
            self.reporter.update(&summary, delayed_since.is_some_and(|since| since.elapsed() >= interval));

            let is_settled = !summary.has_failed && summary.changes.is_empty() && summary.delays.is_empty();
            let delay =
                if is_settled { backoff(interval, 0, interval) } else { backoff(FIRST_RESYNC, attempt, interval) };
            attempt = if is_settled || summary.is_partial { 0 } else { attempt.saturating_add(1) };
            let due = Instant::now() + delay;
            // While EC2 fails, a change of blocks does not shorten the backoff.
            let must_wait = summary.has_failed && view.is_ok();
            view = loop {
                sleep(POLL_INTERVAL.min(due.saturating_duration_since(Instant::now()))).await;
                let next = View::read(self.flags).await;
                let has_changed = match (&view, &next) {
                    (Ok(old), Ok(new)) => !old.asks_the_same_as(new),
                    (old, new) => old.is_ok() != new.is_ok(),
                };
                if has_changed && !must_wait {
                    attempt = 0;
                    break next;
                }
                if Instant::now() >= due {
                    break next;
                }
            };
        }
    }
}

async fn serve(flags: &Flags) -> Result<(), Error> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::Start)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::Start)?;
    let mut stop = std::pin::pin!(async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    });
    let reporter = Reporter::new(&flags.route_table);
    let locked = tokio::select! {
        locked = wait_for_lock(flags) => locked,
        () = &mut stop => return Ok(()),
    };
    let state = locked.inspect_err(|error| {
        let mut summary = Summary::default();
        summary.fail(error);
        reporter.update(&summary, true);
        // The caller logs the more important error.
        let _ = reporter.write(&flags.socket);
    })?;
    let mut agent = Agent { flags, state, reporter: reporter.clone(), ec2: None };
    tokio::select! {
        never = agent.follow() => match never {},
        never = reporter.publish(&flags.socket) => match never {},
        () = &mut stop => {}
    }
    report::remove(&flags.socket);
    Ok(())
}

/// During a rollout, the new pod starts before the old one stops.
async fn wait_for_lock(flags: &Flags) -> Result<State, Error> {
    let mut has_logged = false;
    loop {
        if let Some(state) = State::lock(&flags.state_dir)? {
            return Ok(state);
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::info!("waiting for the other mesh-aws with this state directory to stop");
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn once(flags: &Flags) -> Result<(), Error> {
    let directory = &flags.state_dir;
    let state =
        if flags.dry_run { State::read_only(directory)? } else { State::lock(directory)?.ok_or(Error::Running)? };
    let mut agent = Agent { flags, state, reporter: Reporter::new(&flags.route_table), ec2: None };
    let summary = loop {
        let summary = agent.sync(&View::read(flags).await).await;
        if !summary.is_partial || summary.has_failed {
            break summary;
        }
    };
    if flags.dry_run {
        let changes = if summary.changes.is_empty() && !summary.has_failed {
            &["no changes".to_owned()][..]
        } else {
            &summary.changes
        };
        // The reader may have closed the pipe.
        let _ = changes.iter().chain(&summary.notes).try_for_each(|line| writeln!(io::stdout(), "{line}"));
    }
    let problems = [summary.problems, summary.delays].concat();
    if !problems.is_empty() {
        return Err(Error::Incomplete(problems));
    }
    if !flags.dry_run {
        report::remove(&flags.socket);
        agent.state.remove()?;
    }
    Ok(())
}
