//! The endpoints of `meshctl check connectivity`: pods whose network stack is this process.
//!
//! An endpoint has a lease and a pod link like any pod, but the link is a TAP device ([`link`]). That needs no network
//! namespace, and therefore no `CAP_SYS_ADMIN`, and the device disappears with the process. A [`server`] answers, and a
//! [`Client`] runs the checks as [`round`]s of exchanges. `api::connectivity` creates and removes the endpoints.

mod capture;
mod client;
mod echo;
#[doc(hidden)]
pub mod fuzzing;
mod link;
mod round;
mod server;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use meshwork_api::connectivity::Family;
use meshwork_wire::PeerId;

pub(crate) use self::client::{Client, ClusterTarget, PairTarget};
pub(crate) use self::link::Link;
pub(crate) use self::server::ServerThread;

/// The port of a server's service. It differs from the server's own, so that the check needs port translation.
pub(crate) const SERVICE_PORT: u16 = 80;

/// One node's part in one test. Every node derives the same names from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Participant {
    pub(crate) test: u32,
    pub(crate) node: PeerId,
}

impl Participant {
    /// The client's sandbox and pod name.
    pub(crate) fn client(self) -> String {
        format!("client-{:08x}-{}", self.test, self.node.short())
    }

    /// The server's sandbox, pod and service name.
    pub(crate) fn server(self) -> String {
        format!("server-{:08x}-{}", self.test, self.node.short())
    }

    /// The server's multicast group, in the organisation-local scope. A collision is harmless: replies are told apart by source.
    fn group(self, family: Family) -> IpAddr {
        let [a, b, c, d, ..] = self.node.0;
        let id = u32::from_be_bytes([a, b, c, d]) ^ self.test;
        match family {
            Family::Ipv4 => Ipv4Addr::from_bits(0xefc3_0000 | id & 0xffff).into(),
            Family::Ipv6 => Ipv6Addr::from_bits(0xff18 << 112 | u128::from(id)).into(),
        }
    }
}
