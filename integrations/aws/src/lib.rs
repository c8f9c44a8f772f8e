//! `mesh-aws`: keeps AWS VPC route tables in step with the ownership of address blocks.
//!
//! One process runs on each node and routes that node's prefixes to its network interface. [`plan`] decides on changes
//! without I/O, from the [`ownership`] that `meshd` reports, a route [`table`] and the [`ledger`] of the mesh's routes.

mod ec2;
mod error;
mod flags;
pub mod ledger;
pub mod ownership;
pub mod plan;
mod report;
mod service;
mod state;
mod sync;
pub mod table;

pub use ec2::xml;
pub use error::Error;
pub use flags::Flags;
pub use service::run;
