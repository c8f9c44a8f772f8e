//! The isolated pool of each lease. It is decided when the lease is granted and committed in the same transaction.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::Ipv4Net;
use meshwork_ipam::{Change, Leases, Pools};
use meshwork_state::LeasePool;
use meshwork_wire::record::PodKey;

/// The active pools.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PoolTable {
    pub(crate) pools: Pools,
    /// Those that are isolated.
    pub(crate) isolated: BTreeMap<String, Ipv4Net>,
}

/// An isolated pool that is active or has leases on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalPool {
    pub(crate) name: String,
    pub(crate) cidr: Ipv4Net,
    pub(crate) members: BTreeMap<PodKey, Vec<IpAddr>>,
    pub(crate) is_active: bool,
    /// Whether other local leases have addresses inside it, because they are older than the pool.
    pub(crate) has_outsiders: bool,
}

pub(crate) type LocalPools = Vec<LocalPool>;

/// Rows to store, or to delete if `None`.
pub(super) type Rows = Vec<(PodKey, Option<LeasePool>)>;

pub(super) struct LeasePools {
    active: BTreeMap<String, Ipv4Net>,
    rows: BTreeMap<PodKey, LeasePool>,
}

impl LeasePools {
    /// An older release may have ended a lease, or granted another one of the same name, without deleting its row.
    pub(super) fn new(mut rows: BTreeMap<PodKey, LeasePool>, leases: &Leases) -> Self {
        rows.retain(|name, row| leases.get(name).is_some_and(|lease| lease.ipv4() == Some(row.address)));
        Self { active: BTreeMap::new(), rows }
    }

    pub(super) fn set_active(&mut self, active: BTreeMap<String, Ipv4Net>) {
        self.active = active;
    }

    /// The rows that go with changes that `leases` does not contain yet.
    pub(super) fn rows_for(&self, changes: &[Change], leases: &Leases) -> Rows {
        let row = |change: &Change| match change {
            Change::PutLease(lease) if !lease.is_node() && leases.get(&lease.name).is_none() => {
                let address = lease.ipv4()?;
                let (name, cidr) = self.active.iter().find(|(_, cidr)| cidr.contains(&address))?;
                Some((lease.name.clone(), Some(LeasePool { address, name: name.clone(), cidr: *cidr })))
            }
            Change::DropLease(name) if self.rows.contains_key(name) => Some((name.clone(), None)),
            _ => None,
        };
        changes.iter().filter_map(row).collect()
    }

    pub(super) fn apply(&mut self, rows: Rows) {
        for (name, row) in rows {
            match row {
                Some(row) => self.rows.insert(name, row),
                None => self.rows.remove(&name),
            };
        }
    }

    pub(super) fn snapshot(&self, leases: &Leases) -> LocalPools {
        let mut pools: BTreeMap<_, BTreeMap<PodKey, Vec<IpAddr>>> =
            self.active.iter().map(|(name, cidr)| ((name, *cidr), BTreeMap::new())).collect();
        for (name, row) in &self.rows {
            let addresses = leases.get(name).map(|lease| lease.pod.addresses.clone()).unwrap_or_default();
            pools.entry((&row.name, row.cidr)).or_default().insert(name.clone(), addresses);
        }
        let pools = pools.into_iter().map(|((name, cidr), members)| {
            let inside = leases.values().filter(|lease| lease.ipv4().is_some_and(|address| cidr.contains(&address)));
            let (is_active, has_outsiders) = (self.active.get(name) == Some(&cidr), inside.count() > members.len());
            LocalPool { name: name.clone(), cidr, members, is_active, has_outsiders }
        });
        pools.collect()
    }
}
