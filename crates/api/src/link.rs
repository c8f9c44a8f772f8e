//! MAC addresses of a pod's veth pair, derived from its lease.

use std::fmt;

use crate::model::Lease;

/// The interface of a pod's default network. Multus gives additional networks other names.
pub const DEFAULT_INTERFACE: &str = "eth0";

/// Locally administered, unicast (IEEE 802c): the host end.
const HOST_KIND: u64 = 0x2;

/// Locally administered, unicast: the pod end.
const POD_KIND: u64 = 0x6;

/// Number of hex digits after `mw` in the name of a host interface.
const DIGITS: usize = 11;

/// An Ethernet address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl Mac {
    /// Parses six colon-separated hex bytes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut bytes = text.split(':').map(|byte| (byte.len() == 2).then(|| u8::from_str_radix(byte, 16).ok())?);
        let mut mac = [0; 6];
        for octet in &mut mac {
            *octet = bytes.next()??;
        }
        bytes.next().is_none().then_some(Self(mac))
    }
}

/// MAC addresses of a pod's veth pair. They are known before the pair exists, so neither end needs ARP or neighbour
/// discovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkMacs {
    /// The end on the node.
    pub host: Mac,
    /// The end in the pod.
    pub pod: Mac,
}

impl LinkMacs {
    /// Derives both addresses from the 44 bits in the host interface's name; the other four bits identify the end.
    /// Returns `None` unless the name is `mw` and 11 hex digits.
    #[must_use]
    pub fn of_host_interface(name: &str) -> Option<Self> {
        let digits = name.strip_prefix("mw").filter(|digits| digits.len() == DIGITS)?;
        if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        let bits = u64::from_str_radix(digits, 16).ok()?;
        // The first digit shares its byte with the kind, the other ten fill the rest.
        let (first, rest) = (bits >> 40, bits & 0xff_ffff_ffff);
        let mac = |kind: u64| {
            let [_, _, mac @ ..] = (((first << 4 | kind) << 40) | rest).to_be_bytes();
            Mac(mac)
        };
        Some(Self { host: mac(HOST_KIND), pod: mac(POD_KIND) })
    }

    /// The addresses for a lease.
    #[must_use]
    pub fn of(lease: &Lease) -> Option<Self> {
        Self::of_host_interface(&lease.host_interface)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bit_of_the_name_is_in_both_addresses() {
        let macs = LinkMacs::of_host_interface("mwa123456789b").unwrap();
        assert_eq!(
            (macs.host.to_string().as_str(), macs.pod.to_string().as_str()),
            ("a2:12:34:56:78:9b", "a6:12:34:56:78:9b")
        );
        let macs = LinkMacs::of_host_interface("mwfffffffffff").unwrap();
        assert_eq!(
            (macs.host.to_string().as_str(), macs.pod.to_string().as_str()),
            ("f2:ff:ff:ff:ff:ff", "f6:ff:ff:ff:ff:ff")
        );
    }

    #[test]
    fn mac_addresses_round_trip() {
        let mac = Mac([2, 0, 0xab, 0, 0, 1]);
        assert_eq!(Mac::parse(&mac.to_string()), Some(mac));
        for text in
            ["", "02:00:ab:00:00", "02:00:ab:00:00:01:02", "2:0:ab:0:0:1", "02-00-ab-00-00-01", "zz:00:ab:00:00:01"]
        {
            assert_eq!(Mac::parse(text), None, "{text}");
        }
    }

    #[test]
    fn both_are_unicast_and_locally_administered() {
        let macs = LinkMacs::of_host_interface("mwfffffffffff").unwrap();
        for mac in [macs.host, macs.pod] {
            assert_eq!(mac.0[0] & 3, 2);
        }
    }

    #[test]
    fn other_interface_names_are_rejected() {
        for name in ["", "mw", "mw0123456789", "mw0123456789ab", "mw+123456789a", "mx0123456789a", "mw0123456789g"] {
            assert_eq!(LinkMacs::of_host_interface(name), None, "{name}");
        }
    }
}
