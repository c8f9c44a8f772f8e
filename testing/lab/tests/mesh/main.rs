//! Membership, control links, the control API and the lab itself.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

#[path = "../fixtures/joiner.rs"]
mod joiner;
#[path = "../fixtures/proxy.rs"]
mod proxy;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/support.rs"]
mod support;

mod bounded_links;
mod clouds;
mod clusters;
mod command_line;
mod connected;
mod connectivity;
mod control_api;
mod credentials;
mod events;
mod fabric;
mod faults;
mod hub;
mod join_work;
mod links;
mod locked;
mod loss;
mod nat;
mod netcheck;
mod partition;
mod random_bytes;
mod report;
mod rootless;
mod soak;
mod tcp_fallback;
mod three_hosts;
mod trace;
mod untrusted_clients;
mod wrong_secret;
