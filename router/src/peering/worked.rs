//! The addresses at which control links have worked. They are dialled besides those that a peer advertises, because a peer behind
//! NAT may not know its public address, and they are kept in the state directory.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Instant;

use meshwork_credentials::address::Scope;
use meshwork_tunnel::is_stream_address;
use meshwork_wire::PeerId;

use crate::config::DEFAULT_PORT;
use crate::membership::Mesh;
use crate::support::saved_file::SavedFile;

const FILE_NAME: &str = "peer-addresses";

/// Several times the links of a node. The least recently linked address is dropped first.
const MAX_ADDRESSES: usize = 256;
const MAX_FILE_BYTES: usize = 64 * MAX_ADDRESSES;

/// Addresses that are dialled at once after a reboot. Rediscovery follows with all stored peers.
const MAX_FIRST_DIALS: usize = 4;

pub(super) struct WorkedAddresses {
    /// Most recently linked first. A peer has at most one address of each scope.
    entries: VecDeque<(PeerId, SocketAddr)>,
    file: SavedFile,
}

impl WorkedAddresses {
    /// Omits the peers that have been removed or revoked.
    pub(super) fn load(mesh: &Mesh) -> Self {
        let path = mesh.config().state_dir.join(FILE_NAME);
        let (file, mut entries) = SavedFile::open::<VecDeque<(PeerId, SocketAddr)>>(path, MAX_FILE_BYTES);
        entries.retain(|(peer, _)| super::rediscovery::endpoints(mesh, *peer).is_some());
        entries.truncate(MAX_ADDRESSES);
        Self { entries, file }
    }

    /// Records a new link. The source of an inbound one counts only with the default port, since a NAT may have picked any other.
    pub(super) fn linked(&mut self, peer: PeerId, address: SocketAddr, is_outbound: bool) {
        let scope = Scope::of(address.ip());
        if scope.is_none() || is_stream_address(address) || !is_outbound && address.port() != DEFAULT_PORT {
            return;
        }
        if !self.entries.contains(&(peer, address)) {
            self.file.mark_outdated();
        }
        self.entries.retain(|(other, old)| *other != peer || Scope::of(old.ip()) != scope);
        self.entries.push_front((peer, address));
        self.entries.truncate(MAX_ADDRESSES);
    }

    pub(super) fn save(&mut self, now: Instant) {
        self.file.save(now, &self.entries);
    }

    /// A peer's addresses that have worked, followed by the rest of `advertised`.
    pub(super) fn with(&self, peer: PeerId, advertised: &[SocketAddr]) -> Vec<SocketAddr> {
        let worked = self.entries.iter().filter(|(other, _)| *other == peer).map(|(_, address)| *address);
        worked.chain(advertised.iter().copied().filter(|address| !self.entries.contains(&(peer, *address)))).collect()
    }

    pub(super) fn most_recent(&self) -> Vec<(PeerId, SocketAddr)> {
        self.entries.iter().copied().take(MAX_FIRST_DIALS).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Fixture;

    fn empty() -> WorkedAddresses {
        WorkedAddresses::load(&Fixture::new(&[]).mesh)
    }

    #[test]
    fn a_new_address_replaces_the_one_of_its_scope() {
        let texts = ["10.0.0.2:6783", "192.0.2.1:7000", "192.0.2.2:6783", "192.0.2.3:1024"];
        let ([private, old, new, mapped], peer, mut worked) =
            (texts.map(|text| text.parse().unwrap()), PeerId([2; 16]), empty());
        worked.linked(peer, private, true);
        worked.linked(peer, old, true);
        worked.linked(peer, mapped, false);
        assert_eq!(worked.with(peer, &[private]), [old, private]);
        worked.linked(peer, new, false);
        assert_eq!(worked.with(peer, &[]), [new, private]);
        assert_eq!(worked.with(PeerId([3; 16]), &[old]), [old]);
    }

    #[test]
    fn the_least_recently_linked_are_dropped_and_the_rest_fits_the_file() {
        let (address, mut worked) = ("[2001:db8::1]:65000".parse().unwrap(), empty());
        let peer = |number: usize| PeerId((number as u128).to_be_bytes());
        (0..=MAX_ADDRESSES).for_each(|number| worked.linked(peer(number), address, true));
        assert_eq!([0, 1].map(|number| worked.with(peer(number), &[]).len()), [0, 1]);
        assert!(meshwork_wire::frame::encode(&worked.entries).len() <= MAX_FILE_BYTES);
    }
}
