//! Virtual IPs (VIPs), which every node of a cluster derives without coordination.
//!
//! A VIP is a hash of the service's name into an unrouted range. On a collision, the local cluster's service wins, then
//! the older one, and the other rehashes. With 1,000 services that happens in one mesh of ten; the loser's VIP then
//! changes when the winner comes or goes, without affecting established connections. Each node does NAT for its own
//! clients, so clusters need not agree.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use aws_lc_rs::digest::{SHA256, digest};
use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_wire::service::ServiceKey;

/// Four million addresses of the reserved class E (RFC 1112, section 4), which hosts can send to but no network uses.
pub const RANGE4: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(240, 64, 0, 0), 10);

/// Unique local addresses (RFC 4193), separate from the pod range.
pub const RANGE6: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfd4d, 0x6573, 0x6873, 0, 0, 0, 0, 0), 64);

/// The VIPs assigned so far.
#[derive(Debug, Default)]
pub(super) struct Plan {
    taken: BTreeSet<Ipv4Addr>,
}

impl Plan {
    /// Assigns the VIPs of a service, or of its endpoints in one cluster. At most a tenth of the range is used, so
    /// probing ends quickly.
    pub(super) fn take(&mut self, key: &ServiceKey, cluster: Option<&str>) -> [IpAddr; 2] {
        let mut attempt = 0_u32;
        loop {
            let (v4, v6) = addresses(key, cluster, attempt);
            if self.taken.insert(v4) {
                return [v4.into(), v6.into()];
            }
            attempt += 1;
        }
    }
}

/// Hashes a name and an attempt number into both ranges.
fn addresses(key: &ServiceKey, cluster: Option<&str>, attempt: u32) -> (Ipv4Addr, Ipv6Addr) {
    // Names contain no NUL.
    let cluster = cluster.map_or(String::new(), |cluster| format!("\0{cluster}"));
    let name = format!("{attempt}\0{}\0{}{cluster}", key.namespace, key.name);
    let hash = digest(&SHA256, name.as_bytes());
    let (number, _) = hash.as_ref().split_first_chunk::<8>().expect("32 bytes");
    let number = u64::from_be_bytes(*number);
    let v4 = u32::from(RANGE4.network()) | (number as u32 & u32::from(RANGE4.hostmask()));
    let v6 = u128::from(RANGE6.network()) | u128::from(number);
    (Ipv4Addr::from(v4), Ipv6Addr::from(v6))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> ServiceKey {
        ServiceKey { namespace: "shop".to_owned(), name: name.to_owned() }
    }

    #[test]
    fn virtual_addresses_are_stable_across_nodes_and_builds() {
        let mut plan = Plan::default();
        let [all, there] = [None, Some("b")].map(|cluster| plan.take(&key("web"), cluster).map(|one| one.to_string()));
        assert_eq!(
            [all, there],
            [
                ["240.73.184.30", "fd4d:6573:6873:0:1e5a:de1f:b789:b81e"],
                ["240.83.153.65", "fd4d:6573:6873:0:ab77:90da:bb13:9941"]
            ]
        );
    }

    #[test]
    fn the_older_service_keeps_its_address_in_a_collision() {
        let [first, second] = [0, 1].map(|attempt| addresses(&key("web"), None, attempt));
        assert!(RANGE4.contains(&first.0) && RANGE6.contains(&first.1) && first.0 != second.0);
        let mut plan = Plan { taken: BTreeSet::from([first.0]) };
        assert_eq!((plan.take(&key("web"), None), plan.taken.len()), ([second.0.into(), second.1.into()], 2));
    }
}
