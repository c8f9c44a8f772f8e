//! The endpoints that this node advertises: interface addresses, and reflexive addresses for NAT traversal.
//!
//! A reflexive address is withdrawn when peers report another in its place, and not when they stop reporting. Behind 1:1 NAT it
//! is the only address at which the node can be found again, so it is also kept in the state directory.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_credentials::address::Scope;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::membership::MAX_ENDPOINTS;
use crate::support::saved_file::SavedFile;

/// Peers that must see the same reflexive address, unless it is stable. Behind an endpoint-dependent NAT, no two do.
const QUORUM: usize = 2;

/// One for each NAT of a few uplinks.
const MAX_REFLEXIVE: usize = 4;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

const FILE_NAME: &str = "reflexive-addresses";
const MAX_FILE_BYTES: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Reflexive {
    address: SocketAddr,
    /// The NAT did not pick the port: it is the listening port, or a peer has dialled it.
    is_stable: bool,
}

impl Reflexive {
    fn scope(&self) -> Option<Scope> {
        Scope::of(self.address.ip())
    }

    /// Peers in the node's own network see an address of another scope, which says nothing about this one.
    fn is_superseded(&self, observed: &[(SocketAddr, usize)]) -> bool {
        let rivals = || observed.iter().map(|(other, _)| *other).filter(|other| Scope::of(other.ip()) == self.scope());
        let confirms = |other: SocketAddr| other == self.address || self.is_stable && other.ip() == self.address.ip();
        rivals().next().is_some() && !rivals().any(confirms)
    }
}

pub(crate) struct Endpoints {
    /// `--advertise`, which overrides everything else.
    configured: Vec<SocketAddr>,
    /// Public addresses first.
    reflexive: Vec<Reflexive>,
    /// Interface addresses that peers use, and that would otherwise be far down the list.
    promoted: BTreeSet<SocketAddr>,
    /// Includes former interface addresses while peers still report them, so that they are not taken for a NAT's.
    interfaces: BTreeSet<SocketAddr>,
    file: SavedFile,
    poll_at: Instant,
}

impl Endpoints {
    pub(crate) fn new(now: Instant, config: &Config) -> Self {
        let (file, mut reflexive) = SavedFile::open::<Vec<_>>(config.state_dir.join(FILE_NAME), MAX_FILE_BYTES);
        reflexive.truncate(MAX_REFLEXIVE);
        let (promoted, interfaces) = Default::default();
        Self { configured: config.advertise.clone(), reflexive, promoted, interfaces, file, poll_at: now }
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.poll_at && self.configured.is_empty()
    }

