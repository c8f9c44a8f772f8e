//! The cluster zone (Kubernetes DNS specification 1.1.0): Services, endpoints, ports and pod addresses.
//!
//! Unspecified cases, such as unnamed ports and endpoints without a host name, follow CoreDNS because applications rely on it.
//! The zone returns SERVFAIL until the initial lists complete.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::rdata::{CNAME, SRV};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};

use super::reply::{Apex, Reply, TTL, text};
use crate::name::{WireName, labels, name_of};

/// The implemented schema version (section 2.2).
const VERSION: &str = "1.1.0";

/// The sum of the SRV weights in an answer.
const WEIGHT: usize = 100;

/// The fields of a Service that DNS needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Service {
    /// The cluster IPs; empty if headless.
    pub(crate) addresses: Vec<IpAddr>,
    /// The target of an ExternalName Service.
    pub(crate) external: Option<WireName>,
    pub(crate) ports: Vec<Port>,
    /// Whether this is the cluster DNS Service.
    pub(crate) is_dns: bool,
}

/// A named port.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port {
    pub(crate) name: Box<str>,
    /// `tcp`, `udp` or `sctp`.
    pub(crate) protocol: &'static str,
    pub(crate) number: u16,
}

/// The ready endpoints and the ports of an EndpointSlice.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Slice {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) ports: Vec<Port>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    pub(crate) hostname: Option<Box<str>>,
}

/// `NAME.NAMESPACE` in wire format.
pub(crate) type ServiceKey = Box<[u8]>;

#[derive(Debug, Default)]
struct Known {
    service: Option<Service>,
    slices: BTreeMap<Box<str>, Slice>,
}

/// The zone.
#[derive(Debug)]
pub(crate) struct ClusterZone {
    domain: WireName,
    services: HashMap<ServiceKey, Known>,
    namespaces: HashSet<Box<[u8]>>,
    /// Reverse index from cluster IPs and named endpoints to Services.
    addresses: HashMap<IpAddr, BTreeSet<ServiceKey>>,
    /// Whether the initial lists are complete.
    pub(crate) is_complete: bool,
}

/// The key of a Service.
pub(crate) fn service_key(namespace: &str, name: &str) -> ServiceKey {
    WireName::of([name.as_bytes(), namespace.as_bytes()].into_iter()).relative().into()
}

/// Encodes one label in wire format.
pub(super) fn label_key(label: &[u8]) -> Box<[u8]> {
    WireName::of(std::iter::once(label)).relative().into()
}

impl ClusterZone {
    pub(super) fn new(domain: WireName) -> Self {
        let (services, namespaces, addresses) = (HashMap::new(), HashSet::new(), HashMap::new());
        Self { domain, services, namespaces, addresses, is_complete: false }
    }

    pub(crate) const fn domain(&self) -> &WireName {
        &self.domain
    }

    /// Adds or removes a namespace.
    pub(crate) fn put_namespace(&mut self, name: &str, exists: bool) {
        let name = label_key(name.as_bytes());
        if exists {
            self.namespaces.insert(name)
        } else {
            self.namespaces.remove(&name)
        };
    }

    /// Updates or removes a Service.
    pub(crate) fn put_service(&mut self, key: &ServiceKey, service: Option<Service>) {
        self.change(key, |known| known.service = service);
    }

    /// Updates or removes an EndpointSlice.
    pub(crate) fn put_slice(&mut self, key: &ServiceKey, name: &str, slice: Option<Slice>) {
        self.change(key, |known| match slice {
            Some(slice) => drop(known.slices.insert(name.into(), slice)),
            None => drop(known.slices.remove(name)),
        });
    }

    fn change(&mut self, key: &ServiceKey, change: impl FnOnce(&mut Known)) {
        let mut known = self.services.remove(key).unwrap_or_default();
        for address in known.named_addresses() {
            let services = self.addresses.entry(address).or_default();
            services.remove(key);
            if services.is_empty() {
                self.addresses.remove(&address);
            }
        }
        change(&mut known);
        for address in known.named_addresses() {
            self.addresses.entry(address).or_default().insert(key.clone());
        }
        if known.service.is_some() || !known.slices.is_empty() {
            self.services.insert(key.clone(), known);
        }
    }

