//! Creates and removes pod links.
//!
//! [`attach`] leases addresses from `meshd`, creates a veth pair, configures the pod end and asks `meshd` to route the host
//! end. On success the pod is reachable; on failure all steps are rolled back. [`lease_address`] only leases, for links created
//! by another CNI plugin. The callers, `mesh-cni` and `meshctl attach`, run in the network namespace of `meshd`.
//!
//! Invariants: attaching is idempotent per sandbox and interface; links of other software are never modified; a failed retry
//! never releases a lease that was already in use.

mod address;
mod attachment;
mod check;
mod detach;
mod error;
mod labels;
mod link;
mod pod;
mod pools;
mod sandbox;
pub mod saved;
mod source_routing;

pub use address::{LeasedAddress, check_address, lease_address};
pub use attachment::{AttachRequest, Attachment, attach, attach_with_floating};
pub use check::{Expected, check};
pub use detach::{DetachRequest, collect_garbage, detach};
pub use error::AttachError;
pub use labels::selectable_labels;
pub use meshwork_api::link::Mac;
pub use pools::pool_of;
pub use sandbox::{SANDBOX_PREFIX, sandbox_of};

#[cfg(test)]
mod fake_meshd;
#[cfg(test)]
mod tests;
