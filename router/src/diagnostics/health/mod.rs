//! Measured health: a simulated pod sends real packets through the host's routes and firewall, the tunnel device and the
//! DNS server, so that a fault shows whatever its cause.
//!
//! No probe packet leaves the node. The cost is therefore independent of the mesh's size, and no peer can influence the
//! result. The encrypted leg between nodes is covered by the tunnel's own path probes.
//!
//! - [`round`]: what is sent and what counts as success (sans-I/O)
//! - [`prober`]: the thread that runs the rounds
//! - [`report`]: the message for the operator
//! - [`egress`]: whether the host firewall lets pods reach the outside and natively routed peers
//! - [`controller`]: whether `mesh-npc` is running
//! - [`disk`]: whether the state directory accepts writes
//! - [`docker`]: what `mesh-docker` reports

pub(crate) mod controller;
pub(crate) mod disk;
pub(crate) mod docker;
mod egress;
pub(crate) mod prober;
mod report;
mod round;

use crate::datapath::ProbeTargets;
