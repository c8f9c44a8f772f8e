use std::time::Duration;

use meshwork_api::model::PeerName;
use meshwork_api::trace::{TraceReport, TraceVerdict};
use meshwork_wire::PeerId;

use super::super::flow::Header;
use super::*;

const CLIENT: ([u8; 4], u16) = ([10, 32, 0, 2], 61_000);
const SERVER: ([u8; 4], u16) = ([10, 40, 0, 2], 80);

fn leg(kind: Kind, end: End) -> Option<Leg> {
    let (source, destination) = if kind == Kind::Syn { (CLIENT, SERVER) } else { (SERVER, CLIENT) };
    let header = Header { kind, source: source.into(), destination: destination.into(), ttl: 64 };
    Some(Leg { first: header, last: header, met_policy: false, end })
}

fn mesh() -> End {
    End::Mesh("meshwork0".into())
}

fn pod() -> End {
    End::Pod("mw0".into())
}

fn firewall() -> End {
    End::Dropped(Step::ok(Stage::Firewall, "", "dropped").failed(Cause::Firewall, "allow it"))
}

fn seen(request: End, reply: Option<Leg>) -> Observation {
    Observation { request: leg(Kind::Syn, request), reply, ..Observation::default() }
}

fn evidence(at_source: Observation, at_target: Result<Observation, RpcError>) -> Evidence {
    let endpoint = |number: u8| Endpoint {
        label: format!("pod p{number}"),
        node: PeerName { id: PeerId([number; 16]), nickname: format!("h{number}") },
        namespace: Some(String::new()),
        addresses: Vec::new(),
    };
    Evidence {
        flow: Flow { protocol: Protocol::Tcp, client: CLIENT.into(), server: SERVER.into() },
        size: 40,
        mtu: 1400,
        source: endpoint(1),
        at_source,
        service: None,
        is_for_pod: false,
        target: Some(endpoint(2)),
        at_target: Some(at_target),
        is_watched: false,
        path: None,
        subnet: None,
    }
}

fn healthy() -> Evidence {
    evidence(seen(mesh(), leg(Kind::SynAck, pod())), Ok(seen(pod(), leg(Kind::SynAck, mesh()))))
}

fn summary(step: &Step) -> (Stage, &str, Option<Cause>) {
    (step.stage, &step.node, step.cause)
}

#[test]
fn a_healthy_trace_lists_every_step() {
    use Stage::{Delivery, EgressPolicy, IngressPolicy, Path, Reply, Route, Source};
    let report = TraceReport::new(healthy().steps());
    let stages: Vec<_> = report.steps.iter().map(|step| step.stage).collect();
    assert_eq!(stages, [Source, EgressPolicy, Route, Path, IngressPolicy, Delivery, Reply]);
    assert_eq!(report.verdict, TraceVerdict::Reachable);
}

#[test]
fn a_loss_is_located_by_the_last_node_that_saw_a_packet() {
    let (sent, reply) = (|| seen(mesh(), None), |end| leg(Kind::SynAck, end));
    for (at_source, at_target, stage, node, cause) in [
        (seen(firewall(), None), Observation::default(), Stage::Firewall, "h1", Cause::Firewall),
        (sent(), Observation::default(), Stage::Path, "h2", Cause::PathDown),
        (sent(), seen(firewall(), None), Stage::Firewall, "h2", Cause::Firewall),
        // A firewall's reset is not mistaken for a closed port.
        (seen(mesh(), leg(Kind::Reset, pod())), seen(firewall(), None), Stage::Firewall, "h2", Cause::Firewall),
        (seen(mesh(), leg(Kind::Reset, pod())), seen(pod(), None), Stage::Reply, "h2", Cause::NoListener),
        (sent(), seen(pod(), None), Stage::Reply, "h2", Cause::NoReply),
        (sent(), seen(pod(), reply(firewall())), Stage::Reply, "h2", Cause::Firewall),
        (sent(), seen(pod(), reply(mesh())), Stage::Reply, "h2", Cause::PathDown),
        (seen(mesh(), reply(firewall())), seen(pod(), reply(mesh())), Stage::Reply, "h1", Cause::Firewall),
    ] {
        let report = TraceReport::new(evidence(at_source, Ok(at_target)).steps());
        assert_eq!(summary(report.steps.last().unwrap()), (stage, node, Some(cause)));
        assert_eq!(report.verdict, TraceVerdict::Unreachable);
    }
}

