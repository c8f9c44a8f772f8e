//! The IPv4 blocks that each peer currently publishes as its own. Only those may take an unencrypted path to it.
//!
//! The ring keeps a block with its last known owner until it learns of the next one, which may require encryption. After a
//! restart, that can be the peer to which this node gave the block long ago. An unreachable peer may have given away any free
//! block, so only those with pods keep their path.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_wire::PeerId;
use meshwork_wire::record::{Encryption, Pods, Ring};

use crate::datapath::prefixes::{intersection, subtract_all};
use crate::ipam::pods::RELEASED_QUOTA;
use crate::ipam::small_blocks::MAX_BLOCKS_LOG2;
use crate::membership::Mesh;

#[derive(Default)]
pub(crate) struct ClaimedBlocks {
    /// Aggregated. Empty on a node that requires encryption.
    blocks: BTreeMap<PeerId, Vec<IpNet>>,
    /// The free parts of unreachable peers' blocks.
    doubtful: BTreeMap<PeerId, Vec<IpNet>>,
    withdrawals: u64,
}

impl ClaimedBlocks {
    /// Rereads a peer's ring entries, and returns whether its blocks changed. `is_mixed` tells whether this node may send
    /// unencrypted traffic to that peer but not to all.
    pub(crate) fn reload(&mut self, mesh: &Mesh, peer: PeerId, is_mixed: impl FnOnce() -> bool) -> bool {
        if mesh.config().encryption == Encryption::Required {
            return false;
        }
        let own = mesh.gossip().entries_of::<Ring>(peer).filter(|(_, block)| block.owner == peer);
        let blocks = IpNet::aggregate(&own.map(|(prefix, _)| prefix.into()).collect());
        let before = self.blocks.remove(&peer).unwrap_or_default();
        let has_changed = before != blocks;
        if has_changed && !subtract_all(before, &blocks).is_empty() && is_mixed() {
            self.withdrawals += 1;
        }
        self.blocks.extend((!blocks.is_empty()).then_some((peer, blocks)));
        has_changed
    }

    /// Sets the peers that can give blocks to an encrypting node without this node hearing of it.
    pub(crate) fn set_unreachable(&mut self, mesh: &Mesh, peers: Vec<PeerId>) {
        let free_blocks = |peer| {
            let record = mesh.record(peer)?;
            // A transfer of the ordinary minimum size needs all of these addresses to be free.
            let length = (record.ranges.v4.prefix_len() + MAX_BLOCKS_LOG2).min(32);
            let pods = Vec::from_iter(mesh.gossip().entries_of::<Pods>(peer));
            // An older release that is near its quota may run pods that it has not published.
            let is_older = mesh.gossip().older_peers().contains(&peer);
            if is_older && meshwork_wire::frame::length(&pods) > RELEASED_QUOTA / 2 {
                return None;
            }
            let pods = pods.into_iter().flat_map(|(_, pod)| pod.addresses);
            let used = pods.chain(record.overlay.clone()).filter_map(|it| Some(IpNet::new(it, length).ok()?.trunc()));
            Some((peer, subtract_all(self.blocks.get(&peer)?.clone(), &Vec::from_iter(used))))
        };
        self.doubtful = peers.into_iter().filter_map(free_blocks).collect();
    }

    /// The claimed blocks that may have moved.
    pub(crate) fn doubtful(&self, peer: PeerId) -> &[IpNet] {
        self.doubtful.get(&peer).map_or(&[], Vec::as_slice)
    }

    /// Counts the changes that may have moved a block to a node that requires encryption. These must not wait for a batch.
    pub(crate) fn withdrawals(&self) -> u64 {
        self.withdrawals
    }

    /// The claimed parts of a peer's prefixes. IPv6 prefixes never move between nodes.
    pub(crate) fn restrict(&self, peer: PeerId, prefixes: BTreeSet<IpNet>) -> BTreeSet<IpNet> {
        let (v4, mut kept): (BTreeSet<_>, BTreeSet<_>) = prefixes.into_iter().partition(|it| it.addr().is_ipv4());
        for block in self.blocks.get(&peer).into_iter().flatten() {
            kept.extend(v4.iter().filter_map(|prefix| intersection(*prefix, *block)));
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use meshwork_wire::Version;
    use meshwork_wire::record::RingBlock;

    use super::*;
    use crate::testing::Fixture;

    #[test]
    fn a_block_counts_only_while_its_owner_publishes_it() {
        let (mut net, mut claimed) = (Fixture::new(&["--encryption", "off"]), ClaimedBlocks::default());
        let (donor, recipient) = (net.join(2, &["--encryption", "off"]), net.join(3, &[]));
        let nets = |list: &str| list.split_whitespace().map(|it| it.parse().unwrap()).collect::<BTreeSet<IpNet>>();
        let last_known = nets("10.32.0.0/23 fd00::/112");
        assert_eq!(claimed.restrict(donor, last_known.clone()), nets("fd00::/112"));
        for (prefix, owner, expected, withdrawals) in [
            ("10.32.0.0/24", donor, "10.32.0.0/24", 0),
            ("10.32.1.0/24", donor, "10.32.0.0/23", 0),
            ("10.32.2.0/23", donor, "10.32.0.0/23", 0),
            ("10.32.0.0/24", recipient, "10.32.1.0/24", 1),
        ] {
            let block =
                RingBlock { ring: Default::default(), epoch: 0, version: Version::default(), owner, gift: None };
            net.publish::<Ring>(donor, &prefix.parse().unwrap(), &block);
            assert!(claimed.reload(&net.mesh, donor, || true));
            assert_eq!(claimed.restrict(donor, last_known.clone()), nets(&format!("{expected} fd00::/112")));
            assert_eq!(claimed.withdrawals(), withdrawals);
        }
    }
}
