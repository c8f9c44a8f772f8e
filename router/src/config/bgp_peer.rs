//! The syntax of `--bgp-peer`.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use meshwork_bgp::{Asn, Community, PORT};

use super::host::source as address_or_prefix;

const MAX_BYTES: usize = 8192;

const OPTIONS: &str = "as, local-as, node, password-file, multihop, community, source, next-hop or port";

/// A router, and how to talk to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BgpPeer {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    pub(crate) peer_as: Asn,
    /// Overrides `--bgp-as`.
    pub(crate) local_as: Option<Asn>,
    /// The nodes that use this router; all if empty.
    pub(crate) nodes: Vec<NodeSelector>,
    pub(crate) password_file: Option<PathBuf>,
    /// The TTL of the session's packets.
    pub(crate) multihop: Option<u8>,
    pub(crate) communities: Vec<Community>,
    /// These two are prefixes that contain the address to use, so that one setting fits many nodes.
    pub(crate) source: Option<IpNet>,
    pub(crate) next_hops: Vec<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeSelector {
    /// Nodes with an interface address in this prefix.
    Subnet(IpNet),
    Nickname(String),
}

impl BgpPeer {
    /// Parses an address and `KEY=VALUE` options, separated by spaces or semicolons.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_BYTES {
            return Err(format!("longer than {MAX_BYTES} bytes; select nodes by subnet"));
        }
        let mut words = text.split(|letter: char| letter.is_whitespace() || letter == ';').filter(|it| !it.is_empty());
        let address = router_address(words.next().unwrap_or_default())?;
        let (mut peer_as, mut local_as, mut port) = (None, None, None);
        let (mut password_file, mut multihop, mut source) = (None, None, None);
        let (mut nodes, mut communities, mut next_hops) = (Vec::new(), Vec::new(), Vec::<IpNet>::new());
        for word in words {
            let option = word.split_once('=').filter(|(_, value)| !value.is_empty());
            let (key, value) = option.ok_or_else(|| format!("expected KEY=VALUE after the address, with {OPTIONS}"))?;
            let outcome = match key {
                "as" => once(&mut peer_as, value.parse::<Asn>()),
                "local-as" => once(&mut local_as, value.parse::<Asn>()),
                "port" => {
                    once(&mut port, value.parse::<u16>().ok().filter(|port| *port > 0).ok_or("expected 1 to 65535"))
                }
                "multihop" => {
                    once(&mut multihop, value.parse::<u8>().ok().filter(|ttl| *ttl > 0).ok_or("expected 1 to 255"))
                }
                "password-file" => once(&mut password_file, std::path::absolute(value)),
                "source" => once(&mut source, address_or_prefix(value)),
                "next-hop" => address_or_prefix(value).map(|prefix| next_hops.push(prefix)).map_err(str::to_owned),
                "community" => value.parse::<Community>().map(|it| communities.push(it)).map_err(|it| it.to_string()),
                "node" => selector(value).map(|selector| nodes.push(selector)).map_err(str::to_owned),
                _ => Err(format!("unknown option; use {OPTIONS}")),
            };
            outcome.map_err(|cause| format!("{}: {cause}", key.escape_debug()))?;
        }
        if source.is_some_and(|source: IpNet| source.addr().is_ipv4() != address.is_ipv4()) {
            return Err("source: it must be of the same IP family as the router's address".to_owned());
        }
        if [true, false].iter().any(|v4| next_hops.iter().filter(|it| it.addr().is_ipv4() == *v4).count() > 1) {
            return Err("next-hop: give at most one per IP family".to_owned());
        }
        let peer_as = peer_as.ok_or_else(|| {
            format!("the router's AS is missing; write \"{address} as=NUMBER\" in quotes, without a comma")
        })?;
        let port = port.unwrap_or(PORT);
        Ok(Self { address, port, peer_as, local_as, nodes, password_file, multihop, communities, source, next_hops })
    }
}

