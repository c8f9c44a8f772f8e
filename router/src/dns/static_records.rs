//! Static DNS records of this node. They are published to all nodes, and deleted with the pod whose address they hold.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use meshwork_gossip::PublishError;
use meshwork_ipam::Leases;
use meshwork_wire::record::{NameData, NameOwner, NameRecord, Names, Pods};

use crate::membership::{Mesh, OwnedStore, StoreWriter};

/// Why a static record cannot be added.
#[derive(Debug, thiserror::Error)]
pub enum StaticRecordError {
    /// The overlay address is unused, so the record could later point to an unrelated pod.
    #[error("cannot add the record: no pod or node has the address {0}")]
    NobodyThere(IpAddr),
    /// A CNAME must be the only record of its name (RFC 1034, section 3.6.2).
    #[error("cannot add a record for {0}: a CNAME cannot coexist with other records; remove the existing record first")]
    NotAlone(String),
    /// The gossip quota is full.
    #[error("cannot publish more DNS records from this node: {0}")]
    Full(#[from] PublishError),
}

pub(crate) struct StaticRecords(BTreeMap<String, Vec<NameRecord>>);

impl OwnedStore for Names {
    type Writer = StaticRecords;
}

impl StaticRecords {
    /// Publishes the records that were restored from disk.
    pub(crate) fn new(
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        restored: BTreeMap<String, Vec<NameRecord>>,
    ) -> Self {
        for (name, records) in &restored {
            if let Err(error) = mesh.put::<Names>(now, name, records) {
                tracing::error!(name, %error, "failed to publish a static DNS record");
            }
        }
        Self(restored)
    }

    pub(crate) fn all(&self) -> &BTreeMap<String, Vec<NameRecord>> {
        &self.0
    }

    /// Returns all records of the name. An error changes nothing.
    pub(crate) fn add(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        name: &str,
        new: NameRecord,
    ) -> Result<Vec<NameRecord>, StaticRecordError> {
        let (name, mut records) = (name.to_owned(), self.0.get(name).cloned().unwrap_or_default());
        records.retain(|record| record.data != new.data);
        records.push(new);
        if records.len() > 1 && records.iter().any(|record| matches!(record.data, NameData::Alias(_))) {
            return Err(StaticRecordError::NotAlone(name));
        }
        mesh.put::<Names>(now, &name, &records)?;
        self.0.insert(name, records.clone());
        Ok(records)
    }

    /// Returns the remaining records of the name, or `None` if none matched.
    pub(crate) fn remove(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        name: &str,
        matches: impl Fn(&NameData) -> bool,
    ) -> Option<Vec<NameRecord>> {
        let remaining = without(self.0.get(name)?, |record| matches(&record.data))?;
        self.shrink(now, mesh, name.to_owned(), remaining.clone());
        Some(remaining)
    }

    /// Deletes the records of pods that are gone. Returns the affected names with their remaining records.
    pub(crate) fn prune(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        leases: &Leases,
    ) -> Vec<(String, Vec<NameRecord>)> {
        let gossip = mesh.gossip();
        let is_orphan = |record: &NameRecord| match &record.owner {
            Some(NameOwner::Pod(node, pod)) if *node == mesh.me() => leases.get(pod).is_none(),
            // An unreachable node may return with the pod, and a new one has not sent its pods yet.
            Some(NameOwner::Pod(node, pod)) => {
                mesh.is_alive(*node) && gossip.is_current(*node) && gossip.get::<Pods>(*node, pod).is_none()
            }
            // A node may get its address back. The record is not served until then.
            Some(NameOwner::Node(_)) | None => false,
        };
        let pruned = self.0.iter().filter_map(|(name, records)| Some((name.clone(), without(records, is_orphan)?)));
        let pruned: Vec<_> = pruned.collect();
        pruned.iter().cloned().for_each(|(name, remaining)| self.shrink(now, mesh, name, remaining));
        pruned
    }

    fn shrink(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, name: String, remaining: Vec<NameRecord>) {
        if remaining.is_empty() {
            mesh.remove::<Names>(now, &name);
            self.0.remove(&name);
        } else {
            // The entry gets smaller, so it fits.
            let _ = mesh.put::<Names>(now, &name, &remaining);
            self.0.insert(name, remaining);
        }
    }
}

/// `None` if no record matches.
fn without(records: &[NameRecord], matches: impl Fn(&NameRecord) -> bool) -> Option<Vec<NameRecord>> {
    records.iter().any(&matches).then(|| records.iter().filter(|record| !matches(record)).cloned().collect())
}

/// The pod or node whose overlay address a record holds; `None` for other records.
pub(crate) fn owner_of(
    mesh: &Mesh,
    leases: &Leases,
    own: &[IpAddr],
    data: &NameData,
) -> Result<Option<NameOwner>, StaticRecordError> {
    let NameData::Address(address) = data else { return Ok(None) };
    if !mesh.is_overlay(*address) {
        return Ok(None);
    }
    let local = leases.values().find(|lease| !lease.is_node() && lease.pod.addresses.contains(address));
    let remote = || mesh.gossip().entries::<Pods>().find(|(_, _, pod)| pod.addresses.contains(address));
    let peer = || mesh.records().iter().find(|(_, record)| record.overlay.contains(address));
    let owner = local
        .map(|lease| NameOwner::Pod(mesh.me(), lease.name.clone()))
        .or_else(|| remote().map(|(node, pod, _)| NameOwner::Pod(node, pod)))
        .or_else(|| own.contains(address).then(|| NameOwner::Node(mesh.me())))
        .or_else(|| peer().map(|(node, _)| NameOwner::Node(*node)));
    owner.map(Some).ok_or(StaticRecordError::NobodyThere(*address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, lease, view};

    #[test]
    fn an_address_record_excludes_a_cname_and_is_deleted_with_its_pod() {
        let (Fixture { now, mut mesh, .. }, pod) = (Fixture::new(&[]), lease("web", 5));
        let (leases, data) = (view(&[&pod]).leases, NameData::Address(pod.pod.addresses[0]));
        assert!(owner_of(&mesh, &Leases::default(), &[], &data).is_err());
        let record = NameRecord { owner: owner_of(&mesh, &leases, &[], &data).unwrap(), data, ttl_s: 5 };
        let alias = NameRecord { owner: None, data: NameData::Alias("db".to_owned()), ttl_s: 5 };
        let mut records = StaticRecords::new(now, &mut mesh.writer(), BTreeMap::new());
        records.add(now, &mut mesh.writer(), "www", record).unwrap();
        assert!(records.add(now, &mut mesh.writer(), "www", alias).is_err());
        for (leases, remaining) in [(leases, 1), (Leases::default(), 0)] {
            records.prune(now, &mut mesh.writer(), &leases);
            assert_eq!(mesh.gossip().own::<Names>().count(), remaining);
        }
    }
}
