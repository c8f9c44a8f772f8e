//! The state of `mesh-aws`, which it reports to `meshd` in a file beside the control socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::sidecar::{ReportFile, Sidecar};

/// How often a running `mesh-aws` rewrites its report.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Allows for a restart of `mesh-aws`.
const MAX_REPORT_AGE: Duration = Duration::from_secs(30);
const MAX_REPORT_BYTES: u64 = 64 << 10;

/// This node's routes in AWS VPC route tables. Each prefix counts once per table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct VpcRoutes {
    /// ID of the network interface that the routes point to; empty until it is known.
    pub interface: String,
    /// IDs of the configured route tables.
    pub route_tables: Vec<String>,
    /// Prefixes that are routed to this node.
    pub installed: u64,
    /// Prefixes without a route because the table is full.
    pub over_quota: u64,
    /// Prefixes without a route because another route overlaps them or a request failed.
    pub blocked: u64,
    /// Requests to the EC2 API that succeeded.
    pub successful_requests: u64,
    /// Requests that EC2 throttled.
    pub throttled_requests: u64,
    /// Requests that failed for another reason.
    pub failed_requests: u64,
    /// Conditions that leave the node healthy, such as a full table.
    pub notes: Vec<String>,
    /// Faults, each with a remedy. They also appear in the status reasons.
    pub problems: Vec<String>,
}

impl VpcRoutes {
    /// The report's file. `mesh-aws` removes it when it is stopped.
    #[must_use]
    pub fn path(daemon_socket: &Path) -> PathBuf {
        daemon_socket.with_file_name("mesh-aws.status")
    }

    /// Reads the newest report beside the full socket or the restricted one. An outdated or invalid report gains a problem.
    #[must_use]
    pub fn read(daemon_socket: &Path) -> Option<Self> {
        let paths = [Self::path(&Sidecar::Aws.socket(daemon_socket)), Self::path(daemon_socket)];
        let file = paths.into_iter().filter_map(ReportFile::open).min_by_key(|file| file.age)?;
        let parsed = file.parse("mesh-aws", MAX_REPORT_BYTES);
        let mut report = parsed.unwrap_or_else(|problem| Self { problems: vec![problem], ..Self::default() });
        if file.age > MAX_REPORT_AGE {
            report.problems.push(format!(
                "VPC routes are not updated because the process has stopped; start it, or delete {} if it is no longer used",
                file.path.display()
            ));
        }
        Some(report)
    }

    /// The report's problems as status reasons.
    pub fn reasons(daemon_socket: &Path) -> impl Iterator<Item = String> {
        let problems = Self::read(daemon_socket).into_iter().flat_map(|report| report.problems);
        problems.map(|problem| format!("mesh-aws: {problem}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_report_is_a_problem_and_a_missing_one_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("meshd.sock");
        assert_eq!(VpcRoutes::read(&socket), None);
        let read = |text: &str| {
            std::fs::write(VpcRoutes::path(&socket), text).unwrap();
            VpcRoutes::read(&socket).unwrap()
        };
        assert_eq!(read("{\"installed\": 3, \"future\": 1}\r\n"), VpcRoutes { installed: 3, ..VpcRoutes::default() });
        for text in ["", "{\"installed\": 3"] {
            assert!(read(text).problems.concat().contains("delete it"), "{text}");
        }
    }
}
