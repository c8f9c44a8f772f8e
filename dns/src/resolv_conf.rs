//! The host's resolver configuration, `resolv.conf(5)`.

use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::time::Duration;

use meshwork_sys::netlink::Netlink;
use resolv_conf::ScopedIp;

/// Anything beyond this size is ignored.
const MAX_BYTES: u64 = 64 << 10;

/// The limits that glibc puts on `timeout:` and `attempts:`.
const MAX_TIMEOUT_S: u32 = 30;
const MAX_ATTEMPTS: u32 = 5;

/// A parsed `resolv.conf`. Invalid lines are skipped, as in glibc.
#[derive(Debug, Clone, Default)]
pub struct ResolvConf {
    config: resolv_conf::Config,
    /// The interface names after `%`. Scopes in `config` are indices into this list.
    zones: Vec<String>,
}

/// The options that govern how servers are queried. The others, such as `ndots`, are applied by the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) timeout: Duration,
    pub(crate) attempts: u32,
    pub(crate) rotate: bool,
    pub(crate) tcp_only: bool,
}

impl ResolvConf {
    /// Parses the text of the file.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        // The library rejects interface names with punctuation (`br-lan`, `eth0.7`), so it is given numbers instead.
        let mut pieces = text.trim_start_matches('\u{feff}').split('%');
        let (mut numbered, mut zones) = (pieces.next().unwrap_or_default().to_owned(), Vec::new());
        for piece in pieces {
            let (zone, rest) = piece.split_at(piece.find(char::is_whitespace).unwrap_or(piece.len()));
            numbered.push_str(&format!("%{}{rest}", zones.len()));
            zones.push(zone.to_owned());
        }
        Self { config: resolv_conf::Config::parse_with_errors(numbered.as_bytes()).0, zones }
    }

    /// An unreadable file has no servers, which `meshctl status` reports.
    pub(crate) fn read(path: &Path) -> Self {
        let mut bytes = Vec::new();
        let _ = File::open(path).and_then(|file| file.take(MAX_BYTES).read_to_end(&mut bytes));
        Self::parse(&String::from_utf8_lossy(&bytes))
    }

    /// The addresses of all `nameserver` lines, in order.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.config.nameservers.iter().map(IpAddr::from).collect()
    }

    /// The domains of the last `search` or `domain` line.
    #[must_use]
    pub fn search_domains(&self) -> Vec<String> {
        self.config.get_last_search_or_domain().cloned().collect()
    }

    /// Whether `options rotate` is set.
    #[must_use]
    pub const fn rotates(&self) -> bool {
        self.config.rotate
    }

    /// The servers in order, with interface names resolved in the current network namespace.
    pub(crate) fn servers(&self) -> impl Iterator<Item = SocketAddr> {
        self.config.nameservers.iter().filter_map(|server| match server {
            ScopedIp::V6(address, Some(number)) if address.is_unicast_link_local() => {
                let zone = self.zones.get(number.parse::<usize>().ok()?)?;
                Some(SocketAddrV6::new(*address, 53, 0, interface_index(zone)?).into())
            }
            unscoped => Some(SocketAddr::new(unscoped.into(), 53)),
        })
    }

    pub(crate) fn options(&self) -> Options {
        Options {
            timeout: Duration::from_secs(self.config.timeout.clamp(1, MAX_TIMEOUT_S).into()),
            attempts: self.config.attempts.clamp(1, MAX_ATTEMPTS),
            rotate: self.config.rotate,
            tcp_only: self.config.use_vc,
        }
    }
}

/// Resolves an IPv6 zone (RFC 4007, 11), which is an interface name or index.
pub(crate) fn interface_index(zone: &str) -> Option<u32> {
    zone.parse().ok().or_else(|| Some(Netlink::connect().ok()?.link(zone).ok()??.index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_lines_do_not_hide_valid_ones() {
        let file = ResolvConf::parse(
            "\u{feff}nameserver\t192.0.2.1 # 100% private\r\n;nameserver 192.0.2.2\nnameserver\nnameserver x\nbogus\n\
             nameserver fe80::1%lo\nnameserver fe80::2%no-such.0\nnameserver fe80::3%7\noptions new timeout:99 attempts:0 rotate",
        );
        let servers: Vec<_> = file.servers().map(|server| server.to_string()).collect();
        assert_eq!(servers, ["192.0.2.1:53", "[fe80::1%1]:53", "[fe80::3%7]:53"]);
        assert_eq!(file.addresses().len(), 4);
        assert_eq!(
            file.options(),
            Options { timeout: Duration::from_secs(30), attempts: 1, rotate: true, tcp_only: false }
        );
    }
}
