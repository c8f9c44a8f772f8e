//! The authoritative zones: mesh names, cluster names and their reverse zones.
//!
//! Zones are in-memory tables behind a lock. Each update invalidates cached answers ([`ZoneStore::generation`]). The module is sans-I/O.

pub(crate) mod cluster;
pub mod mesh;
pub(crate) mod reply;
pub mod services;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock};

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::rdata::PTR;
use hickory_server::proto::rr::{Name, RData, Record, RecordType};
use ipnet::IpNet;

use self::cluster::ClusterZone;
use self::mesh::MeshZone;
use self::reply::{Apex, Reply, TTL};
use self::services::ServicesZone;
pub use crate::compat::zones::*;
use crate::name::{WireName, name_of, strip_zone};

/// All authoritative zones.
#[derive(Debug)]
pub struct Zones {
    /// The mesh zone.
    pub mesh: MeshZone,
    /// Services exported by clusters and hosts.
    pub services: ServicesZone,
    /// The Kubernetes zone, if configured.
    pub(crate) cluster: Option<ClusterZone>,
    /// Further domains of the mesh zone.
    pub(crate) aliases: Vec<WireName>,
    /// The overlay ranges, whose reverse lookups are never forwarded.
    ranges: Vec<IpNet>,
}

/// Shared access to the zones.
#[derive(Debug)]
pub struct ZoneStore {
    zones: RwLock<Zones>,
    generation: AtomicU64,
}

/// The zone label in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ZoneName {
    Mesh,
    Cluster,
    Reverse,
    Upstream,
}

impl ZoneStore {
    /// Creates empty zones for the given domains, overlay ranges and listen addresses.
    #[must_use]
    pub fn new(domain: WireName, cluster_domain: Option<WireName>, ranges: Vec<IpNet>, servers: Vec<IpAddr>) -> Self {
        let (mesh, cluster) = (MeshZone::new(domain, servers), cluster_domain.map(ClusterZone::new));
        let zones = Zones { mesh, services: ServicesZone::default(), cluster, aliases: Vec::new(), ranges };
        Self { zones: RwLock::new(zones), generation: AtomicU64::new(1) }
    }

    /// Updates the zones and invalidates their cached answers.
    pub fn change<T>(&self, change: impl FnOnce(&mut Zones) -> T) -> T {
        let mut zones = self.zones.write().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut zones);
        self.generation.fetch_add(1, Relaxed);
        changed
    }

    /// Reads the zones under the lock.
    pub fn read<T>(&self, reader: impl FnOnce(&Zones) -> T) -> T {
        reader(&self.zones.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Incremented by every update.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Relaxed)
    }

    /// Classifies a name by zone.
    pub(crate) fn zone_of(&self, name: &[u8]) -> ZoneName {
        self.read(|zones| zones.of(name))
    }

    /// The number of trailing addresses excluded from rotation.
    pub(crate) fn pinned(&self, name: &[u8], kind: RecordType) -> usize {
        self.read(|zones| {
            let within = strip_zone(name, zones.mesh.domain().as_bytes()).or_else(|| Some(zones.in_alias(name)?.1));
            within.map_or(0, |within| zones.mesh.pinned(within, kind))
        })
    }

    /// The authoritative reply, or `None` if the query must be forwarded.
    pub(crate) fn find(&self, name: &[u8], kind: RecordType) -> Option<Reply> {
        let serial = self.generation() as u32;
        self.read(|zones| zones.find(name, kind, serial))
    }
}

