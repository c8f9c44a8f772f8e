//! The CNI plugin, alone and under real container runtimes.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/groups.rs"]
mod groups;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/support.rs"]
mod support;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/tools.rs"]
mod tools;

mod attachment;
mod cnitool;
mod containerd;
mod containerd_cri;
mod containers;
mod docker;
