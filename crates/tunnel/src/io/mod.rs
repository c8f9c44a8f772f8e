//! The threads that move packets and drive the state machine. Only this module performs I/O.

mod affinity;
pub(crate) mod delivery;
mod driver;
mod encryptor;
pub(crate) mod inbound;
mod mirror;
mod multicast;
mod outbound;
mod relay;
mod shared;
mod sockets;
pub(crate) mod stream_input;
pub(crate) mod tunnel;
mod worker;