#[test]
fn a_destination_that_does_not_take_part_gives_a_partial_result() {
    let peer = || "h2".to_owned();
    for (error, cause, if_silent) in [
        (RpcError::Unsupported { peer: peer() }, Cause::PeerTooOld, Cause::NoReply),
        (RpcError::Forbidden { peer: peer() }, Cause::Forbidden, Cause::NoReply),
        (RpcError::Declined { peer: peer(), reason: String::new() }, Cause::Forbidden, Cause::NoReply),
        (RpcError::Timeout { peer: peer(), timeout: Duration::ZERO }, Cause::NodeUnreachable, Cause::PathDown),
    ] {
        let report = TraceReport::new(evidence(healthy().at_source, Err(error.clone())).steps());
        assert_eq!(report.verdict, TraceVerdict::Reachable);
        assert!(report.steps.iter().any(|step| summary(step) == (Stage::Delivery, "h2", Some(cause))));
        assert_eq!(evidence(seen(mesh(), None), Err(error)).last_step().cause, Some(if_silent));
    }
}

#[test]
fn a_slow_destination_that_accepted_the_watch_is_not_a_path_fault() {
    let timeout = RpcError::Timeout { peer: "h2".into(), timeout: Duration::ZERO };
    let slow = Evidence { is_watched: true, ..evidence(seen(mesh(), None), Err(timeout)) };
    assert_eq!(TraceReport::new(slow.steps()).verdict, TraceVerdict::Inconclusive);
    assert_eq!(
        (slow.last_step().status, slow.mtu_step(&healthy()).status),
        (TraceStatus::Unknown, TraceStatus::Unknown)
    );
    assert!(!slow.may_be_loss());
}

#[test]
fn the_cluster_dns_server_must_reply() {
    let query = |reply| {
        let mut evidence = evidence(seen(mesh(), reply), Ok(seen(pod(), None)));
        evidence.flow.protocol = Protocol::Udp;
        evidence
    };
    assert_eq!(summary(&query(None).dns_fault(true).unwrap()), (Stage::Dns, "h2", Some(Cause::DnsFailure)));
    assert_eq!([query(None).dns_fault(false), query(leg(Kind::Datagram, pod())).dns_fault(true)], [None, None]);
}

#[test]
fn unanswered_udp_counts_only_if_its_delivery_was_seen() {
    let verdict = |at_target| {
        let mut evidence = evidence(seen(mesh(), None), at_target);
        evidence.flow.protocol = Protocol::Udp;
        TraceReport::new(evidence.steps()).verdict
    };
    assert_eq!(verdict(Ok(seen(pod(), None))), TraceVerdict::Reachable);
    assert_eq!(verdict(Err(RpcError::Forbidden { peer: "h2".into() })), TraceVerdict::Inconclusive);
}

#[test]
fn a_large_packet_is_black_holed_only_if_the_sender_is_not_told() {
    let cause = |reply| evidence(seen(mesh(), reply), Ok(Observation::default())).mtu_step(&healthy()).cause;
    assert_eq!(cause(None), Some(Cause::MtuBlackHole));
    assert_eq!(cause(leg(Kind::TooBig { mtu: 1280 }, firewall())), Some(Cause::MtuBlackHole));
    assert_eq!(cause(leg(Kind::TooBig { mtu: 1280 }, pod())), None);
    assert_eq!(healthy().mtu_step(&healthy()).status, TraceStatus::Ok);
}

#[test]
fn a_path_over_the_tcp_fallback_is_named() {
    for is_tcp in [true, false] {
        let path = PathFacts {
            kind: PathKind::Direct,
            is_up: true,
            is_tcp,
            via: Vec::new(),
            reason: String::new(),
            rtt_us: None,
            mtu: 1400,
            pod_mtu: 1400,
            endpoint: None,
            blocked_port: None,
        };
        let steps = Evidence { path: Some(path), ..healthy() }.steps();
        assert_eq!(steps.iter().any(|step| step.detail.contains("to h2 over TCP")), is_tcp);
    }
}

