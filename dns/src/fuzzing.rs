//! Entry points for fuzzing the DNS server with untrusted input.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use hickory_server::proto::op::Message;
use hickory_server::proto::rr::RecordType;
use meshwork_wire::PeerId;
use meshwork_wire::record::{NameData, NameRecord};

use crate::answer::Answer;
use crate::handler::Handler;
use crate::name::WireName;
use crate::question::Question;
use crate::responder::{ClientTransport, Outcome, Responder};
use crate::upstream::Forwarder;
use crate::upstream::message::{Dnssec, query, reply, response_to};
use crate::zones::ZoneStore;
use crate::zones::mesh::MemberRecords;

/// A server with one record, `web.mesh.local`, and no upstreams.
static RESPONDER: LazyLock<Arc<Responder>> = LazyLock::new(|| {
    let domain = WireName::parse("mesh.local").expect("a name");
    let book = Arc::new(ZoneStore::new(domain, None, Vec::new(), Vec::new()));
    let web = NameRecord { data: NameData::Address(Ipv4Addr::LOCALHOST.into()), ttl_s: 5, owner: None };
    let names = vec![("web".to_owned(), vec![web])];
    book.change(|zones| zones.mesh.put(PeerId([1; 16]), Some(MemberRecords { names, ..MemberRecords::default() })));
    let forwarder = Arc::new(Forwarder::new(Vec::new(), "/nowhere".into()));
    Arc::new(Responder::new(Handler { book, forwarder }))
});

/// A fixed time. Ageing entries would trigger a prefetch, which needs a runtime.
static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Handles a client message, and asserts that the response matches it and fits in a datagram.
pub fn ask(message: &[u8]) {
    let mut out = Vec::new();
    let outcome = RESPONDER.answer(message, Ipv4Addr::LOCALHOST.into(), ClientTransport::Datagram, *NOW, &mut out);
    if !matches!(outcome, Outcome::Written) {
        return assert!(out.is_empty(), "no output without an immediate response");
    }
    assert!(out.len() <= 1232 && out.get(..2) == message.get(..2), "an answer to this question");
    let decoded = Message::from_vec(&out).expect("an answer that hickory reads");
    if let Ok(question) = Question::read(message) {
        assert_eq!(decoded.queries.len(), 1);
        let asked = Message::from_vec(&question.key.to_message()).expect("a question that hickory reads");
        assert_eq!(decoded.queries[0].name().to_lowercase(), asked.queries[0].name().clone());
        let types = decoded.queries.iter().chain(&asked.queries).map(|query| query.query_type());
        assert_eq!(types.collect::<BTreeSet<_>>().len(), 1);
    }
}

/// Parses an upstream response.
pub fn take_apart(message: &[u8]) {
    let mut query = query(b"\x03www\x07example\0", RecordType::A, Dnssec::default());
    query.metadata.id = message.first_chunk().copied().map_or(0, u16::from_be_bytes);
    if let Some(Ok(reply)) = response_to(&query, message).map(reply) {
        assert!(reply.answers.len() < message.len());
    }
    let section = Question::read(message).map_or(0, |question| question.section.len());
    if let Some(answer) = Answer::read(message, section, usize::from(message.first().copied().unwrap_or(0))) {
        assert!(answer.size() < 16 * message.len() + 1024);
    }
}