    /// `observed` lists where peers see this node, most common first, and `dialled` where those see it that have dialled it.
    /// Returns whether the advertised list changed.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        local: &[SocketAddr],
        observed: &[(SocketAddr, usize)],
        dialled: &[SocketAddr],
    ) -> bool {
        if !self.configured.is_empty() {
            return false;
        }
        self.poll_at = now + POLL_INTERVAL;
        let changed = self.apply(local, observed, dialled);
        self.file.save(now, &self.reflexive);
        changed
    }

    fn apply(&mut self, local: &[SocketAddr], observed: &[(SocketAddr, usize)], dialled: &[SocketAddr]) -> bool {
        let before = self.advertised(local.to_vec());
        self.interfaces.retain(|address| observed.iter().any(|(other, _)| other == address));
        self.interfaces.extend(local);
        let is_agreed =
            |address: &SocketAddr| observed.iter().any(|(other, peers)| other == address && *peers >= QUORUM);
        self.promoted = local.iter().skip(MAX_REFLEXIVE).copied().filter(is_agreed).take(MAX_REFLEXIVE).collect();

        let is_stable = |address: SocketAddr| {
            local.iter().any(|own| own.port() == address.port())
                || dialled.contains(&address)
                || self.reflexive.contains(&Reflexive { address, is_stable: true })
        };
        let reported = observed.iter().map(|&(address, _)| Reflexive { address, is_stable: is_stable(address) });
        let reported = reported.filter(|new| new.is_stable || is_agreed(&new.address));
        let kept = self.reflexive.iter().copied().filter(|old| !old.is_superseded(observed));
        let mut seen = self.interfaces.clone();
        let candidates = reported.chain(kept).filter(|one| one.scope().is_some() && seen.insert(one.address));
        let mut reflexive: Vec<Reflexive> = candidates.take(MAX_REFLEXIVE).collect();
        reflexive.sort_by_key(|one| (one.scope(), one.address));
        if self.reflexive != reflexive {
            let endpoints: Vec<SocketAddr> = reflexive.iter().map(|one| one.address).collect();
            tracing::info!(?endpoints, "reflexive addresses changed");
            self.reflexive = reflexive;
            self.file.mark_outdated();
        }
        self.advertised(local.to_vec()) != before
    }

    /// The endpoints that are known to be this node's. A reported one may be another member's, if the peer is wrong.
    pub(crate) fn certain(&self, mut local: Vec<SocketAddr>) -> Vec<SocketAddr> {
        local.extend(&self.configured);
        local
    }

    pub(crate) fn advertised(&self, local: Vec<SocketAddr>) -> Vec<SocketAddr> {
        if !self.configured.is_empty() {
            return self.configured.clone();
        }
        // Peers truncate the list, so reflexive addresses directly follow the uplink's.
        let (mut local, mut seen) = (local.into_iter(), BTreeSet::new());
        let preferred = self.reflexive.iter().map(|one| one.address).chain(self.promoted.iter().copied());
        let all = local.next().into_iter().chain(preferred).chain(local);
        all.filter(|endpoint| seen.insert(*endpoint)).take(MAX_ENDPOINTS).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Fixture;

    fn at(text: &str) -> SocketAddr {
        text.parse().or_else(|_| format!("{text}:6783").parse()).unwrap()
    }

    fn endpoints() -> Endpoints {
        let directory = tempfile::tempdir().unwrap();
        let net = Fixture::new(&["--state-dir", directory.path().to_str().unwrap()]);
        Endpoints::new(net.now, net.mesh.config())
    }

    /// The addresses that a host with `10.0.0.2` advertises besides that one.
    fn after(endpoints: &mut Endpoints, observed: &[(&str, usize)], dialled: &[SocketAddr]) -> Vec<SocketAddr> {
        let observed: Vec<_> = observed.iter().map(|(text, peers)| (at(text), *peers)).collect();
        endpoints.apply(&[at("10.0.0.2")], &observed, dialled);
        endpoints.advertised(vec![at("10.0.0.2")]).split_off(1)
    }

    #[test]
    fn a_port_that_the_nat_picked_needs_two_peers_and_follows_the_uplink() {
        let ([uplink, other, nat], mut endpoints) = (["192.0.2.1", "192.0.2.2", "192.0.2.3:1024"].map(at), endpoints());
        assert!(!endpoints.apply(&[uplink, other], &[(uplink, 2), (nat, 1)], &[]));
        assert!(endpoints.apply(&[uplink, other], &[(nat, 2)], &[]));
        assert_eq!(endpoints.advertised(vec![uplink, other]), [uplink, nat, other]);
        assert!(endpoints.apply(&[uplink, other], &[(at("192.0.2.3:1025"), 1)], &[]), "the mapping has expired");
    }

    #[test]
    fn a_public_address_stays_until_another_is_reported() {
        let endpoints = &mut endpoints();
        assert_eq!(after(endpoints, &[("192.0.2.1", 1), ("127.0.0.1", 2)], &[]), [at("192.0.2.1")]);
        for observed in [&[][..], &[("10.0.0.2", 3)], &[("192.0.2.1:1024", 1)], &[("[2001:db8::1]:1024", 1)]] {
            assert_eq!(after(endpoints, observed, &[]), [at("192.0.2.1")], "{observed:?}");
        }
        assert_eq!(after(endpoints, &[("192.0.2.9", 1)], &[]), [at("192.0.2.9")]);
    }

    #[test]
    fn a_forwarded_port_needs_one_peer_that_has_dialled_it() {
        let (endpoints, forwarded) = (&mut endpoints(), [at("192.0.2.1:7000")]);
        assert_eq!(after(endpoints, &[("192.0.2.1:7000", 1), ("192.0.2.1:1024", 1)], &forwarded), forwarded);
        assert_eq!(after(endpoints, &[("192.0.2.1:1024", 1)], &[]), forwarded);
    }

    #[test]
    fn a_former_interface_address_is_not_reflexive() {
        let (old, mut endpoints) = (at("192.0.2.1"), endpoints());
        endpoints.apply(&[old], &[(old, 2)], &[]);
        assert!(after(&mut endpoints, &[("192.0.2.1", 2)], &[]).is_empty());
    }

    #[test]
    fn the_most_reported_addresses_fill_the_limit() {
        let observed = ["192.0.2.9", "192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"].map(|text| (text, 1));
        let advertised = after(&mut endpoints(), &observed, &[]);
        assert!(advertised.len() == MAX_REFLEXIVE && advertised.contains(&at("192.0.2.9")));
    }
}
