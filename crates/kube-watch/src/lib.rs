//! Watches Kubernetes objects.
//!
//! Each kind is listed once, and again if its resource version expires. The last known state stays valid during an outage.
//!
//! - [`server`]: configures the client
//! - [`stream`]: one list and one watch request; [`fields`] decodes their objects
//! - [`watch`]: retries them; [`definitions`] signals when an optional kind appears
//! - [`events`]: delivers typed objects
//! - [`on_demand`]: watches only metadata, and fetches the few objects that are needed whole
//! - [`mirror`]: watches several kinds for several consumers; its [`store`] keeps them in an [`object_map`] and a [`cache`]
//! - [`health`]: the state of all watches, for `status` and readiness

mod cache;
mod compat;
mod definitions;
mod events;
mod fields;
mod health;
mod mirror;
mod object_map;
mod on_demand;
mod server;
mod store;
mod stream;
#[cfg(test)]
mod tests;
mod watch;

pub use cache::{CacheError, DiskCache};
pub use compat::*;
pub use definitions::Definitions;
pub use events::{Listener, ObjectKey, WatchEvent, decoded, watch_all, watch_labelled};
pub use fields::ENDPOINT_SLICE_FIELDS;
pub use health::{Health, Monitor, SidecarReport};
pub use mirror::{Churn, Mirror};
pub use on_demand::Demand;
pub use server::{Connection, Server, ServerError};
pub use watch::{ListError, Watch};
