//! Finds the IPsec policy that took a lost packet. The policy must select the packet, and the kernel must have counted a
//! drop of the matching reason, because either alone may concern other traffic.

use std::collections::BTreeMap;

use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceStep as Step};
use meshwork_sys::netlink::{IpsecPolicy, ipsec_drops, ipsec_policies};

use super::flow::Header;

/// The kernel's drop counters before a probe.
pub(super) struct IpsecDrops(BTreeMap<String, u64>);

impl IpsecDrops {
    pub(super) fn read() -> Self {
        Self(ipsec_drops())
    }

    /// Explains a packet that was lost where the kernel checks the policies of `direction`.
    pub(super) fn explain(&self, direction: &str, header: Header) -> Option<Step> {
        let now = ipsec_drops();
        // Listing policies may load a kernel module.
        if !now.is_empty() && now == self.0 {
            return None;
        }
        let policy = policy(direction, header)?;
        let (reason, what) = match (policy.blocks, direction) {
            (true, "out") => ("XfrmOutPolBlock", "blocks it"),
            (true, _) => ("XfrmInPolBlock", "blocks it"),
            (false, "out") => ("XfrmOutNoStates", "has no security association"),
            (false, _) => ("XfrmInTmplMismatch", "accepts only IPsec packets"),
        };
        let detail = format!("dropped by an IPsec policy that {what}");
        match now.get(reason) {
            None => policy.blocks.then(|| step(&policy, detail)),
            count => (count != self.0.get(reason)).then(|| step(&policy, format!("{detail} ({reason})"))),
        }
    }
}

/// Explains a packet that passed postrouting but was not sent as it is.
pub(super) fn diversion(header: Header) -> Option<Step> {
    let policy = policy("out", header).filter(|policy| !policy.blocks)?;
    Some(step(&policy, "handed to IPsec by a policy, and not seen again".to_owned()))
}

/// The policy that applies, unless it lets the packet pass unchanged.
fn policy(direction: &str, header: Header) -> Option<IpsecPolicy> {
    let (protocol, source, destination) = header.selector();
    let policies = ipsec_policies().ok()?.into_iter();
    let selecting =
        policies.filter(|policy| policy.direction == direction && policy.selects(protocol, source, destination));
    selecting.min_by_key(|policy| (policy.priority, policy.index)).filter(|policy| policy.blocks || policy.transforms)
}

fn step(IpsecPolicy { source, destination, direction, priority, index, .. }: &IpsecPolicy, detail: String) -> Step {
    let mut step = Step::ok(Stage::Firewall, "", detail);
    step.rule = Some(format!("src {source} dst {destination} dir {direction} priority {priority}"));
    let show = format!("ip xfrm policy get dir {direction} index {index}");
    step.failed(
        Cause::Ipsec,
        format!("see `{show}` on that node; exempt this traffic in the IPsec software, or delete the policy"),
    )
}
