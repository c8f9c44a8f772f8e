//! The node's durable state: identity, incarnation, ring and leases in one embedded database.
//!
//! [`NodeState`] owns one directory: `identity` (the key seed), `meshwork.redb` (everything else) and `lock` (held while a
//! daemon runs). The database records its peer id. If it or the identity is corrupt, mismatched or missing, both are moved
//! aside, so that the node restarts as a new peer and cannot allocate an address twice. Every change is one durable
//! transaction. A database in another format is refused and left unchanged.
//!
//! Mesh secrets are separate files: see [`load_secret_files`] and [`create_secret`].

mod cluster_ranges;
mod compat;
mod database;
mod ephemeral;
mod error;
mod file;
mod node;
mod peer;
mod pools;
mod reservations;
mod secret;
mod storage;
mod write_failure;

pub use compat::*;
pub use database::{ExportedService, Switch};
pub use error::{SecretFileError, StateError};
pub use node::{NodeState, Revision};
pub use peer::KnownPeer;
pub use pools::LeasePool;
pub use secret::{LoadedSecrets, SecretWarning, create_secret, load_secret_files};
pub use write_failure::WriteFailure;
