//! Compiles Kubernetes network policies into nftables rules.
//!
//! - [`manifest`]: parses objects
//! - [`World`]: a snapshot of policies, pods, namespaces and nodes
//! - [`compile`](compile()): builds the [`Ruleset`](ruleset::Ruleset) that one node enforces
//! - [`script`]: renders full or incremental nftables scripts
//! - [`decide`](decide()): explains the verdict for one connection
//! - [`PolicyQuery`]: does so by pod name, for users
//! - [`Clusters`]: evaluates across clusters
//! - [`Sources`]: merges objects from several sources
//! - [`directory`]: loads objects from files
//!
//! Apart from `directory`, the library is sans-I/O. The `mesh-npc` binary is in `controller/`.

mod clusters;
mod compat;
mod compile;
mod connectivity;
mod decide;
pub mod directory;
mod explain;
pub mod labels;
pub mod manifest;
mod mesh;
pub mod names;
mod node_egress;
mod node_sources;
mod order;
pub mod packet;
pub mod policy;
mod remote;
pub mod ruleset;
pub mod script;
mod sources;
mod verdict;
mod world;

pub use clusters::Clusters;
pub use compat::*;
pub use compile::compile;
pub use decide::{Connection, Decision, DirectionVerdict, EvaluationMode, Nearest, decide};
pub use explain::{Answer, FamilyVerdict, PolicyQuery, PolicyQueryError};
pub use mesh::{LocalNode, MeshNode};
pub use remote::RemotePod;
pub use sources::{ObjectName, Source, Sources};
pub use world::{NamedPort, Node, Pod, PodName, World};
