//! `meshctl policy`.

use meshwork_api::policy::{PolicyList, PolicyRule, PolicyStatus};

use super::{Width, columns_for, list};
use crate::units::{count, sanitize};

/// A summary, then one line per policy. Wide output adds the rules' counters.
pub(crate) fn policies(response: &PolicyList, width: Width) -> String {
    let state = if response.enforced { "enforced" } else { "not enforced" };
    let dropped = response.dropped.iter().map(|(direction, packets)| format!("{packets} {direction}"));
    let head =
        format!("rules {state} for {}; packets dropped: {}\n", count(response.links, "local pod"), list(dropped));
    let rows = response.policies.iter().map(|policy| row(policy, width));
    let table = columns_for(width, ["POLICY", "TIER", "LOCAL PODS", "PASSED", "DROPPED", "RULES"], &["RULES"], rows);
    let of_policies =
        response.policies.iter().flat_map(|policy| policy.faults.iter().map(move |fault| (&policy.name, fault)));
    let of_policies = of_policies.map(|(name, fault)| format!("policy {name}: {fault}"));
    // The list has most of them already, with their file and line.
    let of_policies = of_policies.filter(|fault| !response.faults.iter().any(|listed| listed.contains(fault)));
    let mut faults: Vec<String> = response.faults.iter().cloned().chain(of_policies).collect();
    faults.sort();
    faults.dedup();
    head + &table + &faults.iter().map(|fault| format!("problem: {}\n", sanitize(fault))).collect::<String>()
}

fn row(policy: &PolicyStatus, width: Width) -> [String; 6] {
    let of = |denies: bool| {
        policy.rules.iter().filter(move |rule| (rule.action == "deny") == denies).map(|rule| rule.packets)
    };
    let staged = if policy.staged { ", staged" } else { "" };
    let names_pods = width == Width::Wide && !policy.pods.is_empty();
    let rule = |rule: &PolicyRule| format!("{} {} {}: {}", rule.direction, rule.rule, rule.action, rule.packets);
    [
        policy.name.clone(),
        format!("{}{staged}", policy.tier),
        if names_pods { list(&policy.pods) } else { policy.pods.len().to_string() },
        of(false).sum::<u64>().to_string(),
        (of(true).sum::<u64>() + policy.dropped).to_string(),
        list(policy.rules.iter().map(rule)),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn policies_show_counters_and_problems() {
        let rule = |direction: &str, action: &str, packets| PolicyRule {
            direction: direction.to_owned(),
            rule: "1".to_owned(),
            action: action.to_owned(),
            packets,
        };
        let policy = |name: &str, staged| PolicyStatus {
            name: name.to_owned(),
            tier: "namespaced".to_owned(),
            staged,
            pods: vec!["shop/db".to_owned()],
            rules: vec![rule("ingress", "accept", 7), rule("egress", "deny", 2)],
            dropped: 3,
            faults: vec!["unknown field `x`".to_owned()],
        };
        let list = PolicyList {
            api: 1,
            enforced: true,
            changed_in_ms: Some(12.0),
            links: 1,
            dropped: BTreeMap::from([("ingress".to_owned(), 3), ("egress".to_owned(), 2)]),
            policies: vec![policy("shop/db", false), PolicyStatus { faults: vec![], ..policy("tried", true) }],
            faults: vec!["policy shop/db: unknown field `x`".to_owned()],
        };
        insta::assert_snapshot!(policies(&list, Width::Normal));
        insta::assert_snapshot!(policies(&list, Width::Wide));
    }
}
