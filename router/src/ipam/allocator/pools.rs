//! The isolated pool of each lease. It is decided when the lease is granted and committed in the same transaction.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use meshwork_ipam::{Change, Lease, Leases, Pools};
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
    /// The addresses of those outsiders that are pods and in no isolated pool at all.
    pub(crate) unisolated: Vec<Ipv4Addr>,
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
            Change::PutLease(lease)
                if !lease.is_node() && leases.get(&lease.name).and_then(Lease::ipv4) != lease.ipv4() =>
            {
                let row = self.row_of(lease);
                (row.is_some() || self.rows.contains_key(&lease.name)).then(|| (lease.name.clone(), row))
            }
            Change::DropLease(name) if self.rows.contains_key(name) => Some((name.clone(), None)),
            _ => None,
        };
        changes.iter().filter_map(row).collect()
    }

    /// The row of a lease that is new, or that recovery from a disk rollback gives another address.
    fn row_of(&self, lease: &Lease) -> Option<LeasePool> {
        let address = lease.ipv4()?;
        let former = self.rows.get(&lease.name).map(|row| (&row.name, &row.cidr));
        let (name, cidr) = self.active.iter().chain(former).find(|(_, cidr)| cidr.contains(&address))?;
        Some(LeasePool { address, name: name.clone(), cidr: *cidr })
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
        if pools.is_empty() {
            return LocalPools::new();
        }
        let mut by_address = Vec::from_iter(leases.values().filter_map(|lease| Some((lease.ipv4()?, lease))));
        by_address.sort_by_key(|(address, _)| *address);
        let pools = pools.into_iter().map(|((name, cidr), members)| {
            let before = by_address.partition_point(|(address, _)| *address < cidr.network());
            let inside = by_address.iter().skip(before).take_while(|(address, _)| cidr.contains(address));
            let (is_active, has_outsiders) =
                (self.active.get(name) == Some(&cidr), inside.clone().count() > members.len());
            let ordinary = inside.filter(|(_, lease)| !lease.is_node() && !self.rows.contains_key(&lease.name));
            let unisolated = ordinary.map(|(address, _)| *address).collect();
            LocalPool { name: name.clone(), cidr, members, is_active, has_outsiders, unisolated }
        });
        pools.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{lease, view};

    fn with_db() -> LeasePools {
        let mut pools = LeasePools::new(BTreeMap::new(), &Leases::default());
        pools.set_active([("db".to_owned(), "10.32.0.0/28".parse().unwrap())].into());
        pools
    }

    #[test]
    fn a_row_follows_the_address_of_a_restored_lease() {
        let (mut pools, before) = (with_db(), lease("a", 5));
        let leases = view(&[&before]).leases;
        pools.apply(pools.rows_for(&[Change::PutLease(before)], &Leases::default()));
        let addresses = |last: u8| -> Vec<Option<u8>> {
            let rows = pools.rows_for(&[Change::PutLease(lease("a", last))], &leases);
            rows.into_iter().map(|(_, row)| row.map(|row| row.address.octets()[3])).collect()
        };
        assert!(addresses(5).is_empty());
        assert_eq!(addresses(6), [Some(6)]);
        assert_eq!(addresses(200), [None]);
    }

    #[test]
    fn a_pod_that_is_older_than_its_pool_is_reported() {
        let (mut pools, member) = (with_db(), lease("member", 5));
        let leases = view(&[&member, &lease("older", 6), &lease("outside", 200)]).leases;
        pools.apply(pools.rows_for(&[Change::PutLease(member)], &Leases::default()));
        assert_eq!(pools.snapshot(&leases)[0].unisolated, [Ipv4Addr::new(10, 32, 0, 6)]);
    }
}
