//! Parses untrusted queries.
//!
//! Only the question and EDNS parameters are decoded, which allows a cache lookup without allocation. The remaining records are
//! checked for structure, and malformed messages are rejected.

use hickory_server::proto::op::{MessageType, Metadata, OpCode, ResponseCode};
use hickory_server::proto::rr::{DNSClass, RecordType};

use crate::name::MAX_NAME_LEN;

/// Bytes of a header (RFC 1035, 4.1.1).
pub(crate) const HEADER: usize = 12;

/// Size of the type and class fields.
const TYPE_AND_CLASS: usize = 4;

/// Size of an OPT record without options (RFC 6891, 6.1.2).
pub(crate) const OPT: usize = 11;

/// Maximum UDP response size, chosen to avoid fragmentation (DNS flag day 2020).
pub(crate) const MAX_UDP_PAYLOAD: u16 = 1232;

/// The UDP size limit without EDNS (RFC 1035, 4.2.1).
const MIN_UDP_PAYLOAD: u16 = 512;

/// The flags of a [`Key`]. CD has the same position as in the header.
const KEY_DO: u8 = 1;
const KEY_CD: u8 = 0x10;

/// A client's EDNS parameters (RFC 6891).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Edns {
    /// The advertised UDP payload size.
    pub(crate) size: u16,
    /// The DO bit: include signatures.
    pub(crate) dnssec: bool,
}

/// The question and flags of a query.
#[derive(Debug)]
pub(crate) struct Question<'a> {
    pub(crate) id: [u8; 2],
    pub(crate) wants_recursion: bool,
    pub(crate) checking_disabled: bool,
    /// The client set AD or DO, so the answer may carry AD (RFC 6840, 5.8).
    pub(crate) understands_ad: bool,
    /// The raw question section.
    pub(crate) section: &'a [u8],
    pub(crate) edns: Option<Edns>,
    pub(crate) key: Key,
}

/// The cache key: the lower-case name, the type, and one byte with the DO and CD bits.
#[derive(Clone)]
pub(crate) struct Key {
    bytes: [u8; MAX_NAME_LEN + 3],
    length: usize,
}

/// How to handle an invalid query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Drop it: it is too short, or is a response.
    Ignore,
    /// Respond with this error code.
    Refused(ResponseCode),
}

const MALFORMED: Fault = Fault::Refused(ResponseCode::FormErr);

impl Key {
    /// # Errors
    /// [`MALFORMED`] unless the bytes begin with an uncompressed name.
    fn read(bytes: &[u8]) -> Result<(Self, usize), Fault> {
        let mut key = Self { bytes: [0; MAX_NAME_LEN + 3], length: 0 };
        let mut at = 0;
        loop {
            let length = usize::from(*bytes.get(at).ok_or(MALFORMED)?);
            let end = at + 1 + length;
            // This also rejects compression pointers, which are invalid in the first name.
            if length > 63 || end > MAX_NAME_LEN {
                return Err(MALFORMED);
            }
            let label = bytes.get(at..end).ok_or(MALFORMED)?;
            let place = key.bytes.get_mut(at..end).ok_or(MALFORMED)?;
            place.copy_from_slice(label);
            // The length byte is at most 63, so lowercasing does not change it.
            place.make_ascii_lowercase();
            at = end;
            if length == 0 {
                key.length = at;
                return Ok((key, at));
            }
        }
    }

    fn complete(mut self, kind: [u8; 2], flags: u8) -> Self {
        let end = self.length;
        if let Some(place) = self.bytes.get_mut(end..end + 3) {
            place.copy_from_slice(&[kind[0], kind[1], flags]);
            self.length = end + 3;
        }
        self
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or_default()
    }

    pub(crate) fn name(&self) -> &[u8] {
        self.as_bytes().split_at_checked(self.length - 3).map_or(&[], |(name, _)| name)
    }

    pub(crate) fn kind(&self) -> RecordType {
        match self.as_bytes().last_chunk() {
            Some([high, low, _]) => RecordType::from(u16::from_be_bytes([*high, *low])),
            None => RecordType::ZERO,
        }
    }

    fn dnssec(&self) -> bool {
        self.flags() & KEY_DO != 0
    }

    fn flags(&self) -> u8 {
        self.as_bytes().last().copied().unwrap_or(0)
    }