    /// Whether this is the cluster DNS Service.
    pub(crate) fn is_dns(&self, key: &ServiceKey) -> bool {
        self.services.get(key).and_then(|known| known.service.as_ref()).is_some_and(|service| service.is_dns)
    }

    /// The cluster DNS Service's addresses, and whether it has ready endpoints.
    pub(crate) fn dns_service(&self) -> (BTreeSet<IpAddr>, bool) {
        let is_dns = |known: &&Known| known.service.as_ref().is_some_and(|service| service.is_dns);
        let dns: Vec<&Known> = self.services.values().filter(is_dns).collect();
        let addresses = dns.iter().filter_map(|known| known.service.as_ref()).flat_map(|service| &service.addresses);
        (addresses.copied().collect(), dns.iter().any(|known| known.endpoints().next().is_some()))
    }

    fn apex(&self, serial: u32) -> Apex {
        Apex { name: self.domain.to_name(), server: self.name_below(b"\x02ns\x03dns"), serial }
    }

    fn name_below(&self, relative: &[u8]) -> Name {
        name_of(&[relative, self.domain.as_bytes()].concat())
    }

    /// Resolves a name in the zone. `within` is the name relative to the domain.
    pub(super) fn find(&self, within: &[u8], name: &[u8], kind: RecordType, serial: u32) -> Reply {
        if !self.is_complete {
            return Reply::failure(ResponseCode::ServFail);
        }
        let (apex, owner) = (self.apex(serial), name_of(name));
        let record = |data: RData| Record::from_rdata(owner.clone(), TTL, data);
        let exists = |namespace: &[u8]| self.namespaces.contains(&label_key(namespace));
        let names: Vec<&[u8]> = labels(within).collect();
        let is = |exists: bool| if exists { apex.found(Vec::new()) } else { apex.nxdomain() };
        match *names {
            [] => apex.find(owner, kind),
            [b"dns-version"] => apex.found(match kind {
                RecordType::TXT => vec![record(text(VERSION))],
                _ => Vec::new(),
            }),
            [b"svc" | b"pod" | b"dns"] => is(true),
            [b"ns", b"dns"] => {
                let (addresses, _) = self.dns_service();
                apex.found(of_kind(addresses.iter().copied(), kind).map(record).collect())
            }
            [namespace, b"svc" | b"pod"] => is(exists(namespace)),
            [address, namespace, b"pod"] => match address_of(address).filter(|_| exists(namespace)) {
                Some(address) => apex.found(of_kind([address].into_iter(), kind).map(record).collect()),
                None => apex.nxdomain(),
            },
            [.., _, _, b"svc"] => self.find_service(&apex, within, &names, &owner, kind),
            _ => apex.nxdomain(),
        }
    }

    /// Resolves the name of a Service, endpoint or port.
    fn find_service(&self, apex: &Apex, within: &[u8], names: &[&[u8]], owner: &Name, kind: RecordType) -> Reply {
        let [before @ .., name, namespace, _] = names else { return apex.nxdomain() };
        let skipped: usize = before.iter().map(|label| label.len() + 1).sum();
        let Some(key) = within.get(skipped..skipped + name.len() + namespace.len() + 2) else { return apex.nxdomain() };
        let Some((known, service)) = self.services.get(key).and_then(|known| Some((known, known.service.as_ref()?)))
        else {
            return apex.nxdomain();
        };
        if let Some(external) = service.external.as_ref().filter(|_| before.is_empty()) {
            let alias = RData::CNAME(CNAME(external.to_name()));
            return apex.found(vec![Record::from_rdata(owner.clone(), TTL, alias)]);
        }
        let targets = match *before {
            [] => self.targets(key, known, service, None, |_| true),
            [hostname] => self.targets(key, known, service, Some(hostname), |_| true),
            [port, protocol] => self.targets(key, known, service, None, |exposed| {
                is_port(&[port, protocol], &exposed.name, exposed.protocol)
            }),
            _ => Vec::new(),
        };
        reply_of(apex, &targets, owner, kind, before.len() == 2)
    }

