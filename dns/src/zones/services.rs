//! The zone for exported Services, following Kubernetes Multi-Cluster Services (KEP-1645).
//!
//! | name | resolves to |
//! |---|---|
//! | `NAME.NAMESPACE.svc.clusterset.local` | the Service in all clusters, or its endpoints if headless |
//! | `CLUSTER.NAME.NAMESPACE.svc.clusterset.local`, `NAME.NAMESPACE.svc.CLUSTER.mesh.local` | the same in one cluster |
//! | `HOSTNAME.CLUSTER.NAME.NAMESPACE.svc.clusterset.local` | one endpoint of a headless Service |
//!
//! Ports have SRV records such as `_http._tcp.NAME…`. In the mesh domain, the mesh zone's records take precedence.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use hickory_server::proto::rr::{Name, RecordType};

use super::cluster::{Target, is_port, label_key, label_of, reply_of, service_key};
use super::reply::{Apex, Reply};
use crate::name::{WireName, labels, name_of};

/// The domain defined by KEP-1645.
pub const DOMAIN: &str = "clusterset.local";

/// The fields of an exported Service that DNS needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedService {
    /// Namespace and name.
    pub key: (String, String),
    /// The virtual IPs; empty if headless.
    pub addresses: Vec<IpAddr>,
    /// The virtual IPs for each exporting cluster.
    pub clusters: Vec<(String, Vec<IpAddr>)>,
    /// Name, protocol in lower case, and number of each port.
    pub ports: Vec<(String, &'static str, u16)>,
    /// The endpoints, if headless.
    pub endpoints: Vec<SharedEndpoint>,
}

/// An endpoint of a headless Service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedEndpoint {
    /// Its cluster.
    pub cluster: String,
    /// Its host name, or empty.
    pub hostname: String,
    /// One per family at most.
    pub addresses: Vec<IpAddr>,
    /// The target port for each Service port, in order; zero if not served.
    pub ports: Vec<u16>,
}

/// The zone.
#[derive(Debug)]
pub struct ServicesZone {
    domain: WireName,
    services: HashMap<Box<[u8]>, SharedService>,
    namespaces: HashSet<Box<[u8]>>,
    clusters: HashSet<Box<[u8]>>,
    addresses: HashMap<IpAddr, Name>,
}

impl Default for ServicesZone {
    fn default() -> Self {
        let (services, addresses) = (HashMap::new(), HashMap::new());
        let (namespaces, clusters) = (HashSet::new(), HashSet::new());
        Self { domain: WireName::parse(DOMAIN).expect("short labels"), services, namespaces, clusters, addresses }
    }
}

impl ServicesZone {
    /// The zone's domain.
    pub(super) const fn domain(&self) -> &WireName {
        &self.domain
    }

    /// Replaces all Services.
    pub fn replace(&mut self, services: impl Iterator<Item = SharedService>) {
        *self = Self::default();
        for service in services {
            let (namespace, name) = &service.key;
            let key = service_key(namespace, name);
            self.namespaces.insert(label_key(namespace.as_bytes()));
            let own = service.addresses.iter().map(|address| (*address, self.name_below(&[], &key)));
            let own: Vec<_> = own.collect();
            self.addresses.extend(own);
            for (cluster, addresses) in &service.clusters {
                let label = label_key(cluster.as_bytes());
                let name = self.name_below(&label, &key);
                self.addresses.extend(addresses.iter().map(|address| (*address, name.clone())));
                self.clusters.insert(label);
            }
            self.services.insert(key, service);
        }
    }

    /// A Service's fully qualified name, prefixed with `relative`.
    fn name_below(&self, relative: &[u8], key: &[u8]) -> Name {
        name_of(&[relative, key, b"\x03svc", self.domain.as_bytes()].concat())
    }

    /// The PTR target of a virtual IP.
    pub(super) fn name_of(&self, address: IpAddr) -> Option<Name> {
        self.addresses.get(&address).cloned()
    }

