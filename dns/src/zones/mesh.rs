//! The mesh zone: static records, pods and nodes.
//!
//! Records are replaced per member. A record tied to a pod is valid while that pod exists. Records of unreachable members are
//! returned last, and the caller withdraws those of dead members.
//!
//! | name | resolves to |
//! |---|---|
//! | `NAME` | a static record from `meshctl dns add` |
//! | `POD.NAMESPACE` | a named pod |
//! | `POD` | a pod in `default` or without a namespace |
//! | `INTERFACE.POD.NAMESPACE` | an additional interface of a pod that has a namespace and an `eth0` |
//! | `NODE.node` | a node |
//! | `nearest.NAME` | the records of `NAME`, nearest node first |

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::rdata::{CNAME, SRV};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};
use meshwork_wire::PeerId;
use meshwork_wire::record::{NameData, NameOwner, NameRecord, PodKey, PodRecord};

use super::reply::{Apex, Reply, TTL, text};
pub use crate::compat::mesh::*;
use crate::name::{WireName, labels, name_of};

/// The prefix that sorts addresses by round-trip time.
const NEAREST: &[u8] = b"\x07nearest";

/// The subdomain for node names.
const NODES: &str = "node";

/// The label of the zone's name server, which is this node.
const SERVER: &[u8] = b"\x02ns";

/// Pods in this namespace also resolve by their bare name.
const DEFAULT_NAMESPACE: &str = "default";

/// A pod's name leads only to this interface if it has one, because the others may be in isolated pools.
const DEFAULT_INTERFACE: &str = "eth0";

/// The data that one member contributes to the zone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberRecords {
    /// Name of the node.
    pub nickname: String,
    /// Addresses of the node.
    pub addresses: Vec<IpAddr>,
    /// Its pods.
    pub pods: Vec<(PodKey, PodRecord)>,
    /// Its static records.
    pub names: Vec<(String, Vec<NameRecord>)>,
}

/// A member's reachability.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// Reachable with this round-trip time; zero for the local node.
    Answers(Duration),
    /// Currently unreachable.
    Silent,
}

impl Reach {
    /// Rounds a round-trip time up to a power of two, so that jitter does not reorder answers. An unknown time sorts last.
    #[must_use]
    pub fn by_magnitude(time: Option<Duration>) -> Self {
        let time = time.map_or(u64::MAX, |time| time.as_micros() as u64);
        Self::Answers(Duration::from_micros(time.checked_next_power_of_two().unwrap_or(u64::MAX)))
    }
}

/// A record, formatted for display.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedRecord {
    /// The fully qualified name.
    pub name: String,
    /// `A`, `AAAA`, `CNAME`, `SRV` or `TXT`.
    pub kind: &'static str,
    /// The record data.
    pub data: String,
    /// The member that published it.
    pub origin: PeerId,
    /// Whether it is a static record.
    pub is_given: bool,
}

#[derive(Debug, Clone, PartialEq)]
struct Entry {
    origin: PeerId,
    record: NameRecord,
    is_given: bool,
    /// Whether it comes from a cluster with a secret of its own.
    is_restricted: bool,
}

/// A name relative to the domain, in wire format.
type Relative = Box<[u8]>;

/// The zone.
#[derive(Debug)]
pub struct MeshZone {
    domain: WireName,
    /// This node's listen addresses.
    servers: Vec<IpAddr>,
    entries: HashMap<Relative, Vec<Entry>>,
    /// The number of entries below each name, so that empty non-terminals exist.
    parents: HashMap<Relative, usize>,
    addresses: HashMap<IpAddr, BTreeSet<Relative>>,
    of_member: BTreeMap<PeerId, BTreeSet<Relative>>,
    holders: BTreeMap<PeerId, Holder>,
    reach: BTreeMap<PeerId, Reach>,
    /// Whether the initial sync is complete. Until then, unknown names return SERVFAIL instead of NXDOMAIN.
    pub is_complete: bool,
}

/// A member's pods and addresses, which can own records.
#[derive(Debug)]
struct Holder {
    pods: BTreeSet<PodKey>,
    addresses: Vec<IpAddr>,
}

impl MeshZone {
    pub(super) fn new(domain: WireName, servers: Vec<IpAddr>) -> Self {
        let (entries, parents, addresses) = (HashMap::new(), HashMap::new(), HashMap::new());
        let (of_member, holders, reach) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { domain, servers, entries, parents, addresses, of_member, holders, reach, is_complete: false }
    }

