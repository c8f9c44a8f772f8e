//! Records the interfaces of this host on which the marker of a test packet is readable.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use meshwork_api::connectivity::{Check, CheckResult, Verdict};
use meshwork_sys::netlink::Netlink;
use meshwork_sys::packet::Tap;

use crate::datapath::kernel::vxlan::is_vxlan_link;
use crate::datapath::kernel::{TUN_NAME, is_ours};
use crate::paths::Permitted;

/// Fits a marked packet with two encapsulations. Longer packets are filtered out, so bulk traffic adds no cost.
const MAX_PACKET_BYTES: usize = 256;

/// Other traffic can keep the socket readable indefinitely.
const MAX_PACKETS_PER_POLL: usize = 4096;

pub(super) struct Capture {
    tap: Tap,
    names: BTreeMap<u32, String>,
    /// The interfaces on which each marker was seen.
    seen: BTreeMap<Vec<u8>, BTreeSet<String>>,
}

impl Capture {
    pub(super) fn start(markers: impl IntoIterator<Item = Vec<u8>>) -> io::Result<Self> {
        let links = Netlink::connect().and_then(|mut netlink| netlink.links()).map_err(io::Error::other)?;
        Ok(Self {
            tap: Tap::open(MAX_PACKET_BYTES as u32)?,
            names: links.into_iter().map(|link| (link.index, link.name)).collect(),
            seen: markers.into_iter().map(|marker| (marker, BTreeSet::new())).collect(),
        })
    }

    /// Reads the queued packets.
    pub(super) fn poll(&mut self) {
        let mut buffer = [0; MAX_PACKET_BYTES];
        for _ in 0..MAX_PACKETS_PER_POLL {
            let Ok((index, length)) = self.tap.receive(&mut buffer) else { return };
            let packet = buffer.get(..length).unwrap_or_default();
            for (marker, interfaces) in &mut self.seen {
                if packet.windows(marker.len()).any(|window| window == marker) {
                    interfaces.insert(self.names.get(&index).cloned().unwrap_or_else(|| format!("interface {index}")));
                }
            }
        }
    }

    /// The result, without a family, for a marked packet that was answered.
    pub(super) fn result(&self, marker: &[u8], permitted: Permitted) -> CheckResult {
        judge(self.seen.get(marker).unwrap_or(&BTreeSet::new()), permitted)
    }
}

/// Seeing the marker on the tunnel device is the positive control for not seeing it elsewhere.
fn judge(interfaces: &BTreeSet<String>, permitted: Permitted) -> CheckResult {
    let result = |verdict, detail: String| CheckResult::new(Check::Encryption, None, verdict, detail);
    let vxlan = interfaces.iter().find(|name| is_vxlan_link(name));
    match interfaces.iter().find(|name| !is_ours(name)).or(vxlan) {
        Some(name) if vxlan.is_some() && permitted.vxlan => {
            result(Verdict::Unencrypted, format!("readable on {name}, because both nodes permit VXLAN"))
        }
        Some(name) if permitted.native && !is_ours(name) => {
            let detail = format!("readable on {name}, because both nodes permit native routing");
            CheckResult { native: true, ..result(Verdict::Unencrypted, detail) }
        }
        Some(name) => {
            result(Verdict::Failed, format!("the payload is readable on {name}, outside a permitted VXLAN path"))
        }
        None if interfaces.contains(TUN_NAME) => result(
            Verdict::Passed,
            format!("the payload entered {TUN_NAME} and was readable on no other host interface"),
        ),
        None => {
            result(Verdict::Skipped, "the capture missed the test packets; repeat the test under less load".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datapath::kernel::vxlan::VXLAN_NAME;

    #[test]
    fn a_readable_payload_fails_unless_it_took_a_permitted_vxlan_path() {
        for (interfaces, allows_vxlan, verdict) in [
            (&["mw0123456789a", TUN_NAME][..], false, Verdict::Passed),
            (&["mw0123456789a"], false, Verdict::Skipped),
            (&[TUN_NAME, "eth0"], true, Verdict::Failed),
            (&[VXLAN_NAME, "eth0"], true, Verdict::Unencrypted),
            (&[VXLAN_NAME, "eth0"], false, Verdict::Failed),
            (&[VXLAN_NAME, TUN_NAME], false, Verdict::Failed),
        ] {
            let permitted = Permitted { vxlan: allows_vxlan, native: false };
            assert_eq!(judge(&interfaces.iter().map(ToString::to_string).collect(), permitted).verdict, verdict);
        }
    }

    #[test]
    fn only_a_payload_that_bypassed_vxlan_is_native() {
        for (interfaces, native) in [(&["eth0"][..], true), (&[VXLAN_NAME, "eth0"], false)] {
            let permitted = Permitted { vxlan: true, native: true };
            let result = judge(&interfaces.iter().map(ToString::to_string).collect(), permitted);
            assert_eq!((result.verdict, result.native), (Verdict::Unencrypted, native));
        }
    }
}
