//! The gossip entry with which a node offers native routing, and the blocks that it lists.

use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_wire::record::{Store, StoreId};
use serde::{Deserialize, Serialize};

use crate::config::MIN_POD_MTU;
use crate::datapath::prefixes::{intersection, subtract_all};
use crate::membership::MAX_ENDPOINTS;

/// Blocks per node. Each costs every peer a probe per interval.
pub(super) const MAX_BLOCKS: usize = 64;

/// Published only with `--native-routing`. Older releases relay it unread.
pub(crate) struct NativeRecords;

impl Store for NativeRecords {
    const ID: StoreId = StoreId(34);
    const NAME: &'static str = "native routing";
    type Key = ();
    type Value = NativeRecord;
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NativeRecord {
    /// The MAC address of the interface that has each underlay address.
    pub(super) macs: Vec<(IpAddr, [u8; 6])>,
    /// The node's prefixes, divided as by [`divide`].
    pub(super) blocks: Vec<IpNet>,
    /// The pod MTU.
    pub(super) mtu: u32,
}

impl NativeRecord {
    /// Limits a peer's record to the prefixes that the peer owns, and its blocks to disjoint ones.
    pub(super) fn checked(mut self, owned: &[IpNet]) -> Self {
        self.macs.truncate(MAX_ENDPOINTS);
        let mut blocks = common(self.blocks.iter().take(MAX_BLOCKS).map(IpNet::trunc), owned);
        blocks.sort_unstable();
        blocks.dedup_by(|later, earlier| earlier.contains(&*later));
        blocks.truncate(MAX_BLOCKS);
        Self { blocks, mtu: self.mtu.max(MIN_POD_MTU), ..self }
    }
}

/// Divides the aggregated prefixes `owned` into the blocks that are probed separately.
///
/// A block that a node has gained is not merged with its neighbours, because the underlay may route them but not it. Above
/// [`MAX_BLOCKS`], the blocks are merged after all, and then the smallest are left out.
pub(super) fn divide(before: &[IpNet], owned: &[IpNet]) -> Vec<IpNet> {
    let mut blocks = common(before.iter().copied(), owned);
    blocks.extend(subtract_all(owned.iter().copied(), before));
    if blocks.len() > MAX_BLOCKS {
        blocks = owned.to_vec();
        blocks.sort_by_key(|block| (block.addr().is_ipv4(), block.prefix_len()));
        blocks.truncate(MAX_BLOCKS);
    }
    blocks.sort_unstable();
    blocks
}

fn common(blocks: impl Iterator<Item = IpNet>, owned: &[IpNet]) -> Vec<IpNet> {
    blocks.flat_map(|block| owned.iter().filter_map(move |prefix| intersection(block, *prefix))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nets(text: &str) -> Vec<IpNet> {
        text.split_whitespace().map(|net| net.parse().unwrap()).collect()
    }

    #[test]
    fn a_gained_block_stays_apart_from_its_neighbour() {
        let mut blocks = Vec::new();
        for (owned, expected) in [
            ("10.32.0.0/23", "10.32.0.0/23"),
            ("10.32.0.0/24", "10.32.0.0/24"),
            ("10.32.0.0/23", "10.32.0.0/24 10.32.1.0/24"),
            ("10.32.1.0/25 fd00::/112", "10.32.1.0/25 fd00::/112"),
        ] {
            blocks = divide(&blocks, &nets(owned));
            assert_eq!(blocks, nets(expected));
        }
    }

    #[test]
    fn too_many_blocks_are_merged_or_left_out() {
        let many = Vec::from_iter(nets("10.32.0.0/16")[0].subnets(24).unwrap());
        assert_eq!(divide(&many, &nets("10.32.0.0/16")), nets("10.32.0.0/16"));
        let scattered: Vec<_> = many.into_iter().step_by(2).chain(nets("fd00::/112")).collect();
        let blocks = divide(&[], &scattered);
        assert_eq!((blocks.len(), blocks.last()), (MAX_BLOCKS, scattered.last()));
    }

    #[test]
    fn a_record_cannot_claim_the_addresses_of_others() {
        let blocks = nets("0.0.0.0/0 10.32.1.77/25 10.40.0.0/24 10.32.1.0/24");
        let record = NativeRecord { macs: Vec::new(), blocks, mtu: 0 }.checked(&nets("10.32.1.0/24"));
        assert_eq!((record.blocks, record.mtu), (nets("10.32.1.0/24"), MIN_POD_MTU));
    }
}
