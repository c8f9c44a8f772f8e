//! Decides whether a pool may be created or removed, and chooses its prefix. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use meshwork_api::model::{PoolRemoval, PoolRequest};

use super::catalog::{Catalog, Definition, MAX_DEFINITIONS, PoolId};
use super::resolve::Resolution;
use crate::observe::counted;

/// The most prefixes that are tried for a name.
const MAX_CANDIDATES: u64 = 1 << 16;

/// The pools that earlier releases serve. Given more, they would drop some that are in use.
pub(super) const RELEASED_POOLS: usize = 64;

/// Why a pool was not created or removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PoolError {
    #[error("cannot create the pool: {0}")]
    Invalid(meshwork_ipam::PoolError),
    #[error("cannot create the pool: prefix length {length} {reason}")]
    PrefixLength { length: u8, reason: String },
    #[error("cannot create the pool: {0} exists with other settings; remove it first, or choose another name")]
    Exists(Definition),
    #[error("cannot create a pool for {cidr}: it overlaps {other}; choose another CIDR, or give none")]
    Overlap { cidr: Ipv4Net, other: Definition },
    #[error("cannot create a pool for {cidr}: {address} is held by {holder}; choose another CIDR, or give none")]
    Leased { cidr: Ipv4Net, address: Ipv4Addr, holder: String },
    #[error("cannot create the pool: {range} has no unused /{length}; ask for a smaller pool, or remove one")]
    NoRoom { range: Ipv4Net, length: u8 },
    #[error("cannot create the pool: the mesh has {0} pools, which is the limit; remove one")]
    TooMany(usize),
    #[error(
        "cannot create the pool: {0} runs an older release, which serves {RELEASED_POOLS} pools; upgrade it, or remove a pool"
    )]
    OlderPeer(String),
    #[error("cannot remove the pool: there is no {0}; see `meshctl pool list`")]
    Unknown(String),
    #[error("cannot remove pool {0}: --ipam-pool defines it; remove that setting and restart meshd")]
    Flag(String),
    #[error("cannot remove pool {name}: it is used by {}, such as {example}; detach them, or force the removal", counted(.pods, "pod"))]
    InUse { name: String, pods: usize, example: String },
}

/// Descriptions of the pods and nodes of the mesh, by IPv4 address.
#[derive(Debug, Default)]
pub(super) struct Holders {
    pub(super) pods: BTreeMap<Ipv4Addr, String>,
    pub(super) nodes: BTreeMap<Ipv4Addr, String>,
    /// The pods that their nodes isolate, by pool. Only a creation needs them.
    pub(super) members: BTreeSet<(PoolId, Ipv4Addr)>,
}

impl Holders {
    pub(super) fn pods_in(&self, cidr: Ipv4Net) -> impl Iterator<Item = (&Ipv4Addr, &String)> {
        self.pods.range(cidr.network()..=cidr.broadcast())
    }
}

/// What a request is judged against.
pub(super) struct Planner<'a> {
    pub(super) range: Ipv4Net,
    pub(super) catalog: &'a Catalog,
    pub(super) resolution: &'a Resolution,
    pub(super) holders: &'a Holders,
}