    /// The matching targets: the cluster IPs, or the endpoints if the Service is headless or `hostname` is set.
    fn targets(
        &self,
        key: &[u8],
        known: &Known,
        service: &Service,
        hostname: Option<&[u8]>,
        wanted: impl Fn(&Port) -> bool,
    ) -> Vec<Target> {
        let unnamed = [Port::default()];
        let below = |label: &[u8]| self.name_below(&[label, key, b"\x03svc"].concat());
        let mut targets = Vec::new();
        let mut add_targets = |address: IpAddr, host: &Name, ports: &[Port]| {
            let ports = if ports.is_empty() { &unnamed } else { ports };
            let ports = ports.iter().filter(|port| wanted(port));
            targets.extend(ports.map(|port| Target { address, host: host.clone(), port: port.number }));
        };
        if hostname.is_none() && !service.addresses.is_empty() {
            let host = below(&[]);
            service.addresses.iter().for_each(|address| add_targets(*address, &host, &service.ports));
            return targets;
        }
        for (endpoint, ports) in known.endpoints() {
            let label = endpoint.label();
            if hostname.is_none_or(|wanted| wanted == label.as_bytes()) {
                add_targets(endpoint.address, &below(&label_key(label.as_bytes())), ports);
            }
        }
        targets
    }

    /// The PTR targets of an address: its Service's name, or else its endpoint names.
    pub(super) fn names_of(&self, address: IpAddr) -> Vec<Name> {
        let services = self.addresses.get(&address).into_iter().flatten();
        let known: Vec<_> = services.filter_map(|key| Some((key, self.services.get(key)?))).collect();
        let is_own = |known: &Known| known.service.as_ref().is_some_and(|service| service.addresses.contains(&address));
        let below = |label: &[u8], key: &[u8]| self.name_below(&[label, key, b"\x03svc"].concat());
        if let Some((key, _)) = known.iter().find(|(_, known)| is_own(known)) {
            return vec![below(&[], key)];
        }
        let of_service = |(key, known): &(&ServiceKey, &Known)| {
            let hosts = known.named_endpoints().filter(|endpoint| endpoint.address == address).map(Endpoint::label);
            let hosts: BTreeSet<Cow<'_, str>> = hosts.collect();
            hosts.into_iter().map(|host| below(&label_key(host.as_bytes()), key)).collect::<Vec<_>>()
        };
        known.iter().flat_map(of_service).collect()
    }
}

/// A host, address and port that a name resolves to.
pub(super) struct Target {
    pub(super) address: IpAddr,
    pub(super) host: Name,
    pub(super) port: u16,
}

/// Builds the reply for a Service, endpoint or port name.
pub(super) fn reply_of(apex: &Apex, targets: &[Target], owner: &Name, kind: RecordType, is_port: bool) -> Reply {
    match kind {
        _ if targets.is_empty() => apex.nxdomain(),
        RecordType::SRV => srv(apex, targets, owner),
        // Port names have only SRV records.
        _ if is_port => apex.found(Vec::new()),
        _ => {
            let addresses: BTreeSet<IpAddr> = targets.iter().map(|target| target.address).collect();
            let record = |data| Record::from_rdata(owner.clone(), TTL, data);
            apex.found(of_kind(addresses.into_iter(), kind).map(record).collect())
        }
    }
}

/// Whether labels such as `_http` and `_tcp` match this port.
pub(super) fn is_port(labels: &[&[u8]; 2], name: &str, protocol: &str) -> bool {
    let [wanted, of] = labels.map(|label| label.strip_prefix(b"_"));
    wanted == Some(name.as_bytes()) && of == Some(protocol.as_bytes())
}

/// The label of an endpoint without a host name.
pub(super) fn label_of(address: IpAddr) -> String {
    address.to_string().replace(['.', ':'], "-")
}

