//! The control API: HTTP and JSON on the unix socket, and metrics and health on TCP.
//!
//! Handlers only call the event loop, the allocator or the kernel thread and return the shared models. Only root can
//! open the socket.

mod bgp;
mod connections;
mod connectivity;
mod context;
mod dns;
mod errors;
mod external;
mod floating;
mod flows;
#[doc(hidden)]
pub mod fuzzing;
mod leases;
mod metrics;
mod netcheck;
mod ping;
mod pods;
mod policy;
mod pools;
mod remote;
mod rotation;
mod routes;
mod services;
mod sidecars;
mod slots;
mod streams;
mod subnet_routes;
mod takeover;
mod tokens;
mod trace;
mod trust;

pub use crate::compat::api::*;
pub use crate::support::listener::ListenerState;
pub(crate) use context::Context;
pub use metrics::{bind as bind_metrics, serve as serve_metrics};
pub(crate) use routes::serve_control;
pub(crate) use sidecars::SidecarSocket;

pub use streams::Slots as StreamSlots;

use std::path::PathBuf;
use std::sync::Arc;

use axum::http::StatusCode;
use meshwork_dns::Dns;

use self::errors::ApiError;
use crate::datapath::kernel::driver::KernelDriver;
use crate::ipam::allocator::Allocator;
use crate::log::LogFilter;
use crate::node::NodeHandle;
use crate::store::Update;
use crate::takeover::TakeoverQueue;

/// The state that handlers share.
#[derive(Clone)]
pub struct Services {
    /// The event loop.
    pub node: NodeHandle,
    /// Leases.
    pub allocator: Allocator,
    /// Pod links.
    pub kernel: Arc<KernelDriver>,
    /// The log filter.
    pub log: LogFilter,
    /// Limits concurrent watchers.
    pub streams: StreamSlots,
    /// Holds new pods until their policy rules exist.
    pub policy: crate::policy::PolicyGate,
    /// The policy controller's socket.
    pub policy_controller: PathBuf,
    /// The DNS server, unless it is disabled.
    pub dns: Option<Arc<Dns>>,
    /// Accepts takeover connections.
    pub successors: TakeoverQueue,
}

impl Services {
    /// Persists a change. If that fails, `consequence` is the error's hint.
    async fn save(&self, update: Update, consequence: &str) -> Result<(), ApiError> {
        let saved = self.allocator.store().save(update).await;
        saved
            .map_err(|error| ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "storage", error.to_string(), consequence))
    }
}
