//! Tests against a real Kubernetes API server, and installation on a complete cluster.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/groups.rs"]
mod groups;
#[path = "../fixtures/joiner.rs"]
mod joiner;
#[path = "../fixtures/cluster/mod.rs"]
mod kubernetes;
#[path = "../fixtures/proxy.rs"]
mod proxy;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/racks.rs"]
mod racks;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/server.rs"]
mod server;
#[path = "../fixtures/services.rs"]
mod services;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/support.rs"]
mod support;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/tools.rs"]
mod tools;

mod annotations;
mod bgp_services;
mod chart;
mod credentials;
mod cri_o;
mod exported_services;
mod installed;
mod least_privilege;
mod pod_network;
mod policy_input;
mod policy_sync;
mod service_proxy;
mod tenants;
