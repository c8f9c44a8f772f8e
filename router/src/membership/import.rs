//! Rewrites what a connected mesh publishes into the names and addresses that it has here, so that no component knows of aliases.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::connection::Terms;
use meshwork_tunnel::Translation;
use meshwork_wire::PeerId;
use meshwork_wire::record::{Encryption, PeerRecord, Ranges, RingBlock};

/// Reads the entries of one node of a connected mesh.
pub(crate) struct Importer<'a> {
    pub(super) terms: &'a Terms,
    pub(super) writer: PeerId,
    /// The addresses that its add-on pods have in their own CNI, by their mesh addresses.
    pub(super) external: Option<&'a BTreeMap<IpAddr, IpAddr>>,
}

impl Importer<'_> {
    /// `None` unless the address is in that mesh's ranges.
    pub(crate) fn address(&self, address: IpAddr) -> Option<IpAddr> {
        self.external.and_then(|external| external.get(&address).copied()).or_else(|| self.aliased(address))
    }

    pub(crate) fn addresses(&self, addresses: &mut Vec<IpAddr>) {
        *addresses = addresses.iter().filter_map(|address| self.address(*address)).collect();
    }

    pub(crate) fn ipv4(&self, address: Ipv4Addr) -> Option<Ipv4Addr> {
        if let IpAddr::V4(address) = self.aliased(address.into())? { Some(address) } else { None }
    }

    pub(crate) fn prefix(&self, prefix: Ipv4Net) -> Option<Ipv4Net> {
        Ipv4Net::new(self.ipv4(prefix.addr())?, prefix.prefix_len()).ok()
    }

    /// A donor's signature covers the untranslated prefix, so only the owner's entry is used, which needs none.
    pub(crate) fn block(&self, prefix: &mut Ipv4Net, block: &mut RingBlock) -> Option<()> {
        (*prefix, block.gift) = (self.prefix(*prefix).filter(|_| block.owner == self.writer)?, None);
        Some(())
    }

    pub(crate) fn cluster(&self, claimed: &str) -> String {
        let remote = &self.terms.remote;
        if claimed == remote.cluster { remote.name.clone() } else { format!("{claimed}.{}", remote.name) }
    }

    /// The terms decide the ranges. Only the tunnel translates, so no other path is allowed.
    pub(super) fn record(&self, record: &mut PeerRecord) {
        if let [IpNet::V4(v4), IpNet::V6(v6), ..] = Vec::from_iter(self.terms.remote.visible_ranges())[..] {
            record.ranges = Ranges { v4, v6 };
        }
        self.addresses(&mut record.overlay);
        (record.cluster, record.encryption) = (self.cluster(&record.cluster), Encryption::Required);
    }

    fn aliased(&self, address: IpAddr) -> Option<IpAddr> {
        self.terms.remote.ranges.iter().find_map(|it| Translation::map(address, it.range, it.seen_as))
    }
}
