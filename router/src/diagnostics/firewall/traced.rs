//! Names the rule that dropped a traced packet, and a command that lets this packet pass.

use std::net::SocketAddr;

use meshwork_sys::netlink::TableFamily;

use super::table::{Backend, Family, Table, Truth, is_plain};
use super::{Firewall, Transit, iptables, run};
use crate::datapath::kernel::iptables_save::SavedTable;
use crate::diagnostics::packet::{Packet, Phase, Protocol};

/// A rule with large anonymous sets is cut to this many characters at each end. Its counter, verdict and comment come last.
const RULE_END_CHARS: usize = 150;

/// The place in a firewall that dropped a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Culprit {
    /// For example `chain forward of nftables table inet filter`.
    pub(crate) chain: String,
    pub(crate) rule: String,
    /// False if the rule has matches that were not understood.
    pub(crate) is_certain: bool,
    /// `None` if a name is unsafe in a command.
    pub(crate) command: Option<String>,
}

impl Culprit {
    /// Looks up a rule that the kernel reported. Without a handle, the chain's policy applied.
    pub(crate) fn in_nftables(
        family: TableFamily,
        table: &str,
        chain: &str,
        handle: Option<u64>,
        packet: Packet,
    ) -> Self {
        let family = match family {
            TableFamily::Ip => Family::Ip,
            TableFamily::Ip6 => Family::Ip6,
            TableFamily::Netdev => Family::Netdev,
            _ => Family::Inet,
        };
        let list = |command: &[&str]| (is_plain(table) && is_plain(chain)).then(|| run(command).ok()).flatten();
        let may_be_iptables =
            matches!(family, Family::Ip | Family::Ip6) && (iptables::TABLES.contains(&table) || table == iptables::NAT);
        let saved =
            may_be_iptables.then(|| list(&[&format!("{}tables-nft-save", family.name()), "-t", table])).flatten();
        let saved = SavedTable::parse(saved.as_deref().unwrap_or_default());
        let backend = if saved.policies().contains_key(chain) { Backend::IptablesNft } else { Backend::Nftables };
        let rule = handle.map(|handle| {
            let listing = list(&["nft", "-a", "-s", "list", "chain", family.name(), table, chain]).unwrap_or_default();
            match find_rule(&listing, handle) {
                Some((position, text)) => match saved.rules(chain).get(position) {
                    Some(text) => format!("-A {chain} {text}"),
                    None => format!("{text} (handle {handle})"),
                },
                None => format!("handle {handle}"),
            }
        });
        Self::new(&Table::new(backend, family, table), chain, rule, packet)
    }

    /// iptables-legacy reports no trace events, so its rules are evaluated for a packet that is known to be lost.
    pub(crate) fn in_legacy_tables(transit: &Transit) -> Option<Self> {
        let mut firewall = Firewall::default();
        firewall.read_legacy(&iptables::TABLES);
        Self::among(&firewall.tables, transit)
    }

    /// The iptables-legacy rule that changed a packet's destination to `new`. A rule with matches that were not
    /// understood counts only if it names that address.
    pub(crate) fn in_legacy_nat(transit: &Transit, new: SocketAddr) -> Option<Self> {
        let mut firewall = Firewall::default();
        firewall.read_legacy(&[iptables::NAT]);
        let targets = [new.to_string(), new.ip().to_string()];
        Self::among(&firewall.tables, transit).filter(|found| {
            found.is_certain || found.rule.split(' ').any(|word| targets.iter().any(|target| target == word))
        })
    }

    pub(super) fn among(tables: &[Table], transit: &Transit) -> Option<Self> {
        let chains = tables.iter().flat_map(|table| table.chains.keys().map(move |chain| (table, chain)));
        let suspects = chains.map(|(table, chain)| (table.drops(chain, transit), table, chain));
        let (certainty, table, base) =
            suspects.filter(|(drops, ..)| *drops != Truth::No).max_by_key(|found| found.0)?;
        let (chain, rule) = match table.dropping_rule(base, transit) {
            Some((chain, rule)) => (chain, Some(format!("-A {chain} {rule}"))),
            None => (base.as_str(), None),
        };
        Some(Self { is_certain: certainty == Truth::Yes, ..Self::new(table, chain, rule, transit.packet) })
    }

    fn new(table: &Table, chain: &str, rule: Option<String>, packet: Packet) -> Self {
        let rule = rule.unwrap_or_else(|| "the chain's default policy".to_owned());
        Self {
            chain: format!("chain {chain} of {table}"),
            rule: abridged(rule),
            is_certain: true,
            command: (is_plain(&table.name) && is_plain(chain)).then(|| accept(table, chain, packet)),
        }
    }
}

