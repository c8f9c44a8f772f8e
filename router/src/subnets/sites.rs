//! Tells a failover pair from unrelated networks that use the same prefix.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_wire::PeerId;
use meshwork_wire::record::{Store, StoreId};
use serde::{Deserialize, Serialize};

use super::Subnets;
use crate::config::{MAX_ROUTE_ENTRIES, MAX_ROUTE_NAME_BYTES};
use crate::membership::{Mesh, OwnedStore};

/// The gossip store that supplements [`super::Advertisements`]. Older releases relay it unread.
pub(crate) struct RouteSites;

impl Store for RouteSites {
    const ID: StoreId = StoreId(45);
    const NAME: &'static str = "subnet route sites";
    type Key = ();
    type Value = Site;
}

impl OwnedStore for RouteSites {
    type Writer = Subnets;
}

/// Where an advertiser stands, and what it would advertise if its networks were up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Site {
    /// The value of `--route-site`.
    pub(super) name: Option<String>,
    /// All of `--advertise-route`. A withdrawn prefix stays here, so that it does not pass to another site unnoticed.
    pub(crate) prefixes: Vec<IpNet>,
    /// The prefixes of which some part cannot be reached.
    pub(super) impaired: Vec<IpNet>,
}

impl Site {
    pub(super) fn of(mesh: &Mesh, node: PeerId) -> Self {
        mesh.gossip().get::<RouteSites>(node, &()).unwrap_or_default().bounded()
    }

    pub(super) fn bounded(mut self) -> Self {
        self.name.take_if(|name| name.len() > MAX_ROUTE_NAME_BYTES);
        self.prefixes.truncate(MAX_ROUTE_ENTRIES);
        self.impaired.truncate(MAX_ROUTE_ENTRIES);
        self
    }
}

/// The site names of the advertisers that have one.
#[derive(Debug, Default)]
pub(super) struct SiteNames(pub(super) BTreeMap<PeerId, String>);

impl SiteNames {
    /// Whether the two are known to lead to different networks. Advertisers without a name may be a pair from before names existed.
    pub(super) fn differ(&self, one: PeerId, other: PeerId) -> bool {
        self.0.get(&one).zip(self.0.get(&other)).is_some_and(|(one, other)| one != other)
    }

    /// Two of `advertisers` that do not name the same site, preferably ones that [differ](Self::differ).
    pub(super) fn unpaired(&self, advertisers: &BTreeSet<PeerId>) -> Option<[PeerId; 2]> {
        let all = || advertisers.iter().copied();
        let one = all().find(|peer| self.0.contains_key(peer)).or_else(|| all().next())?;
        let nameless = || all().find(|other| *other != one && !self.0.contains_key(other));
        Some([one, all().find(|other| self.differ(one, *other)).or_else(nameless)?])
    }
}
