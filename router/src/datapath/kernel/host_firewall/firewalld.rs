//! Our rules in firewalld's nftables table.
//!
//! firewalld cannot create a zone or a policy at run time, and a container cannot reach its D-Bus API, so the rules go
//! directly into its base chains, tagged with a comment. Since version 2.2 firewalld can own its table, which makes it
//! read-only for other processes. Our interfaces are then bound to the `trusted` zone at run time instead.

use std::fmt::Write;

use meshwork_sys::netlink::{TableFamily, firewall_table};

use super::rules::{Accept, HOOKS, INTERFACE_PREFIXES, Interfaces};
use super::{FirewallError, run};

pub(super) const TABLE: &str = "firewalld";

const TAG: &str = "comment \"meshwork\"";

pub(super) fn reconcile(rules: &[Accept]) -> Result<bool, FirewallError> {
    let Some(table) = firewall_table(TableFamily::Inet, TABLE)? else { return Ok(false) };
    if table.owned {
        return bind_to_trusted_zone(!rules.is_empty());
    }
    let script = plan(&run("nft", &["--handle", "--terse", "list", "table", "inet", TABLE], "")?, rules);
    if !script.is_empty() {
        meshwork_sys::nft::apply(&script)?;
    }
    Ok(!script.is_empty())
}

fn bind_to_trusted_zone(wanted: bool) -> Result<bool, FirewallError> {
    let trusted = |arguments: &[&str]| run("firewall-cmd", &[&["--zone=trusted"], arguments].concat(), "");
    let bound = trusted(&["--list-interfaces"])?;
    let mut changed = false;
    for pattern in INTERFACE_PREFIXES.map(|prefix| format!("{prefix}+")) {
        let is_in = |list: &str| list.split_whitespace().any(|interface| interface == pattern);
        // A permanent binding is the operator's.
        if is_in(&bound) != wanted && (wanted || !is_in(&trusted(&["--permanent", "--list-interfaces"])?)) {
            trusted(&[if wanted { "--add-interface" } else { "--remove-interface" }, &pattern])?;
            changed = true;
        }
    }
    Ok(changed)
}

/// A rule exactly as `nft list` prints it, so that the two can be compared.
fn render(rule: &Accept) -> String {
    let interfaces = match rule.interfaces {
        Interfaces::In(prefix) => format!("iifname \"{prefix}*\""),
        Interfaces::Out(prefix) => format!("oifname \"{prefix}*\""),
        Interfaces::Any => String::new(),
    };
    let destination = rule.destination.map(|prefix| {
        let family = if prefix.addr().is_ipv4() { "ip" } else { "ip6" };
        let source = rule.source.map(|source| format!(" {family} saddr {source}")).unwrap_or_default();
        match prefix.prefix_len() {
            0 => format!(" meta nfproto {}", if prefix.addr().is_ipv4() { "ipv4" } else { "ipv6" }),
            length if length == prefix.max_prefix_len() => format!(" {family} daddr {}", prefix.addr()),
            _ => format!("{source} {family} daddr {prefix}"),
        }
    });
    let port = rule.port.map(|(protocol, port)| format!(" {protocol} dport {port}"));
    let mark = rule.mark.map(|bit| format!(" ct mark & {bit:#010x} == {bit:#010x}")).unwrap_or_default();
    let matches = format!("{interfaces}{}{}{mark}", destination.unwrap_or_default(), port.unwrap_or_default());
    format!("{} accept {TAG}", matches.trim_start())
}

/// The nft script that brings a listing with handles up to date; empty if it already is.
pub(super) fn plan(listing: &str, rules: &[Accept]) -> String {
    let mut script = String::new();
    for hook in HOOKS {
        let Some((_, chain)) = listing.split_once(&format!("\tchain filter_{hook} {{")) else { continue };
        let lines = chain.lines().map(str::trim).take_while(|line| *line != "}");
        let ours = lines.filter_map(|line| line.rsplit_once(" # handle ")).filter(|(rule, _)| rule.ends_with(TAG));
        let (present, handles): (Vec<&str>, Vec<u64>) =
            ours.filter_map(|(rule, handle)| Some((rule, handle.parse::<u64>().ok()?))).unzip();
        let wanted: Vec<_> = rules.iter().filter(|rule| rule.hook == hook).map(render).collect();
        if present != wanted {
            let deletions = handles.iter().map(|handle| ("delete", format!("handle {handle}")));
            for (command, rule) in deletions.chain(wanted.into_iter().rev().map(|rule| ("insert", rule))) {
                writeln!(script, "{command} rule inet {TABLE} filter_{hook} {rule}")
                    .expect("writing to a string cannot fail");
            }
        }
    }
    script
}
