//! The encrypted datapath: Noise sessions between a TUN device and a UDP socket.
//!
//! [`Tunnel`] runs the threads, [`Desired`] configures peers, and [`Handover`] moves a tunnel to another process.
//!
//! Each module depends only on those listed before it:
//!
//! - [`header`], `lane`, `drops`, `policer`: wire header, substreams, drop counters and rate limiting
//! - `stream`: virtual addresses of paths over TCP
//! - `packet`: IP parsing, segmentation, coalescing and fragmentation
//! - `queue`: flow queueing and active queue management
//! - `crypto`: Noise handshake, MACs, ciphers and replay window
//! - `relay`: relay wire formats
//! - `session`: per-session and per-peer state shared between threads
//! - `multicast`, `config`: multicast tables, settings and status types
//! - `table`: the forwarding table that the packet threads read
//! - `proto`: the sans-I/O state machine for handshakes, path selection, NAT traversal and relays
//! - `handover`: serialized takeover state
//! - `io`: threads, sockets and the TUN device

mod compat;
mod config;
mod crypto;
mod drops;
mod handover;
mod io;
mod lane;
mod multicast;
mod packet;
mod policer;
mod proto;
mod queue;
mod relay;
mod session;
mod stream;
mod table;

#[cfg(feature = "bench-internals")]
#[doc(hidden)]
pub mod bench_internals;
#[doc(hidden)]
pub mod decoders;
pub mod header;

pub use compat::*;
pub use config::{
    CandidateStatus, ControlSink, DatapathOptions, Desired, PathChange, PathState, PathStatus, ProbeSample,
    RelayConfig, RelayStats, SeekRelays, TunnelConfig, TunnelError, TunnelPeer,
};
#[doc(hidden)]
pub use crypto::primitives::noise_resolver;
pub use handover::Handover;
pub use header::is_ours;
pub use io::stream_input::StreamInput;
pub use io::tunnel::Tunnel;
pub use lane::MAX_WORKERS;
pub use multicast::{
    BROADCAST, Flow, HOST, Listeners, MulticastConfig, MulticastIsolation, MulticastScope, MulticastSink,
    MulticastTable, PolicyExemption, PolicyQuery, SenderTraffic, Verdicts,
};
pub use packet::translate::Translation;
pub use relay::MAX_RELAYS;
pub use stream::{StreamSink, is_stream_address, stream_address};