    /// Encodes a canonical query, independent of the client.
    pub(crate) fn to_message(&self) -> Vec<u8> {
        let mut message = vec![0, 0, 1, self.flags() & KEY_CD, 0, 1, 0, 0, 0, 0, 0, u8::from(self.dnssec())];
        message.extend(self.name());
        message.extend(u16::from(self.kind()).to_be_bytes());
        message.extend(u16::from(DNSClass::IN).to_be_bytes());
        if self.dnssec() {
            option(&mut message, true, 0);
        }
        message
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", crate::name::name_of(self.name()), self.kind())
    }
}

/// Appends an OPT record with the extended response code.
pub(crate) fn option(out: &mut Vec<u8>, dnssec: bool, code_high: u8) {
    let [high, low] = MAX_UDP_PAYLOAD.to_be_bytes();
    out.extend([0, 0, 41, high, low, code_high, 0, if dnssec { 0x80 } else { 0 }, 0, 0, 0]);
}

impl<'a> Question<'a> {
    /// Parses a client's message.
    ///
    /// # Errors
    /// [`Fault`] says how to handle an invalid one.
    pub(crate) fn read(message: &'a [u8]) -> Result<Self, Fault> {
        let (header, rest) = message.split_first_chunk::<HEADER>().ok_or(Fault::Ignore)?;
        let [id_high, id_low, flags, more_flags, counts @ ..] = header;
        if flags & 0x80 != 0 {
            return Err(Fault::Ignore);
        }
        if OpCode::from_u8((flags >> 3) & 15) != OpCode::Query {
            return Err(Fault::Refused(ResponseCode::NotImp));
        }
        let [0, 1, 0, 0, 0, 0, _, additional] = counts else { return Err(MALFORMED) };
        let (key, end) = Key::read(rest)?;
        let section = rest.get(..end + TYPE_AND_CLASS).ok_or(MALFORMED)?;
        let behind = rest.get(end + TYPE_AND_CLASS..).unwrap_or_default();
        let edns = extensions(behind, *additional)?;
        let [type_high, type_low, class_high, class_low] = *section.last_chunk().ok_or(MALFORMED)?;
        let kind = u16::from_be_bytes([type_high, type_low]);
        if u16::from_be_bytes([class_high, class_low]) != u16::from(DNSClass::IN) {
            return Err(Fault::Refused(ResponseCode::Refused));
        }
        // Zone transfers and other meta types, except ANY (RFC 6895, 3.1).
        if matches!(kind, 0 | 41 | 128..=254) {
            return Err(Fault::Refused(ResponseCode::NotImp));
        }
        let dnssec = edns.is_some_and(|edns| edns.dnssec);
        Ok(Self {
            id: [*id_high, *id_low],
            wants_recursion: flags & 1 != 0,
            checking_disabled: more_flags & 0x10 != 0,
            understands_ad: dnssec || more_flags & 0x20 != 0,
            section,
            edns,
            key: key.complete([type_high, type_low], (more_flags & KEY_CD) | if dnssec { KEY_DO } else { 0 }),
        })
    }

    /// The size limit for a UDP response.
    pub(crate) fn datagram_limit(&self) -> usize {
        let size = self.edns.map_or(MIN_UDP_PAYLOAD, |edns| edns.size);
        usize::from(size.clamp(MIN_UDP_PAYLOAD, MAX_UDP_PAYLOAD))
    }
}

/// Scans the additional section for an OPT record.
fn extensions(mut bytes: &[u8], count: u8) -> Result<Option<Edns>, Fault> {
    let mut edns = None;
    for _ in 0..count {
        let (name, end) = Key::read(bytes)?;
        let (fixed, rest) = bytes.get(end..).and_then(<[u8]>::split_first_chunk::<10>).ok_or(MALFORMED)?;
        let [0, kind, size_high, size_low, _, version, flags, _, length_high, length_low] = *fixed else {
            return Err(MALFORMED);
        };
        let length = usize::from(u16::from_be_bytes([length_high, length_low]));
        bytes = rest.get(length..).ok_or(MALFORMED)?;
        if kind == 41 {
            if end != 1 || name.length != 1 || edns.is_some() {
                return Err(MALFORMED);
            }
            if version != 0 {
                return Err(Fault::Refused(ResponseCode::BADVERS));
            }
            let size = u16::from_be_bytes([size_high, size_low]);
            edns = Some(Edns { size, dnssec: flags & 0x80 != 0 });
        }
    }
    if bytes.is_empty() { Ok(edns) } else { Err(MALFORMED) }
}

