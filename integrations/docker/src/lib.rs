//! `mesh-docker`: Docker's network and IPAM driver `meshwork`, and the reattachment of restarted containers.
//!
//! Docker's plugin protocol names neither networks nor containers, so the driver reads those from Docker's API, which does
//! not answer while dockerd starts. Each call therefore does what it can, and [`reconcile`] completes the rest.
//!
//! Invariants: a link carries no packet until its container's labels are known and `meshd` has confirmed it; an endpoint is
//! stored before its lease exists, so a lease without a stored endpoint can be released.

mod addresses;
mod creating;
mod driver;
mod endpoints;
mod engine;
mod error;
mod heartbeat;
mod ipv6;
mod link;
mod names;
mod nat;
mod networks;
mod pools;
mod ports;
mod protocol;
mod reattach;
mod reconcile;
mod replace;
mod report;
pub mod resolv_conf;
mod resolver;
mod server;
mod service;
mod state;
mod task;

pub use error::Error;
pub use service::{Flags, run};
