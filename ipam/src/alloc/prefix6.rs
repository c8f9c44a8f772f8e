//! Per-node IPv6 prefixes, derived from peer IDs without coordination.
//!
//! Two IDs collide with probability 2^-64 in a /48 and 2^-48 in a /64, or if keys are generated for that purpose.
//! Each ID therefore has several candidate prefixes.
//! The lower ID keeps a contested prefix, and the other node moves to its next candidate.
//!
//! A node advertises its choice through the overlay address in its signed record. Peers thus agree without knowing all
//! members, membership changes move no prefix, and a node can advertise only its own candidates.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::Ipv6Net;
use meshwork_wire::PeerId;

use crate::alloc::free_list::FreeList;
use crate::config::MAX_RANGE6;
use crate::input::Member;
use crate::ring::interval::IntervalSet;
use crate::ring::remote::hash64;

/// Candidate prefixes per ID.
const CHOICES: u8 = 8;

/// The prefix of each member that has one.
pub type Prefixes6 = BTreeMap<PeerId, Ipv6Net>;

/// A peer's default /112: `range`, followed by up to 64 bits of the SHA-256 of its ID.
#[must_use]
pub fn node_prefix6(range: Ipv6Net, peer: PeerId) -> Ipv6Net {
    derive_prefix(range, peer, 0)
}

fn derive_prefix(range: Ipv6Net, peer: PeerId, choice: u8) -> Ipv6Net {
    let mut hashed = peer.0.to_vec();
    hashed.extend((choice > 0).then_some(choice));
    let node_bits = (u128::from(hash64(&hashed)) << 16) & u128::from(range.hostmask());
    let address = u128::from(range.network()) | node_bits;
    Ipv6Net::new(Ipv6Addr::from(address), 112).expect("112 is a prefix length")
}

/// The candidate that contains a peer's overlay address, or its default prefix.
fn prefix_in_use(range: Ipv6Net, peer: PeerId, own: Option<Ipv6Addr>) -> Ipv6Net {
    let mut prefixes = (0..CHOICES).map(|choice| derive_prefix(range, peer, choice));
    let held = own.and_then(|own| prefixes.find(|prefix| prefix.contains(&own)));
    held.unwrap_or_else(|| node_prefix6(range, peer))
}

/// This node's candidate prefixes. Their addresses share one free list, which allocates only from the prefix in use.
#[derive(Debug)]
pub(crate) struct OwnPrefixes {
    all: Vec<Ipv6Net>,
    used: usize,
}

impl OwnPrefixes {
    /// Resumes with the last candidate that has a leased address.
    pub(crate) fn new(range: Ipv6Net, me: PeerId, held: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut own = Self { all: (0..CHOICES).map(|choice| derive_prefix(range, me, choice)).collect(), used: 0 };
        own.used = held.into_iter().filter_map(|address| own.choice_of(address)).max().unwrap_or_default();
        own
    }

    /// The prefix in use.
    pub(crate) fn used(&self) -> Ipv6Net {
        self.all.get(self.used).copied().expect("one of them is used")
    }

    /// The default prefix, if this node has moved away from it.
    pub(crate) fn abandoned_default(&self) -> Option<Ipv6Net> {
        self.all.first().copied().filter(|_| self.used > 0)
    }

    /// Whether any candidate contains the address.
    pub(crate) fn contain(&self, address: IpAddr) -> bool {
        self.choice_of(address).is_some()
    }

    /// An address's number: the candidate's index, followed by the last 16 bits.
    pub(crate) fn number_of(&self, address: Ipv6Addr) -> u32 {
        let choice = self.choice_of(address.into()).unwrap_or(self.all.len());
        (choice as u32) << 16 | (u128::from(address) & 0xffff) as u32
    }

    /// The address with this number in the prefix in use.
    pub(crate) fn address(&self, number: u32) -> Ipv6Addr {
        Ipv6Addr::from(u128::from(self.used().network()) | u128::from(number & 0xffff))
    }

    /// A full free list. It omits the subnet-router anycast address and, as in IPv4, the last address.
    pub(crate) fn free_list(&self) -> FreeList {
        let first = (self.used as u32) << 16;
        let below = first.checked_sub(1).map(|last| (0, last));
        let others = below.into_iter().chain([(first + 0x1_0000, u32::MAX)]);
        FreeList::new([(first + 1, first + 0xfffe)], IntervalSet::default(), others)
    }

    /// Moves to the next free candidate. Returns whether there is one.
    pub(super) fn advance(&mut self, is_free: impl Fn(Ipv6Net) -> bool) -> bool {
        let next =
            (self.used + 1..self.all.len()).find(|choice| self.all.get(*choice).is_some_and(|next| is_free(*next)));
        self.used = next.unwrap_or(self.used);
        next.is_some()
    }

    fn choice_of(&self, address: IpAddr) -> Option<usize> {
        let IpAddr::V6(address) = address else { return None };
        self.all.iter().position(|prefix| prefix.contains(&address))
    }
}

/// The prefix that each member advertises. A member's range counts only if it is a /64 or larger and disjoint from
/// `local`, because any other would let it choose another node's prefix.
///
/// A member that is unchanged from `before` keeps its prefix in `known`, which saves the hashing.
pub(crate) fn advertised_prefixes(
    local: Ipv6Net,
    members: &BTreeMap<PeerId, Member>,
    before: &BTreeMap<PeerId, Member>,
    known: &Prefixes6,
) -> Prefixes6 {
    let is_valid =
        |range: &Ipv6Net| range.prefix_len() <= MAX_RANGE6 && !local.contains(range) && !range.contains(&local);
    let range = |member: &Member| member.ranges.map(|ranges| ranges.v6).filter(is_valid).unwrap_or(local);
    let prefix = |peer: PeerId, member: &Member| {
        let is_unchanged = before.get(&peer).is_some_and(|old| (old.ranges, old.own6) == (member.ranges, member.own6));
        let cached = known.get(&peer).copied().filter(|_| is_unchanged);
        cached.unwrap_or_else(|| prefix_in_use(range(member), peer, member.own6))
    };
    members.iter().map(|(peer, member)| (*peer, prefix(*peer, member))).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    fn range() -> Ipv6Net {
        "fd4d:6573:6877::/48".parse().unwrap()
    }

    #[test]
    fn the_default_prefix_is_stable() {
        let prefix = node_prefix6(range(), PeerId([1; 16]));
        assert!(range().contains(&prefix));
        insta::assert_snapshot!(prefix, @"fd4d:6573:6877:cc8c:d41c:ef90:7c4d:0/112");
    }

    #[test]
    fn prefixes_stay_inside_smaller_ranges() {
        let prefix = |range: &str| node_prefix6(range.parse().unwrap(), PeerId([1; 16])).to_string();
        assert_eq!(prefix("fd00:10:244:100::/56"), "fd00:10:244:18c:d41c:ef90:7c4d:0/112");
        assert_eq!(prefix("fd00:10:244:1::/64"), "fd00:10:244:1:d41c:ef90:7c4d:0/112");
    }

    #[test]
    fn a_peer_can_advertise_only_its_own_candidates() {
        let peer = PeerId([1; 16]);
        let [first, third] = [0, 2].map(|choice| derive_prefix(range(), peer, choice));
        let foreign = node_prefix6(range(), PeerId([0xff; 16]));
        let of = |prefix: Ipv6Net| prefix_in_use(range(), peer, prefix.hosts().nth(5));
        assert_eq!(
            [of(first), of(third), of(foreign), prefix_in_use(range(), peer, None)],
            [first, third, first, first]
        );
    }
}
