//! Benchmarks. [`run`] compares Meshwork with other tunnels, and each submodule measures one feature.

pub mod churn;
pub mod flows;
pub mod leases;
pub mod multicast;
mod overhead;
mod percentiles;
pub mod policies;
pub mod scale;
mod tunnels;

pub use crate::compat::bench::*;
pub use tunnels::{Plan, Workload, fallback, load, native, obtain, paths, run};
