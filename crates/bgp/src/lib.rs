//! A BGP-4 session (RFC 4271) that announces prefixes and installs none. Sans-I/O.
//!
//! A [`Session`] lives as long as one TCP connection. It supports IPv4 and IPv6 unicast (RFC 4760, RFC 8950), four-octet AS
//! numbers (RFC 6793), communities (RFC 1997, RFC 8092), route refresh (RFC 2918) and the restarting side of graceful restart
//! (RFC 4724). `netgauze-bgp-pkt` encodes and decodes the messages.

mod error;
#[doc(hidden)]
pub mod fuzzing;
mod open;
mod outbox;
mod session;
#[cfg(test)]
mod tests;
mod update;
mod values;

use std::net::{Ipv4Addr, Ipv6Addr};

pub use error::{Notification, SessionError};
use ipnet::IpNet;
pub use open::Negotiated;
pub use outbox::Routes;
pub use session::Session;
pub use values::{Asn, Community, ValueError};

/// The TCP port of BGP.
pub const PORT: u16 = 179;

/// The most communities per route. With it, every UPDATE fits in 4,096 bytes.
pub const MAX_COMMUNITIES: usize = 64;

/// The longest restart time that the graceful restart capability can hold, in seconds.
pub const MAX_RESTART_TIME_S: u16 = 4095;

/// The local settings of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Our AS.
    pub local_as: Asn,
    /// The AS that the peer must have. If it is ours, the session is internal (iBGP).
    pub peer_as: Asn,
    /// Our BGP identifier.
    pub router_id: Ipv4Addr,
    /// The proposed hold time: 0, or at least 3.
    pub hold_time_s: u16,
    /// How long the peer keeps our routes after the connection is lost; `None` disables graceful restart.
    pub restart_time_s: Option<u16>,
    /// What has happened since the previous session with the peer.
    pub restart: Restart,
    /// Our addresses. A family is offered only if it has a next hop.
    pub next_hops: NextHops,
    /// Attached to every route. Those beyond [`MAX_COMMUNITIES`] are ignored.
    pub communities: Vec<Community>,
}

/// Determines the Restart State and Forwarding State bits of the graceful restart capability (RFC 4724, section 3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// This process has had a session with the peer, and forwarding does not depend on it.
    No,
    /// This process is new, and the kernel has kept forwarding. The peer keeps its stale routes until the End-of-RIB marker.
    ForwardingPreserved,
    /// This process is new and found no forwarding state. The peer deletes its stale routes at once.
    ForwardingLost,
}

/// The addresses to which the peer forwards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NextHops {
    /// Without it, IPv4 routes use the IPv6 next hop if the peer supports that (RFC 8950).
    pub v4: Option<Ipv4Addr>,
    /// A global or unique local address.
    pub v6: Option<Ipv6Addr>,
    /// Only for a peer on the same link (RFC 2545, section 3).
    pub link_local: Option<Ipv6Addr>,
}

/// A unicast address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// The family of a prefix.
    #[must_use]
    pub const fn of(prefix: &IpNet) -> Self {
        match prefix {
            IpNet::V4(_) => Self::V4,
            IpNet::V6(_) => Self::V6,
        }
    }
}
