//! Lanes: independently ordered substreams of a session.
//!
//! Each TUN queue sends on its own lane. A lane has its own source port, receive socket and replay window, so workers can
//! drift apart without limit. All lanes draw from the session's one counter: nonces are unique whatever the lane, and
//! versions without lanes see an ordinary session.

use meshwork_sys::udp::Steering;

use crate::header::{Header, PacketType};

/// The number of lanes, including [`Lane::MAIN`].
pub(crate) const LANES: usize = 16;
/// The maximum number of workers, and the number of TUN queues that makes full use of the datapath.
pub const MAX_WORKERS: usize = LANES - 1;

/// In a data packet: the source port is a lane's, so it does not identify the sender's endpoint.
pub(crate) const FLAG_LANE_PORT: u8 = 0x02;
/// The kernel's equivalent of [`Lane::of`].
pub(crate) const STEERING: Steering = Steering::ByNibble { first_byte: PacketType::Data as u8, offset: 2 };

const FLAGS_SHIFT: u32 = 4;
const DEFAULT_HOP_LIMIT: u8 = 64;

/// A lane number below [`LANES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Lane(u8);

impl Lane {
    /// Carries control packets, fragments, multicast from pods, and all packets of older versions.
    pub(crate) const MAIN: Self = Self(0);

    /// The lane of a packet. Type and flags are part of the nonce, so a packet cannot be replayed on another lane.
    pub(crate) fn of(header: Header) -> Self {
        if header.kind == PacketType::Data { Self(header.flags >> FLAGS_SHIFT) } else { Self::MAIN }
    }

    /// The lane on which a TUN queue sends.
    pub(crate) const fn of_queue(queue: usize) -> Self {
        Self((queue % MAX_WORKERS) as u8 + 1)
    }

    /// The lane's TUN queue, which is also its position in lists that omit the main lane.
    pub(crate) const fn queue(self) -> Option<usize> {
        self.index().checked_sub(1)
    }

    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }

    /// The lane's bit in a set of lanes.
    pub(crate) const fn bit(self) -> u16 {
        1 << self.0
    }

    /// The header flags of a data packet on this lane.
    pub(crate) const fn flags(self) -> u8 {
        self.0 << FLAGS_SHIFT
    }

    /// Lanes that share a source port differ in TTL. Otherwise the receiver's GRO would merge their datagrams and deliver
    /// them to one lane's socket, out of order.
    pub(crate) fn hop_limit(self) -> Option<u8> {
        (self != Self::MAIN).then_some(DEFAULT_HOP_LIMIT + self.0)
    }
}
