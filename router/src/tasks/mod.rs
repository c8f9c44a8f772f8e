//! Background tasks that are clients of the node.

pub mod check;
pub(crate) mod heap;
pub(crate) mod multicast_policy;
pub(crate) mod outdated_policy;
pub mod sandboxes;
