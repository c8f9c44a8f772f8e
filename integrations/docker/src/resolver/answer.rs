//! Answers one container's queries from this host's containers, from `meshd`, or through Docker.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use ipnet::IpNet;
use meshwork_api::model::Status;
use meshwork_sys::netns::NetNs;

use super::redirect::{DOCKER, FORWARDER};
use super::scope::{self, Candidate};
use super::transport::{ClientSocket, Transport};
use crate::driver::lock;
use crate::state::Store;

/// The domain of exported services.
const SERVICES_DOMAIN: &str = "clusterset.local";

/// The TTL of the mesh zone.
const TTL_S: u32 = 5;

/// Leaves time to ask Docker before a client's usual timeout of 5 s.
const MESH_TIMEOUT: Duration = Duration::from_secs(3);

/// Docker tries up to three servers for 4 s each.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(13);

/// Bounds [`Responder::remote_names`].
const MAX_REMOTE_NAMES: usize = 1024;

/// The size of an A record with a compressed name.
const MIN_RECORD_BYTES: usize = 16;

/// The DNS server of `meshd`.
pub(super) struct MeshDns {
    server: SocketAddr,
    domain: String,
    ranges: Vec<IpNet>,
}

impl MeshDns {
    pub(super) fn of(status: &Status) -> Option<Self> {
        let server = *status.dns.listen.iter().min_by_key(|server| (server.is_ipv6(), server.ip().is_loopback()))?;
        Some(Self { server, domain: status.dns.domain.clone(), ranges: status.ipam.range.clone() })
    }

    /// Asks from the host, so that names resolve whatever the container's egress policy, as Docker's do. `None` is a failure.
    async fn ask(&self, name: Name, kind: RecordType) -> Option<Message> {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        let query = query.add_query(Query::query(name, kind)).to_vec().ok()?;
        let source = if self.server.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        for transport in [Transport::Udp, Transport::Tcp] {
            let response =
                ClientSocket::bind(source, transport).ok()?.exchange(self.server, &query, MESH_TIMEOUT).await;
            let response = conclusive(&response.ok()?)?;
            if !response.metadata.truncation {
                return Some(response);
            }
        }
        None
    }

    /// Looks up a candidate's record, and gives the answers the name that the client asked for.
    async fn lookup(&self, record: &str, question: &Query) -> Lookup {
        let Ok(name) = Name::from_ascii(format!("{record}.{}.", self.domain)) else { return Lookup::Unknown };
        let Some(mut response) = self.ask(name.clone(), question.query_type).await else { return Lookup::Failed };
        if !response.answers.is_empty() {
            let own = response.answers.iter_mut().filter(|answer| answer.name == name);
            own.for_each(|answer| answer.name = question.name.clone());
            return Lookup::Found(response.answers);
        }
        let exists = response.metadata.response_code == ResponseCode::NoError;
        if !exists || question.query_type == RecordType::A || !is_answered_by_docker(question) {
            return Lookup::Unknown;
        }
        // The alias `mq.example.com` also makes `example.com` exist in the zone, but without an address.
        match self.ask(name, RecordType::A).await {
            Some(response) if response.answers.is_empty() => Lookup::Unknown,
            Some(_) => Lookup::Found(Vec::new()),
            None => Lookup::Failed,
        }
    }
}

enum Lookup {
    Found(Vec<Record>),
    Unknown,
    Failed,
}

pub(super) struct Responder {
    path: String,
    netns: Arc<NetNs>,
    store: Arc<Store>,
    mesh_dns: Arc<Mutex<Option<Arc<MeshDns>>>>,
    /// The names that `meshd` has resolved. While it is down, they fail instead of leading to an outside server.
    remote_names: Mutex<BTreeSet<String>>,
}

impl Responder {
    pub(super) fn new(path: &str, netns: NetNs, store: Arc<Store>, mesh_dns: Arc<Mutex<Option<Arc<MeshDns>>>>) -> Self {
        Self { path: path.to_owned(), netns: Arc::new(netns), store, mesh_dns, remote_names: Mutex::default() }
    }

    pub(super) async fn respond(&self, bytes: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let query = Message::from_vec(bytes).ok().filter(|query| query.metadata.message_type == MessageType::Query)?;
        let mesh = lock(&self.mesh_dns).clone();
        if let [question] = query.queries.as_slice()
            && (query.metadata.op_code, question.query_class) == (OpCode::Query, DNSClass::IN)
            && let Some(response) = self.resolve(mesh.as_deref(), question, query.metadata.id).await
        {
            return encode(&query, response, transport);
        }
        let forwarded = self.forward(FORWARDER.into(), DOCKER, bytes, transport).await.ok();
        // Docker does not forward from an internal network. meshd serves such a client its other zones, and nothing else.
        if self.store.read(|state| state.networks_in(&self.path).any(|(_, network)| network.internal))
            && forwarded.as_deref().and_then(conclusive).is_none()
            && let Some(mesh) = mesh
            && let Ok(response) = self.forward(Ipv4Addr::UNSPECIFIED.into(), mesh.server, bytes, transport).await
            && conclusive(&response).is_some()
        {
            return Some(response);
        }
        forwarded.or_else(|| encode(&query, failure(), transport))
    }

