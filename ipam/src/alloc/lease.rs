//! Leases: an address of each family held by one interface of one sandbox.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use meshwork_wire::record::{PodKey, PodRecord};
use serde::{Deserialize, Serialize};

use crate::alloc::origin::Origin;

/// The sandbox name for the node's own overlay addresses. This lease is not published as a pod.
pub const NODE_SANDBOX: &str = "node";

/// A request for a lease.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseRequest {
    /// Sandbox id given by the container runtime.
    pub sandbox: String,
    /// Interface inside the sandbox.
    pub interface: String,
    /// Path of the network namespace.
    pub netns: String,
    /// Namespace of the pod, empty when unknown.
    pub namespace: String,
    /// Name of the pod, empty when unknown.
    pub pod: String,
    /// Labels of the pod.
    pub labels: BTreeMap<String, String>,
    /// A specific IPv4 address to lease.
    pub wished: Option<Ipv4Addr>,
    /// Why the sandbox is entitled to that address, regardless of the stored state.
    pub claim: Option<Claim>,
    /// The pool to allocate from, or `None` for an address outside all pools.
    pub pool: Option<String>,
    /// Where the request comes from.
    pub origin: Origin,
}

/// The IP families of new pods. The node's own lease always has both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodFamilies {
    /// IPv4 and IPv6.
    Dual,
    /// Only IPv4.
    Ipv4,
    /// Only IPv6.
    Ipv6,
}

impl PodFamilies {
    /// Whether the lease includes this address. One that the request asks for is never left out.
    pub(crate) fn include(self, request: &LeaseRequest, address: IpAddr) -> bool {
        match (self, address) {
            _ if request.sandbox == NODE_SANDBOX => true,
            (Self::Ipv4, IpAddr::V6(_)) => matches!(request.claim, Some(Claim::InUse { ipv6: Some(_) })),
            (Self::Ipv6, IpAddr::V4(_)) => request.wished.is_some() || request.pool.is_some(),
            _ => true,
        }
    }
}

/// Why a sandbox is entitled to the requested address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// It had the address before, on any node. The owner transfers it if it is free.
    Moves,
    /// The address is on the sandbox's interface, but its lease was lost.
    InUse {
        /// The interface's IPv6 address.
        ipv6: Option<Ipv6Addr>,
    },
}

impl LeaseRequest {
    /// The lease's key.
    #[must_use]
    pub fn name(&self) -> PodKey {
        PodKey { sandbox: self.sandbox.clone(), interface: self.interface.clone() }
    }

    /// The lease of this request with the given addresses.
    pub(crate) fn lease(&self, addresses: Vec<IpAddr>) -> Lease {
        let (namespace, name) = (self.namespace.clone(), self.pod.clone());
        let pod = PodRecord { namespace, name, labels: self.labels.clone(), addresses };
        Lease { name: self.name(), netns: self.netns.clone(), pod, origin: self.origin.clone() }
    }
}

/// Addresses held by an interface of a sandbox until they are released.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Sandbox and interface.
    pub name: PodKey,
    /// Path of the network namespace.
    pub netns: String,
    /// The pod as other nodes see it, with the leased addresses.
    pub pod: PodRecord,
    /// Local metadata. It is stored separately, so that older leases stay readable.
    #[serde(skip)]
    pub origin: Origin,
}

impl Lease {
    /// The IPv4 address.
    #[must_use]
    pub fn ipv4(&self) -> Option<Ipv4Addr> {
        self.pod.addresses.iter().find_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        })
    }

    /// The IPv6 address.
    #[must_use]
    pub fn ipv6(&self) -> Option<Ipv6Addr> {
        self.pod.addresses.iter().find_map(|address| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(*address),
        })
    }

    /// Whether this is the node's own lease.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.name.sandbox == NODE_SANDBOX
    }
}

