//! Replies before encoding.

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::rdata::{NS, SOA, TXT};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};

/// The number of addresses that fit in a message, with room for preceding records.
pub(crate) const MAX_RECORDS: usize = 2_000;

/// TTL for local zones. It is short because pods change often and local queries are cheap.
pub(crate) const TTL: u32 = 5;

/// Longer TXT data is split into several strings (RFC 1035, 3.3).
const MAX_TXT_STRING: usize = 255;

/// Builds TXT record data.
pub(crate) fn text(text: &str) -> RData {
    // There is at least one string, which may be empty.
    let strings = text.as_bytes().chunks(MAX_TXT_STRING).chain(text.is_empty().then_some(&[] as &[u8]));
    RData::TXT(TXT::try_new(strings).expect("strings that are short enough"))
}

/// One reply.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Reply {
    pub(crate) code: ResponseCode,
    pub(crate) authoritative: bool,
    /// The upstream server validated the answer (the AD bit).
    pub(crate) authentic: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
}

impl Reply {
    /// A reply without records.
    pub(crate) const fn failure(code: ResponseCode) -> Self {
        Self {
            code,
            authoritative: false,
            authentic: false,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
        }
    }
}

/// A zone apex, for SOA and NS records.
#[derive(Debug, Clone)]
pub(crate) struct Apex {
    pub(crate) name: Name,
    /// The zone's name server.
    pub(crate) server: Name,
    /// Incremented by every update.
    pub(crate) serial: u32,
}

impl Apex {
    /// A NOERROR reply, which is NODATA if `answers` is empty.
    pub(crate) fn found(&self, mut answers: Vec<Record>) -> Reply {
        answers.truncate(MAX_RECORDS);
        let authorities = if answers.is_empty() { vec![self.soa()] } else { Vec::new() };
        Reply { authoritative: true, answers, authorities, ..Reply::failure(ResponseCode::NoError) }
    }

    /// Answers a query for the zone's own name.
    pub(crate) fn find(&self, owner: Name, kind: RecordType) -> Reply {
        self.found(match kind {
            RecordType::SOA => vec![self.soa()],
            RecordType::NS => vec![Record::from_rdata(owner, TTL, RData::NS(NS(self.server.clone())))],
            _ => Vec::new(),
        })
    }

    /// An NXDOMAIN reply.
    pub(crate) fn nxdomain(&self) -> Reply {
        Reply { code: ResponseCode::NXDomain, ..self.found(Vec::new()) }
    }

    /// The SOA record. Its last field is the negative caching TTL (RFC 2308, 5).
    pub(crate) fn soa(&self) -> Record {
        let person = Name::from_labels([b"hostmaster" as &[u8]]).and_then(|label| label.append_domain(&self.name));
        let soa = SOA::new(self.server.clone(), person.unwrap_or_default(), self.serial, 7200, 1800, 86400, TTL);
        Record::from_rdata(self.name.clone(), TTL, RData::SOA(soa))
    }
}