    /// Resolves a name in the zone. `within` is relative to the domain, and `apex` supplies the name server.
    pub(super) fn find(&self, apex: Apex, within: &[u8], name: &[u8], kind: RecordType) -> Reply {
        let apex = Apex { name: self.domain.to_name(), ..apex };
        let names: Vec<&[u8]> = labels(within).collect();
        match names.as_slice() {
            [] => apex.find(name_of(name), kind),
            [b"svc"] => apex.found(Vec::new()),
            [namespace, b"svc"] if self.namespaces.contains(&label_key(namespace)) => apex.found(Vec::new()),
            [before @ .., service, namespace, b"svc"] => {
                let (before, cluster) = match before {
                    [before @ .., cluster] if !cluster.starts_with(b"_") => (before, Some(*cluster)),
                    _ => (before, None),
                };
                self.answer(&apex, before, [*service, *namespace], cluster, &name_of(name), kind)
            }
            _ => apex.nxdomain(),
        }
    }

    /// Resolves a per-cluster Service name in the mesh domain; `None` for any other name.
    pub(super) fn find_in_cluster(&self, apex: Apex, within: &[u8], name: &[u8], kind: RecordType) -> Option<Reply> {
        let names: Vec<&[u8]> = labels(within).collect();
        let [rest @ .., b"svc", cluster] = names.as_slice() else { return None };
        if !self.clusters.contains(&label_key(cluster)) {
            return None;
        }
        Some(match rest {
            [before @ .., service, namespace] => {
                self.answer(&apex, before, [*service, *namespace], Some(cluster), &name_of(name), kind)
            }
            // An empty non-terminal.
            _ => apex.found(Vec::new()),
        })
    }