/// Builds SRV records, with their targets' addresses in the additional section.
fn srv(apex: &Apex, targets: &[Target], owner: &Name) -> Reply {
    let wanted: BTreeSet<(&Name, u16)> = targets.iter().map(|target| (&target.host, target.port)).collect();
    let weight = (WEIGHT / wanted.len().max(1)).max(1) as u16;
    let record = |(host, port): (&Name, u16)| {
        Record::from_rdata(owner.clone(), TTL, RData::SRV(SRV::new(0, weight, port, host.clone())))
    };
    let hosts: BTreeSet<(&Name, IpAddr)> = targets.iter().map(|target| (&target.host, target.address)).collect();
    let mut reply = apex.found(wanted.into_iter().map(record).collect());
    reply.additionals =
        hosts.into_iter().map(|(host, address)| Record::from_rdata(host.clone(), TTL, address.into())).collect();
    reply
}

fn of_kind(addresses: impl Iterator<Item = IpAddr>, kind: RecordType) -> impl Iterator<Item = RData> {
    addresses.map(RData::from).filter(move |data| data.record_type() == kind)
}

/// Parses an address written with dashes instead of dots or colons.
fn address_of(label: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(label).ok()?;
    let v4 = text.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    v4.or_else(|_| text.replace('-', ":").parse().map(IpAddr::V6)).ok()
}

impl Known {
    fn endpoints(&self) -> impl Iterator<Item = (&Endpoint, &[Port])> {
        self.slices.values().flat_map(|slice| slice.endpoints.iter().map(|endpoint| (endpoint, &*slice.ports)))
    }

    /// The endpoints with a host name, or all endpoints of a headless Service.
    fn named_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        let is_headless = self.service.as_ref().is_some_and(|service| service.addresses.is_empty());
        self.endpoints()
            .map(|(endpoint, _)| endpoint)
            .filter(move |endpoint| is_headless || endpoint.hostname.is_some())
    }

    /// The addresses that have PTR records.
    fn named_addresses(&self) -> BTreeSet<IpAddr> {
        let own = self.service.iter().flat_map(|service| &service.addresses).copied();
        own.chain(self.named_endpoints().map(|endpoint| endpoint.address)).collect()
    }
}

