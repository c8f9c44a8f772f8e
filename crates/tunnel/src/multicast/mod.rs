//! Multicast subscriptions, policy verdicts and statistics.
//!
//! The router supplies a complete [`MulticastTable`] table, which the packet threads consult once per batch.

pub(crate) mod flow;
mod isolation;
pub(crate) mod senders;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use meshwork_multicast::Interest;
use meshwork_sys::multicast::MulticastSocket;
use meshwork_wire::PeerId;

pub use flow::Flow;
pub use isolation::{MulticastIsolation, MulticastScope};
pub use senders::SenderTraffic;

/// The pseudo-link of the host, whose multicast passes through the TUN.
pub const HOST: u32 = 0;

/// The limited broadcast address (RFC 919).
pub const BROADCAST: IpAddr = IpAddr::V4(Ipv4Addr::BROADCAST);

/// A node's multicast forwarding table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MulticastTable {
    /// Allowed source addresses by pod interface index. Other interfaces are ignored.
    pub links: BTreeMap<u32, BTreeSet<IpAddr>>,
    /// Listeners by group.
    pub listeners: BTreeMap<IpAddr, Listeners>,
    /// Policy verdicts. `None` without network policy.
    pub verdicts: Option<Arc<Verdicts>>,
}

/// Network policy verdicts for multicast.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// Exemptions from per-flow checks, by link.
    pub links: BTreeMap<u32, PolicyExemption>,
    /// Cached per-flow verdicts.
    pub known: BTreeMap<PolicyQuery, bool>,
    /// Whether to allow traffic on links that have no entry yet.
    pub others_pass: bool,
}

/// The directions in which no policy restricts a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PolicyExemption {
    /// It may send to any group.
    pub sends: bool,
    /// It may receive from any source.
    pub hears: bool,
}

/// A group's listeners and their source filters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listeners {
    /// On this node, by link.
    pub links: BTreeMap<u32, Interest>,
    /// Other nodes.
    pub peers: BTreeMap<PeerId, Interest>,
}

/// Asks whether a pod may send or receive a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyQuery {
    /// The pod's link.
    pub link: u32,
    /// True for ingress, false for egress.
    pub receives: bool,
    /// The flow.
    pub flow: Flow,
}

/// Callbacks from the packet threads. They must not block.
pub trait MulticastSink: Send + Sync {
    /// Handles an IP packet with a pod's IGMP or MLD report.
    fn report(&self, link: u32, packet: &[u8]);

    /// Requests a verdict missing from [`MulticastTable::verdicts`]. Repeated for each batch.
    fn ask(&self, query: PolicyQuery);
}

/// Multicast settings.
#[derive(Clone)]
pub struct MulticastConfig {
    /// For IPv4 and IPv6, in the network namespace of the pods' links.
    pub sockets: Arc<[MulticastSocket; 2]>,
    /// Receives reports and policy queries.
    pub sink: Arc<dyn MulticastSink>,
    /// Rate limit per pod in bytes per second, counting every copy. 0 is unlimited.
    pub limit: u64,
}

impl fmt::Debug for MulticastConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupTerms").field("limit", &self.limit).finish_non_exhaustive()
    }
}

/// Whether the destination is multicast or broadcast.
pub(crate) fn is_multicast_or_broadcast(destination: IpAddr) -> bool {
    destination.is_multicast() || destination == BROADCAST
}

/// Whether this is IPv6 link-scope multicast from a link-local source, whose owner cannot be verified.
pub(crate) fn is_link_local(source: IpAddr, group: IpAddr) -> bool {
    match (source, group) {
        (IpAddr::V6(source), IpAddr::V6(group)) => {
            source.is_unicast_link_local()
                && group.is_multicast()
                && group.octets().get(1).is_some_and(|flags| flags & 0x0f == 2)
        }
        _ => false,
    }
}

impl MulticastTable {
    /// Whether a local listener accepts `source` for `group`.
    pub(crate) fn has_listener(&self, source: IpAddr, group: IpAddr) -> bool {
        let listeners = self.listeners.get(&group);
        listeners.is_some_and(|listeners| listeners.links.values().any(|interest| interest.includes(source)))
    }
}