    /// The zone's domain.
    #[must_use]
    pub const fn domain(&self) -> &WireName {
        &self.domain
    }

    /// Replaces or withdraws a member's records.
    pub fn put(&mut self, member: PeerId, contribution: Option<MemberRecords>) {
        self.replace(member, contribution, false);
    }

    /// Like [`Self::put`], for a member whose records count only for names that no unrestricted member uses.
    pub fn put_restricted(&mut self, member: PeerId, contribution: Option<MemberRecords>) {
        self.replace(member, contribution, true);
    }

    fn replace(&mut self, member: PeerId, contribution: Option<MemberRecords>, is_restricted: bool) {
        for name in self.of_member.remove(&member).unwrap_or_default() {
            self.remove(member, &name);
        }
        self.holders.remove(&member);
        let Some(contribution) = contribution else { return };
        for (name, record, is_given) in records(&contribution) {
            let is_reserved = name.relative() == SERVER || name.relative().starts_with(NEAREST);
            if !(is_restricted && is_reserved) {
                self.add(name.relative(), Entry { origin: member, record, is_given, is_restricted });
            }
        }
        let pods = contribution.pods.into_iter().map(|(key, _)| key).collect();
        self.holders.insert(member, Holder { pods, addresses: contribution.addresses });
    }

    /// Replaces the reachability of all members.
    pub fn set_reach(&mut self, reach: BTreeMap<PeerId, Reach>) {
        self.reach = reach;
    }

    fn add(&mut self, name: &[u8], entry: Entry) {
        self.of_member.entry(entry.origin).or_default().insert(name.into());
        above(name).for_each(|parent| *self.parents.entry(parent.into()).or_default() += 1);
        if let NameData::Address(address) = entry.record.data {
            self.addresses.entry(address).or_default().insert(name.into());
        }
        self.entries.entry(name.into()).or_default().push(entry);
    }

    fn remove(&mut self, member: PeerId, name: &[u8]) {
        let entries = self.entries.remove(name).unwrap_or_default();
        let (gone, stay): (Vec<Entry>, Vec<Entry>) = entries.into_iter().partition(|entry| entry.origin == member);
        for parent in above(name) {
            let below = self.parents.remove(parent).unwrap_or(0).saturating_sub(gone.len());
            if below > 0 {
                self.parents.insert(parent.into(), below);
            }
        }
        let named = |address: IpAddr| stay.iter().any(|entry| entry.record.data == NameData::Address(address));
        for address in gone.iter().filter_map(Entry::address).filter(|address| !named(*address)) {
            if let Some(names) = self.addresses.get_mut(&address) {
                names.remove(name);
                if names.is_empty() {
                    self.addresses.remove(&address);
                }
            }
        }
        if !stay.is_empty() {
            self.entries.insert(name.into(), stay);
        }
    }

    /// The entries whose owner still holds the address. Static records hide all others, so that a pod cannot hijack their name.
    /// The records of restricted members come last.
    fn valid_entries(&self, name: &[u8]) -> impl Iterator<Item = &Entry> {
        let valid_entries = || self.entries.get(name).into_iter().flatten().filter(|entry| self.is_valid(entry));
        let rank = |entry: &Entry| (!entry.is_restricted, entry.is_given);
        let highest = valid_entries().map(rank).max();
        valid_entries().filter(move |entry| Some(rank(entry)) == highest)
    }

    fn is_valid(&self, entry: &Entry) -> bool {
        match &entry.record.owner {
            None => true,
            Some(NameOwner::Pod(node, pod)) => self.holders.get(node).is_some_and(|node| node.pods.contains(pod)),
            Some(NameOwner::Node(node)) => {
                let address = entry.address();
                self.holders.get(node).is_some_and(|node| node.addresses.iter().any(|own| Some(*own) == address))
            }
        }
    }

    /// The entries that answer a query, with those of unreachable members last.
    fn ordered(&self, name: &[u8], kind: RecordType, is_nearest: bool) -> Vec<&Entry> {
        let mut entries: Vec<&Entry> = self.valid_entries(name).collect();
        // A CNAME cannot coexist with other records, even from different members.
        let is_alias = !entries.is_empty() && entries.iter().all(|entry| entry.kind() == RecordType::CNAME);
        entries.retain(|entry| entry.kind() == kind || is_alias);
        entries.sort_by_key(|entry| match self.reach_of(entry) {
            Reach::Answers(_) if !is_nearest => Reach::Answers(Duration::ZERO),
            reach => reach,
        });
        let mut ordered = Vec::<&Entry>::with_capacity(entries.len());
        let mut known = HashSet::new();
        ordered.extend(entries.into_iter().filter(|entry| known.insert(&entry.record.data)));
        ordered.truncate(if is_alias { 1 } else { ordered.len() });
        ordered
    }

