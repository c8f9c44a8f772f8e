//! Installation, startup, restart, takeover and removal of the daemon, and faults of its host.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/support.rs"]
mod support;

mod bad_start;
mod check_install;
mod clocks;
mod cloned;
mod compatibility;
mod diagnostics;
mod docs;
mod hosts;
mod logging;
mod missing_features;
mod plain_hosts;
mod purge;
mod restart;
mod settings;
mod slow_host;
mod state_disk;
mod takeover;