    /// `None` leaves the question to Docker.
    async fn resolve(&self, mesh: Option<&MeshDns>, question: &Query, rotation: u16) -> Option<Message> {
        let name = dotted(&question.name);
        if let Some(mesh) = mesh
            && question.query_type == RecordType::PTR
            && question.name.parse_arpa_name().is_ok_and(|net| mesh.ranges.iter().any(|range| range.contains(&net)))
        {
            return self.reverse(mesh, question).await;
        }
        let mut has_failed = false;
        for candidate in self.store.read(|state| scope::candidates(state, &self.path, &name)) {
            if let Some(mesh) = mesh.filter(|_| !candidate.is_local_only && !has_failed) {
                match mesh.lookup(&candidate.record, question).await {
                    Lookup::Found(answers) => {
                        self.remember(name);
                        return Some(success(answers));
                    }
                    Lookup::Failed => has_failed = true,
                    Lookup::Unknown => {}
                }
            }
            if !candidate.local.is_empty() {
                return is_answered_by_docker(question).then(|| local_answer(&candidate, question, rotation));
            }
        }
        let mesh = mesh?;
        if [&mesh.domain, SERVICES_DOMAIN].iter().any(|domain| below(&name, domain).is_some()) {
            return Some(mesh.ask(question.name.clone(), question.query_type).await.unwrap_or_else(failure));
        }
        (has_failed && lock(&self.remote_names).contains(&name)).then(failure)
    }

    fn remember(&self, name: String) {
        let mut names = lock(&self.remote_names);
        if names.insert(name) && names.len() > MAX_REMOTE_NAMES {
            names.pop_first();
        }
    }

    /// Names a container of a shared network as Docker does. `meshd` lists the container's own name first.
    async fn reverse(&self, mesh: &MeshDns, question: &Query) -> Option<Message> {
        let response = mesh.ask(question.name.clone(), RecordType::PTR).await?;
        let renamed = response.answers.first().and_then(|answer| {
            let RData::PTR(PTR(target)) = &answer.data else { return None };
            let target = dotted(target);
            let name = self.store.read(|state| scope::docker_name(state, &self.path, below(&target, &mesh.domain)?))?;
            let data = RData::PTR(PTR(Name::from_ascii(name + ".").ok()?));
            Some(success(vec![Record::from_rdata(question.name.clone(), TTL_S, data)]))
        });
        Some(renamed.unwrap_or(response))
    }

    /// Sends a query from the container's namespace.
    async fn forward(&self, from: IpAddr, to: SocketAddr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        let netns = Arc::clone(&self.netns);
        let entered = tokio::task::spawn_blocking(move || netns.run(|| ClientSocket::bind(from, transport))).await?;
        entered.map_err(io::Error::other)??.exchange(to, query, DOCKER_TIMEOUT).await
    }
}

/// Docker forwards all other types, even for a container's name.
fn is_answered_by_docker(question: &Query) -> bool {
    matches!(question.query_type, RecordType::A | RecordType::AAAA | RecordType::MX)
}

fn local_answer(candidate: &Candidate, question: &Query, rotation: u16) -> Message {
    let all =
        candidate.local.iter().map(|address| Record::from_rdata(question.name.clone(), TTL_S, RData::from(*address)));
    let mut answers = Vec::from_iter(all.filter(|record| record.record_type() == question.query_type));
    let first = usize::from(rotation) % answers.len().max(1);
    answers.rotate_left(first);
    success(answers)
}

fn dotted(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

fn below<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    name.strip_suffix(domain)?.strip_suffix('.')
}

/// Decodes a response that says whether the name exists.
fn conclusive(response: &[u8]) -> Option<Message> {
    let response = Message::from_vec(response).ok()?;
    matches!(response.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain).then_some(response)
}

fn success(answers: Vec<Record>) -> Message {
    let mut response = Message::response(0, OpCode::Query);
    response.answers = answers;
    response
}

fn failure() -> Message {
    Message::error_msg(0, OpCode::Query, ResponseCode::ServFail)
}

/// A truncated response keeps the answers that fit, because musl before 1.2.4 does not retry over TCP.
fn encode(query: &Message, mut response: Message, transport: Transport) -> Option<Vec<u8>> {
    let code = response.metadata.response_code;
    response.metadata = Metadata::response_from_request(&query.metadata);
    (response.metadata.response_code, response.metadata.recursion_available) = (code, true);
    response.queries.clone_from(&query.queries);
    response.edns = query.edns.as_ref().map(|_| Edns::new());
    let limit = usize::from(if transport == Transport::Udp { query.max_payload() } else { u16::MAX });
    loop {
        let bytes = response.to_vec().ok()?;
        if bytes.len() <= limit {
            return Some(bytes);
        }
        response.metadata.truncation = true;
        response.additionals.clear();
        response.answers.pop()?;
        response.answers.truncate(limit / MIN_RECORD_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_replicas_fill_a_datagram_and_all_arrive_over_tcp() {
        let (question, mut query) = (Query::query(Name::from_ascii("Web.").unwrap(), RecordType::A), Message::query());
        query.add_query(question.clone());
        let local = (0..100).map(|last| IpAddr::from([10, 32, 0, last])).collect();
        let candidate = Candidate { record: String::new(), local, is_local_only: true };
        for (transport, expected) in [(Transport::Udp, (true, 30)), (Transport::Tcp, (false, 100))] {
            let bytes = encode(&query, local_answer(&candidate, &question, 7), transport).unwrap();
            let response = Message::from_vec(&bytes).unwrap();
            assert_eq!((response.metadata.truncation, response.answers.len()), expected);
            assert_eq!(response.answers[0].data, RData::from(candidate.local[7]));
        }
    }
}
