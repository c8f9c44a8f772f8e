//! Relay signalling: the circuits that this node opens, and those that others open through it.

pub(crate) mod circuits;
mod idle;
pub(crate) mod transit;
