//! Renders rulesets as full or incremental nftables scripts. Each script is one transaction.
//!
//! The forward chain of `inet meshwork-npc` accepts replies, blocks unknown pod links, then evaluates the source's egress chain
//! and the destination's ingress chain. The same chains apply to packets that IPVS forwards, and egress chains to
//! packets for the host. Packets from the host are not filtered.
//!
//! A terminated connection is removed from conntrack and added to a set ([`cut`]) that resets its remaining packets. Otherwise
//! the server's packets could open an allowed connection in reverse.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write as _};
use std::net::IpAddr;

use meshwork_api::health::{PROBE_COUNTER, PROBE_LINK};
use meshwork_api::policy::OUTDATED_SETS;
use meshwork_sys::netlink::Interlock;

use crate::compile::name;
use crate::node_egress::{DNS_PORT, NODE_DNS};
use crate::policy::{Direction, Protocol};
use crate::ruleset::{
    Chain, Counter, LinkRules, Members, PeerMatch, PortMatch, Ruleset, Set, Step, THIS_HOST, Verdict,
};

/// The table, without its family.
pub const TABLE: &str = "meshwork-npc";

/// The name prefix of the host ends of pod links.
pub const POD_LINK_PREFIX: &str = "mw";

/// Hook priority of the [`Interlock`] that blocks new connections while the table is missing.
pub const INTERLOCK_PRIORITY: i32 = 1004;

/// The `nfnetlink_log` group for drops. The log prefix is the direction, preceded by `staged-` for a dry run.
pub const LOG_GROUP: u16 = 6781;

/// Bytes of a dropped packet that are logged: the longest IP header, and the ports.
pub const LOGGED_BYTES: u32 = 64;

/// The packet mark bit that identifies, in postrouting, a packet that came through the input hook. Talos KubeSpan uses 0x60.
const INPUT_MARK: u32 = 0x4;

/// Addresses of one family that can change while the controller is down: all of the default IPv4 range.
const MAX_OUTDATED: u32 = 1 << 20;

const TO: &str = "inet meshwork-npc";

/// The objects that exist regardless of pods.
const SKELETON: &str = r#"add table inet meshwork-npc
delete table inet meshwork-npc
add table inet meshwork-npc
add counter inet meshwork-npc dropped_ingress
add counter inet meshwork-npc dropped_egress
add set inet meshwork-npc links { type ifname; }
add set inet meshwork-npc loops { type ifname . ifname; }
add map inet meshwork-npc egress { type ifname : verdict; }
add map inet meshwork-npc ingress { type ifname : verdict; }
add set inet meshwork-npc cut4 { type ipv4_addr . inet_proto . inet_service . ipv4_addr . inet_service; flags timeout; timeout 5d; size 65536; }
add set inet meshwork-npc cut6 { type ipv6_addr . inet_proto . inet_service . ipv6_addr . inet_service; flags timeout; timeout 5d; size 65536; }
add counter inet meshwork-npc staged_ingress
add counter inet meshwork-npc staged_egress
add map inet meshwork-npc would_egress { type ifname : verdict; }
add map inet meshwork-npc would_ingress { type ifname : verdict; }
add chain inet meshwork-npc deny_ingress
add chain inet meshwork-npc deny_egress
add chain inet meshwork-npc staged_ingress
add chain inet meshwork-npc staged_egress
add chain inet meshwork-npc unknown_ingress
add chain inet meshwork-npc unknown_egress
add chain inet meshwork-npc cut
add chain inet meshwork-npc exempt_untracked
"#;

