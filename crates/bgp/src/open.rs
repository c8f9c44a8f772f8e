//! OPEN messages and capability negotiation (RFC 5492).

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::capabilities::{
    BgpCapability, ExtendedNextHopEncoding, ExtendedNextHopEncodingCapability, FourOctetAsCapability,
    GracefulRestartAddressFamily, GracefulRestartCapability, MultiProtocolExtensionsCapability,
};
use netgauze_bgp_pkt::notification::OpenMessageError;
use netgauze_bgp_pkt::open::{BgpOpenMessage, BgpOpenMessageParameter};
use netgauze_iana::address_family::{AddressFamily, AddressType};
use netgauze_parse_utils::reader::SliceReader;
use netgauze_parse_utils::traits::ParseFrom;

use crate::{Config, Family, MAX_RESTART_TIME_S, Restart, SessionError};

/// What both sides have agreed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Negotiated {
    /// The families whose routes are sent.
    pub families: Vec<Family>,
    /// The smaller of the two proposals; 0 disables keepalives.
    pub hold_time_s: u16,
    /// Whether both sides support graceful restart.
    pub graceful_restart: bool,
    pub(crate) four_octet_as: bool,
}

pub(crate) const fn address_type(family: Family) -> AddressType {
    match family {
        Family::V4 => AddressType::Ipv4Unicast,
        Family::V6 => AddressType::Ipv6Unicast,
    }
}

fn offered(config: &Config) -> impl Iterator<Item = Family> {
    let (v4, v6) = (config.next_hops.v4.is_some(), config.next_hops.v6.is_some());
    [(Family::V4, v4 || v6), (Family::V6, v6)].into_iter().filter_map(|(family, is_on)| is_on.then_some(family))
}

fn multiprotocol(family: Family) -> BgpCapability {
    BgpCapability::MultiProtocolExtensions(MultiProtocolExtensionsCapability::new(address_type(family)))
}

const IPV4_VIA_IPV6: ExtendedNextHopEncoding =
    ExtendedNextHopEncoding::new(AddressType::Ipv4Unicast, AddressFamily::IPv6);

pub(crate) fn message(config: &Config) -> BgpMessage {
    let mut capabilities: Vec<_> = offered(config).map(multiprotocol).collect();
    capabilities.push(BgpCapability::RouteRefresh);
    capabilities.push(BgpCapability::FourOctetAs(FourOctetAsCapability::new(config.local_as.get())));
    if config.next_hops.v4.is_none() {
        let encodings = ExtendedNextHopEncodingCapability::new([IPV4_VIA_IPV6]);
        capabilities.push(BgpCapability::ExtendedNextHopEncoding(encodings));
    }
    if let Some(seconds) = config.restart_time_s {
        let is_preserved = config.restart != Restart::ForwardingLost;
        let families =
            offered(config).map(|family| GracefulRestartAddressFamily::new(is_preserved, address_type(family)));
        let (seconds, families) = (seconds.min(MAX_RESTART_TIME_S), families.collect::<Vec<_>>());
        let restart = GracefulRestartCapability::new(config.restart != Restart::No, false, seconds, families);
        capabilities.push(BgpCapability::GracefulRestartCapability(restart));
    }
    let parameters = [BgpOpenMessageParameter::new_capabilities(capabilities)];
    BgpMessage::Open(BgpOpenMessage::new(
        config.local_as.two_octets(),
        config.hold_time_s,
        config.router_id,
        parameters,
    ))
}

/// The capabilities that [`negotiate`] reads: multiprotocol, extended next hop, graceful restart and four-octet AS.
const MULTIPROTOCOL: u8 = 1;
const EXTENDED_NEXT_HOP: u8 = 5;
const GRACEFUL_RESTART: u8 = 64;
const FOUR_OCTET_AS: u8 = 65;

/// The offset of the optional parameters' length in an OPEN message.
const PARAMETERS_AT: usize = 28;