    /// `before` is empty, an endpoint's host name, or a port and protocol.
    fn answer(
        &self,
        apex: &Apex,
        before: &[&[u8]],
        service: [&[u8]; 2],
        cluster: Option<&[u8]>,
        owner: &Name,
        kind: RecordType,
    ) -> Reply {
        let key = WireName::of(service.into_iter());
        let Some(service) = self.services.get(key.relative()) else { return apex.nxdomain() };
        let all = |_: &(String, &'static str, u16)| true;
        let targets = match *before {
            [] => self.targets(service, key.relative(), cluster, None, all),
            [hostname] => self.targets(service, key.relative(), cluster, Some(hostname), all),
            [port, protocol] => {
                let is_meant = |(name, of, _): &(String, &'static str, u16)| is_port(&[port, protocol], name, of);
                self.targets(service, key.relative(), cluster, None, is_meant)
            }
            _ => Vec::new(),
        };
        reply_of(apex, &targets, owner, kind, before.len() == 2)
    }

    /// A Service's matching targets, in one cluster or all.
    fn targets(
        &self,
        service: &SharedService,
        key: &[u8],
        cluster: Option<&[u8]>,
        hostname: Option<&[u8]>,
        is_meant: impl Fn(&(String, &'static str, u16)) -> bool,
    ) -> Vec<Target> {
        let is_it = |name: &str| cluster.is_none_or(|cluster| label_key(cluster) == label_key(name.as_bytes()));
        let unnamed = [(String::new(), "", 0)];
        let ports = if service.ports.is_empty() { &unnamed[..] } else { &service.ports };
        let ports = || ports.iter().enumerate().filter(|(_, port)| is_meant(port));
        let mut targets = Vec::new();
        if hostname.is_none() {
            let of_clusters = service.clusters.iter().filter(|(name, _)| cluster.is_some() && is_it(name));
            let (below, addresses) = match cluster {
                Some(cluster) => (label_key(cluster), of_clusters.flat_map(|(_, addresses)| addresses).collect()),
                None => (Box::default(), Vec::from_iter(&service.addresses)),
            };
            let host = self.name_below(&below, key);
            for address in addresses {
                targets.extend(ports().map(|(_, (.., port))| Target {
                    address: *address,
                    host: host.clone(),
                    port: *port,
                }));
            }
        }
        for endpoint in service.endpoints.iter().filter(|endpoint| is_it(&endpoint.cluster)) {
            for address in &endpoint.addresses {
                let own = if endpoint.hostname.is_empty() { label_of(*address) } else { endpoint.hostname.clone() };
                if hostname.is_none_or(|hostname| hostname == own.as_bytes()) {
                    let below = WireName::of([own.as_bytes(), endpoint.cluster.as_bytes()].into_iter());
                    let host = self.name_below(below.relative(), key);
                    let port = |place| endpoint.ports.get(place).copied().unwrap_or(0);
                    targets.extend(ports().map(|(place, _)| Target {
                        address: *address,
                        host: host.clone(),
                        port: port(place),
                    }));
                }
            }
        }
        targets
    }
}

#[cfg(test)]
mod tests {
    use hickory_server::proto::op::ResponseCode;

    use super::super::ZoneStore;
    use super::*;

    fn book() -> ZoneStore {
        let mesh = WireName::parse("mesh.local").unwrap();
        let book = ZoneStore::new(mesh, None, Vec::new(), Vec::new());
        let endpoint = |cluster: &str, hostname: &str, last| SharedEndpoint {
            cluster: cluster.to_owned(),
            hostname: hostname.to_owned(),
            addresses: vec![[10, 32, 0, last].into()],
            ports: vec![5432],
        };
        let web = SharedService {
            key: ("shop".to_owned(), "web".to_owned()),
            addresses: vec![[240, 64, 0, 1].into()],
            clusters: vec![("east".to_owned(), vec![[240, 64, 0, 2].into()])],
            ports: vec![("http".to_owned(), "tcp", 80)],
            endpoints: Vec::new(),
        };
        let db = SharedService {
            key: ("shop".to_owned(), "db".to_owned()),
            clusters: vec![("east".to_owned(), Vec::new()), ("west".to_owned(), Vec::new())],
            ports: vec![("sql".to_owned(), "tcp", 5432)],
            endpoints: vec![endpoint("east", "db-0", 1), endpoint("west", "", 2)],
            ..SharedService::default()
        };
        book.change(|zones| zones.services.replace([web, db].into_iter()));
        book
    }

    fn ask(book: &ZoneStore, name: &str, kind: RecordType) -> Result<Vec<String>, ResponseCode> {
        let reply = book.find(WireName::parse(name).unwrap().as_bytes(), kind).expect("a zone of ours");
        match reply.code {
            ResponseCode::NoError => Ok(reply.answers.iter().map(|record| record.data.to_string()).collect()),
            code => Err(code),
        }
    }

    #[test]
    fn a_service_is_found_by_its_name_and_in_one_cluster() {
        let book = book();
        let found = |name: &str| ask(&book, name, RecordType::A).unwrap();
        assert_eq!(found("web.shop.svc.clusterset.local"), ["240.64.0.1"]);
        for name in ["web.shop.svc.east.mesh.local", "east.web.shop.svc.clusterset.local"] {
            assert_eq!(found(name), ["240.64.0.2"]);
        }
        assert_eq!(ask(&book, "web.shop.svc.clusterset.local", RecordType::AAAA), Ok(vec![]));
        assert_eq!(
            ask(&book, "_http._tcp.web.shop.svc.clusterset.local", RecordType::SRV).unwrap(),
            ["0 100 80 web.shop.svc.clusterset.local."]
        );
        let name = book.read(|zones| zones.services.name_of([240, 64, 0, 2].into())).unwrap();
        assert_eq!(found(&name.to_ascii()), ["240.64.0.2"]);
    }

    #[test]
    fn a_headless_export_resolves_to_its_endpoints() {
        let book = book();
        let found = |name: &str| ask(&book, name, RecordType::A).unwrap();
        assert_eq!(found("db.shop.svc.clusterset.local"), ["10.32.0.1", "10.32.0.2"]);
        assert_eq!(found("db.shop.svc.west.mesh.local"), ["10.32.0.2"]);
        assert_eq!(found("db-0.east.db.shop.svc.clusterset.local"), ["10.32.0.1"]);
        assert_eq!(found("10-32-0-2.db.shop.svc.west.mesh.local"), ["10.32.0.2"]);
        let ports = ask(&book, "_sql._tcp.db.shop.svc.clusterset.local", RecordType::SRV).unwrap();
        assert!(ports.contains(&"0 50 5432 db-0.east.db.shop.svc.clusterset.local.".to_owned()), "{ports:?}");
    }

    #[test]
    fn unknown_services_are_nxdomain_after_sync() {
        let book = book();
        let ask = |name: &str| ask(&book, name, RecordType::A);
        assert_eq!(ask("no.shop.svc.clusterset.local"), Err(ResponseCode::ServFail));
        book.change(|zones| zones.mesh.is_complete = true);
        for name in
            ["no.shop.svc.clusterset.local", "web.shop.svc.west.mesh.local", "db-0.west.db.shop.svc.clusterset.local"]
        {
            assert_eq!(ask(name), Err(ResponseCode::NXDomain), "{name}");
        }
        assert_eq!((ask("shop.svc.clusterset.local"), ask("svc.east.mesh.local")), (Ok(vec![]), Ok(vec![])));
    }
}