/// The script that replaces the entire table.
#[must_use]
pub fn whole(wanted: &Ruleset) -> String {
    let mut script = SKELETON.to_owned() + &Interlock::attest_script(TO, INTERLOCK_PRIORITY, POD_LINK_PREFIX);
    for (way, chain, counter) in [
        ("ingress", "deny_ingress", "dropped_ingress"),
        ("egress", "deny_egress", "dropped_egress"),
        ("staged-ingress", "staged_ingress", "staged_ingress"),
        ("staged-egress", "staged_egress", "staged_egress"),
    ] {
        add(&mut script, format_args!("rule {TO} {chain} counter name {counter}"));
        let log = format!("log prefix \"{way} \" group {LOG_GROUP} snaplen {LOGGED_BYTES}");
        add(&mut script, format_args!("rule {TO} {chain} limit rate 20/second burst 50 packets {log}"));
    }
    for rule in [
        "deny_ingress drop",
        "deny_egress drop",
        "unknown_ingress goto deny_ingress",
        "unknown_egress goto deny_egress",
        // A new connection with the ports of an old one.
        "cut tcp flags & (syn | ack) == syn return",
        "cut meta l4proto tcp reject with tcp reset",
        "cut drop",
        "exempt_untracked accept",
    ] {
        add(&mut script, format_args!("rule {TO} {rule}"));
    }
    add(&mut script, format_args!("counter {TO} {PROBE_COUNTER}"));
    for (set, address) in OUTDATED_SETS.into_iter().zip(["ipv4_addr", "ipv6_addr"]) {
        // Without the flag, the kernel would allocate a table of the full size.
        add(&mut script, format_args!("set {TO} {set} {{ type {address}; flags timeout; size {MAX_OUTDATED}; }}"));
    }
    base_chains(&mut script);
    script + &difference(&Ruleset::default(), wanted)
}

fn base_chains(script: &mut String) {
    let established = "ct state established,related accept";
    let cut = [
        "ip saddr . meta l4proto . th sport . ip daddr . th dport @cut4 jump cut",
        "ip6 saddr . meta l4proto . th sport . ip6 daddr . th dport @cut6 jump cut",
    ];
    let policy = [
        // Hairpin traffic: a pod may reach itself through a Service.
        "iifname . oifname @loops accept",
        &format!("iifname \"{POD_LINK_PREFIX}*\" iifname != @links jump unknown_egress"),
        &format!("oifname \"{POD_LINK_PREFIX}*\" oifname != @links jump unknown_ingress"),
        "iifname vmap @egress",
        "oifname vmap @ingress",
        "iifname vmap @would_egress",
        "oifname vmap @would_ingress",
    ];
    let mut chain = |name: &str, hook: &str, rules: &[&[&str]]| {
        add(script, format_args!("chain {TO} {name} {{ type filter hook {hook}; policy accept; }}"));
        rules.concat().iter().for_each(|rule| add(script, format_args!("rule {TO} {name} {rule}")));
    };

    // The datapath probe of meshd exchanges packets only with itself.
    let from_probe = format!("iifname \"{PROBE_LINK}\" counter name {PROBE_COUNTER} accept");
    let to_probe = format!("oifname \"{PROBE_LINK}\" iifname != \"{POD_LINK_PREFIX}*\" accept");
    chain("forward", "forward priority filter", &[&[established, &from_probe, &to_probe], &cut, &policy]);

    // IPVS takes packets from the input hook at priority 99. They reach postrouting with their backend's address and both
    // interfaces, and source NAT follows at priority 90 or later.
    let mark = format!("meta mark set meta mark | {INPUT_MARK:#x}");
    let unmark = format!("meta mark set meta mark & {:#x}", !INPUT_MARK);
    let unmarked = format!("meta mark & {INPUT_MARK:#x} == 0 accept");
    let probe = format!("iifname \"{PROBE_LINK}\" accept");
    chain("before_ipvs", "input priority 90", &[&[established, &mark]]);
    chain("after_ipvs", "postrouting priority 0", &[&[&unmarked, established, &unmark, &probe], &policy]);

    // The host can reopen a terminated connection, so `cut` comes first. Neighbour discovery and the node's DNS server are
    // untracked.
    let not_a_pod = format!("iifname != \"{POD_LINK_PREFIX}*\" accept");
    let exempt = [established, "ct state untracked jump exempt_untracked", &probe];
    chain("to_host", "input priority 110", &[&[&unmark, &not_a_pod], &cut, &exempt, &policy]);
}