impl Planner<'_> {
    /// The definition that satisfies a request. It may be active already.
    pub(super) fn create(&self, request: &PoolRequest) -> Result<Definition, PoolError> {
        let PoolRequest { name, cidr, prefix_length, isolated } = request;
        let define = |cidr| Definition { name: name.clone(), cidr, isolated: *isolated };
        let length = self.prefix_length(request)?;
        let example = cidr.unwrap_or(Ipv4Net::new_assert(self.range.network(), length));
        define(example).validate(self.range).map_err(PoolError::Invalid)?;
        if let Some(known) = self.resolution.all.iter().find(|known| known.definition.name == *name) {
            let pool = known.definition.clone();
            let matches = pool.isolated == *isolated
                && cidr.is_none_or(|cidr| cidr == pool.cidr)
                && prefix_length.is_none_or(|length| length == pool.cidr.prefix_len());
            return if matches && known.is_active() { Ok(pool) } else { Err(PoolError::Exists(pool)) };
        }
        let definition = match cidr {
            Some(cidr) => self.check_unused(define(*cidr))?,
            None => candidates(self.range, name, length)
                .find_map(|cidr| self.check_unused(define(cidr)).ok())
                .ok_or(PoolError::NoRoom { range: self.range, length })?,
        };
        match self.resolution.table.pools.clone().insert(self.range, name.clone(), definition.cidr) {
            Err(meshwork_ipam::PoolError::TooMany(count)) => Err(PoolError::TooMany(count - 1)),
            Err(error) => Err(PoolError::Invalid(error)),
            Ok(()) if self.catalog.definitions().count() >= MAX_DEFINITIONS => Err(PoolError::TooMany(MAX_DEFINITIONS)),
            Ok(()) => Ok(definition),
        }
    }

    fn prefix_length(&self, request: &PoolRequest) -> Result<u8, PoolError> {
        let shortest = self.range.prefix_len() + 1;
        match (request.prefix_length, request.cidr) {
            (None, _) => Ok(default_prefix_length(self.range, self.resolution.all.len())),
            (Some(length), Some(cidr)) if length != cidr.prefix_len() => {
                Err(PoolError::PrefixLength { length, reason: format!("contradicts {cidr}; give only one of them") })
            }
            (Some(length), _) if (shortest..=32).contains(&length) => Ok(length),
            (Some(length), _) => {
                let reason = format!("does not fit into {}; use {shortest} to 32", self.range);
                Err(PoolError::PrefixLength { length, reason })
            }
        }
    }

    fn check_unused(&self, definition: Definition) -> Result<Definition, PoolError> {
        let cidr = definition.cidr;
        if let Some(other) = self.resolution.all.iter().find(|other| other.definition.overlaps(cidr)) {
            return Err(PoolError::Overlap { cidr, other: other.definition.clone() });
        }
        // A forced removal can be undone while the pool's pods still run.
        let (id, was_removed) = (definition.id(), self.catalog.was_removed(&definition));
        let may_stay =
            |address: Ipv4Addr| was_removed && (!definition.isolated || self.holders.members.contains(&(id, address)));
        let pod = self.holders.pods_in(cidr).find(|(address, _)| !may_stay(**address));
        match pod.or_else(|| self.holders.nodes.range(cidr.network()..=cidr.broadcast()).next()) {
            Some((address, holder)) => Err(PoolError::Leased { cidr, address: *address, holder: holder.clone() }),
            None => Ok(definition),
        }
    }

    /// The definitions that a request removes.
    pub(super) fn remove(
        &self,
        PoolRemoval { name, force, superseded }: &PoolRemoval,
    ) -> Result<Vec<Definition>, PoolError> {
        let is_active = |pool: &Definition| self.resolution.active().any(|active| active == pool);
        let is_chosen = |pool: &Definition| pool.name == *name && !(*superseded && is_active(pool));
        let removed: Vec<Definition> = self.catalog.definitions().filter(|pool| is_chosen(pool)).cloned().collect();
        if removed.is_empty() {
            return Err(match self.resolution.all.iter().any(|pool| is_chosen(&pool.definition)) {
                true => PoolError::Flag(name.clone()),
                false => PoolError::Unknown(format!("{}pool {name:?}", if *superseded { "superseded " } else { "" })),
            });
        }
        // Pods in the part that an active pool overlaps count for that pool.
        let stays = |address: &Ipv4Addr| {
            self.resolution.active().any(|pool| pool.cidr.contains(address) && !removed.contains(pool))
        };
        let pods = removed.iter().flat_map(|pool| self.holders.pods_in(pool.cidr));
        let pods: BTreeMap<&Ipv4Addr, &String> = pods.filter(|(address, _)| !stays(address)).collect();
        match pods.values().next().filter(|_| !force) {
            Some(example) => {
                Err(PoolError::InUse { name: name.clone(), pods: pods.len(), example: (*example).clone() })
            }
            None => Ok(removed),
        }
    }
}

/// 4,096 addresses in the default range. Small ranges get room for 16 to 256 pools, of at least four addresses. Once there
/// are many pools, further ones get 256 addresses in the default range, so that half of it stays free at the limit.
fn default_prefix_length(range: Ipv4Net, existing: usize) -> u8 {
    let length = range.prefix_len();
    let large = (length + 8).clamp(20, 24).max(length + 4).min(30);
    if existing < RELEASED_POOLS { large } else { (length + 12).min(27).max(large) }
}

/// The prefixes of one length, starting at a hash of the name, so that nodes agree without coordination.
fn candidates(range: Ipv4Net, name: &str, length: u8) -> impl Iterator<Item = Ipv4Net> + use<> {
    let count = 1_u64 << (length - range.prefix_len());
    let first = u64::from(PoolId::hash(name.as_bytes())) % count;
    (0..count.min(MAX_CANDIDATES)).map(move |step| {
        let offset = ((first + step) % count) << (32 - length);
        Ipv4Net::new_assert(Ipv4Addr::from(u32::from(range.network()) | offset as u32), length)
    })
}
