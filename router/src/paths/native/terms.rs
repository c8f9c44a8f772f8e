//! What the settings, records and routes allow with each peer, before any probe.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_wire::PeerId;
use meshwork_wire::record::{PeerRecord, Ranges};
use serde::{Deserialize, Serialize};

use super::path::Block;
use super::record::NativeRecord;
use super::underlay::Underlay;
use crate::datapath::kernel::native::{Admission, Link};
use crate::datapath::kernel::probe::ProbeAddresses;
use crate::datapath::prefixes::subtract_all;
use crate::floating::Holders;
use crate::ipam::allocator::View;
use crate::ipam::owners::prefixes_of;
use crate::membership::Mesh;
use crate::paths::claimed_blocks::ClaimedBlocks;

/// The state of other components that native routing depends on.
#[derive(Clone, Copy)]
pub(crate) struct Inputs<'a> {
    pub(crate) view: &'a View,
    pub(crate) claimed: &'a ClaimedBlocks,
    pub(crate) holders: &'a Holders,
    /// The host's underlay addresses.
    pub(crate) addresses: &'a [IpAddr],
    /// The pod MTU.
    pub(crate) mtu: u32,
}

impl Inputs<'_> {
    /// A node's aggregated prefixes, with the floating addresses that it holds.
    pub(super) fn owned(&self, mesh: &Mesh, node: PeerId) -> Vec<IpNet> {
        self.with_floating(node, prefixes_of(mesh, self.view, node))
    }

    fn with_floating(&self, node: PeerId, prefixes: BTreeSet<IpNet>) -> Vec<IpNet> {
        IpNet::aggregate(&Vec::from_iter(self.holders.apply(node, prefixes)))
    }

    /// The addresses that are not delivered on a node even if they lie in its prefixes.
    pub(super) fn holes(&self, node: PeerId, ranges: &Ranges) -> Vec<IpNet> {
        let floating = self.holders.0.iter().filter(|(_, holder)| **holder != node).map(|(address, _)| *address);
        let reserved = ProbeAddresses::of(ranges.v4, ranges.v6).into_iter().flat_map(|it| [it.pod, it.mirror]);
        floating.chain(reserved).map(IpNet::from).collect()
    }
}

/// An eligible peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Terms {
    pub(super) admission: Admission,
    pub(super) blocks: Vec<IpNet>,
    pub(super) holes: Vec<IpNet>,
    pub(super) node_addresses: Vec<IpAddr>,
    /// The lower of the two pod MTUs.
    pub(super) mtu: u32,
}

impl Terms {
    /// `pairs` are the underlay addresses between which both nodes allow unencrypted traffic.
    pub(super) fn new(
        (mesh, inputs, underlay): (&Mesh, Inputs<'_>, &Underlay),
        (peer, record, offer): (PeerId, &PeerRecord, NativeRecord),
        pairs: &[(IpAddr, IpAddr)],
    ) -> Self {
        let claimed = inputs.claimed.restrict(peer, prefixes_of(mesh, inputs.view, peer));
        let (owned, holes) = (inputs.with_floating(peer, claimed), inputs.holes(peer, &record.ranges));
        let offer = offer.checked(&owned);
        let mut links: Vec<Link> = pairs.iter().filter_map(|pair| underlay.link(*pair, &offer)).collect();
        // A shared link needs no routes in the underlay.
        links.sort_by_key(|link| link.gateway != link.remote);
        let is_owned = |address: &IpAddr| owned.iter().any(|prefix| prefix.contains(address));
        // These are not routed natively, but still admitted, because the peer's probes come from all of its addresses.
        let floating = Vec::from_iter(inputs.holders.0.keys().copied().map(IpNet::from));
        let doubtful = subtract_all(inputs.claimed.doubtful(peer).iter().copied(), &floating);
        Self {
            node_addresses: record.overlay.iter().copied().filter(is_owned).take(2).collect(),
            admission: Admission { links, prefixes: subtract_all(owned.iter().copied(), &holes) },
            blocks: offer.blocks,
            holes: [holes, doubtful].concat(),
            mtu: offer.mtu.min(inputs.mtu),
        }
    }

    pub(super) fn blocks(&self) -> impl Iterator<Item = Block> {
        self.blocks.iter().filter_map(|prefix| Block::new(*prefix, &self.holes))
    }
}