impl Zones {
    /// The most specific alias that contains a name, and the name relative to it. The other zones take precedence.
    pub(crate) fn in_alias<'a>(&self, name: &'a [u8]) -> Option<(&WireName, &'a [u8])> {
        let containing = self.aliases.iter().filter_map(|alias| Some((alias, strip_zone(name, alias.as_bytes())?)));
        let found = containing.min_by_key(|(_, within)| within.len())?;
        let mut others = [self.mesh.domain(), self.services.domain()]
            .into_iter()
            .chain(self.cluster.as_ref().map(ClusterZone::domain));
        others.all(|domain| strip_zone(name, domain.as_bytes()).is_none()).then_some(found)
    }

    fn of(&self, name: &[u8]) -> ZoneName {
        let lies_in = |domain: &WireName| strip_zone(name, domain.as_bytes()).is_some();
        if lies_in(self.mesh.domain()) || lies_in(self.services.domain()) || self.in_alias(name).is_some() {
            ZoneName::Mesh
        } else if self.cluster.as_ref().is_some_and(|cluster| lies_in(cluster.domain())) {
            ZoneName::Cluster
        } else if name.ends_with(b"\x04arpa\0") {
            ZoneName::Reverse
        } else {
            ZoneName::Upstream
        }
    }

    fn find(&self, name: &[u8], kind: RecordType, serial: u32) -> Option<Reply> {
        let in_mesh = |within: &[u8]| {
            let reply = self.mesh.find(within, name, kind, serial);
            let is_unknown = reply.code != ResponseCode::NoError;
            let of_service = || self.services.find_in_cluster(self.mesh.apex(serial), within, name, kind);
            is_unknown.then(of_service).flatten().unwrap_or(reply)
        };
        if let Some(within) = strip_zone(name, self.mesh.domain().as_bytes()) {
            return Some(in_mesh(within));
        }
        if let Some((alias, within)) = self.in_alias(name) {
            let mut reply = in_mesh(within);
            // Resolvers discard an SOA record from outside the queried zone.
            for record in reply.answers.iter_mut().chain(&mut reply.authorities) {
                if record.record_type() == RecordType::SOA {
                    record.name = alias.to_name();
                }
            }
            return Some(reply);
        }
        if let Some(within) = strip_zone(name, self.services.domain().as_bytes()) {
            let reply = self.services.find(self.mesh.apex(serial), within, name, kind);
            // The export may not have been received yet.
            let is_early = reply.code == ResponseCode::NXDomain && !self.mesh.is_complete;
            return Some(if is_early { Reply::failure(ResponseCode::ServFail) } else { reply });
        }
        if let Some(cluster) = &self.cluster
            && let Some(within) = strip_zone(name, cluster.domain().as_bytes())
        {
            return Some(cluster.find(within, name, kind, serial));
        }
        if strip_zone(name, b"\x09localhost\0").is_some() {
            return Some(localhost(name, kind));
        }
        if name.ends_with(b"\x04arpa\0") { self.reverse(name, kind, serial) } else { None }
    }

    /// Resolves a reverse name. Overlay addresses are never forwarded.
    fn reverse(&self, name: &[u8], kind: RecordType, serial: u32) -> Option<Reply> {
        let full = name_of(name);
        let Ok(asked) = full.parse_arpa_name() else {
            // Such as DNS-SD names (RFC 6763, 11). systemd-resolved would send those in our zones back here.
            let parent = (0..full.iter().len()).rev().find_map(|labels| full.trim_to(labels).parse_arpa_name().ok())?;
            let missing = || Apex { name: arpa_zone(name), ..self.mesh.apex(serial) }.nxdomain();
            return self.ranges.iter().any(|range| range.contains(&parent)).then(missing);
        };
        let is_ours = self.ranges.iter().any(|range| range.contains(&asked));
        let whole = (asked.prefix_len() == asked.max_prefix_len()).then(|| asked.addr());
        let named = |address| {
            let cluster = self.cluster.iter().flat_map(|cluster| cluster.names_of(address)).collect::<Vec<_>>();
            let shared = self.services.name_of(address);
            if !cluster.is_empty() {
                cluster
            } else if shared.is_some() {
                Vec::from_iter(shared)
            } else {
                self.mesh.names_of(address)
            }
        };
        let names = whole.map(named).unwrap_or_default();
        if names.is_empty() && !is_ours {
            return None;
        }
        let apex = self.mesh.apex(serial);
        // Zone cuts fall on label boundaries, and all ancestors of an address exist.
        let apex = Apex { name: arpa_zone(name), ..apex };
        if names.is_empty() && whole.is_some() {
            return Some(apex.nxdomain());
        }
        let record = |target| Record::from_rdata(name_of(name), TTL, RData::PTR(PTR(target)));
        let wanted = kind == RecordType::PTR;
        Some(apex.found(names.into_iter().filter(|_| wanted).map(record).collect()))
    }
}

/// `in-addr.arpa` or `ip6.arpa`, whichever the name ends in.
fn arpa_zone(name: &[u8]) -> Name {
    name_of(if name.ends_with(b"\x03ip6\x04arpa\0") { b"\x03ip6\x04arpa\0" } else { b"\x07in-addr\x04arpa\0" })
}

/// Resolves `localhost` (RFC 6761, 6.3).
fn localhost(name: &[u8], kind: RecordType) -> Reply {
    let address = match kind {
        RecordType::A => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        RecordType::AAAA => Some(IpAddr::V6(Ipv6Addr::LOCALHOST)),
        _ => None,
    };
    let answers = address.map(|address| Record::from_rdata(name_of(name), TTL, RData::from(address)));
    Reply { authoritative: true, answers: answers.into_iter().collect(), ..Reply::failure(ResponseCode::NoError) }
}
