//! Explains how a packet's path through one node ended. No I/O. The coordinator fills in the steps' node.

use meshwork_api::docker::DockerContainer;
use meshwork_api::trace::{PacketVerdicts, TraceCause as Cause, TraceStage as Stage, TraceStep as Step};
use meshwork_sys::netlink::{Checkpoint, Hook};

use super::flow::Kind;
use super::journey::{Journey, TracedRule};
use super::kube_proxy;
use super::protocol::End;
use crate::datapath::kernel::{POLICY_TABLE, announced, guard, is_pod_link, isolation, services};
use crate::diagnostics::firewall::Culprit;

/// The common prefix of Meshwork's tables, and of the devices that lead to other nodes.
const OWN_PREFIX: &str = "meshwork";

/// The counter of all rules that drop packets from outside the mesh, as nft lists it.
const OUTSIDE_SOURCE: &str = "counter name \"outside_source\"";

/// What the node knows apart from the journey.
#[derive(Debug, Default)]
pub(super) struct Circumstances {
    /// Interface names; empty for none.
    pub(super) input: String,
    pub(super) output: String,
    /// The link of the local pod that the packet is for, if it cannot carry packets.
    pub(super) dead_link: Option<String>,
    /// The forwarding sysctl that applies to the packet, if it is off.
    pub(super) forwarding_off: Option<String>,
    /// Whether kube-proxy serves the destination address with IPVS.
    pub(super) is_ipvs_address: bool,
    /// Whether a route lookup for the packet fails.
    pub(super) lacks_route: bool,
    /// The drop by an IPsec policy.
    pub(super) ipsec: Option<Step>,
    pub(super) culprit: Option<Culprit>,
    pub(super) policy: Option<PacketVerdicts>,
    /// The Docker containers at either end that have interfaces outside the mesh.
    pub(super) unfiltered: Vec<DockerContainer>,
    /// What the node sent back.
    pub(super) response: Option<Kind>,
}

pub(super) fn end(journey: &Journey, known: Circumstances) -> End {
    End::Dropped(match (&journey.dropped_by, journey.reached, &known.dead_link) {
        (Some(rule), ..) => by_rule(journey, rule, known),
        (None, _, Some(link)) => link_down(Stage::Delivery, link),
        (None, Checkpoint::After(Hook::Input), _) => return End::Host,
        (None, Checkpoint::After(Hook::Postrouting), _) => {
            return match known.output {
                name if name == "lo" => End::Host,
                name if is_pod_link(&name) => End::Pod(name),
                name if name.starts_with(OWN_PREFIX) => End::Mesh(name),
                name => End::Outside(name),
            };
        }
        (None, Checkpoint::After(hook), _) => by_routing(journey, hook, known),
        (None, Checkpoint::Before(hook), _) => outside_nftables(journey, hook, known),
    })
}

/// A loss whose place is all that is known.
pub(super) fn unknown(stage: Stage, place: &str, remedy: impl Into<String>) -> Step {
    Step::ok(stage, "", format!("lost {place}; the cause is unknown")).failed(Cause::Unknown, remedy)
}

pub(super) fn link_down(stage: Stage, link: &str) -> Step {
    Step::ok(stage, "", format!("the pod's link {link} is down or missing"))
        .failed(Cause::PodLinkDown, "set the interface up inside the pod and restore its routes, or restart the pod")
}

fn by_rule(journey: &Journey, rule: &TracedRule, known: Circumstances) -> Step {
    let (table, chain, text) =
        (rule.table.as_str(), rule.chain.as_str(), known.culprit.as_ref().map(|found| &found.rule));
    let address = journey.first.destination.ip();
    if let Some(step) = kube_proxy::explain(table, chain, text.map_or("", String::as_str), address) {
        return step;
    }
    match (table, chain) {
        (services::TABLE_NAME, _) => kube_proxy::no_endpoints(address),
        (POLICY_TABLE, _) => by_policy(journey, chain, known.policy, &known.unfiltered),
        (guard::TABLE_NAME, _) if chain.starts_with(isolation::EGRESS) => by_isolation("source", text),
        (guard::TABLE_NAME, _) if chain.starts_with(isolation::INGRESS) => by_isolation("destination", text),
        (guard::TABLE_NAME, isolation::DISPATCH) => Step::ok(
            Stage::Firewall,
            "",
            "a node with isolated pods does not forward between docker_gwbridge and the mesh",
        )
        .failed(Cause::PoolIsolation, "use a published port, or connect both containers to the same network"),
        (guard::TABLE_NAME, _) if text.is_some_and(|rule| rule.contains(OUTSIDE_SOURCE)) => {
            by_perimeter(journey, chain, text.map_or("", String::as_str))
        }
        (guard::TABLE_NAME, "hide") => {
            Step::ok(Stage::Delivery, "", "the node does not accept connections from the mesh")
                .failed(Cause::HostHidden, "run `meshctl node expose` on that node")
        }
        _ if table.starts_with(OWN_PREFIX) && table.contains("interlock") => {
            Step::ok(Stage::Firewall, "", "the policy rules are missing, so new connections are blocked")
                .failed(Cause::Policy, "start mesh-npc on that node, and stop whatever flushes the firewall")
        }
        _ if table.starts_with(OWN_PREFIX) => {
            let mut step =
                Step::ok(Stage::Firewall, "", format!("dropped by Meshwork's chain {chain} in table {table}"));
            step.rule = text.cloned();
            step.failed(Cause::MeshFilter, "look up the rule's counter under Drop reasons in the troubleshooting guide")
        }
        _ => by_other_firewall(chain, known.culprit),
    }
}