impl fmt::Display for BgpPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} as={} port={}", self.address, self.peer_as, self.port)?;
        self.local_as.iter().try_for_each(|asn| write!(f, " local-as={asn}"))?;
        self.password_file.iter().try_for_each(|path| write!(f, " password-file={}", path.display()))?;
        self.multihop.iter().try_for_each(|ttl| write!(f, " multihop={ttl}"))?;
        self.source.iter().try_for_each(|prefix| write!(f, " source={prefix}"))?;
        self.next_hops.iter().try_for_each(|prefix| write!(f, " next-hop={prefix}"))?;
        self.communities.iter().try_for_each(|community| write!(f, " community={community}"))?;
        self.nodes.iter().try_for_each(|node| match node {
            NodeSelector::Subnet(prefix) => write!(f, " node={prefix}"),
            NodeSelector::Nickname(name) => write!(f, " node={name}"),
        })
    }
}

fn once<T>(slot: &mut Option<T>, value: Result<T, impl fmt::Display>) -> Result<(), String> {
    let earlier = slot.replace(value.map_err(|cause| cause.to_string())?);
    earlier.map_or(Ok(()), |_| Err("given twice; remove one".to_owned()))
}

fn router_address(text: &str) -> Result<IpAddr, &'static str> {
    const LINK_LOCAL: &str = "IPv6 link-local peers are not supported; use a global or unique local address";
    match text.trim_matches(['[', ']']).parse().map(|address: IpAddr| address.to_canonical()) {
        Ok(IpAddr::V6(address)) if address.is_unicast_link_local() => Err(LINK_LOCAL),
        Ok(address) if !address.is_unspecified() && !address.is_multicast() => Ok(address),
        _ if text.contains('%') => Err(LINK_LOCAL),
        _ => Err("expected the router's IP address, then options separated by spaces, as in \"192.0.2.1 as=64512\""),
    }
}

fn selector(text: &str) -> Result<NodeSelector, &'static str> {
    match address_or_prefix(text) {
        Ok(prefix) => Ok(NodeSelector::Subnet(prefix)),
        Err(cause) if text.contains(['/', ':']) => Err(cause),
        Err(_) => Ok(NodeSelector::Nickname(text.to_owned())),
    }
}

/// Entry point for fuzzing: an entry of `--bgp-peer` is refused, or survives being saved.
#[doc(hidden)]
pub fn check_bgp_peer(bytes: &[u8]) {
    let Ok(peer) = BgpPeer::parse(&String::from_utf8_lossy(bytes)) else { return };
    let saved = peer.to_string();
    assert!(saved.len() > MAX_BYTES || BgpPeer::parse(&saved) == Ok(peer), "{saved}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_separated_by_spaces_or_semicolons() {
        let text =
            " [fd00::1];as=1.10  local-as=AS64512; node=10.1.0.9/24 node=n1 multihop=2 community=1:2 password-file=/p";
        let canonical = "fd00::1 as=65546 port=179 local-as=64512 password-file=/p multihop=2 community=1:2 node=10.1.0.0/24 node=n1";
        assert_eq!(BgpPeer::parse(text).unwrap().to_string(), canonical);
        check_bgp_peer(text.as_bytes());
    }

    #[test]
    fn bad_entries_name_a_remedy() {
        for (text, remedy) in [
            ("192.0.2.1", "as=NUMBER"),
            ("as=1", "separated by spaces"),
            ("fe80::1%eth0 as=1", "link-local"),
            ("192.0.2.1 as=1 as=2", "twice"),
            ("192.0.2.1 64512", "KEY=VALUE"),
            ("192.0.2.1 as=1 pass=x", "password-file"),
            ("192.0.2.1 as=1 multihop=256", "1 to 255"),
            ("192.0.2.1 as=1 node=10.0.0.0/33", "CIDR"),
            ("192.0.2.1 as=1 source=fd00::1", "same IP family"),
            ("192.0.2.1 as=1 next-hop=fd00::1 next-hop=fd00::2", "one per"),
        ] {
            assert!(BgpPeer::parse(text).unwrap_err().contains(remedy), "{text}");
        }
    }
}
