//! State machine tests on simulated networks with a virtual clock.

mod flood;
mod hub;
mod key_exchange;
mod mesh;
mod paths;
mod sessions;
mod slow_links;
pub(crate) mod two_nodes;
mod updates;