/// Appends an error response, echoing the question if there is one.
pub(crate) fn refuse(message: &[u8], code: ResponseCode, out: &mut Vec<u8>) {
    let Some((header, rest)) = message.split_first_chunk::<HEADER>() else { return };
    let has_question = header[4..6] == [0, 1];
    let section = Key::read(rest).ok().and_then(|(_, end)| rest.get(..end + TYPE_AND_CLASS));
    let section = section.filter(|_| has_question).unwrap_or_default();
    let (high, low) = (code.high(), code.low());
    let questions = u8::from(!section.is_empty());
    let [id_high, id_low, flags, more_flags, ..] = *header;
    let flags = [0x80 | (flags & 0x79), 0x80 | (more_flags & 0x10) | low];
    out.extend([id_high, id_low, flags[0], flags[1], 0, questions, 0, 0, 0, 0, 0, u8::from(high > 0)]);
    out.extend(section);
    if high > 0 {
        option(out, false, high);
    }
}

/// A response header that is independent of the client.
pub(crate) fn answer_metadata(code: ResponseCode, authoritative: bool) -> Metadata {
    let mut metadata = Metadata::new(0, MessageType::Response, OpCode::Query);
    metadata.authoritative = authoritative;
    metadata.response_code = code;
    metadata
}

#[cfg(test)]
mod tests {
    use hickory_server::proto::op::{Edns as OtherEdns, Message, Query};
    use hickory_server::proto::rr::Name;

    use super::*;

    fn message(name: &str, kind: RecordType) -> Message {
        let mut message = Message::query();
        message.metadata.id = 0x1234;
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message
    }

    fn fault(bytes: &[u8]) -> Fault {
        Question::read(bytes).unwrap_err()
    }

    #[test]
    fn a_question_is_normalized_and_its_raw_form_is_kept() {
        let mut sent = message("Web.Mesh.LOCAL.", RecordType::AAAA);
        let mut edns = OtherEdns::new();
        edns.set_max_payload(4096).set_dnssec_ok(true);
        sent.set_edns(edns);
        let bytes = sent.to_vec().unwrap();
        let question = Question::read(&bytes).unwrap();
        assert_eq!((question.id, question.wants_recursion), ([0x12, 0x34], true));
        assert_eq!(question.key.name(), b"\x03web\x04mesh\x05local\0");
        assert_eq!((question.key.kind(), question.edns), (RecordType::AAAA, Some(Edns { size: 4096, dnssec: true })));
        assert!(question.section.starts_with(b"\x03Web\x04Mesh\x05LOCAL\0"));
        assert_eq!(question.datagram_limit(), 1232);
        let asked = Message::from_vec(&question.key.to_message()).unwrap();
        assert_eq!(asked.queries[0].name().to_ascii(), "web.mesh.local.");
        assert!(asked.edns.is_some_and(|edns| edns.flags().dnssec_ok));
    }

    #[test]
    fn malformed_and_unsupported_queries_get_error_codes() {
        let good = message("a.b.", RecordType::A).to_vec().unwrap();
        assert_eq!(fault(&good[..11]), Fault::Ignore);
        let changed = |at: usize, value: u8| {
            let mut bytes = good.clone();
            bytes[at] = value;
            fault(&bytes)
        };
        assert_eq!(changed(2, 0x80), Fault::Ignore, "an answer");
        assert_eq!(changed(2, 0x28), Fault::Refused(ResponseCode::NotImp), "an update");
        for (at, value) in [(5, 0), (5, 2), (7, 1), (9, 1), (11, 1), (12, 0xc0), (12, 60)] {
            assert_eq!(changed(at, value), MALFORMED, "byte {at}");
        }
        assert_eq!(changed(good.len() - 1, 3), Fault::Refused(ResponseCode::Refused), "the class of old experiments");
        assert_eq!(changed(good.len() - 3, 252), Fault::Refused(ResponseCode::NotImp), "a transfer");
        assert_eq!(fault(&[&good[..], &[0]].concat()), MALFORMED, "something behind it");
        assert_eq!(fault(&good[..good.len() - 1]), MALFORMED);
    }

    #[test]
    fn a_newer_edns_version_gets_badvers() {
        let mut sent = message("a.", RecordType::A);
        sent.set_edns(OtherEdns::new().set_version(1).clone());
        let bytes = sent.to_vec().unwrap();
        assert_eq!(fault(&bytes), Fault::Refused(ResponseCode::BADVERS));
        let mut out = Vec::new();
        refuse(&bytes, ResponseCode::BADVERS, &mut out);
        let decoded = Message::from_vec(&out).unwrap();
        assert_eq!((decoded.metadata.id, u16::from(decoded.metadata.response_code)), (0x1234, 16));
        assert_eq!(decoded.queries, sent.queries);
    }
}