    /// Strips the `nearest` prefix, and returns whether it was present.
    fn wanted<'a>(&self, within: &'a [u8]) -> (&'a [u8], bool) {
        match within.strip_prefix(NEAREST).filter(|rest| !rest.is_empty() && !self.entries.contains_key(within)) {
            Some(rest) => (rest, true),
            None => (within, false),
        }
    }

    fn reach_of(&self, entry: &Entry) -> Reach {
        self.reach.get(&entry.origin_of_data()).copied().unwrap_or(Reach::Silent)
    }

    /// The number of trailing addresses excluded from rotation: those of unreachable members, or all for `nearest`.
    pub(super) fn pinned(&self, within: &[u8], kind: RecordType) -> usize {
        let (name, is_nearest) = self.wanted(within);
        let ordered = self.ordered(name, kind, is_nearest);
        ordered.iter().filter(|entry| is_nearest || self.reach_of(entry) == Reach::Silent).count()
    }

    pub(super) fn apex(&self, serial: u32) -> Apex {
        Apex { name: self.domain.to_name(), server: self.name_below(SERVER), serial }
    }

    fn name_below(&self, relative: &[u8]) -> Name {
        name_of(&[relative, self.domain.as_bytes()].concat())
    }

    /// Resolves a name in the zone. `within` is the name relative to the domain.
    pub(super) fn find(&self, within: &[u8], name: &[u8], kind: RecordType, serial: u32) -> Reply {
        let apex = self.apex(serial);
        let owner = name_of(name);
        if within.is_empty() {
            return apex.find(owner, kind);
        }
        let (wanted, is_nearest) = self.wanted(within);
        let mut valid_entries = self.valid_entries(wanted).peekable();
        if wanted == SERVER && valid_entries.peek().is_none_or(|entry| !entry.is_given) {
            let addresses = self.servers.iter().map(|server| Record::from_rdata(owner.clone(), TTL, (*server).into()));
            return apex.found(addresses.filter(|record| record.record_type() == kind).collect());
        }
        if valid_entries.peek().is_none() && !self.parents.contains_key(wanted) {
            return if self.is_complete { apex.nxdomain() } else { Reply::failure(ResponseCode::ServFail) };
        }
        let entries = self.ordered(wanted, kind, is_nearest);
        // An RRset has a single TTL (RFC 2181, 5.2).
        let ttl = entries.iter().map(|entry| entry.record.ttl_s).min().unwrap_or(TTL);
        let mut reply = apex.found(entries.iter().map(|entry| entry.to_record(owner.clone(), ttl)).collect());
        reply.additionals = entries.iter().flat_map(|entry| self.addresses_of_target(entry)).collect();
        reply
    }

    /// The address records of an SRV target inside this zone.
    fn addresses_of_target(&self, entry: &Entry) -> Vec<Record> {
        let NameData::Service { target, .. } = &entry.record.data else { return Vec::new() };
        let Ok(target) = WireName::parse(target) else { return Vec::new() };
        let within = crate::name::strip_zone(target.as_bytes(), self.domain.as_bytes()).unwrap_or_default();
        let entries = self.valid_entries(within).filter(|entry| entry.address().is_some());
        entries.map(|entry| entry.to_record(target.to_name(), TTL)).collect()
    }

    /// The PTR targets of an address. The pod's or node's own name precedes its other names, because clients use the first.
    pub(super) fn names_of(&self, address: IpAddr) -> Vec<Name> {
        let is_its = |entry: &Entry| entry.address() == Some(address);
        let names = self.addresses.get(&address).into_iter().flatten();
        let mut names = Vec::from_iter(names.filter(|name| self.valid_entries(name).any(is_its)));
        let is_own = |entry: &Entry| !entry.is_given && is_its(entry);
        names.sort_by_key(|name| !self.entries.get(*name).into_iter().flatten().any(is_own));
        names.into_iter().map(|name| self.name_below(name)).collect()
    }

    /// All records, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<ListedRecord> {
        let listed = |name: &Relative, entry: &Entry| ListedRecord {
            name: self.name_below(name).to_ascii().trim_end_matches('.').to_owned(),
            kind: entry.record.data.record_type(),
            data: entry.record.data.to_string(),
            origin: entry.origin,
            is_given: entry.is_given,
        };
        let entries =
            self.entries.keys().flat_map(|name| self.valid_entries(name).map(move |entry| listed(name, entry)));
        let mut entries: Vec<_> = entries.collect();
        entries.sort();
        entries
    }
}