/// Separates an OPEN message into one without parameters, and its capabilities. `None` if a length is wrong.
///
/// The codec does not skip a capability that it cannot read by its length, and so would lose the following ones. It also lacks the
/// extended parameter lengths of RFC 9072.
pub(crate) fn split(message: &[u8]) -> Option<(Vec<u8>, Vec<BgpCapability>)> {
    let (fixed, rest) = message.split_at_checked(PARAMETERS_AT)?;
    let (mut parameters, length_bytes) = match rest {
        [1..=255, 255, _, _, parameters @ ..] => (parameters, 2),
        [length, parameters @ ..] if parameters.len() == usize::from(*length) => (parameters, 1),
        _ => return None,
    };
    let mut capabilities = Vec::new();
    while !parameters.is_empty() {
        let (kind, mut list) = take_tlv(&mut parameters, length_bytes)?;
        // Type 2 holds capabilities, and no other type is in use.
        while kind == 2 && !list.is_empty() {
            let (code, value) = take_tlv(&mut list, 1)?;
            let parse = |value: &[u8]| {
                BgpCapability::parse(&mut SliceReader::new(&[&[code, value.len() as u8], value].concat())).ok()
            };
            match code {
                MULTIPROTOCOL | FOUR_OCTET_AS => capabilities.extend(parse(value)),
                EXTENDED_NEXT_HOP => capabilities.extend(value.chunks(6).filter_map(parse)),
                // The peer's own families do not matter, because we keep none of its routes.
                GRACEFUL_RESTART => capabilities.extend(value.get(..2).and_then(parse)),
                _ => {}
            }
        }
    }
    let mut bare = [fixed, &[0]].concat();
    bare[16..18].copy_from_slice(&(PARAMETERS_AT as u16 + 1).to_be_bytes());
    Some((bare, capabilities))
}

fn take_tlv<'a>(bytes: &mut &'a [u8], length_bytes: usize) -> Option<(u8, &'a [u8])> {
    let kind = *bytes.split_off_first()?;
    let length = bytes.split_off(..length_bytes)?.iter().fold(0_usize, |length, byte| length << 8 | usize::from(*byte));
    Some((kind, bytes.split_off(..length)?))
}

/// An error comes with the notification for the peer.
pub(crate) fn negotiate(
    config: &Config,
    open: &BgpOpenMessage,
) -> Result<Negotiated, (SessionError, OpenMessageError)> {
    if open.my_asn4() != config.peer_as.get() {
        let error = SessionError::WrongAs { expected: config.peer_as, found: open.my_asn4() };
        return Err((error, OpenMessageError::BadPeerAs { value: Box::default() }));
    }
    // RFC 6286, section 2.2.
    if config.local_as == config.peer_as && open.bgp_id() == config.router_id {
        return Err((SessionError::SameIdentifier, OpenMessageError::BadBgpIdentifier { value: Box::default() }));
    }
    let (mut types, mut extended_next_hop, mut four_octet_as, mut graceful_restart) = (Vec::new(), false, false, false);
    for capability in open.capabilities() {
        match capability {
            BgpCapability::MultiProtocolExtensions(it) => types.push(it.address_type()),
            BgpCapability::ExtendedNextHopEncoding(it) => extended_next_hop |= it.encodings().contains(&IPV4_VIA_IPV6),
            BgpCapability::FourOctetAs(_) => four_octet_as = true,
            BgpCapability::GracefulRestartCapability(_) => graceful_restart = config.restart_time_s.is_some(),
            _ => {}
        }
    }
    if types.is_empty() {
        // A speaker without multiprotocol extensions.
        types.push(AddressType::Ipv4Unicast);
    }
    let has_next_hop = |family| family == Family::V6 || config.next_hops.v4.is_some() || extended_next_hop;
    let families: Vec<_> =
        offered(config).filter(|family| types.contains(&address_type(*family)) && has_next_hop(*family)).collect();
    if families.is_empty() {
        return Err((SessionError::NoCommonFamily, OpenMessageError::Unspecific { value: Box::default() }));
    }
    Ok(Negotiated { families, hold_time_s: open.hold_time().min(config.hold_time_s), graceful_restart, four_octet_as })
}
