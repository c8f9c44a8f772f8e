//! Chooses the definitions that serve leases. The result depends only on the set of definitions, not on their history. No I/O.

use std::collections::BTreeMap;

use ipnet::Ipv4Net;
use meshwork_api::fault::{Fault, code};
use meshwork_ipam::Pools;

use super::catalog::{Catalog, Definition};
use crate::ipam::allocator::PoolTable;

/// A definition and the outcome of its conflicts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Resolved {
    pub(super) definition: Definition,
    /// Whether `--ipam-pool` defines it. The catalog may have it too.
    pub(super) is_flag: bool,
    /// Why it is superseded, or `None` if it is active.
    pub(super) conflict: Option<String>,
}

impl Resolved {
    pub(super) const fn is_active(&self) -> bool {
        self.conflict.is_none()
    }
}

/// All definitions in order of precedence.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Resolution {
    pub(super) all: Vec<Resolved>,
    pub(super) table: PoolTable,
}

impl Resolution {
    /// Isolated definitions come first, so that a conflict never gives a pod less isolation than it asked for. Flags, larger
    /// prefixes, lower addresses and lower names follow in that order.
    pub(super) fn new(range: Ipv4Net, flags: &Pools, catalog: &Catalog) -> Self {
        let flag = |(name, cidr): (&str, Ipv4Net)| Definition { name: name.to_owned(), cidr, isolated: false };
        let flags: Vec<Definition> = flags.iter().map(flag).collect();
        let created = catalog.definitions().filter(|definition| !flags.contains(definition));
        let mut ranked: Vec<(&Definition, bool)> =
            flags.iter().map(|flag| (flag, true)).chain(created.map(|created| (created, false))).collect();
        ranked
            .sort_by_key(|&(pool, is_flag)| (!pool.isolated, !is_flag, pool.cidr.prefix_len(), pool.cidr, &pool.name));
        let (mut resolution, mut names) = (Self::default(), BTreeMap::new());
        for (definition, is_flag) in ranked {
            // A superseded definition still claims its name, or an unisolated one could take the place of an isolated one.
            let conflict = match *names.entry(&definition.name).or_insert(definition) {
                other if other != definition => Some(format!("the name is taken by {other}")),
                _ => resolution.activate(range, definition).err(),
            };
            resolution.all.push(Resolved { definition: definition.clone(), is_flag, conflict });
        }
        resolution
    }

    fn activate(&mut self, range: Ipv4Net, definition: &Definition) -> Result<(), String> {
        if let Err(error) = self.table.pools.insert(range, definition.name.clone(), definition.cidr) {
            let overlapping = self.active().find(|other| other.overlaps(definition.cidr));
            return Err(overlapping.map_or_else(|| error.to_string(), |other| format!("it overlaps {other}")));
        }
        self.table.isolated.extend(definition.isolated.then(|| (definition.name.clone(), definition.cidr)));
        Ok(())
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &Definition> {
        self.all.iter().filter(|pool| pool.is_active()).map(|pool| &pool.definition)
    }

    /// One message per superseded definition.
    pub(super) fn conflicts(&self) -> impl Iterator<Item = Fault> {
        self.all.iter().filter_map(|Resolved { definition, is_flag, conflict }| {
            let remedy = match is_flag {
                true => "remove it from --ipam-pool".to_owned(),
                false => format!("run `meshctl pool remove {} --superseded`", definition.name),
            };
            let cause = format!("pool {definition} grants no leases because {}", conflict.as_ref()?);
            Some(Fault::new(code::POOL_CONFLICT, cause).with_remedy(format!(
                "its pods keep their addresses and isolation: attach them again to an active pool, then {remedy}"
            )))
        })
    }
}
