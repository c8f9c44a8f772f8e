//! Classifies the addresses of members by where they can be reached from.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::Ipv4Net;

/// The shared address space of carrier-grade NAT (RFC 6598).
const SHARED: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);

/// The family and reach of an address. A host normally has one address of each scope, so a new one replaces the old.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Scope {
    /// It works only inside one network (RFC 1918, RFC 4193, RFC 6598).
    pub is_private: bool,
    /// Its family.
    pub is_ipv6: bool,
}

impl Scope {
    /// Returns `None` for an address that is of no use to other hosts, such as a loopback or link-local one.
    #[must_use]
    pub fn of(address: IpAddr) -> Option<Self> {
        let address = address.to_canonical();
        let (is_link_local, is_private) = match address {
            IpAddr::V4(address) => (address.is_link_local(), address.is_private() || SHARED.contains(&address)),
            IpAddr::V6(address) => (address.is_unicast_link_local(), address.is_unique_local()),
        };
        let is_usable = !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast());
        is_usable.then_some(Self { is_private, is_ipv6: address.is_ipv6() })
    }
}

/// The IP address in `HOST` or `HOST:PORT`, or `None` if the host is a name.
#[must_use]
pub fn ip_of(target: &str) -> Option<IpAddr> {
    let bare = || target.trim_start_matches('[').trim_end_matches(']').parse().ok();
    target.parse::<SocketAddr>().ok().map(|address| address.ip()).or_else(bare)
}

/// Whether `HOST` or `HOST:PORT` is a private address. A name may resolve to a public one, so it is not.
#[must_use]
pub fn is_private(target: &str) -> bool {
    ip_of(target).and_then(Scope::of).is_some_and(|scope| scope.is_private)
}

/// The private addresses among `targets`, if a host in another network may have no other to use. A public IPv6 address does not
/// replace an IPv4 one, since many networks lack IPv6.
#[must_use]
pub fn only_private(targets: &[String]) -> Option<String> {
    let is_ipv6 = |target: &String| ip_of(target).is_some_and(|address| address.is_ipv6());
    let has_ipv4 = !targets.iter().all(is_ipv6);
    let has_public = targets.iter().any(|target| !(is_private(target) || has_ipv4 && is_ipv6(target)));
    let private: Vec<&str> = targets.iter().map(String::as_str).filter(|target| is_private(target)).collect();
    (!has_public && !private.is_empty()).then(|| private.join(", "))
}

/// The `targets` that a host should keep after `answered` responded first. One that came in through a public address is
/// probably in another network, where it would dial the private ones in vain for as long as it runs. Otherwise it learns them
/// from gossip.
#[must_use]
pub fn usable_beside(answered: &str, targets: &[String]) -> Vec<String> {
    let is_outside = ip_of(answered).and_then(Scope::of).is_some_and(|scope| !scope.is_private);
    targets.iter().filter(|target| !(is_outside && is_private(target))).cloned().collect()
}

/// What to do if none of `targets` answers a joining host.
#[must_use]
pub fn remedy_for_silence(targets: &[String]) -> String {
    const CHECK: &str = "check that meshd is running there and that firewalls and security groups admit its UDP port";
    const GIVE: &str = "give a member's public address, as in `meshctl join --token-file FILE ADDRESS` or \
                        `meshctl token create --address ADDRESS`";
    match only_private(targets) {
        Some(private) => format!(
            "private addresses ({private}) work only inside their own network. From another network, {GIVE}. Within \
             that network, {CHECK}"
        ),
        None => {
            format!("{CHECK}. If the addresses have changed, {GIVE}. If UDP is blocked, set --tcp-listen on a member")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_joined_through_a_public_address_keeps_no_private_one() {
        let targets = ["192.0.2.1", "gateway.example", "10.0.0.1:6783", "fd00::1"].map(str::to_owned);
        assert_eq!(usable_beside("192.0.2.1", &targets), targets[..2]);
        assert_eq!(usable_beside("10.0.0.1:6783", &targets), targets);
        assert_eq!(usable_beside("gateway.example", &targets), targets);
    }

    #[test]
    fn private_addresses_are_named_unless_another_network_can_use_one_of_the_others() {
        let private = |text: &str| only_private(&text.split(' ').map(str::to_owned).collect::<Vec<_>>());
        for text in ["10.0.0.1", "172.31.0.1:443", "100.64.0.1", "fd00::1", "[fd00::1]", "[fd00::1]:443"] {
            assert_eq!(private(text).as_deref(), Some(text));
        }
        assert_eq!(private("10.0.0.1 2001:db8::1").as_deref(), Some("10.0.0.1"));
        for text in ["10.0.0.1 192.0.2.1", "10.0.0.1 gateway.example:443", "fd00::1 2001:db8::1", "2001:db8::1"] {
            assert_eq!(private(text), None, "{text}");
        }
    }

    #[test]
    fn addresses_of_the_host_or_its_link_have_no_scope() {
        for text in ["127.0.0.1", "::1", "::ffff:127.0.0.1", "169.254.0.1", "fe80::1", "0.0.0.0", "224.0.0.1"] {
            assert_eq!(Scope::of(text.parse().unwrap()), None, "{text}");
        }
    }
}
