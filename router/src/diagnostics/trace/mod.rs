//! `meshctl trace`: sends a real packet from a pod or node and follows it through the kernels of both nodes.
//!
//! The node on which the command runs is the [`coordinator`]. It calls the [`agent`] of the source and destination nodes
//! itself, so each of them checks the coordinator's own access and none acts on behalf of a less trusted node.
//!
//! - [`directory`]: what the command's names stand for (sans-I/O)
//! - [`flow`]: the probe packet, and the patterns that select it and its replies (sans-I/O)
//! - [`journey`]: kernel events, reduced to one packet's path through one node (sans-I/O)
//! - [`session`], [`fault`], [`kube_proxy`]: one node's tracer, and why that node dropped a packet
//! - [`tc`], [`ipsec`], [`nat`]: evidence for causes other than a dropping rule
//! - [`outside`]: probes in the name of a machine outside the mesh
//! - [`timing`]: the time limit, and how a slow path extends it
//! - [`verdict`]: the steps of the report (sans-I/O)

mod agent;
mod coordinator;
mod directory;
mod fault;
mod flow;
mod ipsec;
mod journey;
mod kube_proxy;
mod lookup;
mod nat;
mod outside;
mod protocol;
mod session;
mod tc;
mod timing;
mod verdict;

pub(crate) use agent::Agent;
pub(crate) use coordinator::{TraceError, run};
pub use journey::replay_trace_events;
pub(crate) use protocol::METHOD_PREFIX;