impl Entry {
    const fn address(&self) -> Option<IpAddr> {
        match self.record.data {
            NameData::Address(address) => Some(address),
            _ => None,
        }
    }

    /// The member that hosts the record's owner, or else its publisher.
    fn origin_of_data(&self) -> PeerId {
        match &self.record.owner {
            None => self.origin,
            Some(NameOwner::Pod(node, _) | NameOwner::Node(node)) => *node,
        }
    }

    const fn kind(&self) -> RecordType {
        match self.record.data {
            NameData::Address(IpAddr::V4(_)) => RecordType::A,
            NameData::Address(IpAddr::V6(_)) => RecordType::AAAA,
            NameData::Alias(_) => RecordType::CNAME,
            NameData::Service { .. } => RecordType::SRV,
            NameData::Text(_) => RecordType::TXT,
        }
    }

    fn to_record(&self, owner: Name, ttl: u32) -> Record {
        let name = |text: &str| WireName::parse(text).map(|name| name.to_name()).unwrap_or_default();
        let data = match &self.record.data {
            NameData::Address(address) => (*address).into(),
            NameData::Alias(target) => RData::CNAME(CNAME(name(target))),
            NameData::Service { priority, weight, port, target } => {
                RData::SRV(SRV::new(*priority, *weight, *port, name(target)))
            }
            NameData::Text(words) => text(words),
        };
        Record::from_rdata(owner, ttl, data)
    }
}

/// The ancestors of a name within the zone.
fn above(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = labels(name).scan(0, |end, label| {
        *end += label.len() + 1;
        Some(*end)
    });
    ends.filter_map(|end| name.get(end..)).filter(|parent| !parent.is_empty())
}