/// Why a lease was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// No peer transferred a block in time.
    #[error("this node has no free address in {range} and could not obtain a block: {reason}")]
    NoSpace {
        /// The range or the pool.
        range: String,
        /// What was tried.
        reason: String,
    },
    /// There was no ring in time.
    #[error("cannot lease an address yet: {0}")]
    WaitingForRing(String),
    /// Another sandbox has the requested address.
    #[error("{address} is held by interface {interface} of sandbox {sandbox}: release it or request another address")]
    AddressInUse {
        /// The requested address.
        address: Ipv4Addr,
        /// The sandbox that holds it.
        sandbox: String,
        /// Which interface holds it.
        interface: String,
    },
    /// The sandbox already has a different address.
    #[error("sandbox {sandbox} already holds {held}: release it before requesting {address}")]
    SandboxHoldsOther {
        /// The requested address.
        address: Ipv4Addr,
        /// The requesting sandbox.
        sandbox: String,
        /// Its current address.
        held: Ipv4Addr,
    },
    /// There is no such pool.
    #[error("there is no pool {pool} on this node (known: {known}); create it with `meshctl pool create`")]
    UnknownPool {
        /// The requested pool.
        pool: String,
        /// The configured pools.
        known: String,
    },
    /// The requested address is outside the requested pool.
    #[error("{address} is not in pool {pool}, which is {range}")]
    OutsidePool {
        /// The requested address.
        address: Ipv4Addr,
        /// The requested pool.
        pool: String,
        /// Its addresses.
        range: Ipv4Net,
    },
    /// No longer returned: a requested address implies its pool.
    #[error("{address} is reserved for pool {pool}: name that pool in the request")]
    InPool {
        /// The requested address.
        address: Ipv4Addr,
        /// Its pool.
        pool: String,
    },
    /// The sandbox already has an address outside the requested pool.
    #[error("sandbox {sandbox} already holds {held}, which is not in pool {pool}: release it first")]
    SandboxHoldsOutside {
        /// The requested pool.
        pool: String,
        /// The requesting sandbox.
        sandbox: String,
        /// Its current address.
        held: Ipv4Addr,
    },
    /// Another node owns the requested address.
    #[error("{address} belongs to peer {owner}: request a local address, start the pod there, or claim it")]
    OwnedElsewhere {
        /// The requested address.
        address: Ipv4Addr,
        /// Its owner.
        owner: PeerId,
    },
    /// The owner of a claimed address denied the transfer.
    #[error("cannot move {address} here: {}", held_elsewhere(*.owner, *.part))]
    HeldElsewhere {
        /// The claimed address.
        address: Ipv4Addr,
        /// Its owner.
        owner: PeerId,
        /// The block that must be free.
        part: Ipv4Net,
    },
    /// The owner of a claimed address did not reply.
    #[error("{address} belongs to peer {owner}, which does not answer: retry later, or remove the peer if it is dead")]
    OwnerSilent {
        /// The claimed address.
        address: Ipv4Addr,
        /// Its owner.
        owner: PeerId,
    },
    /// The requested address can never be leased.
    #[error("cannot lease {address}: it is not a host address of {range}")]
    Reserved {
        /// The requested address.
        address: Ipv4Addr,
        /// The range.
        range: Ipv4Net,
    },
    /// Every owner reported that it has no free block.
    #[error("{range} is exhausted: {reason}; release addresses or use a larger range")]
    RangeExhausted {
        /// The range.
        range: String,
        /// What was tried.
        reason: String,
    },
    /// The commit failed.
    #[error("failed to store the lease: {0}")]
    Storage(String),
    /// Another node now owns the sandbox's address.
    #[error("the address of sandbox {sandbox} now belongs to another node: recreate the pod")]
    Quarantined {
        /// The requesting sandbox.
        sandbox: String,
    },
    /// The node is draining or drained.
    #[error("this node is drained and grants no leases: start pods elsewhere, or run `meshctl node drain --cancel`")]
    Leaving,
    /// The sandbox was released while it waited.
    #[error("the sandbox was released while its lease request was pending")]
    Released,
}

fn held_elsewhere(owner: PeerId, block: Ipv4Net) -> String {
    if block.prefix_len() == 32 {
        return format!("it is in use on peer {owner}; release it there or request another address");
    }
    format!(
        "peer {owner} uses an address in {block}, the smallest transferable block while a node runs an older release; \
         upgrade all nodes or request another address"
    )
}

impl LeaseError {
    /// The requested address and the prefix in which to look for the conflicting holder.
    #[must_use]
    pub fn held(&self) -> Option<(Ipv4Addr, Ipv4Net)> {
        match *self {
            Self::AddressInUse { address, .. } | Self::OwnedElsewhere { address, .. } => {
                Some((address, Ipv4Net::from(address)))
            }
            Self::HeldElsewhere { address, part, .. } => Some((address, part)),
            _ => None,
        }
    }

    /// The machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NoSpace { .. } => "no_space",
            Self::UnknownPool { .. } => "unknown_pool",
            Self::WaitingForRing(_) => "waiting_for_ring",
            Self::OwnerSilent { .. } => "owner_silent",
            Self::HeldElsewhere { .. }
            | Self::AddressInUse { .. }
            | Self::SandboxHoldsOther { .. }
            | Self::SandboxHoldsOutside { .. } => "address_in_use",
            Self::OwnedElsewhere { .. } | Self::Reserved { .. } | Self::OutsidePool { .. } | Self::InPool { .. } => {
                "address_not_ours"
            }
            Self::RangeExhausted { .. } => "range_exhausted",
            Self::Storage(_) => "storage",
            Self::Quarantined { .. } => "quarantined",
            Self::Leaving => "leaving",
            Self::Released => "released",
        }
    }
}
