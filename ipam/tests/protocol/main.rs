//! Protocol tests on simulated meshes. They share one binary so that the simulators are compiled once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

mod allocation;
mod availability;
mod behaviour;
mod bootstrap;
mod claims;
mod drain;
mod early_disks;
mod injected_bugs;
mod limits;
mod lossless;
mod mesh;
mod model;
mod removals;
mod replacements;
mod revocation;
mod turnover;
mod uncommitted;
mod voters;
