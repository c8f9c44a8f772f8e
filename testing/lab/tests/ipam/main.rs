//! Address allocation: ring bootstrap, ownership, leases and recovery.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/support.rs"]
mod support;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/tools.rs"]
mod tools;

mod addresses;
mod families;
mod fixed;
mod kills;
mod ownership;
mod pools;
mod rolled_back;
mod sandboxes;
mod seeding;
mod vpc;
