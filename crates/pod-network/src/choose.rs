//! Fits the cluster's pod CIDRs to the sizes that `meshd` supports, avoiding Service ranges and node addresses.

use std::iter::successors;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::model::DEFAULT_RANGE4;

use crate::{ClusterNetworks, Family, PodNetwork};

const FAMILIES: [Family; 2] = [Family::Ipv4, Family::Ipv6];

/// For clusters without a pod CIDR, in order of preference. They avoid Docker's first networks and 192.168.0.0/16.
const FALLBACKS: [Ipv4Net; 4] = [
    DEFAULT_RANGE4,
    Ipv4Net::new_assert(Ipv4Addr::new(10, 208, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 24, 0, 0), 14),
    Ipv4Net::new_assert(Ipv4Addr::new(100, 80, 0, 0), 12),
];

/// The first of 256 ranges for add-on mode, and their prefix length.
const ADD_ON_POOL: Ipv4Addr = Ipv4Addr::new(248, 0, 0, 0);
const ADD_ON_LENGTH: u8 = 14;

impl Family {
    /// The prefix lengths that `meshd --ipam-range` accepts.
    const fn supported_lengths(self) -> RangeInclusive<u8> {
        match self {
            Self::Ipv4 => 8..=28,
            Self::Ipv6 => 48..=64,
        }
    }

    /// The prefix length of most installers' default pod CIDR.
    const fn usual_length(self) -> u8 {
        match self {
            Self::Ipv4 => 16,
            Self::Ipv6 => 56,
        }
    }
}

impl ClusterNetworks {
    /// Chooses the network of a new installation.
    #[must_use]
    pub fn choose(&self) -> PodNetwork {
        let (cidrs, source) = self.pod_cidrs();
        let fit = |family| self.largest_free(*cidrs.iter().find(|cidr| Family::of(cidr) == family)?);
        let [ipv4, ipv6] = FAMILIES.map(fit);
        let ipv4 = ipv4.or_else(|| FALLBACKS.into_iter().map(IpNet::V4).find(|range| self.is_free(range)));
        let ranges: Vec<IpNet> = ipv4.into_iter().chain(ipv6).collect();
        let unusable = cidrs.iter().filter(|cidr| !ranges.contains(cidr));
        let notes: String =
            unusable.map(|cidr| format!("; {cidr} is partly in use or has an unsupported size")).collect();
        let in_use = |family| cidrs.iter().chain(&self.services).any(|range| Family::of(range) == family);
        let family = match FAMILIES.map(in_use) {
            [true, false] => Some(Family::Ipv4),
            [false, true] => Some(Family::Ipv6),
            _ => None,
        };
        PodNetwork {
            ranges,
            family,
            source: format!("{source}{notes}"),
            has_strict_defaults: true,
            external_ranges: None,
        }
    }

    /// Chooses the network of a new installation in add-on mode. The other CNI may take its addresses from a cloud network of
    /// unknown extent, so the mesh uses reserved ones (RFC 1112). `seed` makes it likely that clusters differ, and need no alias.
    #[must_use]
    pub fn choose_add_on(&self, seed: u8) -> PodNetwork {
        let (cidrs, _) = self.pod_cidrs();
        let candidates = (0..=u8::MAX).map(|step| u32::from(seed.wrapping_add(step)) << (32 - ADD_ON_LENGTH));
        let mut candidates = candidates
            .map(|offset| IpNet::V4(Ipv4Net::new_assert((ADD_ON_POOL.to_bits() + offset).into(), ADD_ON_LENGTH)));
        let ranges = Vec::from_iter(candidates.find(|range| self.objection(range, &cidrs).is_none()));
        PodNetwork { ranges, source: "add-on mode".to_owned(), external_ranges: Some(cidrs), ..self.choose() }
    }

    /// An IPv4 range for a mesh that runs beside a pod network with the ranges `old`.
    #[must_use]
    pub fn unused_range(&self, old: &[IpNet]) -> Option<IpNet> {
        FALLBACKS.into_iter().map(IpNet::V4).find(|range| self.objection(range, old).is_none())
    }

    /// Why such a mesh cannot use `range`.
    #[must_use]
    pub fn objection(&self, range: &IpNet, old: &[IpNet]) -> Option<String> {
        let lengths = Family::of(range).supported_lengths();
        if !lengths.contains(&range.prefix_len()) {
            return Some(format!("the prefix length must be {} to {}", lengths.start(), lengths.end()));
        }
        let used = old.iter().chain(self.occupied()).find(|used| used.contains(range) || range.contains(*used))?;
        Some(format!("it overlaps {used}, which the old pod network, a Service or a node uses"))
    }

    fn pod_cidrs(&self) -> (Vec<IpNet>, &'static str) {
        if let Some((source, cidrs)) = self.declared.first_key_value() {
            (cidrs.clone(), source.description())
        } else if !self.node_cidrs.is_empty() {
            let cidrs = FAMILIES.into_iter().filter_map(|family| self.estimate(family));
            (cidrs.collect(), "estimated from the Nodes' podCIDRs")
        } else if !self.distribution_default.is_empty() {
            (self.distribution_default.clone(), "the distribution's default")
        } else {
            (Vec::new(), "the cluster has no pod CIDR")
        }
    }

    /// Widens a Node's CIDR until it covers the others and has the usual size, since the range cannot grow later.
    fn estimate(&self, family: Family) -> Option<IpNet> {
        let cidrs = || self.node_cidrs.iter().filter(|cidr| Family::of(cidr) == family);
        let widen = |range: &IpNet| {
            let suffices = range.prefix_len() <= family.usual_length() && cidrs().all(|cidr| range.contains(cidr));
            let widest = *family.supported_lengths().start();
            range.supernet().filter(|wider| !suffices && wider.prefix_len() >= widest && self.is_free(wider))
        };
        successors(cidrs().min().copied(), widen).last()
    }

    /// The largest usable subnet, and the lowest among equals. Halves only ranges that are partly in use.
    fn largest_free(&self, cidr: IpNet) -> Option<IpNet> {
        let (widest, narrowest) = Family::of(&cidr).supported_lengths().into_inner();
        if cidr.prefix_len() > narrowest || self.occupied().any(|occupied| occupied.contains(&cidr)) {
            return None;
        }
        if self.is_free(&cidr) {
            return IpNet::new(cidr.addr(), cidr.prefix_len().max(widest)).ok();
        }
        cidr.subnets(cidr.prefix_len() + 1)
            .ok()?
            .filter_map(|half| self.largest_free(half))
            .min_by_key(IpNet::prefix_len)
    }

    fn is_free(&self, range: &IpNet) -> bool {
        !self.occupied().any(|occupied| occupied.contains(range) || range.contains(occupied))
    }

    fn occupied(&self) -> impl Iterator<Item = &IpNet> {
        self.services.iter().chain(&self.node_addresses)
    }
}
