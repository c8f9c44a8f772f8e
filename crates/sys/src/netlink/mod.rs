//! A blocking rtnetlink(7) client for links, addresses, routes, nexthop objects, neighbours and FDB entries.
//!
//! The socket belongs to the namespace of the thread that opened it and works from any thread. Each call sends one
//! request and waits for the acknowledgement. Deletions are idempotent, as are additions where the kernel recognises
//! duplicates. A dump that a concurrent change interrupts is retried.

mod accounting;
mod activity;
mod address;
mod batch;
mod connections;
#[doc(hidden)]
pub mod decoders;
mod firewall;
mod flow_rule;
mod foreign;
mod interlock;
mod link;
mod log;
mod lookup;
mod neighbour;
mod netfilter;
mod nexthop;
mod offload;
mod qdisc;
mod redirect;
mod route;
mod rule;
mod socket;
mod statement;
mod table;
#[cfg(test)]
mod tests;
mod trace;
mod transactions;
mod vxlan;
mod watch;
mod xfrm;

use std::net::IpAddr;

use netlink_packet_route::AddressFamily;

pub use accounting::{AccountedConnection, EndedConnections, visit_connections};
pub use activity::{LinkDetails, link_details, packet_counts};
pub use address::InterfaceAddress;
pub use batch::{Batch, Committer, Element, Tuple, ValueType, has_chain, has_rule, has_set, visit_map};
pub use connections::{TrackedConnection, delete_connections, tracked_connections};
pub use firewall::{
    FirewallTable, TableFamily, firewall_byte_counters, firewall_counters, firewall_generation, firewall_table,
};
pub use flow_rule::{FlowAction, FlowRule};
pub use foreign::{delete_ip_sets, delete_ovs_datapath, ip_sets};
pub use interlock::Interlock;
pub use link::{Link, Traffic, Veth};
pub use log::{LoggedPacket, PacketLog};
pub use lookup::NextHop;
pub use neighbour::{Forwarding, Neighbour};
pub use nexthop::Nexthop;
pub use offload::{Conntrack, EstablishedConnection, FlowTuple};
pub use qdisc::{Qdisc, QdiscChanges, qdiscs};
pub use route::{Route, RouteFilter, RouteKind, RouteMtu};
pub use rule::Rule;
pub use socket::Netlink;
pub use statement::{Field, Statement};
pub use table::{LOCAL_TABLE, MAIN_TABLE, TableRoute};
pub use trace::{Checkpoint, Hook, PacketPattern, PacketTracer, TraceEvent, TraceRecord};
pub use transactions::Transactions;
pub use vxlan::Vxlan;
pub use watch::{Changes, EVERY_INTERFACE, Watch};
pub use xfrm::{IpsecPolicy, ipsec_drops, ipsec_policies};

pub use crate::compat::forget_connections;

/// The scope of an address or route. IPv6 routes have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Scope {
    /// Everywhere.
    #[default]
    Global,
    /// On the link only; for IPv4 routes: the destination is a neighbour.
    Link,
    /// In this host only.
    Host,
}

impl Scope {
    fn number(self) -> u8 {
        match self {
            Self::Global => libc::RT_SCOPE_UNIVERSE,
            Self::Link => libc::RT_SCOPE_LINK,
            Self::Host => libc::RT_SCOPE_HOST,
        }
    }

    /// Site and user-defined scopes count as global, as in kernel routing.
    fn from_number(number: u8) -> Self {
        match number {
            libc::RT_SCOPE_LINK => Self::Link,
            libc::RT_SCOPE_HOST => Self::Host,
            _ => Self::Global,
        }
    }
}

/// IPv4 or IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// The family of an address.
    pub fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    fn number(self) -> u8 {
        self.address_family().into()
    }

    pub(crate) fn ethertype(self) -> u16 {
        (if self == Self::V4 { libc::ETH_P_IP } else { libc::ETH_P_IPV6 }) as u16
    }

    fn address_family(self) -> AddressFamily {
        match self {
            Self::V4 => AddressFamily::Inet,
            Self::V6 => AddressFamily::Inet6,
        }
    }
}