/// Three kinds of rule share the counter. Only the end of a long rule is certain to be in `rule`.
fn by_perimeter(journey: &Journey, chain: &str, rule: &str) -> Step {
    let (source, address) = (journey.first.source.ip(), journey.first.destination.ip());
    let refused = |what: &str, remedy: &str| {
        Step::ok(Stage::Firewall, "", format!("{source} is outside the mesh and may not {what}"))
            .failed(Cause::OutsideSource, format!("to permit it, add it to {remedy}"))
    };
    if rule.contains(&format!("comment \"{}\"", announced::COMMENT)) {
        let remedy = match chain {
            "sources" => {
                "--bgp-allow-unencrypted on that node, or for only external IPs and load balancers to \
                 --bgp-allow-unencrypted-services"
            }
            _ => "--bgp-allow-unencrypted on that node",
        };
        refused("send unencrypted traffic to announced addresses", remedy)
    } else if rule.contains("@allowed_sources") {
        refused("enter it through this node", "--allow-source on that node")
    } else {
        let detail = format!("no service proxy on this node translates {address} for this port and protocol");
        let remedy = "compare the port and protocol with `kubectl get services --all-namespaces`, and check that \
                      kube-proxy or --service-proxy runs on that node";
        Step::ok(Stage::Service, "", detail).failed(Cause::NoEndpoints, remedy)
    }
}

/// The rule's comment names the pool.
fn by_isolation(end: &str, rule: Option<&String>) -> Step {
    let name = rule.and_then(|rule| rule.split_once("\"pool ")?.1.split_once('"')).map(|(name, _)| name);
    let pool = name.map_or("an isolated pool".to_owned(), |name| format!("the isolated pool {name}"));
    Step::ok(Stage::Firewall, "", format!("the {end} is in {pool}, and the other end is not a member"))
        .failed(Cause::PoolIsolation, "attach both pods to the same pool; see `meshctl pool list` on both nodes")
}

/// IPVS and iptables-legacy report no events.
fn outside_nftables(journey: &Journey, hook: Hook, known: Circumstances) -> Step {
    let address = journey.first.destination.ip();
    let is_certain = known.culprit.as_ref().is_some_and(|culprit| culprit.is_certain);
    if known.is_ipvs_address && known.response == Some(Kind::PortUnreachable) && !is_certain {
        return kube_proxy::no_endpoints(address);
    }
    let by_kube_proxy = known.culprit.as_ref().and_then(|culprit| {
        let (chain, _) = culprit.rule.strip_prefix("-A ")?.split_once(' ')?;
        kube_proxy::explain("", chain, &culprit.rule, address)
    });
    by_kube_proxy
        .or(known.ipsec.filter(|_| !is_certain))
        .unwrap_or_else(|| by_other_firewall(hook.name(), known.culprit))
}