fn abridged(rule: String) -> String {
    let length = rule.chars().count();
    if length <= 2 * RULE_END_CHARS {
        return rule;
    }
    let start: String = rule.chars().take(RULE_END_CHARS).collect();
    let end: String = rule.chars().skip(length - RULE_END_CHARS).collect();
    format!("{start} … {end}")
}

/// The position and text of a rule in the output of `nft -a list chain`.
pub(super) fn find_rule(listing: &str, handle: u64) -> Option<(usize, &str)> {
    let rules = listing.lines().filter_map(|line| line.strip_prefix("\t\t")?.rsplit_once(" # handle "));
    rules.enumerate().find_map(|(position, (text, number))| (number.parse() == Ok(handle)).then_some((position, text)))
}

/// Matches the two addresses and the server's port, so that nothing else is opened.
fn accept(table: &Table, chain: &str, packet: Packet) -> String {
    let (from, to) = (packet.source.ip(), packet.destination);
    let (end, port) = if packet.phase == Phase::Request { ('d', to.port()) } else { ('s', packet.source.port()) };
    let (name, to) = (packet.protocol.name(), to.ip());
    // Numbers, because containers may lack /etc/protocols.
    let (ip, icmp) = if from.is_ipv4() { ("ip", 1) } else { ("ip6", 58) };
    let (nft, iptables) = match packet.protocol {
        Protocol::Icmp => (format!("meta l4proto {icmp}"), format!("-p {icmp}")),
        _ => (format!("{name} {end}port {port}"), format!("-p {name} --{end}port {port}")),
    };
    let (family, table_name) = (table.family.name(), &table.name);
    match table.iptables() {
        Some(tool) => format!("{tool} -t {table_name} -I {chain} -s {from} -d {to} {iptables} -j ACCEPT"),
        None => format!("nft insert rule {family} {table_name} {chain} {ip} saddr {from} {ip} daddr {to} {nft} accept"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Hook, Interface};
    use super::*;

    fn syn(port: u16) -> Packet {
        let (source, destination) = (([10, 32, 0, 2], 61_000).into(), ([10, 40, 0, 2], port).into());
        Packet { protocol: Protocol::Tcp, phase: Phase::Request, source, destination }
    }

    #[test]
    fn a_legacy_drop_is_traced_to_its_rule_or_policy() {
        let listing = ":FORWARD DROP [0:0]\n:user - [0:0]\n-A FORWARD -p tcp -m tcp --dport 22 -j ACCEPT\n\
            -A FORWARD -j user\n-A user -p tcp -m tcp --dport 80 -j REJECT\n-A user -p tcp -m tcp --dport 81 -j RETURN\n\
            -A user -p tcp -m tcp --dport 81 -j DROP\n";
        let mut tables = [Table::new(Backend::IptablesLegacy, Family::Ip, "filter")];
        iptables::parse(listing, &mut tables[0]);
        let culprit = |port| {
            let transit =
                Transit { hook: Hook::Forward, from: Interface::Pod, to: Interface::Tunnel, packet: syn(port) };
            Culprit::among(&tables, &transit)
        };
        assert_eq!(culprit(22), None);
        assert_eq!(culprit(81).unwrap().rule, "the chain's default policy");
        let rejected = culprit(80).unwrap();
        assert_eq!(rejected.rule, "-A user -p tcp -m tcp --dport 80 -j REJECT");
        let command = "iptables-legacy -t filter -I user -s 10.32.0.2 -d 10.40.0.2 -p tcp --dport 80 -j ACCEPT";
        assert_eq!(rejected.command.unwrap(), command);
    }

    #[test]
    fn rules_are_found_by_handle() {
        let listing = "table inet t {\n\tchain c { # handle 4\n\t\ttype filter hook forward priority 0;\n\
            \t\taccept comment \" # handle 4\" # handle 9\n\t\ttcp dport 80 drop # handle 4\n\t}\n}\n";
        assert_eq!(find_rule(listing, 4), Some((1, "tcp dport 80 drop")));
        assert_eq!(find_rule(listing, 5), None);
    }

    #[test]
    fn names_that_need_quoting_get_no_command() {
        let command = |table, chain| Culprit::in_nftables(TableFamily::Inet, table, chain, None, syn(80)).command;
        assert!(command("host", "forward").is_some());
        assert_eq!((command("host", "a; flush ruleset"), command("$(id)", "forward")), (None, None));
    }

    #[test]
    fn a_long_rule_keeps_its_verdict_and_comment() {
        let rule = |sources| format!("ip saddr != {{ {} }} drop comment \"bgp\"", "192.0.2.1, ".repeat(sources));
        assert_eq!(abridged(rule(2)), rule(2));
        let long = abridged(rule(256));
        assert!(long.starts_with("ip saddr") && long.ends_with("drop comment \"bgp\"") && long.len() < 310, "{long}");
    }
}
