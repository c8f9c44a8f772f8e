//! The node's DNS server: authoritative for mesh and Kubernetes names, and a caching forwarder for the rest.
//!
//! [`listen`] receives a query, [`question`] parses it, and the [`responder`] answers from the [`cache`] if possible. On a
//! miss, the [`handler`] consults the [`zones`] or an [`upstream`] server. The server has its own thread, so that a query flood
//! cannot stall the daemon. Other threads update the zones under a lock.

mod access;
mod answer;
mod cache;
mod compat;
mod concurrency_limit;
mod config;
#[doc(hidden)]
pub mod fuzzing;
mod handler;
mod health;
mod kubernetes;
mod listen;
mod metrics;
mod name;
mod question;
mod resolv_conf;
mod responder;
mod server;
mod takeover;
mod tenants;
mod upstream;
pub mod zones;

pub use compat::*;
pub use config::{Cluster, Config};
pub use health::HEALTH_QUERY;
pub use metrics::{LATENCY_BUCKETS_US, MetricsSnapshot};
pub use name::{BadName, WireName};
pub use resolv_conf::ResolvConf;
pub use server::{AnswerRecord, Dns, Lookup, LookupError, Status};
pub use takeover::ClusterDns;
pub use upstream::{BadUpstream, Upstream, UpstreamServer};
