//! The members that accept TCP connections.
//!
//! A few are kept in the state directory, because a node that restarts without UDP has no gossip to learn them from.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Instant;

use meshwork_wire::PeerId;
use meshwork_wire::record::{Store, StoreId};
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, spawn_blocking};

use super::connect::is_remote;
use crate::config::{MAX_TCP_ENDPOINTS, Target, TcpConfig};
use crate::membership::{Mesh, OwnedStore, StoreWriter};
use crate::support::runtime_files;

const FILE_NAME: &str = "tcp-listeners";
const MAX_SAVED: usize = 32;
const MAX_FILE_BYTES: usize = 64 << 10;

/// One entry per member that listens.
pub(crate) struct TcpListeners;

impl Store for TcpListeners {
    const ID: StoreId = StoreId(22);
    const NAME: &'static str = "tcp-listeners";
    type Key = ();
    type Value = ListenerRecord;
}

impl OwnedStore for TcpListeners {
    type Writer = super::Fallback;
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListenerRecord {
    /// `HOST:PORT`, best first.
    endpoints: Vec<String>,
}

impl ListenerRecord {
    fn of(targets: &[Target]) -> Self {
        Self { endpoints: targets.iter().map(ToString::to_string).collect() }
    }

    pub(super) fn targets(&self) -> Vec<Target> {
        let targets = self.endpoints.iter().take(MAX_TCP_ENDPOINTS).filter_map(|text| Target::parse(text).ok());
        targets.filter(|target| target.host.parse().ok().is_none_or(is_remote)).collect()
    }
}

pub(super) struct Listeners {
    /// Includes this node. No list is empty.
    known: BTreeMap<PeerId, Vec<Target>>,
    path: PathBuf,
    saved: Vec<(PeerId, ListenerRecord)>,
    is_dirty: bool,
    saving: Option<JoinHandle<()>>,
}

impl Listeners {
    pub(super) fn load(mesh: &Mesh) -> Self {
        let path = mesh.config().state_dir.join(FILE_NAME);
        let saved: Vec<(PeerId, ListenerRecord)> = runtime_files::read(&path, MAX_FILE_BYTES).unwrap_or_default();
        let members = saved.iter().filter(|(peer, _)| mesh.remembered().contains_key(peer));
        let known = members.map(|(peer, record)| (*peer, record.targets())).filter(|(_, targets)| !targets.is_empty());
        Self { known: known.collect(), path, saved, is_dirty: false, saving: None }
    }

    /// Advertises this node's listener, or withdraws it. `local` has the host's addresses. Call this after the node's
    /// record has been published.
    pub(super) fn publish(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, super::Fallback>,
        config: Option<&TcpConfig>,
        local: &[IpAddr],
    ) {
        let udp = mesh.record(mesh.me()).map_or(&[][..], |record| &record.endpoints);
        match config.and_then(|config| Some(own_targets(config.listen?, &config.advertise, udp, local))) {
            Some(targets) => {
                if let Err(error) = mesh.put::<TcpListeners>(now, &(), &ListenerRecord::of(&targets)) {
                    tracing::error!(%error, "failed to publish this node's TCP listener");
                }
            }
            None if self.known.contains_key(&mesh.me()) => mesh.remove::<TcpListeners>(now, &()),
            None => return,
        }
        self.reload(mesh, mesh.me());
    }

    /// Rereads a member's entry, after a change to it or to the member's record.
    pub(super) fn reload(&mut self, mesh: &Mesh, peer: PeerId) {
        let targets = mesh.gossip().get::<TcpListeners>(peer, &()).map(|record| record.targets());
        self.is_dirty |= match targets.filter(|targets| !targets.is_empty()) {
            Some(targets) => self.known.insert(peer, targets.clone()) != Some(targets),
            None => self.known.remove(&peer).is_some(),
        };
    }

    pub(super) fn save(&mut self, mesh: &Mesh) {
        if self.saving.as_ref().is_some_and(|task| !task.is_finished()) || !std::mem::take(&mut self.is_dirty) {
            return;
        }
        let mut peers: Vec<_> = self.others(mesh).collect();
        // A site without UDP needs those of other clusters most.
        peers.sort_by_key(|peer| (!mesh.is_in_other_cluster(*peer), !mesh.is_alive(*peer)));
        let records = peers.into_iter().take(MAX_SAVED).map(|peer| (peer, ListenerRecord::of(self.targets(peer))));
        let (records, path) = (records.collect::<Vec<_>>(), self.path.clone());
        if records != self.saved {
            self.saved.clone_from(&records);
            self.saving = Some(spawn_blocking(move || {
                if let Err(error) = runtime_files::replace(&path, &records) {
                    tracing::warn!(%error, "failed to save the TCP listeners; after a restart, only --peer is tried");
                }
            }));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// The active members that listen, without this node.
    pub(super) fn others<'a>(&'a self, mesh: &'a Mesh) -> impl Iterator<Item = PeerId> + 'a {
        let is_admitted = |peer| mesh.is_active(peer) && !mesh.trust().refuses(peer);
        self.known.keys().copied().filter(move |peer| *peer != mesh.me() && is_admitted(*peer))
    }

    pub(super) fn targets(&self, peer: PeerId) -> &[Target] {
        self.known.get(&peer).map_or(&[], Vec::as_slice)
    }
}

/// An advertised UDP endpoint that is not `local` belongs to a NAT, which may forward to any address of its family.
fn own_targets(listen: SocketAddr, advertise: &[Target], udp: &[SocketAddr], local: &[IpAddr]) -> Vec<Target> {
    if !advertise.is_empty() {
        return advertise.to_vec();
    }
    let mut addresses: Vec<IpAddr> = Vec::new();
    let is_served = |address: &IpAddr| match listen.ip() {
        any if any.is_unspecified() => any.is_ipv6() || address.is_ipv4(),
        one => is_remote(one) && one.is_ipv4() == address.is_ipv4() && !local.contains(address),
    };
    for address in std::iter::once(listen.ip()).chain(udp.iter().map(SocketAddr::ip).filter(is_served)) {
        if is_remote(address) && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    let target = |address: IpAddr| Target { host: address.to_string(), port: listen.port() };
    addresses.into_iter().take(MAX_TCP_ENDPOINTS).map(target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_behind_nat_is_also_advertised_at_the_public_address() {
        let udp = ["10.0.0.2:6783", "192.0.2.1:6783", "10.0.1.2:6783"].map(|text| text.parse::<SocketAddr>().unwrap());
        let hosts = |listen: &str| {
            let targets = own_targets(listen.parse().unwrap(), &[], &udp, &[udp[0].ip(), udp[2].ip()]);
            targets.into_iter().map(|target| target.host).collect::<Vec<_>>()
        };
        assert_eq!(hosts("[::]:443"), ["10.0.0.2", "192.0.2.1", "10.0.1.2"]);
        assert_eq!(hosts("10.0.0.2:443"), ["10.0.0.2", "192.0.2.1"]);
        assert!(hosts("127.0.0.1:443").is_empty());
    }

    #[test]
    fn a_member_cannot_advertise_local_services_or_request_text() {
        let targets = |text: &str| ListenerRecord { endpoints: vec![text.to_owned(); 9] }.targets().len();
        assert_eq!(["192.0.2.1:443", "relay.example:443"].map(targets), [MAX_TCP_ENDPOINTS; 2]);
        assert_eq!(["127.0.0.1:22", "[::ffff:127.0.0.1]:22", "169.254.0.9:80", "a:1\r\nX: y"].map(targets), [0; 4]);
    }
}
