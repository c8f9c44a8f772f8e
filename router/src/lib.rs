//! The node daemon: assembles the other crates into `meshd`.
//!
//! [`daemon`] starts the process. [`node`] is the event loop that connects these components:
//!
//! - `membership`: the gossip replica, peer records, trust and removals
//! - `access`: who may write each store, send each IPAM message and call each method
//! - [`peering`]: QUIC control links, dialling and duplicate identities
//! - `connections`: other meshes to which this one is connected
//! - `add_on`: the pods of another CNI
//! - `fallback`: TCP connections where UDP is blocked
//! - [`ipam`]: the allocator, address ownership and quarantine
//! - [`paths`]: tunnel peers, NAT traversal, VXLAN validation and native routing
//! - [`datapath`]: routes, devices and nftables rules
//! - [`services`], `dns`, `multicast`, [`policy`]: exports, the mesh zone, subscriptions and pod labels
//! - `pools`: address pools that are created at run time, and their isolation
//! - `rpc`: encrypted requests between nodes
//! - `subnets`: routes to the networks behind members
//! - [`observe`]: events and health
//!
//! `service_proxy` replaces kube-proxy, on its own threads. `cluster_watch` watches Kubernetes for it, DNS and BGP.
//!
//! [`api`], [`tasks`], `bgp`, `credentials`, `diagnostics` and [`takeover`] are clients of the event loop. Dependencies between modules
//! point one way, which `tests/architecture.rs` checks.

mod access;
mod add_on;
pub mod api;
mod bgp;
mod bypass;
mod certificates;
mod cluster_watch;
mod compat;
pub mod config;
mod connections;
mod credentials;
pub mod daemon;
pub mod datapath;
mod diagnostics;
mod dns;
mod fallback;
mod floating;
mod handover;
pub mod ipam;
pub mod log;
mod membership;
mod multicast;
pub mod node;
pub mod observe;
pub mod paths;
pub mod peering;
pub mod policy;
mod pools;
mod rpc;
mod service_proxy;
pub mod services;
mod store;
mod subnets;
mod support;
pub mod takeover;
pub mod tasks;
#[cfg(test)]
mod testing;

pub use compat::{addresses, check, clear, control, events, kernel, sandboxes};
#[doc(hidden)]
pub use credentials::read_connection_input;
pub use credentials::redeem_token;
#[doc(hidden)]
pub use diagnostics::connectivity;
#[doc(hidden)]
pub use diagnostics::firewall::explain_firewall_listing;
#[doc(hidden)]
pub use diagnostics::trace::replay_trace_events;
#[doc(hidden)]
pub use fallback::fuzzing::parse_tcp_fallback_input;
#[doc(hidden)]
pub use floating::fuzzing::{floating_seeds, read_floating_input};
#[doc(hidden)]
pub use paths::native::fuzzing::{native_routing_seeds, read_native_routing_input};
#[doc(hidden)]
pub use pools::fuzzing::{parse_pool_input, pool_input_seeds};
#[doc(hidden)]
pub use rpc::message::reencode as reencode_rpc_message;
#[doc(hidden)]
pub use service_proxy::fuzzing::plan_service_objects;
#[doc(hidden)]
pub use subnets::fuzzing::plan_subnet_advertisement;
