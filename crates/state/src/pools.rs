//! Stored pools. Older databases lack these rows, and older builds ignore them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use meshwork_ipam::Change;
use meshwork_wire::record::PodKey;
use redb::{ReadableDatabase, TableDefinition};
use serde::{Deserialize, Serialize};

use crate::database::{self, META, decode, encode, optional_rows};
use crate::{NodeState, StateError};

/// By lease key.
const LEASE_POOLS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("lease-pools");

const CATALOG_KEY: &str = "pools";

/// The isolated pool in which a lease was granted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasePool {
    /// The lease's address, which tells it from a later lease of the same name.
    pub address: Ipv4Addr,
    /// The pool's name.
    pub name: String,
    /// The pool's prefix.
    pub cidr: Ipv4Net,
}

impl NodeState {
    /// The pool definitions, as the daemon encoded them.
    ///
    /// # Errors
    /// The read failed.
    pub fn pools(&self) -> Result<Option<Vec<u8>>, StateError> {
        self.read(|database| {
            Ok(database.begin_read()?.open_table(META)?.get(CATALOG_KEY)?.map(|row| row.value().to_vec()))
        })
    }

    /// Replaces the pool definitions.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_pools(&self, encoded: &[u8]) -> Result<(), StateError> {
        self.write(|transaction| {
            transaction.open_table(META)?.insert(CATALOG_KEY, encoded)?;
            Ok(())
        })
    }

    /// The isolated pools of leases.
    ///
    /// # Errors
    /// The read failed.
    pub fn lease_pools(&self) -> Result<BTreeMap<PodKey, LeasePool>, StateError> {
        self.read(|database| {
            let rows = optional_rows(&database.begin_read()?, LEASE_POOLS)?;
            rows.iter().map(|(key, value)| Ok((decode(key)?, decode(value)?))).collect()
        })
    }

    /// Like [`Self::commit`], and in the same transaction stores these leases' pools, or deletes those that are `None`.
    ///
    /// # Errors
    /// As [`Self::commit`].
    pub fn commit_with_pools(
        &self,
        changes: &[Change],
        pools: &[(PodKey, Option<LeasePool>)],
    ) -> Result<(), StateError> {
        self.write(|transaction| {
            for (name, pool) in pools {
                let mut table = transaction.open_table(LEASE_POOLS)?;
                match pool {
                    Some(pool) => table.insert(&encode(name)[..], &encode(pool)[..])?,
                    None => table.remove(&encode(name)[..])?,
                };
            }
            changes.iter().try_for_each(|change| database::put(transaction, change))
        })
    }
}
