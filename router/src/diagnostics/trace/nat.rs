//! Decides whether destination NAT by other software is why a probe failed. No I/O.

use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceStatus, TraceStep as Step};

use super::protocol::End;
use super::verdict::{Evidence, on_node};
use crate::datapath::kernel::{PROXY_TABLE, services};
use crate::diagnostics::firewall::Culprit;
use crate::service_proxy::kube_proxy;

/// Whether the chain translates Service addresses.
pub(super) fn is_of_proxy(table: &str, chain: &str) -> bool {
    [PROXY_TABLE, services::TABLE_NAME, kube_proxy::TABLE].contains(&table) || chain.starts_with("KUBE-")
}

/// A node's report of the rule that translated a request. `None` unless it is a NAT rule of other software.
pub(super) fn by_rule(Culprit { chain, rule, .. }: Culprit) -> Option<Step> {
    let is_nat = |word| ["dnat", "redirect", "netmap"].iter().any(|nat| nat.eq_ignore_ascii_case(word));
    // A rule that accepts may match on the conntrack status `dnat`.
    let translates = rule.split(' ').any(is_nat) && !rule.split(' ').any(|word| word.eq_ignore_ascii_case("accept"));
    if !translates || rule.strip_prefix("-A ").is_some_and(|chain| is_of_proxy("", chain)) {
        return None;
    }
    let mut step = Step::ok(Stage::Firewall, "", format!("translated by {chain}"));
    step.rule = Some(rule);
    Some(step.warning(Cause::Nat, "if the rule is left over, delete it on that node; otherwise check its target"))
}

/// A warning or a failure for a translation that matters, given the step that would otherwise end the trace.
///
/// Published ports are translated on purpose, so their rule is blamed only if it leads nowhere. Other software has no
/// such reason to translate the address of a pod or a Service.
pub(super) fn finding(evidence: &Evidence, last: &Step) -> Option<Step> {
    let at_source = (&evidence.at_source, &evidence.source, evidence.is_for_pod);
    let at_target = evidence.seen_at_target().zip(evidence.target.as_ref());
    let at_target = at_target.map(|(seen, target)| (seen, target, target.namespace.is_some()));
    [Some(at_source), at_target].into_iter().flatten().find_map(|(seen, place, is_for_pod)| {
        let request = seen.request.as_ref()?;
        let [from, to] = [request.first, request.last].map(|header| evidence.flow.show(header.destination));
        let is_unanswered =
            matches!(last.cause, Some(Cause::NoReply | Cause::Rejected)) && matches!(request.end, End::Outside(_));
        let leads_nowhere = is_unanswered || matches!(last.cause, Some(Cause::UnknownAddress | Cause::NoRoute));
        let mut step = match &seen.translation {
            _ if from == to => return None,
            Some(step) if is_for_pod || evidence.service.is_some() || leads_nowhere => step.clone(),
            None if is_for_pod => Step::ok(Stage::Firewall, "", "translated by an unknown rule").warning(
                Cause::Nat,
                "look for it in `nft list ruleset` and `iptables-legacy-save -t nat` on that node",
            ),
            _ => return None,
        };
        step.detail += &format!(" from {from} to {to}");
        step.status = TraceStatus::Warning;
        if last.status == TraceStatus::Failed {
            (step.status, step.detail) = (last.status, format!("{}; then: {}", step.detail, last.detail));
        }
        Some(on_node(step, &place.node.nickname))
    })
}
