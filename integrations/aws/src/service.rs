//! Startup, the loop that follows `meshd`, and the modes that run once.

use std::convert::Infallible;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use meshwork_api::client::Client;
use meshwork_wire::PeerId;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::ec2::{Ec2, backoff};
use crate::error::Error;
use crate::flags::{Flags, MAX_ROUTE_TABLES};
use crate::ownership::Ownership;
use crate::report::{self, Reporter, Summary};
use crate::state::State;
use crate::sync::{Cooldowns, Pass};

/// How often `meshd` is asked for this node's blocks, and a lock is tried.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The first delay before a synchronisation that confirms changes or retries.
const FIRST_RESYNC: Duration = Duration::from_secs(2);

/// Keeps a whole mesh at a third of the 20 reads per second at which EC2 refills an account's bucket for an action.
const MIN_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(200);

/// How often a purge reads the tables again for routes that were created but are not listed yet.
const PURGE_REREADS: u32 = 5;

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
    async fn read(flags: &Flags, state: &State) -> Result<Self, Error> {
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
                let ownership = Ownership::unknown(state.peer.unwrap_or(PeerId([0; 16])));
                Ok(Self { ownership, allows_unencrypted: false, routes_natively: false })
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
    cooldowns: Cooldowns,
    /// `--interval`, or more in a large mesh.
    interval: Duration,
}

impl<'a> Agent<'a> {
    fn new(flags: &'a Flags, state: State, reporter: Reporter) -> Self {
        Self { flags, state, reporter, ec2: None, cooldowns: Cooldowns::default(), interval: flags.interval() }
    }

    async fn sync(&mut self, view: &Result<View, Error>) -> Summary {
        let mut summary = Summary::default();
        match view {
            Ok(view) => self.try_sync(view, &mut summary).await.unwrap_or_else(|error| summary.fail(&error)),
            Err(error) => summary.fail(error),
        }
        if self.flags.withdraw {
            summary.interface = self.state.interface.clone().unwrap_or_default();
            summary.installed = self.state.own_routes().count() as u64;
            let is_done = summary.installed == 0 && !summary.has_failed;
            summary.notes.push(format!("withdrawal {}", if is_done { "complete" } else { "in progress" }));
        }
        summary
    }

    async fn try_sync(&mut self, view: &View, summary: &mut Summary) -> Result<(), Error> {
        let flags = self.flags;
        let members = u32::try_from(view.ownership.nodes.len()).unwrap_or(u32::MAX);
        self.interval = flags.interval().max(MIN_INTERVAL_PER_MEMBER * members);
        let is_excluded = flags.excludes(view.ownership.own_addresses());
        if is_excluded {
            summary.notes.push("this node installs no routes because it is outside --node-subnet".to_owned());
            if self.state.own_routes().next().is_none() {
                return Ok(());
            }
        }
        let is_enabled = !is_excluded && !flags.removes_routes();
        if is_enabled && !view.allows_unencrypted {
            summary.problems.push(ENCRYPTION_REQUIRED.to_owned());
        } else if is_enabled && !view.routes_natively {
            summary.notes.push("peers do not use these routes until meshd has --native-routing".to_owned());
        }
        let ec2 = match &mut self.ec2 {
            Some(ec2) => ec2,
            none => none.insert(Ec2::new(flags, self.reporter.clone()).await?),
        };
        let (ownership, wants_routes) = (&view.ownership, is_enabled && view.allows_unencrypted);
        let (interval, cooldowns, state) = (self.interval, &mut self.cooldowns, &mut self.state);
        Pass { flags, ownership, wants_routes, interval, cooldowns, ec2, state, summary }.run().await
    }

    async fn follow(&mut self) -> Infallible {
        let (mut attempt, mut delayed_since) = (0, None);
        let mut view = View::read(self.flags, &self.state).await;
        loop {
            let summary = self.sync(&view).await;
            let interval = self.interval;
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
                let next = View::read(self.flags, &self.state).await;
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
    let state = tokio::select! {
        state = wait_for_state(flags, &reporter) => state,
        () = &mut stop => return Ok(()),
    };
    let mut agent = Agent::new(flags, state, reporter.clone());
    tokio::select! {
        never = agent.follow() => match never {},
        never = reporter.publish(&flags.socket) => match never {},
        () = &mut stop => {}
    }
    report::remove(&flags.socket);
    Ok(())
}

/// During a rollout, the new pod starts before the old one stops. An error does not end the process, because a
/// restarting container would hold up the rollout of `meshd`.
async fn wait_for_state(flags: &Flags, reporter: &Reporter) -> State {
    let mut has_logged = false;
    loop {
        match State::lock(&flags.state_dir) {
            Ok(Some(state)) => return state,
            Ok(None) => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::info!("waiting for the other mesh-aws with this state directory to stop");
                }
                sleep(POLL_INTERVAL).await;
            }
            Err(error) => {
                let mut summary = Summary::default();
                summary.fail(&error);
                reporter.update(&summary, true);
                let _ = timeout(POLL_INTERVAL, reporter.publish(&flags.socket)).await;
            }
        }
    }
}

async fn once(flags: &Flags) -> Result<(), Error> {
    let directory = &flags.state_dir;
    let state =
        if flags.dry_run { State::read_only(directory)? } else { State::lock(directory)?.ok_or(Error::Running)? };
    if flags.route_table.is_empty() && state.interface.is_none() {
        return Err(Error::Invalid(format!("{} has no record of any routes; set --route-table", directory.display())));
    }
    let (mut agent, mut rereads) = (Agent::new(flags, state, Reporter::new(&flags.route_table)), 0);
    let summary = loop {
        let view = View::read(flags, &agent.state).await;
        let summary = agent.sync(&view).await;
        if flags.dry_run || summary.has_failed || !summary.delays.is_empty() {
            break summary;
        }
        if !summary.is_partial {
            if agent.state.own_routes().next().is_none() || rereads == PURGE_REREADS {
                break summary;
            }
            rereads += 1;
            sleep(POLL_INTERVAL).await;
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
        for key in agent.state.own_routes() {
            tracing::warn!(
                "{} does not list the route for {}; presumably it is already deleted",
                key.table,
                key.destination
            );
        }
        report::remove(&flags.socket);
        agent.state.remove()?;
    }
    Ok(())
}