/// The script that turns `installed` into `wanted`; empty if they are equal.
#[must_use]
pub fn difference(installed: &Ruleset, wanted: &Ruleset) -> String {
    let mut script = String::new();
    let (had, has) = (counters(installed), counters(wanted));
    for counter in has.difference(&had) {
        add(&mut script, format_args!("counter {TO} {counter}"));
    }
    for (name, set) in &wanted.sets {
        match installed.sets.get(name) {
            None => add_set(&mut script, name, set),
            Some(before) => change_set(&mut script, name, before, set),
        }
    }
    let new = || wanted.chains.iter().filter(|(name, _)| !installed.chains.contains_key(*name));
    for (name, _) in new() {
        add(&mut script, format_args!("chain {TO} {name}"));
    }
    for (name, chain) in new() {
        for rule in chain.steps.iter().flat_map(|step| rules(wanted, chain, step)) {
            add(&mut script, format_args!("rule {TO} {name} {rule}"));
        }
    }
    change_links(&mut script, &installed.links, &wanted.links);
    if installed.open_to_unknown != wanted.open_to_unknown {
        for way in ["ingress", "egress"] {
            line(&mut script, format_args!("flush chain {TO} unknown_{way}"));
            if !wanted.open_to_unknown {
                add(&mut script, format_args!("rule {TO} unknown_{way} goto deny_{way}"));
            }
        }
    }
    if installed.restricts_node_egress() != wanted.restricts_node_egress() {
        // ICMPv6 is given by number because containers may lack /etc/protocols.
        let exempt = if wanted.restricts_node_egress() { "meta l4proto 58 " } else { "" };
        line(&mut script, format_args!("flush chain {TO} exempt_untracked"));
        add(&mut script, format_args!("rule {TO} exempt_untracked {exempt}accept"));
    }
    let old: Vec<&String> = installed.chains.keys().filter(|name| !wanted.chains.contains_key(*name)).collect();
    for command in ["flush", "delete"] {
        for name in &old {
            line(&mut script, format_args!("{command} chain {TO} {name}"));
        }
    }
    for name in installed.sets.keys().filter(|name| !wanted.sets.contains_key(*name)) {
        line(&mut script, format_args!("delete set {TO} {name}"));
    }
    for counter in had.difference(&has) {
        line(&mut script, format_args!("delete counter {TO} {counter}"));
    }
    script
}

/// The set elements that block a connection: its 5-tuple in both directions.
#[must_use]
pub fn cut_elements(from: IpAddr, to: IpAddr, protocol: u8, (from_port, to_port): (u16, u16)) -> [String; 2] {
    let way = |from, port, to, to_port| format!("{from} . {protocol} . {port} . {to} . {to_port}");
    [way(from, from_port, to, to_port), way(to, to_port, from, from_port)]
}

/// The script that replaces the blocked connections, each with a timeout in seconds. A new TCP SYN is not blocked.
#[must_use]
pub fn cut<'a>(connections: impl IntoIterator<Item = (&'a str, u64)>) -> String {
    let timed = connections.into_iter().map(|(element, seconds)| format!("{element} timeout {seconds}s"));
    let (cut6, cut4) = timed.partition::<Vec<_>, _>(|element| element.contains(':'));
    let mut script = String::new();
    for (set, cut) in [("cut4", cut4), ("cut6", cut6)] {
        line(&mut script, format_args!("flush set {TO} {set}"));
        elements(&mut script, "add", set, cut);
    }
    script
}

/// Parses the blocked connections from the output of `nft list table`.
#[must_use]
pub fn cuts_of(listing: &str) -> Vec<String> {
    let sets = listing.split("set cut").skip(1).filter_map(|set| set.split("\n\t}").next()?.split_once("elements = {"));
    let elements = sets.flat_map(|(_, elements)| elements.trim_end_matches([' ', '}']).split(','));
    elements
        .filter_map(|element| Some(element.split(" timeout ").next()?.split(" expires").next()?.trim().to_owned()))
        .collect()
}

