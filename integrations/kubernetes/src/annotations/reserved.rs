//! The addresses that Namespaces reserve by annotation. No I/O.

use std::net::Ipv4Addr;

use ipnet::{Ipv4AddrRange, Ipv4Net};
use meshwork_api::annotations::{Owners, RESERVED_IPS, parse_ranges};
use meshwork_api::quota::{Overflow, divide};

/// Together with the kept addresses, these fit in one request to the daemon.
const MAX_ADDRESSES: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Reserved {
    owners: Owners,
    is_listed: bool,
}

impl Reserved {
    /// Returns whether the reservations changed. A typing error keeps the previous ones; the plugin reports it.
    pub(super) fn set(&mut self, namespace: &str, annotation: &str) -> bool {
        match parse_ranges(annotation) {
            Ok(ranges) if ranges.is_empty() => self.owners.remove(namespace).is_some(),
            Ok(ranges) => self.owners.insert(namespace.to_owned(), ranges.clone()) != Some(ranges),
            Err(_) => false,
        }
    }

    pub(super) const fn mark_listed(&mut self) {
        self.is_listed = true;
    }

    /// `None` before the first list.
    pub(super) fn owners(&self) -> Option<&Owners> {
        self.is_listed.then_some(&self.owners)
    }

    /// The addresses to keep from ordinary pods, and the Namespaces that reserve more than their share.
    pub(super) fn addresses(&self) -> Option<(Vec<Ipv4Addr>, Vec<Overflow>)> {
        let ranges =
            self.owners()?.iter().flat_map(|(name, ranges)| ranges.iter().map(move |range| (name.as_str(), *range)));
        let size = |range: &Ipv4Net| (range.hostmask().to_bits() as usize).saturating_add(1);
        let (granted, refused) = divide(&mut { MAX_ADDRESSES }, ranges, |(name, range)| (*name, size(range)));
        let message = format!(
            "ordinary pods can get some addresses of {RESERVED_IPS}, because all Namespaces together can set aside only \
             {MAX_ADDRESSES}; reserve fewer"
        );
        Some((
            granted.iter().flat_map(|(_, range)| Ipv4AddrRange::new(range.network(), range.broadcast())).collect(),
            Overflow::of_cluster("Namespace", refused.iter().map(|(name, _)| (*name, *name)), &message),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_large_reservation_nor_a_typing_error_ends_a_small_one() {
        let mut reserved = Reserved::default();
        assert!(reserved.set("a", "10.40.0.0/20 0.0.0.0/0") && reserved.set("b", "10.32.0.8/31"));
        assert!(!reserved.set("b", "10.32.0") && reserved.addresses().is_none());
        reserved.mark_listed();
        let (addresses, overflows) = reserved.addresses().unwrap();
        assert_eq!(addresses, [8, 9].map(|last| Ipv4Addr::new(10, 32, 0, last)));
        assert!(overflows.iter().map(|overflow| &overflow.name).eq(["a"]));
        assert!(reserved.set("b", ""));
        assert_eq!(reserved.addresses().unwrap().0.len(), MAX_ADDRESSES);
    }
}
