//! Finds the NetworkPolicies whose effect changes when pods move. No I/O.

use anyhow::bail;
use ipnet::IpNet;
use meshwork_migration::ObjectName;
use serde_json::Value;

use super::plan::join;
use super::{items, text};

struct Block {
    cidr: IpNet,
    except: Vec<IpNet>,
}

impl Block {
    fn read(peer: &Value) -> Option<Self> {
        let block = &peer["ipBlock"];
        let except: Vec<IpNet> = items(&block["except"]).filter_map(|range| text(range).parse().ok()).collect();
        Some(Self { cidr: text(&block["cidr"]).parse().ok()?, except: IpNet::aggregate(&except) })
    }

    /// Whether it admits any address of these ranges.
    fn admits(&self, ranges: &[IpNet]) -> bool {
        let is_excepted = |range: &IpNet| self.except.iter().any(|except| except.contains(range));
        ranges.iter().any(|range| overlap(&self.cidr, range) && !is_excepted(range))
    }

    /// Whether it excepts any address of these ranges.
    fn excepts(&self, ranges: &[IpNet]) -> bool {
        self.except.iter().any(|except| ranges.iter().any(|range| overlap(except, range)))
    }
}

fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

/// The blocks of each rule. Rules have their own ports and directions, so one cannot stand in for another.
fn rules(policy: &Value) -> Vec<Vec<Block>> {
    let mut rules = Vec::new();
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in items(&policy["spec"][direction]) {
            rules.push(items(&rule[peers]).filter_map(Block::read).collect());
        }
    }
    rules
}

/// Whether a rule admits pods by their old addresses and not by their new ones.
pub(super) fn blocks_moved_pods(policy: &Value, old: &[IpNet], new: &[IpNet]) -> bool {
    let admit = |blocks: &[Block], ranges: &[IpNet]| blocks.iter().any(|block| block.admits(ranges));
    rules(policy).iter().any(|blocks| admit(blocks, old) && !admit(blocks, new))
}

/// Whether a block excepts pods by their old addresses and admits their new ones, as it may if those are unknown.
pub(super) fn admits_moved_pods(policy: &Value, old: &[IpNet], new: &[IpNet]) -> bool {
    rules(policy).iter().flatten().any(|block| block.excepts(old) && (new.is_empty() || block.admits(new)))
}

fn ports(policy: &Value) -> impl Iterator<Item = &Value> {
    ["ingress", "egress"]
        .into_iter()
        .flat_map(|direction| items(&policy["spec"][direction]))
        .flat_map(|rule| items(&rule["ports"]))
}

/// What Meshwork enforces of a policy that weave-npc does not.
pub(super) fn difference_from_weave(policy: &Value) -> Option<&'static str> {
    if ports(policy).any(|port| port["port"].is_string()) {
        return Some("has a named port, so Weave Net ignores it; it starts to block traffic as pods move");
    }
    let has_range = ports(policy).any(|port| port["endPort"].as_u64() > port["port"].as_u64());
    has_range
        .then_some("has a port range, of which Weave Net allows only the first port; moved pods get the whole range")
}

/// Refuses to move pods if that would widen their access.
pub(super) fn check_exceptions(policies: &[Value], old: &[IpNet], new: &[IpNet]) -> anyhow::Result<()> {
    let stale: Vec<ObjectName> =
        policies.iter().filter(|policy| admits_moved_pods(policy, old, new)).map(ObjectName::of).collect();
    if !stale.is_empty() {
        bail!(
            "cannot start: an ipBlock in NetworkPolicy {} excepts the old range and would admit migrated pods; add the \
             new range (MESHD_IPAM_RANGE={}) to its `except`",
            join(&stale, ", "),
            join(new, ",")
        );
    }
    Ok(())
}