/// A member's records. Invalid DNS names are skipped.
fn records(contribution: &MemberRecords) -> impl Iterator<Item = (WireName, NameRecord, bool)> {
    let addressed = |name: String, addresses: &[IpAddr]| {
        let name = WireName::parse(&name).ok();
        let data = addresses.iter().map(|address| NameData::Address(*address)).collect::<Vec<_>>();
        name.into_iter().flat_map(move |name| {
            let record = |data| (name.clone(), NameRecord { data, ttl_s: TTL, owner: None }, false);
            data.clone().into_iter().map(record).collect::<Vec<_>>()
        })
    };
    let node = addressed(format!("{}.{NODES}", contribution.nickname), &contribution.addresses);
    let defaults = contribution.pods.iter().filter(|(key, _)| key.interface == DEFAULT_INTERFACE);
    let with_default: BTreeSet<&str> = defaults.map(|(key, _)| key.sandbox.as_str()).collect();
    let pods = contribution.pods.iter().filter(|(_, pod)| !pod.name.is_empty()).flat_map(move |(key, pod)| {
        let namespace = if pod.namespace.is_empty() { DEFAULT_NAMESPACE } else { &pod.namespace };
        // This subdomain is reserved for nodes.
        if namespace == NODES {
            return Vec::new();
        }
        if key.interface != DEFAULT_INTERFACE
            && !pod.namespace.is_empty()
            && with_default.contains(key.sandbox.as_str())
        {
            return addressed(format!("{}.{}.{namespace}", key.interface, pod.name), &pod.addresses).collect();
        }
        let short = (namespace == DEFAULT_NAMESPACE).then(|| pod.name.clone());
        let names = short.into_iter().chain([format!("{}.{namespace}", pod.name)]);
        names.flat_map(|name| addressed(name, &pod.addresses)).collect::<Vec<_>>()
    });
    let given = contribution.names.iter().flat_map(|(name, records)| {
        let name = WireName::parse(name).ok();
        name.into_iter().flat_map(|name| records.iter().map(move |record| (name.clone(), record.clone(), true)))
    });
    node.chain(pods).chain(given)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const HERE: PeerId = PeerId([1; 16]);
    const THERE: PeerId = PeerId([2; 16]);

    fn key(sandbox: &str) -> PodKey {
        PodKey { sandbox: sandbox.to_owned(), interface: "eth0".to_owned() }
    }

    fn address(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 32, 0, last).into()
    }

    fn pod(name: &str, namespace: &str, last: u8) -> (PodKey, PodRecord) {
        let (name, namespace) = (name.to_owned(), namespace.to_owned());
        let pod = PodRecord { namespace, name, labels: BTreeMap::new(), addresses: vec![address(last)] };
        (key(&last.to_string()), pod)
    }

    fn given(name: &str, data: NameData, owner: Option<NameOwner>) -> (String, Vec<NameRecord>) {
        (name.to_owned(), vec![NameRecord { data, ttl_s: 5, owner }])
    }

    fn zone() -> MeshZone {
        let mut zone = MeshZone::new(WireName::parse("mesh.local").unwrap(), vec![address(53)]);
        zone.is_complete = true;
        zone.set_reach(
            [(HERE, Reach::Answers(Duration::ZERO)), (THERE, Reach::Answers(Duration::from_millis(3)))].into(),
        );
        zone
    }

    fn ask(zone: &MeshZone, name: &str, kind: RecordType) -> Result<Vec<String>, ResponseCode> {
        let name = WireName::parse(name).unwrap();
        let within = crate::name::strip_zone(name.as_bytes(), zone.domain.as_bytes()).unwrap();
        let reply = zone.find(within, name.as_bytes(), kind, 1);
        let data = reply.answers.iter().map(|record| record.data.to_string());
        if reply.code == ResponseCode::NoError { Ok(data.collect()) } else { Err(reply.code) }
    }

    const A: RecordType = RecordType::A;
    const NONE: Result<Vec<String>, ResponseCode> = Err(ResponseCode::NXDomain);

    #[test]
    fn pod_and_node_names_resolve_while_they_are_published() {
        let mut zone = zone();
        let pods = vec![pod("web", "", 2), pod("db", "shop", 3)];
        let contribution = MemberRecords { nickname: "h1".into(), addresses: vec![address(1)], pods, names: vec![] };
        zone.put(HERE, Some(contribution.clone()));
        for (name, last) in [("web", 2), ("web.default", 2), ("db.shop", 3), ("h1.node", 1), ("ns", 53)] {
            assert_eq!(ask(&zone, &format!("{name}.mesh.local"), A), Ok(vec![address(last).to_string()]), "{name}");
        }
        assert_eq!(ask(&zone, "db.mesh.local", A), NONE, "a namespace takes no name of all");
        assert_eq!(ask(&zone, "web.mesh.local", RecordType::AAAA), Ok(vec![]));
        assert_eq!(ask(&zone, "shop.mesh.local", A), Ok(vec![]), "there is something below it");
        assert_eq!(zone.names_of(address(3)), ["db.shop.mesh.local.".parse().unwrap()]);
        zone.put(HERE, Some(MemberRecords { pods: vec![pod("web", "", 2)], ..contribution }));
        assert_eq!((ask(&zone, "shop.mesh.local", A), zone.names_of(address(3))), (NONE, vec![]));
        zone.put(HERE, None);
        assert!(zone.entries.is_empty() && zone.parents.is_empty() && zone.addresses.is_empty());
    }

    #[test]
    fn a_static_record_is_removed_with_its_pod_on_any_node() {
        let mut zone = zone();
        let names = vec![given("db", NameData::Address(address(3)), Some(NameOwner::Pod(THERE, key("3"))))];
        zone.put(HERE, Some(MemberRecords { names, ..MemberRecords::default() }));
        assert_eq!(ask(&zone, "db.mesh.local", A), NONE);
        zone.put(THERE, Some(MemberRecords { pods: vec![pod("", "", 3)], ..MemberRecords::default() }));
        assert_eq!(ask(&zone, "db.mesh.local", A), Ok(vec![address(3).to_string()]));
        zone.put(THERE, Some(MemberRecords::default()));
        assert_eq!((ask(&zone, "db.mesh.local", A), zone.list().len()), (NONE, 0));
    }

    #[test]
    fn unreachable_nodes_sort_last_and_the_nearest_first_on_request() {
        let mut zone = zone();
        let third = PeerId([3; 16]);
        for (member, last) in [(third, 3), (THERE, 2), (HERE, 1)] {
            let names = vec![given("web", NameData::Address(address(last)), None)];
            zone.put(member, Some(MemberRecords { names, ..MemberRecords::default() }));
        }
        let order = |zone: &MeshZone, name| {
            let ordered = ask(zone, name, A).unwrap();
            ordered.iter().map(|address| address.rsplit('.').next().unwrap().to_owned()).collect::<String>()
        };
        assert_eq!((order(&zone, "web.mesh.local"), zone.pinned(b"\x03web", A)), ("213".to_owned(), 1));
        assert_eq!(
            (order(&zone, "nearest.web.mesh.local"), zone.pinned(b"\x07nearest\x03web", A)),
            ("123".to_owned(), 3)
        );
    }

    #[test]
    fn pods_cannot_shadow_static_or_node_names() {
        let mut zone = zone();
        let names = vec![given("www", NameData::Address(address(9)), None)];
        zone.put(HERE, Some(MemberRecords { names, ..MemberRecords::default() }));
        let pods = vec![pod("www", "", 2), pod("h1", "node", 3)];
        let (nickname, addresses) = ("h1".to_owned(), vec![address(1)]);
        zone.put(THERE, Some(MemberRecords { nickname, addresses, pods, names: vec![] }));
        for (name, last) in [("www", 9), ("www.default", 2), ("h1.node", 1)] {
            assert_eq!(ask(&zone, &format!("{name}.mesh.local"), A), Ok(vec![address(last).to_string()]), "{name}");
        }
    }

    #[test]
    fn a_node_record_is_removed_when_its_address_changes() {
        let mut zone = zone();
        let names = vec![given("gw", NameData::Address(address(1)), Some(NameOwner::Node(THERE)))];
        zone.put(HERE, Some(MemberRecords { names, ..MemberRecords::default() }));
        zone.put(THERE, Some(MemberRecords { addresses: vec![address(1)], ..MemberRecords::default() }));
        assert_eq!(ask(&zone, "gw.mesh.local", A), Ok(vec![address(1).to_string()]));
        zone.put(THERE, Some(MemberRecords { addresses: vec![address(2)], ..MemberRecords::default() }));
        assert_eq!(ask(&zone, "gw.mesh.local", A), NONE);
        zone.is_complete = false;
        assert_eq!(ask(&zone, "gw.mesh.local", A), Err(ResponseCode::ServFail), "an unsynced peer may have it");
    }

    #[test]
    fn duplicate_records_merge_with_the_lowest_ttl() {
        let mut zone = zone();
        for (member, ttl_s) in [(HERE, 60), (THERE, 5)] {
            let record = |last| NameRecord { data: NameData::Address(address(last)), ttl_s, owner: None };
            let names = vec![("web".to_owned(), vec![record(1), record(if member == HERE { 2 } else { 3 })])];
            zone.put(member, Some(MemberRecords { names, ..MemberRecords::default() }));
        }
        let reply = zone.find(b"\x03web", b"\x03web\0", A, 1);
        assert_eq!((reply.answers.len(), reply.answers.iter().all(|record| record.ttl == 5)), (3, true));
    }

    #[test]
    fn static_cname_srv_and_txt_records_resolve() {
        let mut zone = zone();
        let service = NameData::Service { priority: 1, weight: 2, port: 443, target: "web.mesh.local".into() };
        let names = vec![
            given("www", NameData::Alias("web.mesh.local".into()), None),
            given("web", NameData::Address(address(1)), None),
            given("_https._tcp", service, None),
            given("note", NameData::Text("x".repeat(300)), None),
        ];
        zone.put(HERE, Some(MemberRecords { names, ..MemberRecords::default() }));
        assert_eq!(ask(&zone, "www.mesh.local", A), Ok(vec!["web.mesh.local.".to_owned()]));
        assert_eq!(
            ask(&zone, "_https._tcp.mesh.local", RecordType::SRV),
            Ok(vec!["1 2 443 web.mesh.local.".to_owned()])
        );
        let reply = zone.find(b"\x06_https\x04_tcp", b"\0", RecordType::SRV, 1);
        assert_eq!(reply.additionals.len(), 1);
        assert_eq!(ask(&zone, "note.mesh.local", RecordType::TXT).unwrap()[0].len(), 300);
        assert_eq!(ask(&zone, "mesh.local", RecordType::NS), Ok(vec!["ns.mesh.local.".to_owned()]));
    }
}
