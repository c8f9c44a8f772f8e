//! Runs `meshctl` as a program.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod aliases;
#[path = "../../../crates/attach/src/fake_meshd.rs"]
mod fake_meshd;
mod interface;
mod plugin;
mod policy;
mod program;
mod report;
mod streams;
mod tenants;
mod ui;