/// The nftables name of an enforced or staged counter.
#[must_use]
pub fn counter_name(counter: &Counter, staged: bool) -> Option<String> {
    (*counter != Counter::Nothing).then(|| name(if staged { "t" } else { "r" }, counter))
}

fn counters(ruleset: &Ruleset) -> BTreeSet<String> {
    let of_chain = |chain: &Chain| {
        let names = chain.steps.iter().filter_map(|step| counter_name(&step.counter, chain.staged));
        names.collect::<Vec<_>>()
    };
    ruleset.chains.values().flat_map(of_chain).collect()
}

fn line(script: &mut String, line: impl Display) {
    writeln!(script, "{line}").expect("writing to a string cannot fail");
}

fn add(script: &mut String, what: impl Display) {
    line(script, format_args!("add {what}"));
}

fn add_set(script: &mut String, name: &str, set: &Set) {
    let address = if set.v6 { "ipv6_addr" } else { "ipv4_addr" };
    let kind = match &set.members {
        Members::Addresses(_) => format!("type {address};"),
        Members::Networks(_) => format!("type {address}; flags interval;"),
        Members::Services(_) => format!("type {address} . inet_proto . inet_service;"),
    };
    add(script, format_args!("set {TO} {name} {{ {kind} }}"));
    elements(script, "add", name, members(set));
}

fn change_set(script: &mut String, name: &str, before: &Set, set: &Set) {
    if before != set {
        let (before, now) = (members(before), members(set));
        elements(script, "delete", name, before.difference(&now).cloned());
        elements(script, "add", name, now.difference(&before).cloned());
    }
}

fn members(set: &Set) -> BTreeSet<String> {
    match &set.members {
        Members::Addresses(addresses) => addresses.iter().map(ToString::to_string).collect(),
        Members::Networks(networks) => networks.iter().map(ToString::to_string).collect(),
        Members::Services(services) => {
            let service = |(address, protocol, port): &(IpAddr, Protocol, u16)| -> String {
                format!("{address} . {} . {port}", protocol.name())
            };
            services.iter().map(service).collect()
        }
    }
}

fn elements(script: &mut String, command: &str, name: &str, elements: impl IntoIterator<Item = String>) {
    let elements: Vec<String> = elements.into_iter().collect();
    if !elements.is_empty() {
        line(script, format_args!("{command} element {TO} {name} {{ {} }}", elements.join(", ")));
    }
}

fn change_links(script: &mut String, before: &BTreeMap<String, LinkRules>, now: &BTreeMap<String, LinkRules>) {
    let quoted = |link: &String| format!("\"{link}\"");
    let loops = |link: &String| format!("\"{link}\" . \"{link}\"");
    let gone: Vec<&String> = before.keys().filter(|link| !now.contains_key(*link)).collect();
    let new: Vec<&String> = now.keys().filter(|link| !before.contains_key(*link)).collect();
    for (set, element) in [("links", &quoted as &dyn Fn(&String) -> String), ("loops", &loops)] {
        elements(script, "delete", set, gone.iter().map(|link| element(link)));
        elements(script, "add", set, new.iter().map(|link| element(link)));
    }
    for (map, chain_of) in [
        ("ingress", (|rules| rules.ingress.as_ref()) as fn(&LinkRules) -> Option<&String>),
        ("egress", |rules| rules.egress.as_ref()),
        ("would_ingress", |rules| rules.staged_ingress.as_ref()),
        ("would_egress", |rules| rules.staged_egress.as_ref()),
    ] {
        let of = |links: &BTreeMap<String, LinkRules>| -> BTreeSet<(String, String)> {
            links.iter().filter_map(|(link, rules)| Some((quoted(link), chain_of(rules)?.clone()))).collect()
        };
        let (before, now) = (of(before), of(now));
        elements(script, "delete", map, before.difference(&now).map(|(link, _)| link.clone()));
        elements(script, "add", map, now.difference(&before).map(|(link, chain)| format!("{link} : jump {chain}")));
    }
}

