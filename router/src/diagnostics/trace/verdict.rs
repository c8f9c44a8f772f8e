//! Turns the observations of both nodes into the steps of a report. No I/O.

use std::net::SocketAddr;

use ipnet::IpNet;
use meshwork_api::model::PathKind;
use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceStatus, TraceStep as Step};

use super::directory::Endpoint;
use super::flow::{Flow, Kind};
use super::kube_proxy::{NO_READY_ENDPOINT, ON_THIS_NODE};
use super::protocol::{End, Leg, Observation, PathFacts, RouteFacts};
use super::{fault, nat};
use crate::datapath::kernel::{TUN_NAME, is_ours};
use crate::diagnostics::packet::Protocol;
use crate::rpc::RpcError;

/// Everything that is known about one probe.
#[derive(Debug, Clone)]
pub(super) struct Evidence {
    pub(super) flow: Flow,
    pub(super) size: u16,
    pub(super) mtu: u16,
    pub(super) source: Endpoint,
    pub(super) at_source: Observation,
    /// The exported or proxied Service that the probe was addressed to.
    pub(super) service: Option<String>,
    /// Whether a pod has the destination address before translation.
    pub(super) is_for_pod: bool,
    /// Who has the destination address after translation.
    pub(super) target: Option<Endpoint>,
    /// `None` unless the probe left for the target's node.
    pub(super) at_target: Option<Result<Observation, RpcError>>,
    /// Whether the target's node accepted the watch, which shows that it was reachable just before the probe.
    pub(super) is_watched: bool,
    pub(super) path: Option<PathFacts>,
    /// The subnet route that leads to the target. The target's node is then its advertiser.
    pub(super) subnet: Option<IpNet>,
}

/// The step that ends a trace.
type Last = Box<Step>;

impl Evidence {
    /// Records that the destination is a machine behind a subnet route.
    pub(super) fn ends_behind(&mut self, RouteFacts { prefix, advertiser }: RouteFacts) {
        let address = self.backend().ip();
        self.target =
            Some(Endpoint { label: address.to_string(), node: advertiser, namespace: None, addresses: vec![address] });
        self.subnet = Some(prefix);
    }

