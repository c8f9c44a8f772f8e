//! Finds addresses whose owner was lost together with every record of it.
//!
//! They look the same as those of a partitioned node that this one has never heard of, so only an operator may adopt them.

use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use meshwork_wire::{PeerId, Version};
use tracing::warn;

use crate::effect::Decision;
use crate::removal::reclaim::recorded_blocks;
use crate::ring::blocks::{drop_covered, superseding_entry};
use crate::ring::prefix::{remainder, size};
use crate::snapshot::{BlockState, order_of};
use crate::view::View;

/// Two scans this far apart must agree, because gossip and removals take time.
const SCAN_INTERVAL: Duration = Duration::from_secs(20);

/// Former owners remember the addresses at epochs that gossip no longer shows.
const ADOPTION_EPOCHS: u32 = 1024;

/// The scan for unowned addresses. It runs after a change, and for as long as it finds any.
#[derive(Debug, Default)]
pub(crate) struct Unowned {
    scan_at: Option<Instant>,
    found: Vec<Ipv4Net>,
    is_confirmed: bool,
}

impl Unowned {
    pub(crate) fn schedule(&mut self, now: Instant) {
        self.scan_at.get_or_insert(now + SCAN_INTERVAL);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.scan_at
    }

    pub(crate) fn scan(&mut self, view: &View<'_>) {
        if self.scan_at.take_if(|at| view.now >= *at).is_none() {
            return;
        }
        let found = unowned(view);
        if !found.is_empty() {
            self.schedule(view.now);
        }
        self.is_confirmed = !found.is_empty() && found == self.found;
        self.found = found;
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let count: u64 = self.is_confirmed.then(|| self.found.iter().copied().map(size).sum())?;
        Some(format!(
            "warning: {count} addresses have no known owner; remove the dead peers that other nodes list, and if every \
             node then reports this and no machine is merely cut off, run `meshctl ipam adopt` on one"
        ))
    }

    /// Takes the reported addresses, as far as the record has room.
    pub(crate) fn adopt(&mut self, view: &View<'_>, out: &mut Decision) {
        let is_current = std::mem::take(&mut self.is_confirmed) && unowned(view) == self.found;
        let Some(ring) = view.ring.id().filter(|_| is_current) else { return };
        let epochs = view.ring.merged().iter().map(|(_, order)| order.epoch);
        let is_admitted = |epoch: &u32| {
            view.ring.remote().distrust().admits_block(epoch.saturating_add(ADOPTION_EPOCHS), Version::default())
        };
        let highest = epochs.filter(is_admitted).max().unwrap_or(0);
        for &prefix in self.found.iter().take(view.snapshot.spare_capacity()) {
            warn!(%prefix, "adopting addresses that have no known owner");
            let entry = superseding_entry(view, prefix, highest, (ring, view.me), ADOPTION_EPOCHS);
            drop_covered(view, prefix, order_of(&entry), out);
            out.put_block(prefix, entry, BlockState::Owned);
        }
    }
}

/// The addresses that no reachable node owns, offers or is reclaiming. There are none while a node is missing, since it may own them.
fn unowned(view: &View<'_>) -> Vec<Ipv4Net> {
    let is_complete = || view.all_nodes_except(view.me).into_iter().all(|peer| view.peers.is_alive(peer));
    if !view.confirmed || view.draining || !view.ring.exists() || !is_complete() {
        return Vec::new();
    }
    let (remote, mut claims) = (view.ring.remote(), Vec::from_iter(view.ring.blocks_of(view.me)));
    claims.extend(view.snapshot.record().into_iter().flat_map(|record| &record.given).map(|open| open.prefix));
    let is_being_removed = |peer: &&PeerId| {
        !view.peers.is_settled(view.snapshot, **peer) && view.peers.is_reachable(view.peers.writer_for(**peer))
    };
    for peer in view.peers.removed().iter().filter(is_being_removed) {
        claims.extend(remote.valid_entries(*peer).filter(|(_, order)| order.peer == *peer).map(|(prefix, _)| prefix));
        claims.extend(view.snapshot.record_of(*peer).into_iter().flat_map(recorded_blocks).map(|block| block.prefix));
    }
    // A block that is being split is withdrawn until its pieces are committed.
    let last_known = remote.ring().iter().filter(|(_, order)| view.peers.is_alive(order.peer));
    let published = view.peers.alive().iter().flat_map(|peer| remote.valid_entries(*peer));
    claims.extend(last_known.chain(published).map(|(prefix, _)| prefix));
    Ipv4Net::aggregate(&remainder(view.config.range4, Ipv4Net::aggregate(&claims)))
}