fn by_policy(journey: &Journey, chain: &str, verdicts: Option<PacketVerdicts>, unfiltered: &[DockerContainer]) -> Step {
    let (stage, direction, subject, verdict) = match chain {
        "deny_egress" => (Stage::EgressPolicy, "egress", journey.last.source, verdicts.map(|it| it.egress)),
        _ => (Stage::IngressPolicy, "ingress", journey.last.destination, verdicts.map(|it| it.ingress)),
    };
    let mut step = Step::ok(stage, "", format!("network policy denies this {direction}"));
    if let Some(container) = unfiltered.iter().find(|container| container.addresses.contains(&subject.ip())) {
        let (name, interfaces) = (&container.name, container.unfiltered.join(" and "));
        step.detail += &format!(" on the mesh link, but does not filter {interfaces} of the container {name}");
        step.rule = verdict.filter(|verdict| !verdict.allowed).map(|verdict| verdict.reason);
        step.remedy = Some("to enforce the policy, use only meshwork networks without allow-policy-bypass".to_owned());
        return step.unknown(Cause::Policy);
    }
    let remedy = match verdict {
        Some(verdict) if !verdict.allowed => {
            step.rule = Some(verdict.reason);
            format!("add an {direction} rule that allows this peer and port, or change the rule that denies them")
        }
        Some(_) => "the pod's rules are not installed yet or have just changed; see `meshctl policy list`".to_owned(),
        None => "mesh-npc did not name the policy; check that it is running and up to date".to_owned(),
    };
    step.failed(Cause::Policy, remedy)
}

fn by_other_firewall(place: &str, culprit: Option<Culprit>) -> Step {
    let Some(Culprit { chain, rule, is_certain, command }) = culprit else {
        return unknown(
            Stage::Firewall,
            &format!("in {place}, where no dropping rule was found"),
            "check for a full conntrack table, NFQUEUE, eBPF programs and IPVS without endpoints",
        );
    };
    let mut step =
        Step::ok(Stage::Firewall, "", format!("{}dropped by {chain}", if is_certain { "" } else { "probably " }));
    step.rule = Some(rule);
    step.failed(
        Cause::Firewall,
        command.map_or("add a rule there that accepts this traffic".to_owned(), |command| {
            format!("to allow this packet, run `{command}` on that node")
        }),
    )
}

fn by_routing(journey: &Journey, hook: Hook, known: Circumstances) -> Step {
    let (from, to, input) = (journey.last.source.ip(), journey.last.destination.ip(), &known.input);
    let step = |detail: String| Step::ok(Stage::Route, "", detail);
    let is_refused = known.lacks_route
        || known.ipsec.is_none() && matches!(known.response, Some(Kind::Unreachable | Kind::Prohibited));
    match (known.response, known.forwarding_off.filter(|_| hook == Hook::Prerouting)) {
        (Some(Kind::TooBig { mtu }), _) => step(format!("the packet exceeds the MTU of {mtu} on the route to {to}"))
            .failed(Cause::TooBig, format!("send at most {mtu} bytes")),
        (_, Some(sysctl)) => step("IP forwarding is disabled".to_owned())
            .failed(Cause::ForwardingDisabled, format!("set {sysctl} to 1, and stop whatever resets it")),
        _ if !is_refused => known.ipsec.unwrap_or_else(|| {
            unknown(
                Stage::Route,
                &format!("after {}", hook.name()),
                "see `ip rule`, `ip xfrm policy` and `nstat` on that node",
            )
        }),
        _ => step(format!("no usable route to {to}: it is missing or blocked, or {from} fails the reverse-path check"))
            .failed(
                Cause::NoRoute,
                format!("see `ip route get {to} from {from} iif {input}` and `ip rule` on that node"),
            ),
    }
}

#[cfg(test)]
mod tests {
    use meshwork_sys::netlink::TableFamily;

    use super::super::flow::Header;
    use super::*;

    fn journey(reached: Checkpoint) -> Journey {
        let (source, destination) = (([10, 32, 0, 2], 61_000).into(), ([10, 40, 0, 2], 80).into());
        Journey::new(1, Header { kind: Kind::Syn, source, destination, ttl: 64 }, reached)
    }

    fn cause(journey: &Journey, known: Circumstances) -> Option<Cause> {
        if let End::Dropped(step) = end(journey, known) { step.cause } else { None }
    }

    #[test]
    fn a_packet_that_is_lost_in_routing_is_explained_by_the_circumstances() {
        let (lost, none) = (journey(Checkpoint::After(Hook::Prerouting)), Circumstances::default);
        assert_eq!(cause(&lost, none()), Some(Cause::Unknown));
        assert_eq!(cause(&lost, Circumstances { lacks_route: true, ..none() }), Some(Cause::NoRoute));
        let off = Circumstances { forwarding_off: Some("net.ipv4.ip_forward".into()), ..none() };
        assert_eq!(cause(&lost, off), Some(Cause::ForwardingDisabled));
        assert_eq!(
            cause(&lost, Circumstances { response: Some(Kind::TooBig { mtu: 1280 }), ..none() }),
            Some(Cause::TooBig)
        );
        assert_eq!(cause(&lost, Circumstances { dead_link: Some("mw0".into()), ..none() }), Some(Cause::PodLinkDown));
        assert_eq!(cause(&journey(Checkpoint::After(Hook::Postrouting)), none()), None);
    }

