//! The packet in all cases: TCP 10.32.0.2:40000 to 10.40.0.2:80, state new, from a pod link to the tunnel.

use serde_json::{Value, json};

use super::explain_firewall_listing as explain;

const DROPS: &str = "dropped by";
const MAY_DROP: &str = "possibly dropped by";
const PASSES: &str = "no blocking";

#[test]
fn iptables_rules_are_evaluated_in_order() {
    for (policy, rules, expected) in [
        ("DROP", "", DROPS),
        ("DROP", "FORWARD -i mw+ -m comment --comment \"not -j DROP\" -j ACCEPT", PASSES),
        ("DROP", "FORWARD -i docker0 -j ACCEPT;FORWARD -j LOG", DROPS),
        ("DROP", "FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT", DROPS),
        ("DROP", "FORWARD -m mark --mark 0x1 -j ACCEPT", MAY_DROP),
        ("ACCEPT", "FORWARD -p udp -m mark --mark 0x1 -j DROP", PASSES),
        ("ACCEPT", "FORWARD ! -s 10.0.0.0/8 -j DROP", PASSES),
        ("ACCEPT", "FORWARD -j user;user -p tcp -m multiport --dports 22,70:90 -j REJECT", DROPS),
        ("ACCEPT", "FORWARD -j user;FORWARD -j DROP;user -j RETURN;user -j ACCEPT", DROPS),
        ("ACCEPT", "FORWARD -g user;FORWARD -j DROP", PASSES),
        ("ACCEPT", "FORWARD -j user;user -j user;user -j user", MAY_DROP),
    ] {
        let rules = rules.replace(';', "\n-A ");
        let found = explain(&format!(
            "*filter\n:INPUT DROP [0:0]\n:FORWARD {policy} [0:0]\n:user - [0:0]\n-A {rules}\nCOMMIT\n"
        ));
        assert!(found.starts_with(expected), "{policy} {rules}: {found}");
    }
}

fn nftables(table: &str, chain: &str, statements: &Value) -> String {
    let base =
        json!({"family": "inet", "table": table, "name": chain, "type": "filter", "hook": "forward", "policy": "drop"});
    explain(&json!({"nftables": [{"chain": base}, {"rule": {"chain": chain, "expr": statements}}]}).to_string())
}

#[test]
fn nftables_matches_and_verdict_maps_are_evaluated() {
    let accept = |header, field, op, right: Value| {
        let left = json!({"payload": {"protocol": header, "field": field}});
        json!([{"match": {"op": op, "left": left, "right": right}}, {"counter": null}, {"accept": null}])
    };
    let map =
        |state| json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": [[state, {"accept": null}]]}}}]);
    for (statements, expected) in [
        (accept("tcp", "dport", "==", json!({"set": [22, {"range": [80, 90]}]})), PASSES),
        (accept("udp", "dport", "==", json!(80)), DROPS),
        (accept("ip", "saddr", "==", json!({"prefix": {"addr": "10.0.0.0", "len": 8}})), PASSES),
        (accept("ip6", "saddr", "!=", json!("::1")), DROPS),
        (accept("ip", "saddr", "==", json!("@allowed")), MAY_DROP),
        (map("new"), PASSES),
        (map("established"), DROPS),
    ] {
        let found = nftables("host", "routed", &statements);
        assert!(found.starts_with(expected), "{statements}: {found}");
    }
}

#[test]
fn no_command_is_offered_for_our_own_tables_or_for_names_that_need_quoting() {
    let has_command = |table, chain| nftables(table, chain, &json!([])).contains("insert rule");
    assert!(has_command("host", "routed"));
    assert!(!has_command("meshwork-npc", "forward") && !has_command("host", "it's") && !has_command("a b", "routed"));
}
