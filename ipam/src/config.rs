//! Startup configuration and its validation.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_identity::Identity;
use meshwork_wire::Incarnation;

use crate::alloc::prefix6::OwnPrefixes;
use crate::snapshot::Snapshot;

/// The configuration of an [`crate::Ipam`].
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's identity, which signs its transfers.
    pub identity: Arc<Identity>,
    /// This start's incarnation, which must already be stored.
    pub incarnation: Incarnation,
    /// The range that the ring covers; the same on every node.
    pub range4: Ipv4Net,
    /// The range that holds every node's /112; the same on every node.
    pub range6: Ipv6Net,
    /// How the ring is bootstrapped.
    pub init: Init,
    /// Whether to skip recovery. This requires the same boot and the same disk contents as the previous incarnation,
    /// and at most [`crate::MAX_ABSENCE`] of downtime.
    pub resumed: bool,
}

impl Config {
    /// The prefix length of the smallest ordinary block. Only claims and pools create smaller ones.
    pub(crate) fn max_prefix_len(&self) -> u8 {
        (self.range4.prefix_len() + MAX_BLOCKS_LOG2).min(32)
    }

    /// Whether this node may create a ring without an election.
    pub(crate) fn seeds_alone(&self) -> bool {
        matches!(self.init, Init::Seed | Init::Auto { has_peers: false })
    }

    /// Whether an address can never be leased.
    pub(crate) fn is_reserved(&self, address: Ipv4Addr) -> bool {
        !self.range4.contains(&address) || address == self.range4.network() || address == self.range4.broadcast()
    }
}

/// How a node without a ring obtains one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Init {
    /// Without configured peers, creates a ring. With peers, joins theirs, or runs consensus with them if there is
    /// none.
    Auto {
        /// Whether any peers are configured.
        has_peers: bool,
    },
    /// Creates a ring immediately.
    Seed,
    /// Waits for an existing ring.
    Join,
    /// Elects the ring's creator by consensus among the seeds.
    Consensus {
        /// The number of seeds.
        seeds: u16,
    },
    /// Elects the creator externally, through [`crate::Effect::Elect`].
    Elect,
}

/// Divides the range into at most 16,384 ordinary blocks. Claims can split those down to single addresses.
const MAX_BLOCKS_LOG2: u8 = 14;

/// The prefix length of the smallest usable IPv4 range.
const MAX_RANGE4: u8 = 28;

/// The prefix length of the smallest IPv6 range. It leaves 48 bits to identify each node's /112.
pub(crate) const MAX_RANGE6: u8 = 64;

/// The highest valid sequence number in the reuse queue. It is never reached and leaves room for successors.
const MAX_SEQUENCE: u64 = u64::MAX / 2;

/// The configuration or the stored state is unusable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// Too few addresses.
    #[error("the IPv4 range {0} is too small: use a /{MAX_RANGE4} or larger")]
    Range4TooSmall(Ipv4Net),
    /// No room for the nodes' prefixes.
    #[error("the IPv6 range {0} is too small for one /112 per node: use a /{MAX_RANGE6} or larger")]
    Range6TooSmall(Ipv6Net),
    /// The stored state has addresses of another range.
    #[error(
        "the state directory contains {held}, which is outside the configured range {range}: use the mesh's range, or \
         remove this node and start it with an empty state directory"
    )]
    RangeChanged {
        /// The stored address or block.
        held: String,
        /// The configured range.
        range: String,
    },
    /// The range was changed while it is in use.
    #[error(
        "cannot change this node's range from {before} to {range} because {relied}: start it with the previous \
         --ipam-range and run `meshctl node drain` first, or remove it and start with an empty state directory"
    )]
    RangeInUse {
        /// The stored ranges.
        before: String,
        /// The configured ranges.
        range: String,
        /// What still uses the stored ranges.
        relied: String,
    },
    /// The range overlaps one that this identity used before.
    #[error(
        "cannot use {range} because it overlaps this node's former range {former}: choose a disjoint range, or start \
         with an empty state directory"
    )]
    RangeAgain {
        /// The former range.
        former: Ipv4Net,
        /// The configured range.
        range: Ipv4Net,
    },
    /// One address in two leases.
    #[error("the state directory is damaged (two leases of {0}): move it aside and start as a new peer")]
    LeasedTwice(IpAddr),
    /// Blocks of two rings.
    #[error("the state directory is damaged (blocks of two rings): move it aside and start as a new peer")]
    TwoRings,
    /// An invalid sequence number in the reuse queue.
    #[error("the state directory is damaged (invalid reuse queue position {0}): move it aside and start as a new peer")]
    NoSuchPlace(u64),
}

/// Checks the configuration, and the snapshot against it.
pub(crate) fn validate(config: &Config, snapshot: &Snapshot) -> Result<(), RestoreError> {
    if config.range4.prefix_len() > MAX_RANGE4 {
        return Err(RestoreError::Range4TooSmall(config.range4));
    }
    if config.range6.prefix_len() > MAX_RANGE6 {
        return Err(RestoreError::Range6TooSmall(config.range6));
    }
    let changed = |held: String, range: String| Err(RestoreError::RangeChanged { held, range });
    if let Some(prefix) = snapshot.parts.keys().find(|prefix| !config.range4.contains(*prefix)) {
        return changed(prefix.to_string(), config.range4.to_string());
    }
    let mut rings = snapshot.parts.values().map(|held| held.part.ring);
    let ring = rings.next();
    if rings.any(|other| Some(other) != ring) {
        return Err(RestoreError::TwoRings);
    }
    if let Some(sequence) = snapshot.freed.keys().next_back().filter(|sequence| **sequence > MAX_SEQUENCE) {
        return Err(RestoreError::NoSuchPlace(*sequence));
    }
    let mut seen = BTreeSet::new();
    let own6 = OwnPrefixes::new(config.range6, config.identity.peer_id(), []);
    for address in snapshot.leases.values().flat_map(|lease| &lease.pod.addresses) {
        match address {
            IpAddr::V4(held) if !config.range4.contains(held) => {
                return changed(held.to_string(), config.range4.to_string());
            }
            IpAddr::V6(held) if !own6.contain(*address) => {
                return changed(held.to_string(), config.range6.to_string());
            }
            _ if !seen.insert(*address) => return Err(RestoreError::LeasedTwice(*address)),
            _ => {}
        }
    }
    Ok(())
}
