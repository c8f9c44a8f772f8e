//! Rewrites the entries of a connected mesh that contain addresses.

use meshwork_wire::record::{NameData, NameRecord, PodRecord};
use meshwork_wire::service::ServiceRecord;

use crate::membership::Importer;

pub(super) fn pod<K>(importer: &Importer<'_>, _: &K, pod: &mut PodRecord) -> Option<()> {
    importer.addresses(&mut pod.addresses);
    Some(())
}

/// A record may also name a machine outside both meshes.
pub(super) fn names<K>(importer: &Importer<'_>, _: &K, records: &mut [NameRecord]) -> Option<()> {
    for record in records {
        if let NameData::Address(address) = &mut record.data {
            *address = importer.address(*address).unwrap_or(*address);
        }
    }
    Some(())
}

pub(super) fn service<K>(importer: &Importer<'_>, _: &K, service: &mut ServiceRecord) -> Option<()> {
    service.endpoints.iter_mut().for_each(|endpoint| importer.addresses(&mut endpoint.addresses));
    Some(())
}

/// For features whose packets have no address of the other mesh, and so could not be translated.
pub(super) const fn ignore<K, V>(_: &Importer<'_>, _: &K, _: &V) -> Option<()> {
    None
}
