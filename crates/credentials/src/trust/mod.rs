//! Locked meshes. `docs/design/certificates.md` has the design.
//!
//! Every node keeps a [`Registry`] of signed documents, which [`Replication`] copies between nodes. A [`Planner`] turns an
//! operator's change into statements to sign.

mod claims;
mod document;
mod error;
mod join;
mod plan;
mod registry;
mod replication;
#[cfg(test)]
mod tests;

pub use self::document::{Certificate, Digest, Root, Statement, request_certificate, requester, sign};
pub use self::error::TrustError;
pub use self::join::{JoinRequest, Welcome};
pub use self::plan::{Candidate, Planner};
pub use self::registry::{Changes, MAX_REGISTRY_BYTES, REGISTRY_FILE, Registry, Source};
pub use self::replication::Replication;