#[test]
fn underlay_probes_tell_a_dead_peer_from_a_blocked_port() {
    let answered = |kind: Option<Kind>| seen(End::Outside("eth0".into()), kind.and_then(|kind| leg(kind, End::Host)));
    for (udp, echo, node, cause) in [
        (answered(Some(Kind::PortUnreachable)), Some(Kind::EchoReply), "h2", Cause::PeerDown),
        (answered(None), Some(Kind::EchoReply), "h2", Cause::PortBlocked),
        (answered(None), None, "h2", Cause::PeerDown),
        (seen(firewall(), None), Some(Kind::EchoReply), "h1", Cause::Firewall),
    ] {
        let step = diagnose_path(&healthy(), ([192, 0, 2, 2], 6783).into(), &udp, &answered(echo), false);
        assert_eq!(summary(&step), (Stage::Path, node, Some(cause)));
    }
}

#[test]
fn an_unanswered_address_that_no_pod_has_is_reported_as_unknown() {
    for (reply, cause) in [
        (None, Some(Cause::UnknownAddress)),
        (Some(Kind::Unreachable), Some(Cause::UnknownAddress)),
        (Some(Kind::SynAck), None),
    ] {
        let at_source = seen(mesh(), reply.and_then(|kind| leg(kind, pod())));
        assert_eq!(Evidence { at_source, target: None, at_target: None, ..healthy() }.last_step().cause, cause);
    }
}

fn detail(evidence: &Evidence, stage: Stage) -> Option<String> {
    evidence.steps().into_iter().find(|step| step.stage == stage).map(|step| step.detail)
}

#[test]
fn a_natively_routed_packet_does_not_enter_a_tunnel() {
    assert_eq!(detail(&healthy(), Stage::Route).unwrap(), "into the mesh through meshwork0");
    let native = Evidence { at_source: seen(End::Mesh("eth0".into()), leg(Kind::SynAck, pod())), ..healthy() };
    assert_eq!(detail(&native, Stage::Route).unwrap(), "natively through eth0, without encapsulation");
    assert_eq!(detail(&native, Stage::Path).unwrap(), "to h2 by native routing, unencrypted");
}

#[test]
fn a_node_port_is_followed_to_its_endpoint() {
    assert_eq!(detail(&healthy(), Stage::Service), None);
    let mut at_target = seen(pod(), None);
    at_target.request.as_mut().unwrap().last.destination = ([10, 40, 0, 9], 8080).into();
    let mut refused = evidence(seen(End::Outside("eth0".into()), leg(Kind::Reset, pod())), Ok(at_target));
    assert_eq!(refused.last_step().cause, Some(Cause::Nat), "a pod's address is not a node port");
    refused.target.as_mut().unwrap().namespace = None;
    assert_eq!(detail(&refused, Stage::Service).unwrap(), "10.40.0.2:80 is translated to 10.40.0.9:8080");
    assert_eq!(detail(&refused, Stage::Delivery).unwrap(), "handed to 10.40.0.9 on mw0");
    assert!(refused.last_step().remedy.unwrap().contains("port 8080"));
}

#[test]
fn a_service_that_the_source_node_lacks_is_not_said_to_lack_endpoints() {
    use crate::datapath::kernel::PROXY_TABLE;
    use crate::datapath::kernel::balancer::REFUSE;
    use crate::service_proxy::chains::UNALLOCATED;
    for (chain, text) in [(REFUSE, "Service shop/db has no ready endpoint"), (UNALLOCATED, "no Service has")] {
        let step = crate::diagnostics::trace::kube_proxy::explain(PROXY_TABLE, chain, "", SERVER.0.into()).unwrap();
        let at_source = seen(End::Dropped(step), None);
        let last = Evidence { at_source, service: Some("shop/db".into()), at_target: None, ..healthy() }.last_step();
        assert!(last.detail.starts_with(text), "{last:?}");
    }
}

#[test]
fn a_packet_that_was_seen_later_is_not_lost_on_an_interface() {
    let lost_request = Some(Step::ok(Stage::Firewall, "", "held").failed(Cause::TrafficControl, ""));
    let at_source = Observation { lost_request, ..seen(mesh(), None) };
    let cause = |at_target| evidence(at_source.clone(), Ok(at_target)).last_step().cause;
    assert_eq!(cause(Observation::default()), Some(Cause::TrafficControl));
    assert_eq!(cause(seen(pod(), None)), Some(Cause::NoReply));
}
