//! Parses and formats upstream server settings.

use std::net::SocketAddr;
use std::str::FromStr;

use rustls::pki_types::ServerName;

use crate::name::WireName;
use crate::resolv_conf::interface_index;

/// Default ports for DNS and DNS over TLS (RFC 7858).
const PORT: u16 = 53;
const TLS_PORT: u16 = 853;

/// A name server.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct UpstreamServer {
    /// Its address and port.
    pub address: SocketAddr,
    /// The expected certificate name, for DNS over TLS.
    pub tls_name: Option<String>,
}

/// The upstream servers for a domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upstream {
    /// The domain; the root for the default servers.
    pub domain: WireName,
    /// Queried in this order.
    pub servers: Vec<UpstreamServer>,
}

/// An invalid upstream server setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not [DOMAIN=]ADDRESS[:PORT][#NAME], with the certificate's name for DNS over TLS; a link-local address needs an existing interface, as in fe80::1%eth0"
)]
pub struct BadUpstream(String);

impl Upstream {
    pub(super) fn for_all(servers: Vec<UpstreamServer>) -> Self {
        Self { domain: root(), servers }
    }

    pub(super) fn is_for_all(&self) -> bool {
        self.domain == root()
    }

    /// Parses `[DOMAIN=]ADDRESS[:PORT][#NAME]` entries and groups them by domain.
    ///
    /// # Errors
    /// [`BadUpstream`] names the first invalid entry.
    pub fn parse_all(texts: &[String]) -> Result<Vec<Self>, BadUpstream> {
        let mut upstreams = Vec::<Self>::new();
        for text in texts {
            let wrong = || BadUpstream(text.clone());
            let (domain, server) = text.split_once('=').unwrap_or((".", text));
            let (domain, server) =
                (WireName::parse(domain).map_err(|_| wrong())?, server.parse().map_err(|()| wrong())?);
            match upstreams.iter_mut().find(|upstream| upstream.domain == domain) {
                Some(upstream) => upstream.servers.push(server),
                None => upstreams.push(Self { domain, servers: vec![server] }),
            }
        }
        Ok(upstreams)
    }
}

fn root() -> WireName {
    WireName::of(std::iter::empty())
}

impl FromStr for UpstreamServer {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (address, tls_name) = match text.split_once('#') {
            None => (socket_address(text, PORT), None),
            // dnsmasq and BIND write a port like this, and no certificate name is a number.
            Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
                let port = port.parse().map_err(drop)?;
                (socket_address(host, port).filter(|address| address.port() == port), None)
            }
            Some((host, name)) => {
                ServerName::try_from(name).map_err(drop)?;
                (socket_address(host, TLS_PORT), Some(name.to_owned()))
            }
        };
        Ok(Self { address: address.ok_or(())?, tls_name })
    }
}

/// Parses `ADDRESS[%INTERFACE][:PORT]`, unless no server can have that address.
fn socket_address(text: &str, default_port: u16) -> Option<SocketAddr> {
    let text = match text.split_once('%') {
        Some((host, rest)) => {
            let (zone, tail) = rest.split_at(rest.find(']').unwrap_or(rest.len()));
            format!("{host}%{}{tail}", interface_index(zone)?)
        }
        None => text.to_owned(),
    };
    let forms = [format!("{text}:{default_port}"), format!("[{text}]:{default_port}"), text];
    let address: SocketAddr = forms.iter().find_map(|form| form.parse().ok())?;
    let lacks_zone = matches!(address, SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() && v6.scope_id() == 0);
    (address.port() != 0 && !address.ip().is_multicast() && !lacks_zone).then_some(address)
}

impl std::fmt::Display for UpstreamServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.tls_name {
            Some(name) => write!(f, "{}#{name}", self.address),
            None if self.address == SocketAddr::new(self.address.ip(), PORT) => self.address.ip().fmt(f),
            None => self.address.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_interfaces_may_be_written_as_in_other_resolvers() {
        for (given, expected) in [
            ("192.0.2.1#5353", "192.0.2.1:5353"),
            ("2001:db8::1#54", "[2001:db8::1]:54"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("fe80::1%lo", "[fe80::1%1]:53"),
            ("[fe80::1%lo]:54", "[fe80::1%1]:54"),
        ] {
            assert_eq!(given.parse::<UpstreamServer>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn servers_are_parsed_and_grouped_by_domain() {
        let given = ["192.0.2.1", "corp.example=192.0.2.2:5353", "[2001:db8::1]:54", "9.9.9.9#dns.quad9.net"];
        let upstreams = Upstream::parse_all(&given.map(str::to_owned)).unwrap();
        let formatted = |upstream: &Upstream| upstream.servers.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(upstreams.len(), 2);
        assert_eq!(formatted(&upstreams[0]), ["192.0.2.1", "[2001:db8::1]:54", "9.9.9.9:853#dns.quad9.net"]);
        assert_eq!(
            (upstreams[1].domain.to_string().as_str(), formatted(&upstreams[1])),
            ("corp.example", vec!["192.0.2.2:5353".to_owned()])
        );
        for wrong in [
            "",
            "dns.example",
            "a b=192.0.2.1",
            "192.0.2.1#",
            "192.0.2.1:x",
            "192.0.2.1:0",
            "192.0.2.1#70000",
            "192.0.2.1:54#55",
            "192.0.2.1#a:853",
            "224.0.0.251",
            "fe80::1",
            "fe80::1%no-such",
        ] {
            assert!(Upstream::parse_all(&[wrong.to_owned()]).is_err(), "{wrong}");
        }
    }
}
