//! Publishes this process's state to `meshd`, which shows it in `status` and in its metrics.

use std::convert::Infallible;
use std::path::Path;
use std::{fs, io};

use meshwork_api::vpc::{REPORT_INTERVAL, VpcRoutes};
use meshwork_sys::file::{self, Durability};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::ec2::Kind;
use crate::error::Error;
use crate::plan::PrefixState;

/// Notes and problems that are published. The first ones show the cause.
const MAX_LINES: usize = 5;

/// The result of one synchronisation.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) interface: String,
    pub(crate) installed: u64,
    pub(crate) over_quota: u64,
    pub(crate) blocked: u64,
    /// The changes made, or due in a dry run.
    pub(crate) changes: Vec<String>,
    /// Whether changes remain because the tables must be read again first.
    pub(crate) is_partial: bool,
    /// Whether an error kept a table from being synchronised.
    pub(crate) has_failed: bool,
    /// Expected conditions.
    pub(crate) notes: Vec<String>,
    /// Conditions that become problems if they last.
    pub(crate) delays: Vec<String>,
    /// Conditions that need an operator.
    pub(crate) problems: Vec<String>,
}

impl Summary {
    pub(crate) fn count(&mut self, state: PrefixState<'_>) {
        match state {
            PrefixState::Installed | PrefixState::Shadowed(_) => self.installed += 1,
            PrefixState::OverQuota => self.over_quota += 1,
            PrefixState::Blocked(_) | PrefixState::Rejected => self.blocked += 1,
        }
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        self.has_failed = true;
        if error.is_transient() { &mut self.delays } else { &mut self.problems }.push(error.to_string());
    }
}

/// The shared, current report.
#[derive(Debug, Clone)]
pub(crate) struct Reporter(watch::Sender<VpcRoutes>);

impl Reporter {
    pub(crate) fn new(route_tables: &[String]) -> Self {
        let mut report = VpcRoutes::default();
        report.route_tables = route_tables.to_vec();
        report.notes.push("the route tables have not been read yet".to_owned());
        Self(watch::Sender::new(report))
    }

    pub(crate) fn count_request(&self, failure: Option<Kind>) {
        // Counters wait for the next periodic write.
        self.0.send_if_modified(|report| {
            match failure {
                None => report.successful_requests += 1,
                Some(Kind::Throttled) => report.throttled_requests += 1,
                Some(_) => report.failed_requests += 1,
            }
            false
        });
    }

    /// Takes over a summary, and logs what is new in it.
    pub(crate) fn update(&self, summary: &Summary, has_lasted: bool) {
        let (mut notes, mut problems) = (summary.notes.clone(), summary.problems.clone());
        if has_lasted { &mut problems } else { &mut notes }.extend(summary.delays.iter().cloned());
        for lines in [&mut notes, &mut problems] {
            lines.dedup();
            lines.truncate(MAX_LINES);
        }
        self.0.send_modify(|report| {
            notes.iter().filter(|note| !report.notes.contains(note)).for_each(|note| tracing::info!("{note}"));
            problems.iter().filter(|line| !report.problems.contains(line)).for_each(|line| tracing::error!("{line}"));
            (report.notes, report.problems) = (notes, problems);
            // If no table was read, the routes are presumably still as last seen.
            if !summary.interface.is_empty() {
                report.interface.clone_from(&summary.interface);
                (report.installed, report.over_quota) = (summary.installed, summary.over_quota);
                report.blocked = summary.blocked;
            }
        });
    }

    /// Keeps the report's file current.
    pub(crate) async fn publish(&self, socket: &Path) -> Infallible {
        let (mut changes, mut was_written) = (self.0.subscribe(), true);
        loop {
            let written = self.write(socket);
            if let (Err(error), true) = (&written, was_written) {
                tracing::warn!(%error, "cannot report to meshd; check that the directory of --socket is writable");
            }
            was_written = written.is_ok();
            let _ = timeout(REPORT_INTERVAL, changes.changed()).await;
        }
    }

    fn write(&self, socket: &Path) -> io::Result<()> {
        let report = serde_json::to_vec(&*self.0.borrow())?;
        file::replace(&VpcRoutes::path(socket), &report, file::PUBLIC, Durability::Volatile)
    }
}

/// Tells `meshd` that `mesh-aws` was turned off.
pub(crate) fn remove(socket: &Path) {
    match fs::remove_file(VpcRoutes::path(socket)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => tracing::warn!(%error, "cannot remove the report"),
        _ => {}
    }
}
