//! Finds the rules of kube-proxy, which outlive its process and would reject Services that it does not know.

use std::fs;

use meshwork_api::fault::{Fault, code};
use meshwork_sys::netlink::{Netlink, TableFamily, firewall_table, has_chain};
use meshwork_sys::nft;

/// The IPVS mode assigns every Service address to this interface.
pub(crate) const IPVS_LINK: &str = "kube-ipvs0";

/// The table of the nftables mode.
pub(crate) const TABLE: &str = "kube-proxy";

/// A chain in the `nat` table of the other modes. The kubelet's own chains have other names.
const CHAIN: &str = "KUBE-SERVICES";

/// Blocks while it lists an iptables-legacy table.
pub(super) fn fault() -> Option<Fault> {
    let found = find()?;
    let cause = format!("kube-proxy is running or has left rules ({found}), which can reject connections to Services");
    Some(
        Fault::new(code::KUBE_PROXY_PRESENT, cause)
            .with_remedy("remove kube-proxy, then run `kube-proxy --cleanup` on this node or reboot it"),
    )
}

fn find() -> Option<String> {
    for (family, ip) in [(TableFamily::Ip, "ip"), (TableFamily::Ip6, "ip6")] {
        if firewall_table(family, TABLE).is_ok_and(|table| table.is_some()) {
            return Some(format!("nftables table {ip} {TABLE}"));
        }
        if has_chain(family, "nat", CHAIN).unwrap_or(false) || has_legacy_chain(ip) {
            return Some(format!("{ip}tables chain {CHAIN}"));
        }
    }
    Netlink::connect().and_then(|mut netlink| netlink.link(IPVS_LINK)).ok()?.map(|_| format!("interface {IPVS_LINK}"))
}

/// The table is looked up first, because iptables would create it.
fn has_legacy_chain(ip: &str) -> bool {
    let tables = fs::read_to_string(format!("/proc/thread-self/net/{ip}_tables_names")).unwrap_or_default();
    tables.lines().any(|table| table == "nat")
        && nft::run_tool(&format!("{ip}tables-legacy-save"), &["-t", "nat"], "")
            .is_ok_and(|saved| String::from_utf8_lossy(&saved.stdout).contains(&format!("\n:{CHAIN} ")))
}
