//! The datapath's UDP socket, which moves up to 64 KB per system call.
//!
//! Threads can share a [`UdpSocket`]. It sends with GSO (`UDP_SEGMENT`), falling back to one call per datagram, and
//! receives with GRO (`UDP_GRO`).
//!
//! Datagrams have DF set and ignore the kernel's path MTU cache (`IP_PMTUDISC_PROBE`). They are never fragmented,
//! forged ICMP cannot lower the MTU, and QUIC can run its own MTU discovery (RFC 8899) on the same socket. A datagram
//! above the device's MTU fails with `EMSGSIZE`.

mod group;
mod gso;
mod message;
mod socket;

pub use group::Steering;
pub use message::{Arrival, Envelope, ReceiveBatch};
pub use socket::{BindError, UdpSocket, share};

/// Maximum segments per send before Linux 6.9.
pub const MAX_SEGMENTS: usize = 64;
/// Maximum bytes per send: the largest UDP payload over IPv4.
pub const MAX_SEND_BYTES: usize = 65_507;