    /// The steps up to the first failure.
    pub(super) fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let last = self.walk(&mut steps).unwrap_or_else(|last| *last);
        match nat::finding(self, &last) {
            Some(step) if has_failed(&step) => steps.push(step),
            warning => steps.extend(warning.into_iter().chain([last])),
        }
        steps
    }

    pub(super) fn last_step(&self) -> Step {
        let last = self.outcome();
        nat::finding(self, &last).filter(has_failed).unwrap_or(last)
    }

    /// What became of the probe, wherever NAT sent it.
    fn outcome(&self) -> Step {
        self.walk(&mut Vec::new()).unwrap_or_else(|last| *last)
    }

    pub(super) fn seen_at_target(&self) -> Option<&Observation> {
        self.at_target.as_ref()?.as_ref().ok()
    }

    /// Whether a reply came as far as the source node.
    const fn is_answered(&self) -> bool {
        self.at_source.reply.is_some() || self.at_source.lost_reply.is_some()
    }

    /// Whether the result rests on a packet that did not come, so that another probe may change it.
    pub(super) fn may_be_loss(&self) -> bool {
        matches!(
            self.outcome().cause,
            Some(Cause::PathDown | Cause::NoReply | Cause::UnknownAddress | Cause::TrafficControl)
        )
    }

    /// The destination after translation.
    pub(super) fn backend(&self) -> SocketAddr {
        self.at_source.request.as_ref().map_or(self.flow.server, |request| request.last.destination)
    }

    fn source_node(&self) -> &str {
        &self.source.node.nickname
    }

    fn target_node(&self) -> &str {
        self.target.as_ref().map_or("", |target| &target.node.nickname)
    }

    /// The new destination, if the target's node translated it, as it does for a node port.
    fn translated_at_target(&self) -> Option<SocketAddr> {
        let destination = self.seen_at_target()?.request.as_ref()?.last.destination;
        (self.flow.show(destination) != self.flow.show(self.backend())).then_some(destination)
    }

    fn target_label(&self) -> String {
        if let Some(endpoint) = self.translated_at_target() {
            return endpoint.ip().to_string();
        }
        self.target.as_ref().map_or_else(|| self.backend().ip().to_string(), |target| target.label.clone())
    }

    fn walk(&self, steps: &mut Vec<Step>) -> Result<Step, Last> {
        let request = self.leave_source(steps)?;
        let (arrival, node) = match (&request.end, &self.at_target) {
            (End::Pod(_) | End::Host, _) => (&self.at_source, self.source_node()),
            (_, Some(Ok(observation))) if observation.request.is_some() => (observation, self.target_node()),
            _ => {
                self.cross_interfaces(request, steps)?;
                return self.unobserved(request, steps);
            }
        };
        let is_remote = !matches!(request.end, End::Pod(_) | End::Host);
        if is_remote {
            steps.push(self.path_step(request));
        }
        self.deliver(arrival, node, steps)?;
        kept_reply(&self.at_source, self.source_node())?;
        if let Some(reply) = self.at_source.reply.as_ref() {
            return self.judge_reply(reply, node);
        }
        kept_reply(arrival, node)?;
        let Some(reply) = arrival.reply.as_ref() else { return Ok(self.silence(node)) };
        passed(reply, node, true)?;
        let detail =
            format!("the {} left {node} but did not arrive at {}", reply.first.kind.name(), self.source_node());
        Ok(Step::ok(Stage::Reply, node, detail).failed(Cause::PathDown, format!("see `meshctl peer paths` on {node}")))
    }

    /// Fails with the last interface that a packet reached, if no firewall saw the request arrive.
    fn cross_interfaces(&self, request: &Leg, steps: &mut Vec<Step>) -> Result<(), Last> {
        if self.is_answered() {
            return kept_reply(&self.at_source, self.source_node());
        }
        match self.seen_at_target() {
            Some(seen) if seen.lost_request.is_some() => {
                steps.push(self.path_step(request));
                kept_request(seen, self.target_node())
            }
            // IPsec may have delivered it.
            None if self.at_source.lost_request.as_ref().is_some_and(|step| step.cause == Some(Cause::Ipsec)) => Ok(()),
            _ => kept_request(&self.at_source, self.source_node()),
        }
    }

    fn leave_source(&self, steps: &mut Vec<Step>) -> Result<&Leg, Last> {
        let (node, flow) = (self.source_node(), &self.flow);
        let Some(request) = &self.at_source.request else {
            kept_request(&self.at_source, node)?;
            let remedy = "check the tc filters and netdev chains on the pod's link";
            return Err(on_node(fault::unknown(Stage::Source, "before the node's network stack", remedy), node).into());
        };
        let (kind, size, label) = (request.first.kind.name(), self.size, &self.source.label);
        let (from, to) = (flow.show(flow.client), flow.show(flow.server));
        steps.push(Step::ok(Stage::Source, node, format!("{label}: {kind}, {from} > {to}, {size} bytes")));
        let service = self.service.as_ref().map_or_else(|| to.clone(), |name| format!("Service {name}"));
        if flow.show(request.last.destination) != to {
            steps.push(Step::ok(
                Stage::Service,
                node,
                format!("{service} is translated to {}", flow.show(self.backend())),
            ));
        }
        let dropped_at = if let End::Dropped(step) = &request.end { Some(step.stage) } else { None };
        if self.source.namespace.is_some() && matches!(dropped_at, None | Some(Stage::IngressPolicy | Stage::Delivery))
        {
            steps.push(policy_step(Stage::EgressPolicy, node, request, &self.at_source));
        }
        passed(request, node, false).map_err(|mut step| {
            if step.cause == Some(Cause::NoEndpoints)
                && self.service.is_some()
                && step.detail.contains(NO_READY_ENDPOINT)
            {
                let place = if step.detail.ends_with(ON_THIS_NODE) { ON_THIS_NODE } else { "" };
                let protocol = flow.protocol.name().to_uppercase();
                step.detail = format!("{service} has no ready endpoint{place} for {protocol} to {to}");
            }
            step
        })?;
        let mut route = match &request.end {
            End::Mesh(interface) if is_native(request) => {
                format!("natively through {interface}, without encapsulation")
            }
            End::Mesh(interface) => format!("into the mesh through {interface}"),
            End::Outside(interface) => format!("outside the mesh through {interface}"),
            _ => "the destination is on this node".to_owned(),
        };
        route.extend(self.subnet.map(|prefix| format!(", by the subnet route {prefix} of {}", self.target_node())));
        if request.last.source.ip() != flow.client.ip() {
            route += &format!(", with the source translated to {}", request.last.source.ip());
        }
        steps.push(Step::ok(Stage::Route, node, route));
        Ok(request)
    }

    fn deliver(&self, arrival: &Observation, node: &str, steps: &mut Vec<Step>) -> Result<(), Last> {
        let Some(request) = &arrival.request else { return Ok(()) };
        if let Some(endpoint) = self.translated_at_target() {
            let (from, to) = (self.flow.show(self.backend()), self.flow.show(endpoint));
            steps.push(Step::ok(Stage::Service, node, format!("{from} is translated to {to}")));
        }
        passed(request, node, false)?;
        if !self.is_answered() {
            kept_request(arrival, node)?;
        }
        let detail = match &request.end {
            End::Pod(link) => {
                steps.push(policy_step(Stage::IngressPolicy, node, request, arrival));
                format!("handed to {} on {link}", self.target_label())
            }
            End::Mesh(interface) | End::Outside(interface) => format!("forwarded through {interface}"),
            _ => "handed to the node's sockets".to_owned(),
        };
        steps.push(Step::ok(Stage::Delivery, node, detail));
        Ok(())
    }

    /// No node saw the probe arrive.
    fn unobserved(&self, request: &Leg, steps: &mut Vec<Step>) -> Result<Step, Last> {
        let (source, node, reply) = (self.source_node(), self.target_node(), self.at_source.reply.as_ref());
        let (is_mesh, backend) = (matches!(request.end, End::Mesh(_)), self.backend().ip());
        let refusal = self.at_target.as_ref().and_then(|result| result.as_ref().err());
        if reply.is_none() && self.at_target.is_some() {
            let is_down = is_mesh && self.path.as_ref().is_some_and(|path| !path.is_up);
            if let Some(error) = refusal.filter(|_| self.is_watched && !is_down) {
                return Ok(unobservable(Stage::Delivery, node, error));
            }
            let is_silent = refusal.is_none_or(|error| is_mesh && cause_of(error) == Cause::NodeUnreachable);
            if is_silent || is_down {
                let state = self
                    .path
                    .as_ref()
                    .filter(|_| is_mesh)
                    .map(|path| format!("; path state{}: {}", transport(path), path.reason));
                let what = if refusal.is_some() { "got no answer from" } else { "did not arrive at" };
                let detail = format!("the packet left {source} but {what} {node}{}", state.unwrap_or_default());
                let remedy = "repeat the trace if the path has just changed; otherwise see `meshctl peer paths` and \
                              the drop counters in `meshctl status` on both nodes";
                return Ok(Step::ok(Stage::Path, node, detail).failed(Cause::PathDown, remedy));
            }
        }
        if self.at_target.is_some() {
            steps.push(self.path_step(request));
        }
        steps.extend(refusal.map(|error| unobservable(Stage::Delivery, node, error)));
        if is_mesh && self.target.is_none() && reply.is_none_or(|reply| reply.first.kind == Kind::Unreachable) {
            let answer = reply.map(|reply| format!("{} reports it unreachable", reply.first.source.ip()));
            let detail = format!(
                "no pod or node has the address {backend}, and {}",
                answer.as_deref().unwrap_or("nothing replies")
            );
            let remedy = "check the address; the pod may have been replaced";
            return Ok(Step::ok(Stage::Path, source, detail).failed(Cause::UnknownAddress, remedy));
        }
        if let Some(reply) = reply {
            return self.judge_reply(reply, node);
        }
        let step = Step::ok(Stage::Reply, node, format!("no reply from {}", self.target_label()));
        Ok(match self.target {
            _ if self.flow.protocol == Protocol::Udp => {
                Step::ok(Stage::Reply, node, "no reply, which for UDP does not show a loss").unknown(Cause::NoReply)
            }
            Some(_) => {
                step.failed(Cause::NoReply, format!("check the policies and firewall of {node}, and the listener"))
            }
            None => {
                step.failed(Cause::NoReply, format!("check the destination and the network between {source} and it"))
            }
        })
    }

    fn path_step(&self, request: &Leg) -> Step {
        let (source, target) = (self.source_node(), self.target_node());
        let step = |detail| Step::ok(Stage::Path, source, detail);
        let path = self.path.as_ref().filter(|_| matches!(request.end, End::Mesh(_)));
        let rtt = path.and_then(|path| path.rtt_us).map(|rtt| format!(", RTT {:.1} ms", rtt as f64 / 1000.0));
        let rtt = rtt.unwrap_or_default();
        // The path is read after the probe and may have changed since, so the interface decides.
        if is_native(request) {
            return step(format!("to {target} by native routing, unencrypted{rtt}"));
        }
        let Some(path) = path else { return step(format!("to {target}")) };
        let over = transport(path);
        match path.kind {
            PathKind::Relay => {
                let address = path.endpoint.map_or("ADDRESS:PORT".to_owned(), |endpoint| endpoint.to_string());
                // The nickname is the peer's choice, and goes into a command.
                let is_plain = source.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter));
                let source = if is_plain { source } else { "NODE" };
                step(format!("to {target} relayed by {}{over}, encrypted{rtt}: {}", path.via.join(", "), path.reason))
                    .warning(
                        Cause::Relayed,
                        format!("if a direct path is expected, test it with `meshctl trace {source} {address} --udp`"),
                    )
            }
            // With native routing, the path depends on the packet's addresses.
            PathKind::Vxlan => step(match &request.end {
                End::Mesh(name) if name == TUN_NAME => format!("to {target} through the tunnel, encrypted"),
                _ => format!("to {target} over VXLAN, unencrypted{rtt}"),
            }),
            PathKind::Direct => step(format!("to {target}{over}, direct and encrypted{rtt}")),
        }
    }

    /// The probe was delivered, and nothing came back.
    fn silence(&self, node: &str) -> Step {
        let label = self.target_label();
        if self.flow.protocol == Protocol::Udp {
            return Step::ok(Stage::Reply, node, "none and no ICMP error, which is normal for UDP");
        }
        if self.subnet.is_some() {
            return Step::ok(Stage::Reply, node, format!("{node} forwarded the packet to {label}, but got no reply")).failed(
                Cause::NoReply,
                format!("check that {label} is up, its firewall, and with --route-keep-source its route to the pod range"),
            );
        }
        Step::ok(Stage::Reply, node, format!("{label} received the packet but sent no reply"))
            .failed(Cause::NoReply, format!("check the firewall and routes inside {label}, and its listen queue"))
    }

    /// `reply` is as the source node saw it, and `node` is the destination's.
    fn judge_reply(&self, reply: &Leg, node: &str) -> Result<Step, Last> {
        passed(reply, self.source_node(), true)?;
        let (kind, sender, label) = (reply.first.kind, reply.first.source.ip(), self.target_label());
        let is_from_target = [self.backend().ip(), self.flow.server.ip()].contains(&sender);
        let (node, sender) = if is_from_target { (node, label) } else { ("", sender.to_string()) };
        let step = Step::ok(Stage::Reply, node, format!("{sender} answered with {}", kind.name()));
        Ok(match kind {
            Kind::Reset | Kind::PortUnreachable if is_from_target && self.flow.protocol != Protocol::Icmp => {
                let port = self.translated_at_target().unwrap_or_else(|| self.backend()).port();
                let remedy = format!(
                    "start a server on port {port} for this protocol and IP family, not only on loopback; a firewall in {sender} that rejects the port looks the same"
                );
                step.failed(Cause::NoListener, remedy)
            }
            Kind::TooBig { mtu } => Step::ok(Stage::Reply, node, format!("{sender} reported an MTU of {mtu}"))
                .failed(Cause::TooBig, format!("send at most {mtu} bytes")),
            Kind::Reset | Kind::PortUnreachable | Kind::Prohibited | Kind::Unreachable => {
                step.failed(Cause::Rejected, format!("check the firewall and routes of {sender}"))
            }
            _ => {
                let fate = match &reply.end {
                    End::Outside(interface) => format!("left through {interface}, unencrypted"),
                    _ => "came back".to_owned(),
                };
                Step::ok(Stage::Reply, self.source_node(), format!("{} from {sender} {fate}", kind.name()))
            }
        })
    }

    /// The failed DNS step, if this query from a pod was dropped or lacks a reply that it needs.
    pub(super) fn dns_fault(&self, needs_reply: bool) -> Option<Step> {
        let mut last = self.last_step();
        if !has_failed(&last) {
            // A container may reach its server through an interface that policy does not filter.
            if !needs_reply || self.at_source.reply.is_some() || last.cause == Some(Cause::Policy) {
                return None;
            }
            let node = if self.target.is_some() { self.target_node() } else { self.source_node() };
            last = Step::ok(Stage::Dns, node, format!("no reply from {}", self.target_label()))
                .failed(Cause::DnsFailure, "check CoreDNS: `kubectl -n kube-system logs -l k8s-app=kube-dns`");
        }
        (last.stage, last.detail) = (Stage::Dns, format!("the pod's query to {}: {}", self.flow.server, last.detail));
        Some(last)
    }

    /// The MTU step, for a full-size probe that followed the successful `small` one.
    pub(super) fn mtu_step(&self, small: &Self) -> Step {
        let (mut last, size, source) = (self.last_step(), self.size, self.source_node());
        let step = |detail| Step::ok(Stage::Mtu, source, detail);
        let is_told = self.at_source.reply.as_ref().is_some_and(|reply| {
            matches!(reply.first.kind, Kind::TooBig { .. }) && !matches!(reply.end, End::Dropped(_))
        });
        match (last.cause, &self.path) {
            _ if is_told && self.at_source.lost_reply.is_none() => {
                step(format!("{}, and the sender is told so", last.detail))
            }
            (None, Some(path)) if path.kind != PathKind::Vxlan && path.mtu < path.pod_mtu => {
                let (target, mtu) = (self.target_node(), path.mtu);
                step(format!("{size} bytes pass, but in fragments: the path to {target} carries only {mtu}")).warning(
                    Cause::ReducedMtu,
                    "look for a link between the nodes that drops large packets, or lower --mtu on all nodes",
                )
            }
            (None, _) => step(format!("a full-size packet of {size} bytes passes too")),
            (Some(cause), _) => {
                let is_loss = matches!(
                    cause,
                    Cause::PathDown | Cause::NoReply | Cause::Firewall | Cause::TooBig | Cause::Unknown
                );
                last.stage = Stage::Mtu;
                if self.flow.show(self.backend()) != small.flow.show(small.backend()) || !is_loss {
                    last.detail = format!("a full-size packet to {}: {}", self.flow.show(self.backend()), last.detail);
                    return last;
                }
                last.detail =
                    format!("{} bytes pass, but {size} are lost without an ICMP error: {}", small.size, last.detail);
                let remedy = last.remedy.take().filter(|_| cause == Cause::Firewall).unwrap_or_else(|| {
                    "find the largest size with --size; then fix that link's MTU, let ICMP errors pass, or lower --mtu".into()
                });
                last.failed(Cause::MtuBlackHole, remedy)
            }
        }
    }
}

