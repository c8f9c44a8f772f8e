//! Our chains in iptables' `filter` table, which Docker and ufw use.
//!
//! A built-in chain that denies by default gets one jump to `MESHWORK-<chain>`, placed just before the default takes
//! effect. Explicit rules of the operator, of `DOCKER-USER` and of kube-proxy therefore still apply to pods.

use std::collections::BTreeSet;
use std::fs;

use meshwork_sys::netlink::{TableFamily, firewall_table};

use super::rules::{Accept, HOOKS, Interfaces};
use super::{FirewallError, run};
use crate::datapath::kernel::iptables_save::{SavedRule, SavedTable};

pub(super) const TABLE: &str = "filter";

/// Seconds to wait for the xtables lock.
const LOCK_TIMEOUT: &str = "--wait=5";

/// One of the four independent `filter` tables that a host can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Iptables {
    pub(super) legacy: bool,
    pub(super) ipv6: bool,
}

impl Iptables {
    fn family(self) -> &'static str {
        if self.ipv6 { "ip6" } else { "ip" }
    }

    pub(super) fn name(self) -> String {
        format!("{}tables-{}", self.family(), if self.legacy { "legacy" } else { "nft" })
    }

    /// Checked without iptables, which would create the table or load its module.
    fn exists(self) -> meshwork_sys::Result<bool> {
        if self.legacy {
            let names = fs::read_to_string(format!("/proc/thread-self/net/{}_tables_names", self.family()));
            return Ok(names.is_ok_and(|names| names.lines().any(|name| name == TABLE)));
        }
        Ok(firewall_table(if self.ipv6 { TableFamily::Ip6 } else { TableFamily::Ip }, TABLE)?.is_some())
    }

    pub(super) fn reconcile(self, rules: &[Accept]) -> Result<bool, FirewallError> {
        if !self.exists()? {
            return Ok(false);
        }
        let saved = run(&format!("{}-save", self.name()), &["-t", TABLE], "")?;
        let commands = plan(&saved, rules, self.ipv6);
        if !commands.is_empty() {
            let script = format!("*{TABLE}\n{}\nCOMMIT\n", commands.join("\n"));
            run(&format!("{}-restore", self.name()), &["--noflush", LOCK_TIMEOUT], &script)?;
        }
        Ok(!commands.is_empty())
    }
}

/// Whether a rule denies everything that reaches it, directly or through other chains.
fn is_catch_all(table: &SavedTable<'_>, rule: &str) -> bool {
    let (mut visited, mut targets) = (BTreeSet::new(), Vec::from_iter(unconditional_target(rule)));
    while let Some(target) = targets.pop() {
        if matches!(target.as_str(), "DROP" | "REJECT") {
            return true;
        }
        let next = table.rules(&target).iter().copied().filter_map(unconditional_target);
        if visited.insert(target) {
            targets.extend(next.take_while(|target| !matches!(target.as_str(), "RETURN" | "ACCEPT")));
        }
    }
    false
}

/// How many of a built-in chain's `rules` precede its default denial; `None` if it accepts by default.
fn default_denial(table: &SavedTable<'_>, hook: &str, rules: &[&str]) -> Option<usize> {
    let by_policy = (table.policies().get(hook) == Some(&"DROP")).then_some(rules.len());
    let denial = rules.iter().position(|rule| is_catch_all(table, rule)).or(by_policy)?;
    // Rules just before the denial that log packets as blocked are part of it.
    let denial = rules[..denial].iter().rposition(|rule| !logs(rule)).map_or(0, |last| last + 1);
    let ufw_default = |rule: &&str| rule.starts_with("-j ufw-after-") || rule.starts_with("-j ufw6-after-");
    Some(rules[..denial].iter().position(ufw_default).unwrap_or(denial))
}

/// Includes a jump to a chain such as `LOGGING`, but not a conditional one, which may be an explicit block.
fn logs(rule: &str) -> bool {
    SavedRule::parse(rule).is_some_and(|SavedRule { matches, target, .. }| {
        target == "LOG" || target == "NFLOG" || matches.is_empty() && target.starts_with("LOG")
    })
}

/// The target of a rule that has no match other than a comment.
fn unconditional_target(rule: &str) -> Option<String> {
    SavedRule::parse(rule).filter(|rule| rule.matches.is_empty()).map(|rule| rule.target)
}

/// A rule exactly as `iptables-save` prints it, so that the two can be compared.
fn render(rule: &Accept) -> String {
    let destination = rule.destination.filter(|prefix| prefix.prefix_len() > 0);
    let source = rule.source.map(|prefix| format!("-s {prefix} ")).unwrap_or_default();
    let destination = destination.map(|prefix| format!("{source}-d {prefix} ")).unwrap_or_default();
    let port = rule.port.map(|(name, port)| format!("-p {name} -m {name} --dport {port} ")).unwrap_or_default();
    let mark = rule.mark.map(|bit| format!("-m connmark --mark {bit:#x}/{bit:#x} ")).unwrap_or_default();
    match rule.interfaces {
        Interfaces::In(prefix) => format!("{destination}-i {prefix}+ {port}-j ACCEPT"),
        Interfaces::Out(prefix) => format!("{destination}-o {prefix}+ {port}-j ACCEPT"),
        Interfaces::Any => format!("{destination}{port}{mark}-j ACCEPT"),
    }
}

