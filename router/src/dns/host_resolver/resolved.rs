//! Per-link DNS servers and routing domains in systemd-resolved (`systemd-resolved.service(8)`).

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ipnet::IpNet;
use meshwork_sys::subprocess::{self, Limits};

/// Holds one file per configured link, across restarts of systemd-resolved.
const LINK_STATE_DIR: &str = "/run/systemd/resolve/netif";

/// Longer than the 25 s after which D-Bus gives up with a more specific error.
const LIMITS: Limits = Limits::new(Duration::from_secs(30), 64 << 10);

/// Whether systemd-resolved still has settings for a link.
pub(super) fn is_configured(index: u32) -> bool {
    Path::new(LINK_STATE_DIR).join(index.to_string()).exists()
}

/// Routes only these domains to `server`.
pub(super) fn configure(link: &str, server: &str, domains: &[String]) -> Result<(), String> {
    let routed: Vec<String> = domains.iter().map(|domain| format!("~{domain}")).collect();
    let routed: Vec<&str> = routed.iter().map(String::as_str).collect();
    // Domains come first, because a link with a server and no domains receives all queries.
    resolvectl(&[&["domain", link], &*routed].concat())?;
    resolvectl(&["dns", link, server])?;
    // These queries never leave the host, so they need neither DNSSEC nor TLS. Old versions lack these settings.
    for setting in ["dnssec", "dnsovertls"] {
        let _ = resolvectl(&[setting, link, "no"]);
    }
    Ok(())
}

/// The reverse zones that cover exactly `range` (RFC 1035, section 3.5; RFC 3596, section 2.5). A prefix that ends inside a label is
/// split, into at most 128 zones: the enclosing zone would capture lookups of the site's other addresses.
pub(super) fn reverse_zones(range: IpNet) -> impl Iterator<Item = String> {
    let label_bits = if range.addr().is_ipv4() { 8 } else { 4 };
    let length = range.prefix_len().next_multiple_of(label_bits);
    range.subnets(length).into_iter().flatten().map(move |subnet| {
        let (labels, apex): (Vec<_>, _) = match subnet {
            IpNet::V4(subnet) => (subnet.addr().octets().iter().map(u8::to_string).collect(), "in-addr.arpa"),
            IpNet::V6(subnet) => {
                (format!("{:032x}", subnet.addr().to_bits()).chars().map(String::from).collect(), "ip6.arpa")
            }
        };
        labels.iter().take((length / label_bits).into()).fold(apex.to_owned(), |zone, label| format!("{label}.{zone}"))
    })
}

fn resolvectl(words: &[&str]) -> Result<(), String> {
    let failed = |why: String| format!("`resolvectl {}` failed: {why}", words.join(" "));
    let output = subprocess::run(Command::new("resolvectl").args(words), b"", LIMITS);
    let output = output.map_err(|error| failed(error.to_string()))?;
    if output.status.success() { Ok(()) } else { Err(failed(subprocess::failure(&output))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reverse_zones_cover_the_range_and_nothing_else() {
        let zones = |range: &str| reverse_zones(range.parse().expect("a prefix")).collect::<Vec<_>>();
        assert_eq!(zones("10.0.0.0/8"), ["10.in-addr.arpa"]);
        assert_eq!(zones("172.20.6.0/23"), ["6.20.172.in-addr.arpa", "7.20.172.in-addr.arpa"]);
        assert_eq!(zones("10.32.0.0/12").len(), 16);
        assert_eq!(zones("fd00:a::/31"), ["a.0.0.0.0.0.d.f.ip6.arpa", "b.0.0.0.0.0.d.f.ip6.arpa"]);
    }
}