impl Endpoint {
    /// Its host name, or else its address.
    fn label(&self) -> Cow<'_, str> {
        match &self.hostname {
            Some(hostname) => (&**hostname).into(),
            None => label_of(self.address).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn port(name: &str, number: u16) -> Port {
        Port { name: name.into(), protocol: "tcp", number }
    }

    fn endpoint(text: &str, hostname: Option<&str>) -> Endpoint {
        Endpoint { address: address(text), hostname: hostname.map(Into::into) }
    }

    fn zone() -> ClusterZone {
        let mut zone = ClusterZone::new(WireName::parse("cluster.local").unwrap());
        zone.is_complete = true;
        zone.put_namespace("shop", true);
        let web = Service {
            addresses: vec![address("10.96.0.9"), address("fd00:96::9")],
            ports: vec![port("https", 443), port("http", 80)],
            ..Service::default()
        };
        zone.put_service(&service_key("shop", "web"), Some(web));
        let db = service_key("shop", "db");
        zone.put_service(&db, Some(Service { ports: vec![port("sql", 5432)], ..Service::default() }));
        let endpoints = vec![endpoint("10.32.0.5", Some("db-0")), endpoint("10.32.0.6", None)];
        zone.put_slice(&db, "db-x", Some(Slice { endpoints, ports: vec![port("sql", 5432)] }));
        let external = WireName::parse("db.example.com").ok();
        zone.put_service(&service_key("shop", "out"), Some(Service { external, ..Service::default() }));
        zone
    }

    fn ask(zone: &ClusterZone, name: &str, kind: RecordType) -> Result<Vec<String>, ResponseCode> {
        let name = WireName::parse(&format!("{name}.cluster.local")).unwrap();
        let within = crate::name::strip_zone(name.as_bytes(), zone.domain.as_bytes()).unwrap();
        let reply = zone.find(within, name.as_bytes(), kind, 1);
        let data = reply.answers.iter().map(|record| record.data.to_string());
        if reply.code == ResponseCode::NoError { Ok(data.collect()) } else { Err(reply.code) }
    }

    const NONE: Result<Vec<String>, ResponseCode> = Err(ResponseCode::NXDomain);

    #[test]
    fn services_have_addresses_of_both_families_and_ports() {
        let zone = zone();
        let ask = |name, kind| ask(&zone, name, kind);
        assert_eq!(ask("web.shop.svc", RecordType::A), Ok(vec!["10.96.0.9".into()]));
        assert_eq!(ask("web.shop.svc", RecordType::AAAA), Ok(vec!["fd00:96::9".into()]));
        assert_eq!(ask("web.shop.svc", RecordType::MX), Ok(vec![]));
        assert_eq!(
            ask("_https._tcp.web.shop.svc", RecordType::SRV),
            Ok(vec!["0 100 443 web.shop.svc.cluster.local.".into()])
        );
        assert_eq!(
            (ask("_https._udp.web.shop.svc", RecordType::SRV), ask("nobody.shop.svc", RecordType::A)),
            (NONE, NONE)
        );
        assert_eq!(ask("out.shop.svc", RecordType::A), Ok(vec!["db.example.com.".into()]));
        assert_eq!((ask("shop.svc", RecordType::A), ask("other.svc", RecordType::A)), (Ok(vec![]), NONE));
        assert_eq!(zone.names_of(address("fd00:96::9")), ["web.shop.svc.cluster.local.".parse().unwrap()]);
    }

    #[test]
    fn a_headless_service_resolves_to_its_endpoints() {
        let mut zone = zone();
        assert_eq!(ask(&zone, "db.shop.svc", RecordType::A), Ok(vec!["10.32.0.5".into(), "10.32.0.6".into()]));
        assert_eq!(ask(&zone, "db-0.db.shop.svc", RecordType::A), Ok(vec!["10.32.0.5".into()]));
        assert_eq!(ask(&zone, "10-32-0-6.db.shop.svc", RecordType::A), Ok(vec!["10.32.0.6".into()]));
        let hosts = ["0 50 5432 10-32-0-6.db.shop.svc.cluster.local.", "0 50 5432 db-0.db.shop.svc.cluster.local."];
        assert_eq!(ask(&zone, "_sql._tcp.db.shop.svc", RecordType::SRV), Ok(hosts.map(String::from).to_vec()));
        assert_eq!(zone.names_of(address("10.32.0.5")), ["db-0.db.shop.svc.cluster.local.".parse().unwrap()]);
        assert_eq!(zone.names_of(address("10.32.0.6")), ["10-32-0-6.db.shop.svc.cluster.local.".parse().unwrap()]);
        zone.put_slice(&service_key("shop", "db"), "db-x", None);
        assert_eq!(ask(&zone, "db.shop.svc", RecordType::A), NONE, "no endpoint is ready");
        assert!(zone.names_of(address("10.32.0.5")).is_empty());
    }

    #[test]
    fn pods_are_named_by_their_address_in_namespaces_that_exist() {
        let zone = zone();
        assert_eq!(ask(&zone, "10-32-0-5.shop.pod", RecordType::A), Ok(vec!["10.32.0.5".into()]));
        assert_eq!(ask(&zone, "fd00--5.shop.pod", RecordType::AAAA), Ok(vec!["fd00::5".into()]));
        assert_eq!(
            (ask(&zone, "10-32-0-5.other.pod", RecordType::A), ask(&zone, "x.shop.pod", RecordType::A)),
            (NONE, NONE)
        );
        assert_eq!(ask(&zone, "dns-version", RecordType::TXT), Ok(vec!["1.1.0".into()]));
    }

    #[test]
    fn nxdomain_waits_for_the_initial_sync() {
        let zone = ClusterZone::new(WireName::parse("cluster.local").unwrap());
        assert_eq!(ask(&zone, "web.shop.svc", RecordType::A), Err(ResponseCode::ServFail));
    }
}
