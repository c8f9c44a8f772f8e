//! Builds UPDATE messages.

use std::net::Ipv6Addr;

use ipnet::IpNet;
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::community::{Community as StandardCommunity, LargeCommunity};
use netgauze_bgp_pkt::nlri::{Ipv4Unicast, Ipv4UnicastAddress, Ipv6Unicast, Ipv6UnicastAddress};
use netgauze_bgp_pkt::path_attribute::{
    As2PathSegment, As4Path, As4PathSegment, AsPath, AsPathSegmentType, Communities, LargeCommunities, LocalPreference,
    MpReach, MpUnreach, NextHop, Origin, PathAttribute, PathAttributeValue as Value,
};
use netgauze_bgp_pkt::update::BgpUpdateMessage;

use crate::{Community, Config, Family, MAX_COMMUNITIES, Negotiated};

/// At 17 bytes each, these leave room for the longest attributes in a message of 4,096 bytes.
pub(crate) const MAX_PREFIXES: usize = 150;

/// The usual default of routers.
const LOCAL_PREFERENCE: u32 = 100;

pub(crate) fn announce(config: &Config, negotiated: &Negotiated, family: Family, prefixes: &[IpNet]) -> BgpMessage {
    let mut attributes = vec![Value::Origin(Origin::IGP)];
    attributes.extend(path(config, negotiated));
    attributes.extend(communities(config));
    // A family is negotiated only if it has a next hop.
    let (global, next_hop_local) = (config.next_hops.v6.unwrap_or(Ipv6Addr::UNSPECIFIED), config.next_hops.link_local);
    let (next_hop, plain) = match (family, config.next_hops.v4) {
        (Family::V4, Some(address)) => (Value::NextHop(NextHop::new(address)), ipv4(prefixes)),
        (Family::V4, None) => {
            let reach = MpReach::Ipv4Unicast { next_hop: global.into(), next_hop_local, nlri: ipv4(prefixes) };
            (Value::MpReach(reach), Box::default())
        }
        (Family::V6, _) => {
            let reach = MpReach::Ipv6Unicast { next_hop_global: global, next_hop_local, nlri: ipv6(prefixes) };
            (Value::MpReach(reach), Box::default())
        }
    };
    attributes.push(next_hop);
    // Ascending (RFC 4271, section 5), but MP_REACH_NLRI first (RFC 7606, section 5.1).
    attributes.sort_by_key(|value| (!matches!(value, Value::MpReach(_)), value.path_attribute_type().map(u8::from)));
    BgpMessage::Update(BgpUpdateMessage::new(Vec::new(), Vec::from_iter(attributes.into_iter().map(with_flags)), plain))
}

/// Without prefixes, this is the family's End-of-RIB marker (RFC 4724, section 2).
pub(crate) fn withdraw(family: Family, prefixes: &[IpNet]) -> BgpMessage {
    BgpMessage::Update(match family {
        Family::V4 => BgpUpdateMessage::new(ipv4(prefixes), Vec::new(), Vec::new()),
        Family::V6 => {
            let unreach = with_flags(Value::MpUnreach(MpUnreach::Ipv6Unicast { nlri: ipv6(prefixes) }));
            BgpUpdateMessage::new(Vec::new(), [unreach], Vec::new())
        }
    })
}

fn path(config: &Config, negotiated: &Negotiated) -> Vec<Value> {
    if config.local_as == config.peer_as {
        let empty = AsPath::as4_path_segments(Vec::new());
        return vec![Value::AsPath(empty), Value::LocalPreference(LocalPreference::new(LOCAL_PREFERENCE))];
    }
    let wide = [As4PathSegment::new(AsPathSegmentType::AsSequence, [config.local_as.get()])];
    if negotiated.four_octet_as {
        return vec![Value::AsPath(AsPath::as4_path_segments(wide))];
    }
    // RFC 6793, section 4.2.2.
    let narrow = [As2PathSegment::new(AsPathSegmentType::AsSequence, [config.local_as.two_octets()])];
    let mut attributes = vec![Value::AsPath(AsPath::as2_path_segments(narrow))];
    attributes.extend((config.local_as.get() > u32::from(u16::MAX)).then(|| Value::As4Path(As4Path::new(wide))));
    attributes
}

fn communities(config: &Config) -> impl Iterator<Item = Value> {
    let (mut standard, mut large) = (Vec::new(), Vec::new());
    for community in config.communities.iter().take(MAX_COMMUNITIES) {
        match *community {
            Community::Standard(value) => standard.push(StandardCommunity::new(value)),
            Community::Large([first, second, third]) => large.push(LargeCommunity::new(first, second, third)),
        }
    }
    let standard = (!standard.is_empty()).then(|| Value::Communities(Communities::new(standard)));
    standard.into_iter().chain((!large.is_empty()).then(|| Value::LargeCommunities(LargeCommunities::new(large))))
}

fn with_flags(value: Value) -> PathAttribute {
    let is_long =
        matches!(value, Value::MpReach(_) | Value::MpUnreach(_) | Value::Communities(_) | Value::LargeCommunities(_));
    // Well-known attributes are transitive.
    let (optional, transitive) = (value.can_be_optional().unwrap_or(false), value.can_be_transitive().unwrap_or(true));
    PathAttribute::from(optional, transitive, false, is_long, value).expect("the flags are the attribute's own")
}

fn ipv4(prefixes: &[IpNet]) -> Box<[Ipv4UnicastAddress]> {
    let unicast = |prefix: &IpNet| if let IpNet::V4(net) = prefix { Ipv4Unicast::from_net(*net).ok() } else { None };
    prefixes.iter().filter_map(unicast).map(Ipv4UnicastAddress::new_no_path_id).collect()
}

fn ipv6(prefixes: &[IpNet]) -> Box<[Ipv6UnicastAddress]> {
    let unicast = |prefix: &IpNet| if let IpNet::V6(net) = prefix { Ipv6Unicast::from_net(*net).ok() } else { None };
    prefixes.iter().filter_map(unicast).map(|net| Ipv6UnicastAddress::new(None, net)).collect()
}
