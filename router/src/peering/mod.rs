//! Control links to other nodes.
//!
//! - [`control`]: the QUIC transport and admission
//! - [`manager`]: the life cycle of links
//! - [`links`]: the table of established links
//! - [`neighbours`]: which peers to dial and to accept, with backoff
//! - [`worked`]: the addresses at which links have worked
//! - [`duplicates`]: two processes with one identity

pub mod control;
pub(crate) mod duplicates;
pub(crate) mod links;
pub(crate) mod manager;
mod neighbours;
mod rediscovery;
mod report;
#[cfg(test)]
mod tests;
mod worked;