fn rules(ruleset: &Ruleset, chain: &Chain, step: &Step) -> Vec<String> {
    let (end, denied) = match (chain.direction, chain.staged) {
        (Direction::Ingress, false) => ("saddr", "deny_ingress"),
        (Direction::Egress, false) => ("daddr", "deny_egress"),
        (Direction::Ingress, true) => ("saddr", "staged_ingress"),
        (Direction::Egress, true) => ("daddr", "staged_egress"),
    };
    let family = |set: &String| if ruleset.sets.get(set).is_some_and(|set| set.v6) { "ip6" } else { "ip" };
    let peer = match &step.peer {
        // Packets for this host have no output interface.
        PeerMatch::In(set) if set == THIS_HOST => "meta oif 0 ".to_owned(),
        PeerMatch::In(set) if set == NODE_DNS => {
            format!("meta oif 0 ct state untracked meta l4proto {{ tcp, udp }} th dport {DNS_PORT} ")
        }
        PeerMatch::Anyone if matches!(step.counter, Counter::Isolation(_, Direction::Egress)) => {
            "meta oif != 0 ".to_owned()
        }
        PeerMatch::Anyone => String::new(),
        PeerMatch::Family { v6 } => format!("meta nfproto {} ", if *v6 { "ipv6" } else { "ipv4" }),
        PeerMatch::In(set) => format!("{} {end} @{set} ", family(set)),
        PeerMatch::Service(set) => format!("{} {end} . meta l4proto . th dport @{set} ", family(set)),
    };
    let counter =
        counter_name(&step.counter, chain.staged).map(|name| format!("counter name {name} ")).unwrap_or_default();
    let verdict = match &step.verdict {
        Verdict::Accept => "return".to_owned(),
        Verdict::Deny => format!("goto {denied}"),
        Verdict::Continue(chain) => format!("goto {chain}"),
    };
    let ports = ports(&step.ports);
    let action = format!("{ports}{counter}{verdict}");
    let Some(set) = selected_set(ruleset, step) else { return vec![peer + &action] };
    // The labels behind an outdated address are unknown, so it matches no allow rule and is denied by any other.
    let (ip, outdated) = (if set.v6 { "ip6" } else { "ip" }, OUTDATED_SETS[usize::from(set.v6)]);
    if step.verdict == Verdict::Accept {
        return vec![format!("{peer}{ip} {end} != @{outdated} {action}")];
    }
    vec![format!("{ip} {end} @{outdated} {ports}goto {denied}"), peer + &action]
}

/// The step's set, if its members follow from selectors.
fn selected_set<'a>(ruleset: &'a Ruleset, step: &Step) -> Option<&'a Set> {
    let (PeerMatch::In(name) | PeerMatch::Service(name)) = &step.peer else { return None };
    ruleset.sets.get(name).filter(|set| !matches!(set.members, Members::Networks(_)))
}

fn ports(ports: &PortMatch) -> String {
    let PortMatch::Ranges(protocol, ranges) = ports else { return String::new() };
    let protocol = protocol.name();
    let range = |(first, last): &(u16, u16)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    let ranges: Vec<String> = ranges.iter().map(range).collect();
    match ranges.as_slice() {
        [all] if all == "0-65535" => format!("meta l4proto {protocol} "),
        [one] => format!("{protocol} dport {one} "),
        several => format!("{protocol} dport {{ {} }} ", several.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_connections_are_parsed_from_a_listing() {
        let [there, back] = cut_elements([10, 32, 0, 2].into(), [10, 32, 0, 3].into(), 6, (40000, 80));
        let script = cut([(there.as_str(), 9), (back.as_str(), 9)]);
        assert_eq!(script.matches(" timeout 9s").count(), 2);
        let listing = format!(
            "table inet meshwork-npc {{\n\tset links {{\n\t\telements = {{ \"mw1\" }}\n\t}}\n\n\tset cut4 {{\n\t\ttype a\n\
             \t\telements = {{ {there} timeout 3m expires 2m59s,\n\t\t\t     {back} expires 1s }}\n\t}}\n\n\tset cut6 {{\n\t\ttype b\n\t}}\n}}"
        );
        assert_eq!(cuts_of(&listing), [there, back]);
    }
}