/// Commands for `iptables-restore --noflush`; none if the table is up to date.
pub(super) fn plan(saved: &str, rules: &[Accept], ipv6: bool) -> Vec<String> {
    let table = SavedTable::parse(saved);
    let mut commands = Vec::new();
    for hook in HOOKS {
        let chain = format!("MESHWORK-{hook}");
        let jump = format!("-j {chain}");
        let of_family = |rule: &&Accept| rule.destination.is_none_or(|prefix| prefix.addr().is_ipv6() == ipv6);
        let wanted: Vec<_> = rules.iter().filter(|rule| rule.hook == hook).filter(of_family).map(render).collect();
        let (jumps, foreign): (Vec<&str>, Vec<&str>) = table.rules(hook).iter().partition(|rule| **rule == jump);
        let delete_jumps = jumps.iter().map(|_| format!("-D {hook} {jump}"));
        let Some(position) = default_denial(&table, hook, &foreign).filter(|_| !wanted.is_empty()) else {
            if table.policies().contains_key(chain.as_str()) {
                commands.extend(delete_jumps.chain([format!("-F {chain}"), format!("-X {chain}")]));
            }
            continue;
        };
        if table.rules(&chain) != wanted {
            // Declaring a chain creates or flushes it.
            commands.push(format!(":{chain} - [0:0]"));
            commands.extend(wanted.iter().map(|rule| format!("-A {chain} {rule}")));
        }
        if jumps.len() != 1 || table.rules(hook).get(position) != Some(&jump.as_str()) {
            commands.extend(delete_jumps.chain([format!("-I {hook} {} {jump}", position + 1)]));
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::super::rules::fixed;
    use super::*;

    fn jump(policy: &str, rules: &str) -> Option<String> {
        let commands = plan(&format!("*filter\n:FORWARD {policy} [0:0]\n{rules}\nCOMMIT\n"), &fixed(), false);
        commands.iter().find_map(|command| Some(command.strip_prefix("-I FORWARD ")?.split(' ').next()?.to_owned()))
    }

    #[test]
    fn the_jump_follows_explicit_rules_and_precedes_the_default_denial() {
        for (policy, rules, position) in [
            ("DROP", "", "1"),
            ("DROP", "-A FORWARD\n-A FORWARD -i eth0 -j LOGDROP\n-A FORWARD -j LOGGING", "3"),
            ("DROP", r#"-A FORWARD -i eth0 -m comment --comment "was -j LOG" -j DROP"#, "2"),
            ("ACCEPT", r#"-A FORWARD -m comment --comment "it\'s \"all\" - really" -j DROP"#, "1"),
            ("DROP", "-A FORWARD -j DOCKER-USER\n-A DOCKER-USER -j RETURN\n-A DOCKER-USER -j DROP", "2"),
            ("DROP", "-A FORWARD -j ufw-before-forward\n-A FORWARD -j ufw-after-forward\n-A FORWARD -j x", "2"),
            ("DROP", "-A FORWARD -i eth0 -j DROP\n-A FORWARD -m limit --limit 3/min -j LOG", "2"),
            ("ACCEPT", "-A FORWARD -i eth0 -j DROP\n-A FORWARD -j REJECT --reject-with icmp-host-prohibited", "2"),
            ("ACCEPT", "-A FORWARD -m comment --comment \"999 drop - all\" -j DROP", "1"),
            ("ACCEPT", "-A FORWARD -m comment --comment last -j a\n-A a -g b\n-A b -j LOG\n-A b -j DROP", "1"),
        ] {
            assert_eq!(jump(policy, rules).as_deref(), Some(position), "{rules}");
        }
    }

    #[test]
    fn the_tcp_port_is_opened_only_for_the_listening_address() {
        for (address, expected) in [
            ("[::]:443", [Some(""), Some("")]),
            ("0.0.0.0:443", [Some(""), None]),
            ("192.0.2.1:443", [Some("-d 192.0.2.1/32 "), None]),
            ("[2001:db8::1]:443", [None, Some("-d 2001:db8::1/128 ")]),
        ] {
            let rules = [Accept::tcp_listener(address.parse().unwrap())];
            let added =
                [false, true].map(|ipv6| plan("*filter\n:INPUT DROP [0:0]\nCOMMIT\n", &rules, ipv6).get(1).cloned());
            let rule = |destination| format!("-A MESHWORK-INPUT {destination}-p tcp -m tcp --dport 443 -j ACCEPT");
            assert_eq!(added, expected.map(|destination| destination.map(rule)), "{address}");
        }
    }

    #[test]
    fn a_chain_that_accepts_by_default_is_left_alone() {
        for rules in ["", "-A FORWARD -m comment --comment \"a b\" -m mark --mark 1 -j DROP", "-A FORWARD -j FORWARD"] {
            assert_eq!(jump("ACCEPT", rules), None, "{rules}");
        }
    }
}
