//! An HTTP proxy's URL and its `NO_PROXY` exceptions. No error or debug output contains the credentials.

use std::fmt;
use std::net::IpAddr;

use data_encoding::BASE64;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use zeroize::Zeroizing;

use super::Target;

const MAX_URL_BYTES: usize = 2048;

#[derive(Clone)]
pub(crate) struct Proxy {
    address: Target,
    /// `USER:PASSWORD` in Base64 (RFC 7617).
    credentials: Option<Zeroizing<String>>,
    exceptions: Vec<String>,
}

impl Proxy {
    /// Reads `[http://][USER:PASSWORD@]HOST[:PORT][/]`. `exceptions` has the format of `NO_PROXY`.
    pub(crate) fn parse(url: &str, exceptions: &str) -> Result<Self, &'static str> {
        const INVALID: &str = "invalid proxy URL; expected http://[USER:PASSWORD@]HOST:PORT in at most 2048 bytes";
        let rest = match url.trim().split_once("://") {
            _ if url.len() > MAX_URL_BYTES => return Err(INVALID),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
            Some(_) => return Err("unsupported proxy scheme; use an http:// proxy that allows CONNECT"),
            None => url.trim(),
        };
        let (user, host) = rest.rsplit_once('@').map_or((None, rest), |(user, host)| (Some(user), host));
        let host = host.strip_suffix('/').unwrap_or(host);
        let has_port = host.contains(':') && !host.ends_with(']');
        let address = Target::parse(&format!("{host}{}", if has_port { "" } else { ":80" })).map_err(|_| INVALID)?;
        // Otherwise `USER:PASSWORD:PORT`, with the `@` forgotten, would pass for an IPv6 address and be displayed.
        if address.host.contains(':') && address.host.parse::<IpAddr>().is_err() {
            return Err(INVALID);
        }
        let credentials = user.map(|user| {
            let mut decoded = Zeroizing::new(percent_decode_str(user).collect::<Vec<u8>>());
            decoded.extend((!user.contains(':')).then_some(b':'));
            Zeroizing::new(BASE64.encode(&decoded))
        });
        let exceptions = exceptions.split([',', ' ']).filter(|entry| !entry.is_empty()).map(str::to_ascii_lowercase);
        Ok(Self { address, credentials, exceptions: exceptions.collect() })
    }

    pub(crate) fn address(&self) -> &Target {
        &self.address
    }

    /// The value of `Proxy-Authorization: Basic`.
    pub(crate) fn credentials(&self) -> Option<&str> {
        self.credentials.as_ref().map(|credentials| credentials.as_str())
    }

    /// Whether `target` is reached through the proxy. An exception is `*`, an address, a CIDR or a domain with its
    /// subdomains, or one host with a port. Names are not resolved for the comparison.
    pub(crate) fn serves(&self, target: &Target) -> bool {
        let (host, with_port) = (target.host.to_ascii_lowercase(), target.to_string().to_ascii_lowercase());
        let matches = |entry: &String| match host.parse::<IpAddr>() {
            _ if entry == "*" || *entry == with_port => true,
            Ok(address) => {
                entry.trim_matches(['[', ']']).parse() == Ok(address)
                    || entry.parse::<IpNet>().is_ok_and(|prefix| prefix.contains(&address))
            }
            Err(_) => {
                let rest = host.strip_suffix(entry.trim_start_matches(['*', '.']));
                rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            }
        };
        !self.exceptions.iter().any(matches)
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").field("address", &self.address).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_optional_schemes_ports_and_credentials() {
        for (url, address, credentials) in [
            ("proxy", "proxy:80", None),
            ("HTTP://[2001:db8::1]/", "[2001:db8::1]:80", None),
            ("http://a:b%40c@d@proxy:3128/", "proxy:3128", Some("a:b@c@d")),
            ("token@192.0.2.1:1", "192.0.2.1:1", Some("token:")),
        ] {
            let proxy = Proxy::parse(url, "").unwrap();
            assert_eq!(proxy.address().to_string(), address);
            assert_eq!(proxy.credentials(), credentials.map(|text| BASE64.encode(text.as_bytes())).as_deref());
        }
        for url in ["", "https://proxy", "http://a:b", "http://a:b:1", "http://proxy/path", "http://a\r\nb:1"] {
            assert!(Proxy::parse(url, "").is_err(), "{url}");
        }
    }

    #[test]
    fn exceptions_match_domains_addresses_and_prefixes() {
        let proxy = Proxy::parse("proxy", ".Example.org, 10.0.0.0/8,2001:db8::1,one:443,2.1").unwrap();
        let serves = |text| proxy.serves(&Target::parse(text).unwrap());
        assert!(!["example.org", "a.EXAMPLE.org", "10.1.1.1", "[2001:db8::1]:1", "one:443"].into_iter().any(serves));
        assert!(["badexample.org", "192.0.2.1", "one:444"].into_iter().all(serves));
        assert!(!Proxy::parse("proxy", "*").unwrap().serves(&Target::parse("any").unwrap()));
    }
}
