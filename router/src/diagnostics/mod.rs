//! Observes and tests the datapath. [`health`] always runs; the other tools run only during a command.

pub mod connectivity;
pub(crate) mod firewall;
pub(crate) mod flows;
pub(crate) mod health;
pub(crate) mod loss;
pub(crate) mod packet;
pub(crate) mod trace;
