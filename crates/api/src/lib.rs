//! Typed control API of `meshd`: HTTP and JSON on a unix socket.
//!
//! The request and response types are shared by the daemon, `meshctl` and `mesh-cni`. [`model`] holds the core types
//! and the error format; [`client`] is a small blocking client. A test generates `docs/reference/openapi.json` from the
//! types and their doc comments.

pub mod annotations;
pub mod check;
pub mod client;
mod compat;
pub mod connection;
pub mod connectivity;
pub mod credentials;
pub mod dns;
pub mod docker;
pub mod event;
pub mod external;
pub mod fault;
pub mod flows;
pub mod health;
pub mod install;
pub mod link;
pub mod model;
pub mod netcheck;
#[cfg(test)]
mod openapi;
pub mod policy;
pub mod quota;
pub mod rotation;
pub mod service;
pub mod service_proxy;
pub mod sidecar;
#[cfg(feature = "listen")]
pub mod socket;
pub mod trace;
pub mod trust;
pub mod vpc;
