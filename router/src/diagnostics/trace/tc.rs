//! Explains a packet that vanished between an interface's driver and the IP stack. No I/O.
//!
//! Counters include other traffic, so they are consulted only for the interface on which the packet is known to be lost.

use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceStep as Step};
use meshwork_sys::netlink::{Link, Qdisc};

use super::fault::unknown;

/// `before` and `after` are the node's qdiscs at the start of the session and now.
pub(super) fn explain(link: &Link, is_outgoing: bool, before: &[Qdisc], after: &[Qdisc]) -> Step {
    let (name, direction) = (&link.name, if is_outgoing { "egress" } else { "ingress" });
    // The name goes into commands.
    let is_plain = name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter));
    let device = if is_plain { name } else { "DEVICE" };
    let filters = format!("`tc -s filter show dev {device} {direction}`");
    let is_on_path = |qdisc: &&Qdisc| {
        qdisc.interface == link.index && if is_outgoing { qdisc.kind != "ingress" } else { !qdisc.is_root }
    };
    let suspects = after.iter().filter(is_on_path).filter_map(|now| {
        let has_dropped = before.iter().filter(is_on_path).any(|old| old.kind == now.kind && old.drops != now.drops);
        let queue = |verb| (format!("{verb} by the {} qdisc", now.kind), format!("`tc -s qdisc show dev {device}`"));
        match (has_dropped, now.is_root) {
            (true, false) => Some((format!("dropped by a tc {direction} filter"), filters.clone())),
            (true, true) => Some(queue("dropped")),
            (false, _) => (now.queued > 0).then(|| queue("held")),
        }
    });
    let (findings, commands): (Vec<_>, Vec<_>) = suspects.unzip();
    if findings.is_empty() {
        let remedy = format!("see {filters}, `bpftool net` and `nft list ruleset netdev` on that node");
        return unknown(Stage::Firewall, &format!("at the {direction} of {name}"), remedy);
    }
    Step::ok(Stage::Firewall, "", format!("{} on {name}", findings.join(" or ")))
        .failed(Cause::TrafficControl, format!("see {} on that node, and change or remove it", commands.join(" and ")))
}