    #[test]
    fn kube_proxy_is_recognised_without_trace_events() {
        let (lost, none) = (journey(Checkpoint::Before(Hook::Input)), Circumstances::default);
        let refused =
            |is_ipvs_address| Circumstances { is_ipvs_address, response: Some(Kind::PortUnreachable), ..none() };
        assert_eq!(cause(&lost, refused(true)), Some(Cause::NoEndpoints));
        assert_eq!(cause(&lost, refused(false)), Some(Cause::Unknown));
        assert_eq!(cause(&lost, Circumstances { is_ipvs_address: true, ..none() }), Some(Cause::Unknown));
        for (chain, expected, has_command) in [
            ("KUBE-SERVICES", Cause::NoEndpoints, false),
            ("KUBE-FORWARD", Cause::Firewall, false),
            ("INPUT", Cause::Firewall, true),
        ] {
            let (rule, command) = (format!("-A {chain} -j REJECT"), Some("iptables -I".to_owned()));
            let culprit = Some(Culprit { chain: chain.into(), rule, is_certain: false, command });
            let End::Dropped(step) = end(&lost, Circumstances { culprit, ..none() }) else { panic!("{chain}") };
            assert_eq!((step.cause, step.remedy.unwrap().contains("iptables -I")), (Some(expected), has_command));
        }
    }

    #[test]
    fn a_dropping_rule_is_classified_by_its_table() {
        for (table, chain, text, expected) in [
            ("meshwork-services", "refuse", "reject", Cause::NoEndpoints),
            ("kube-proxy", "reject-chain", "reject", Cause::NoEndpoints),
            ("filter", "KUBE-SERVICES", "--comment \"shop/db has no endpoints\" -j REJECT", Cause::NoEndpoints),
            ("filter", "KUBE-FORWARD", "-j DROP", Cause::Firewall),
            ("meshwork-npc", "deny_egress", "drop", Cause::Policy),
            ("meshwork-npc-interlock-7", "input", "drop", Cause::Policy),
            ("meshwork", "hide", "reject", Cause::HostHidden),
            ("meshwork", "isolated_to_0123456789abcdef", "drop", Cause::PoolIsolation),
            ("meshwork", "isolation", "drop", Cause::PoolIsolation),
            ("meshwork", "guard", "drop", Cause::MeshFilter),
        ] {
            let mut journey = journey(Checkpoint::Before(Hook::Forward));
            let family = TableFamily::Inet;
            journey.dropped_by = Some(TracedRule { family, table: table.into(), chain: chain.into(), handle: None });
            let culprit = Some(Culprit { chain: chain.into(), rule: text.into(), is_certain: true, command: None });
            assert_eq!(
                cause(&journey, Circumstances { culprit, ..Circumstances::default() }),
                Some(expected),
                "{table}"
            );
        }
    }

    #[test]
    fn the_rules_that_count_outside_sources_are_told_apart() {
        let (unlisted, bgp) = ("ip saddr != @allowed_sources4", " comment \"bgp\"");
        for (chain, matches, comment, expected, remedy) in [
            ("from_outside", unlisted, "", Cause::OutsideSource, "--allow-source"),
            ("from_outside", unlisted, bgp, Cause::OutsideSource, "--bgp-allow-unencrypted on"),
            ("hide", unlisted, bgp, Cause::OutsideSource, "--bgp-allow-unencrypted on"),
            ("sources", "ip daddr 203.0.113.0/24", bgp, Cause::OutsideSource, "--bgp-allow-unencrypted-services"),
            ("from_outside", "ip daddr 203.0.113.0/24", "", Cause::NoEndpoints, "port and protocol"),
        ] {
            let mut journey = journey(Checkpoint::Before(Hook::Forward));
            let (family, table) = (TableFamily::Inet, guard::TABLE_NAME.to_owned());
            journey.dropped_by = Some(TracedRule { family, table, chain: chain.into(), handle: Some(7) });
            let rule = format!("{matches} counter name \"outside_source\" drop{comment} (handle 7)");
            let culprit = Some(Culprit { chain: chain.into(), rule, is_certain: true, command: None });
            let known = Circumstances { culprit, ..Circumstances::default() };
            let End::Dropped(step) = end(&journey, known) else { panic!("{chain}") };
            assert_eq!(step.cause, Some(expected), "{step:?}");
            assert!(step.remedy.as_ref().is_some_and(|text| text.contains(remedy)), "{step:?}");
        }
    }
}