/// Whether the packet left for another node's pod through an interface of the underlay.
fn is_native(leg: &Leg) -> bool {
    matches!(&leg.end, End::Mesh(interface) if !is_ours(interface))
}

const fn transport(path: &PathFacts) -> &'static str {
    if path.is_tcp { " over TCP" } else { "" }
}

/// Fails with the step at which `node` dropped the packet.
fn passed(leg: &Leg, node: &str, is_reply: bool) -> Result<(), Last> {
    let End::Dropped(step) = &leg.end else { return Ok(()) };
    let mut step = on_node(step.clone(), node);
    if is_reply {
        (step.stage, step.detail) = (Stage::Reply, format!("{}: {}", leg.first.kind.name(), step.detail));
    }
    Err(step.into())
}

/// Fails if `node` lost the request outside its firewall.
fn kept_request(seen: &Observation, node: &str) -> Result<(), Last> {
    seen.lost_request.clone().map_or(Ok(()), |step| Err(on_node(step, node).into()))
}

/// The same for the reply.
fn kept_reply(seen: &Observation, node: &str) -> Result<(), Last> {
    let Some(mut step) = seen.lost_reply.clone() else { return Ok(()) };
    step.stage = Stage::Reply;
    Err(on_node(step, node).into())
}

pub(super) fn on_node(mut step: Step, node: &str) -> Step {
    step.node = node.to_owned();
    step
}

