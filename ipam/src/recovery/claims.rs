//! Peers' uncommitted claims to this node's addresses.
//!
//! A peer that removed this node by force may have leased its addresses before committing them. Such a claim can vanish
//! with the peer, so this node remains the owner. It neither leases nor donates the addresses until the peer publishes
//! them, withdraws the claim or is removed.

use std::collections::BTreeMap;

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use meshwork_wire::record::RingBlock;
use tracing::warn;

use crate::distrust::Distrust;
use crate::peers::Peers;
use crate::ring::interval::IntervalSet;
use crate::ring::map::Ring;
use crate::ring::prefix::span;
use crate::view::View;

/// The unpublished blocks that each peer reported in its promise.
#[derive(Debug, Default)]
pub(crate) struct Claims(BTreeMap<PeerId, Ring>);

impl Claims {
    /// Replaces a peer's claims. Returns whether they changed.
    pub(crate) fn update(&mut self, view: &View<'_>, peer: PeerId, unpublished: &[(Ipv4Net, RingBlock)]) -> bool {
        let claims = view.ring.remote().uncommitted(unpublished.iter().map(|entry| (peer, entry)));
        let changed = claims != self.0.remove(&peer).unwrap_or_default();
        if claims.iter().next().is_some() {
            self.0.insert(peer, claims);
        }
        let addresses = self.contested(view).len();
        if changed && addresses > 0 {
            warn!(%peer, addresses, "not leasing addresses that a peer also claims until their ownership is resolved");
        }
        changed
    }

    /// Drops the claims of removed peers. Returns whether there were any.
    pub(crate) fn drop_removed(&mut self, peers: &Peers) -> bool {
        let before = self.0.len();
        self.0.retain(|peer, _| !peers.is_removed(*peer));
        self.0.len() < before
    }

    pub(crate) fn drop_distrusted(&mut self, distrust: &Distrust) {
        self.0.retain(|peer, _| !distrust.excludes(*peer));
    }

    /// The owned addresses that peers claim at a higher order.
    pub(crate) fn contested(&self, view: &View<'_>) -> IntervalSet {
        let pieces = self.0.values().flat_map(Ring::iter).flat_map(|(prefix, order)| {
            view.ring.held().within(prefix).into_iter().filter(move |(_, held)| held.peer == view.me && *held < order)
        });
        pieces.map(|(piece, _)| span(piece)).collect()
    }
}
