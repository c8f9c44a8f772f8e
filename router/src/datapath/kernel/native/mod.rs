//! The kernel objects of native routing.
//!
//! Native routes are in tables of their own ([`routing`]), which only packets from validated local prefixes consult. All other
//! packets, and all packets once a route is withdrawn, take the main table's VXLAN or tunnel route. The guard's exceptions
//! ([`firewall`]) follow from the nodes' settings alone, so a failover needs no nftables transaction.

pub(super) mod firewall;
pub(crate) mod routing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ipnet::IpNet;
use meshwork_sys::netlink::firewall_byte_counters;
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use super::flow_cache::FlowCache;

/// The UDP port of probes. No socket has it. It is not a port of the mesh, so that a filter that admits only those also stops
/// the probes.
pub(crate) const PROBE_PORT: u16 = 6785;

/// The first bytes of a probe, which tell it from pod traffic on the same port.
pub(crate) const PROBE_MAGIC: [u8; 4] = *b"\xf3mwn";

/// How the underlay reaches one address of a peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Link {
    pub(crate) remote: IpAddr,
    pub(crate) interface: u32,
    /// `remote` itself on a shared link.
    pub(crate) gateway: IpAddr,
    /// The interfaces on which the peer's packets may arrive: several for a multipath route.
    pub(crate) inputs: Vec<u32>,
    /// The source of the peer's frames, on a shared Ethernet link.
    pub(crate) mac: Option<[u8; 6]>,
}

/// A peer with which the settings allow native traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Admission {
    /// Best first.
    pub(crate) links: Vec<Link>,
    /// The addresses that are delivered on that peer.
    pub(crate) prefixes: Vec<IpNet>,
}

/// A validated path to one peer, in one family.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NativePath {
    pub(crate) peer: PeerId,
    pub(crate) link: Link,
    /// Local prefixes.
    pub(crate) sources: Vec<IpNet>,
    pub(crate) destinations: Vec<IpNet>,
    /// The peer's own overlay addresses. Host firewalls admit traffic to them only on overlay devices.
    pub(crate) node_addresses: Vec<IpAddr>,
    pub(crate) mtu: u32,
}

/// A sample of the pod traffic that leaves natively through one interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NativeFlow {
    pub(crate) interface: u32,
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
}

/// The desired state of native routing.
#[derive(Debug)]
pub(crate) struct NativeTraffic {
    pub(crate) admissions: Vec<Admission>,
    /// Peers to which only probes may be sent, because this node encrypts its traffic to them.
    pub(crate) inbound_only: Vec<Admission>,
    pub(crate) paths: BTreeSet<NativePath>,
    /// The NFLOG group that receives probes.
    pub(crate) log_group: Option<u16>,
    pub(crate) feedback: Feedback,
}

impl NativeTraffic {
    pub(crate) fn has_peers(&self) -> bool {
        !self.admissions.is_empty() || !self.inbound_only.is_empty()
    }

    pub(super) fn read_counters(&self, flow_cache: &FlowCache) {
        let [sent, received] = flow_cache.native_bytes();
        let counters = firewall_byte_counters(super::guard::TABLE_NAME).unwrap_or_default();
        let mut installed = self.feedback.lock();
        installed.sent_bytes = sent + counters.get(firewall::SENT).copied().unwrap_or_default();
        installed.received_bytes = received + counters.get(firewall::RECEIVED).copied().unwrap_or_default();
    }
}

/// What the kernel is using, as of the worker's last pass.
#[derive(Debug, Default)]
pub(crate) struct Installed {
    /// For each peer with native routes, the underlay addresses in use.
    pub(crate) remotes: BTreeMap<PeerId, Vec<IpAddr>>,
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
}

/// [`Installed`], shared between the worker and the event loop.
#[derive(Debug, Clone, Default)]
pub(crate) struct Feedback(Arc<Mutex<Installed>>);

impl Feedback {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Installed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