fn policy_step(stage: Stage, node: &str, request: &Leg, observation: &Observation) -> Step {
    let verdicts = observation.policy.as_ref();
    let verdict =
        verdicts.map(|verdicts| if stage == Stage::EgressPolicy { &verdicts.egress } else { &verdicts.ingress });
    let detail = match verdict {
        Some(verdict) if verdict.allowed => &verdict.reason,
        _ if request.met_policy => "allowed",
        _ => "no policies are enforced on this node",
    };
    Step::ok(stage, node, detail)
}

const fn cause_of(error: &RpcError) -> Cause {
    match error {
        RpcError::Forbidden { .. } | RpcError::Declined { .. } => Cause::Forbidden,
        RpcError::Unsupported { .. } => Cause::PeerTooOld,
        RpcError::Unreachable { .. } | RpcError::Timeout { .. } => Cause::NodeUnreachable,
        _ => Cause::Other,
    }
}

pub(super) fn unobservable(stage: Stage, node: &str, error: &RpcError) -> Step {
    Step::ok(stage, node, format!("not observed: {error}")).unknown(cause_of(error))
}

/// Refines a failed path step with two probes from the source node to the peer's underlay address. `is_refused` tells
/// whether other packets to its port were refused meanwhile.
pub(super) fn diagnose_path(
    evidence: &Evidence,
    endpoint: SocketAddr,
    udp: &Observation,
    echo: &Observation,
    is_refused: bool,
) -> Step {
    let (source, peer, host) = (evidence.source_node(), evidence.target_node(), endpoint.ip());
    let by_tc = kept_request(udp, source).err().filter(|step| step.cause == Some(Cause::TrafficControl));
    if let Some(mut step) = udp.request.as_ref().and_then(|request| passed(request, source, false).err()).or(by_tc) {
        (step.stage, step.detail) = (Stage::Path, format!("tunnel packets to {peer} at {endpoint}: {}", step.detail));
        return *step;
    }
    if let Some(finding) = evidence.path.as_ref().and_then(|path| path.blocked_port.as_ref()) {
        let (detail, remedy) = finding.split_once("; ").unwrap_or((finding, "open the port"));
        return Step::ok(Stage::Path, source, detail).failed(Cause::PortBlocked, remedy);
    }
    let kind = |observation: &Observation| observation.reply.as_ref().map(|reply| reply.first.kind);
    let (step, port) = (|detail| Step::ok(Stage::Path, peer, detail), endpoint.port());
    match (kind(udp).or(is_refused.then_some(Kind::PortUnreachable)), kind(echo)) {
        (Some(Kind::PortUnreachable), _) => step(format!("the host {host} is up but refuses UDP port {port}: meshd is not running"))
            .failed(Cause::PeerDown, format!("start meshd on {peer}; if it is running, a firewall rejects the port")),
        (Some(Kind::Prohibited), _) | (_, Some(Kind::EchoReply)) => {
            step(format!("the host {host} is up, but the tunnel gets no answer on UDP port {port}")).failed(
                Cause::PortBlocked,
                format!("allow UDP port {port} in both directions; `meshctl status` on {peer} names a blocking chain there, or shows that meshd hangs"),
            )
        }
        _ => step(format!("the host {host} answers neither the tunnel nor a ping"))
            .failed(Cause::PeerDown, format!("check that {peer} is running and that {source} has a route to it")),
    }
}

fn has_failed(step: &Step) -> bool {
    step.status == TraceStatus::Failed
}

#[cfg(test)]
mod tests;
