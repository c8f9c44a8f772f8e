//! Applies the holders of floating addresses to the prefixes that are routed to peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_wire::PeerId;

/// The node that has each floating address, which may be this one.
#[derive(Debug, Default)]
pub(crate) struct Holders(pub(crate) BTreeMap<IpAddr, PeerId>);

impl Holders {
    /// A peer's blocks with the addresses that it holds. A larger block yields to another holder by the longest match,
    /// but a block of that one address must be removed.
    pub(crate) fn apply(&self, peer: PeerId, mut prefixes: BTreeSet<IpNet>) -> BTreeSet<IpNet> {
        for (address, holder) in &self.0 {
            if *holder == peer {
                prefixes.insert((*address).into());
            } else {
                prefixes.remove(&IpNet::from(*address));
            }
        }
        prefixes
    }

    /// The addresses whose holders differ, each with its holder on either side.
    pub(crate) fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (IpAddr, PeerId)> + 'a {
        let all = self.0.iter().chain(&other.0).map(|(address, holder)| (*address, *holder));
        all.filter(|(address, _)| self.0.get(address) != other.0.get(address))
    }
}
