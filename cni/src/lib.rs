//! `mesh-cni`: the CNI plugin that attaches containers to the mesh.
//!
//! Each operation runs in one synchronous, statically linked process, which calls `meshd` and creates the link through
//! `meshwork-attach`. Implements CNI 0.3.1 to 1.1.0 as a standalone, chained, delegated or IPAM plugin.

mod annotations;
mod compat;
mod config;
mod environment;
mod error;
#[cfg(test)]
#[path = "../../crates/attach/src/fake_meshd.rs"]
mod fake_meshd;
#[doc(hidden)]
pub mod fuzzing;
mod maintenance;
mod plugin;
mod pod_options;
#[cfg(test)]
mod property_tests;
mod result;

pub use compat::*;
pub use environment::Lookup;
pub use plugin::{Outcome, run};
