//! The client endpoint and its checks. All methods block.

use std::io;
use std::iter::Cycle;
use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use meshwork_api::connectivity::{
    Check, CheckResult, ECHO_PORT, EGRESS_DENIED_PORT, Family, INGRESS_DENIED_PORT, TEST_NAMESPACE, TestServer, Verdict,
};
use meshwork_api::model::Resolver;

use super::capture::Capture;
use super::echo::EchoFlow;
use super::link::Link;
use super::round::{Exchange, Request, Round, udp_overhead};
use super::{Participant, SERVICE_PORT};
use crate::diagnostics::loss;
use crate::diagnostics::packet::Body;
use crate::paths::Permitted;

/// Attempts are counted instead of seconds, so a stall of the process costs one attempt. On a fast path, a round takes up
/// to 5 s.
const ATTEMPTS: u32 = 20;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);

/// A round also allows for this many round trips: a handshake, the exchange itself, and a queue that grows meanwhile.
const ROUND_TRIPS: u32 = 3;

/// The slowest path that is allowed for, and the assumption for one that has not been measured yet.
const MAX_RTT: Duration = Duration::from_secs(5);

/// Checks that look for something that must not happen send this many packets that are known to get through.
const SAMPLES: u32 = 3;

/// How long those checks keep listening after the last answer.
const GRACE: Duration = Duration::from_millis(100);

/// Short enough that a capture's socket buffer does not overflow on a busy node.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

const CLIENT_PORTS: Range<u16> = 32_768..61_000;
const DNS_PORT: u16 = 53;
const API_SERVER_PORT: u16 = 443;

/// Enough to rule out a chance match in a capture.
const MARKER_LEN: usize = 32;

/// The checks between two endpoints that need a working path.
const DEPENDENT_CHECKS: [Check; 6] =
    [Check::FullSize, Check::Service, Check::PolicyIngress, Check::PolicyEgress, Check::Multicast, Check::Encryption];

/// The destination of a pair, as this node knows it.
pub(crate) struct PairTarget {
    pub(crate) participant: Participant,
    pub(crate) server: TestServer,
    /// The virtual IPs of its service.
    pub(crate) service: Vec<IpAddr>,
}

/// This node's Kubernetes cluster.
pub(crate) struct ClusterTarget {
    /// The DNS name of the `kubernetes` Service.
    pub(crate) name: String,
    pub(crate) cluster_ip: IpAddr,
    /// The addresses of the cluster's DNS Service.
    pub(crate) dns_service: Vec<IpAddr>,
    /// Pods answer at those addresses, and there are policies that may isolate them.
    pub(crate) dns_may_be_isolated: bool,
}

pub(crate) struct Client {
    link: Link,
    participant: Participant,
    /// The client's addresses and the properties of its node.
    own: TestServer,
    resolver: Resolver,
    ports: Cycle<Range<u16>>,
    /// Of each round.
    attempts: u32,
}

/// The two addresses of a pair in one family.
#[derive(Clone, Copy)]
struct Route {
    from: IpAddr,
    to: IpAddr,
}

impl Route {
    fn exchange(self, port: u16, request: Request) -> Exchange {
        Exchange::new(self.from, (self.to, port), request)
    }

    fn result(self, check: Check, verdict: Verdict, detail: impl Into<String>) -> CheckResult {
        CheckResult::new(check, Some(Family::of(self.to)), verdict, detail)
    }

    fn outcome(self, check: Check, outcome: Outcome) -> CheckResult {
        match outcome {
            Ok(detail) => self.result(check, Verdict::Passed, detail),
            Err(detail) => self.result(check, Verdict::Failed, detail),
        }
    }
}

/// What a check observed, as an error if it failed.
type Outcome = Result<String, String>;

/// A check that passes if its exchange is answered.
type Planned = (Check, Route, Exchange);

fn skipped(check: Check, reason: &str) -> CheckResult {
    CheckResult::new(check, None, Verdict::Skipped, reason)
}

fn random_payload(length: usize) -> Vec<u8> {
    let mut payload = vec![0; length];
    crate::support::random::fill(&mut payload);
    payload
}

impl Client {
    pub(crate) fn new(link: Link, participant: Participant, own: TestServer, resolver: Resolver) -> Self {
        let mut ports = CLIENT_PORTS.cycle();
        // Avoids the conntrack entries of an earlier test with the same addresses.
        ports.nth(crate::support::random::number() as usize % CLIENT_PORTS.len());
        Self { link, participant, own, resolver, ports, attempts: ATTEMPTS }
    }

    /// Sets the round-trip time that the next checks allow for.
    pub(crate) fn allow_for(&mut self, rtt: Option<Duration>) {
        let delay = rtt.unwrap_or(MAX_RTT).min(MAX_RTT) * ROUND_TRIPS;
        self.attempts = ATTEMPTS + (delay.as_millis() / ATTEMPT_TIMEOUT.as_millis()) as u32;
    }

    /// Runs all checks against another endpoint, in at most four rounds and a measurement of loss.
    pub(crate) fn check_pair(&mut self, target: &PairTarget, permitted: Permitted) -> io::Result<Vec<CheckResult>> {
        let routes = self.routes(&target.server.addresses);
        if routes.is_empty() {
            return Ok(vec![skipped(Check::PodToPod, "the nodes have no IP family in common")]);
        }
        let (mut results, mut working) = (Vec::new(), Vec::new());
        let requests = || [Request::Connect, Request::Echo(random_payload(MARKER_LEN))];
        let mut basic: Vec<_> =
            routes.iter().map(|route| requests().map(|request| route.exchange(ECHO_PORT, request))).collect();
        self.run(basic.iter_mut().flatten(), None)?;
        for (route, [tcp, udp]) in routes.iter().zip(&basic) {
            let mut outcome = tcp.outcome().and_then(|tcp| Ok(format!("{tcp}; {}", udp.outcome()?)));
            if udp.is_answered() {
                outcome = self.with_loss(*route, Body::Udp, outcome)?;
            }
            if outcome.is_ok() {
                working.push(*route);
            } else {
                results
                    .extend(DEPENDENT_CHECKS.map(|check| route.result(check, Verdict::Skipped, "pod-to-pod failed")));
            }
            results.push(route.outcome(Check::PodToPod, outcome));
        }
        let mut planned = self.plan_dns(target, &routes, &mut results);
        for route in &working {
            planned.extend(self.plan_delivery(target, *route, &mut results));
        }
        results.extend(self.run_planned(planned)?);
        results.extend(self.check_policies(&target.server, &working)?);
        if target.participant == self.participant {
            let reason = "packets between pods of one node do not leave it";
            results.extend(working.iter().map(|route| route.result(Check::Encryption, Verdict::Skipped, reason)));
        } else {
            results.extend(self.check_encryption(&working, Request::Echo, permitted)?);
        }
        Ok(results)
    }

    /// Pings a node without endpoints. One family is enough, because its IPv6 address may be unusable.
    pub(crate) fn check_node(&mut self, overlay: &[IpAddr], permitted: Permitted) -> io::Result<Vec<CheckResult>> {
        let Some(&route) = self.routes(overlay).first() else {
            return Ok(vec![skipped(Check::PodToNode, "the node has no overlay address in a common IP family")]);
        };
        let mut ping = route.exchange(ECHO_PORT, Request::Ping(random_payload(MARKER_LEN)));
        self.run([&mut ping], None)?;
        let outcome =
            if ping.is_answered() { self.with_loss(route, Body::EchoRequest, ping.outcome())? } else { ping.outcome() };
        let mut results = vec![route.outcome(Check::PodToNode, outcome)];
        if results.iter().all(|result| result.verdict == Verdict::Passed) {
            results.extend(self.check_encryption(&[route], Request::Ping, permitted)?);
        } else {
            results.push(route.result(Check::Encryption, Verdict::Skipped, "pod-to-node failed"));
        }
        Ok(results)
    }

    pub(crate) fn check_cluster(&mut self, cluster: &ClusterTarget) -> io::Result<Vec<CheckResult>> {
        let resolve = |route: Route| {
            let request = Request::Resolve(cluster.name.clone(), cluster.cluster_ip);
            (Check::ClusterDns, route, route.exchange(DNS_PORT, request))
        };
        let mut planned = Vec::from_iter(self.routes(&self.resolver.nameservers).first().copied().map(resolve));
        let api_server = self.routes(&[cluster.cluster_ip]).first().copied();
        planned.extend(
            api_server.map(|route| (Check::ClusterIp, route, route.exchange(API_SERVER_PORT, Request::Connect))),
        );
        let mut results = self.run_planned(planned)?;
        if api_server.is_none() {
            results.push(skipped(Check::ClusterIp, "pods have no address in the family of the `kubernetes` Service"));
        }
        for mut result in self.run_planned(self.routes(&cluster.dns_service).into_iter().map(resolve).collect())? {
            if result.verdict == Verdict::Failed && cluster.dns_may_be_isolated {
                result.verdict = Verdict::Skipped;
                result.detail =
                    "the cluster's DNS pods did not answer, but a network policy may isolate them".to_owned();
            }
            results.push(result);
        }
        Ok(results)
    }

    /// Adds the route's packet loss to the outcome of a check, which fails if the loss is significant.
    fn with_loss(&mut self, route: Route, body: fn(Vec<u8>) -> Body, outcome: Outcome) -> io::Result<Outcome> {
        let (source, destination) = ((route.from, self.ports.next().unwrap_or_default()), (route.to, ECHO_PORT));
        let mut flow = EchoFlow { link: &mut self.link, source: source.into(), destination: destination.into(), body };
        Ok(match loss::measure(&mut flow, ATTEMPT_TIMEOUT * self.attempts)? {
            Some(loss) if loss.is_significant() => Err(format!("{loss} between {} and {}", route.from, route.to)),
            Some(loss) => outcome.map(|detail| format!("{detail}; {loss}")),
            None => outcome.and(Err(format!("{} answered once, but none of the echoes after that", route.to))),
        })
    }

    /// One route for each family that the client shares with these addresses, IPv4 first.
    fn routes(&self, addresses: &[IpAddr]) -> Vec<Route> {
        let route =
            |family: Family| Some(Route { from: family.find(&self.own.addresses)?, to: family.find(addresses)? });
        [Family::Ipv4, Family::Ipv6].into_iter().filter_map(route).collect()
    }

    fn plan_dns(&self, target: &PairTarget, routes: &[Route], results: &mut Vec<CheckResult>) -> Vec<Planned> {
        // A pod uses its first name server for both record types.
        let (Some(server), Some(domain)) =
            (self.routes(&self.resolver.nameservers).first().copied(), self.resolver.search.last())
        else {
            results.push(skipped(Check::Dns, "the source node serves no DNS to pods"));
            return Vec::new();
        };
        let name = format!("{}.{TEST_NAMESPACE}.{domain}", target.participant.server());
        let query = |route: &Route| server.exchange(DNS_PORT, Request::Resolve(name.clone(), route.to));
        routes.iter().map(|route| (Check::Dns, *route, query(route))).collect()
    }

    fn plan_delivery(&self, target: &PairTarget, route: Route, results: &mut Vec<CheckResult>) -> Vec<Planned> {
        let family = Family::of(route.to);
        let size = (self.own.mtu.min(target.server.mtu) as usize).saturating_sub(udp_overhead(route.to));
        let mut planned =
            vec![(Check::FullSize, route, route.exchange(ECHO_PORT, Request::Echo(random_payload(size))))];
        match family.find(&target.service) {
            Some(to) => {
                planned.push((Check::Service, route, Route { to, ..route }.exchange(SERVICE_PORT, Request::Connect)));
            }
            None => {
                let cause = "the source node has not learned the test's service; the destination may export too many";
                results.push(route.result(Check::Service, Verdict::Failed, cause));
            }
        }
        if self.own.multicast && target.server.multicast {
            let group = Route { to: target.participant.group(family), ..route };
            let request = Request::GroupEcho(random_payload(MARKER_LEN), route.to);
            planned.push((Check::Multicast, route, group.exchange(ECHO_PORT, request)));
        } else {
            results.push(route.result(Check::Multicast, Verdict::Skipped, "a node of the pair has --multicast off"));
        }
        planned
    }

    /// Each attempt sends the denied SYNs ahead of an allowed one, whose answer shows that they had time to arrive.
    fn check_policies(&mut self, server: &TestServer, routes: &[Route]) -> io::Result<Vec<CheckResult>> {
        let directions = [
            (Check::PolicyIngress, INGRESS_DENIED_PORT, server.policy, "destination"),
            (Check::PolicyEgress, EGRESS_DENIED_PORT, self.own.policy, "source"),
        ];
        let exchanges = |route: &Route| {
            let [ingress, egress] = directions.map(|(_, port, ..)| route.exchange(port, Request::Connect).needing(0));
            [ingress, egress, route.exchange(ECHO_PORT, Request::Connect).needing(SAMPLES)]
        };
        let mut exchanges: Vec<_> = routes.iter().map(exchanges).collect();
        if server.policy || self.own.policy {
            self.run_and_listen(exchanges.iter_mut().flatten(), None)?;
        }
        let mut results = Vec::new();
        for (route, [ingress, egress, allowed]) in routes.iter().zip(&exchanges) {
            for ((check, port, is_enforced, side), denied) in directions.into_iter().zip([ingress, egress]) {
                results.push(if !is_enforced {
                    route.result(check, Verdict::Skipped, format!("mesh-npc does not run on the {side} node"))
                } else if denied.is_answered() {
                    let detail =
                        format!("a connection to port {port} succeeded, although the {side} node's policy denies it");
                    route.result(check, Verdict::Failed, detail)
                } else {
                    route.outcome(
                        check,
                        allowed.outcome().map(|_| format!("port {port} is blocked and {ECHO_PORT} is open")),
                    )
                });
            }
        }
        Ok(results)
    }

    fn check_encryption(
        &mut self,
        routes: &[Route],
        request: fn(Vec<u8>) -> Request,
        permitted: Permitted,
    ) -> io::Result<Vec<CheckResult>> {
        if routes.is_empty() {
            return Ok(Vec::new());
        }
        let markers: Vec<_> = routes.iter().map(|_| random_payload(MARKER_LEN)).collect();
        let marked =
            |(route, marker): (&Route, &Vec<u8>)| route.exchange(ECHO_PORT, request(marker.clone())).needing(SAMPLES);
        let mut exchanges: Vec<_> = routes.iter().zip(&markers).map(marked).collect();
        let mut capture = Capture::start(markers.clone())?;
        self.run_and_listen(&mut exchanges, Some(&mut capture))?;
        let results = routes.iter().zip(&markers).zip(&exchanges).map(|((route, marker), exchange)| {
            match (capture.result(marker, permitted), exchange.outcome()) {
                (seen, Err(lost)) if seen.verdict != Verdict::Failed => route.outcome(Check::Encryption, Err(lost)),
                (seen, _) => CheckResult { family: Some(Family::of(route.to)), ..seen },
            }
        });
        Ok(results.collect())
    }

    fn run_planned(&mut self, mut planned: Vec<Planned>) -> io::Result<Vec<CheckResult>> {
        self.run(planned.iter_mut().map(|(.., exchange)| exchange), None)?;
        Ok(planned.iter().map(|(check, route, exchange)| route.outcome(*check, exchange.outcome())).collect())
    }

    fn run_and_listen<'a>(
        &mut self,
        exchanges: impl IntoIterator<Item = &'a mut Exchange>,
        mut capture: Option<&mut Capture>,
    ) -> io::Result<()> {
        let mut round = self.run(exchanges, capture.as_deref_mut())?;
        self.receive(&mut round, capture, GRACE, |_| false)
    }

    fn run<'a>(
        &mut self,
        exchanges: impl IntoIterator<Item = &'a mut Exchange>,
        mut capture: Option<&mut Capture>,
    ) -> io::Result<Round<'a>> {
        let mut round = Round::new(exchanges);
        for _ in 0..self.attempts {
            if round.is_complete() {
                break;
            }
            round.requests(&mut self.ports).iter().try_for_each(|request| self.link.send(request))?;
            self.receive(&mut round, capture.as_deref_mut(), ATTEMPT_TIMEOUT, Round::is_attempt_answered)?;
        }
        Ok(round)
    }

    fn receive<'a>(
        &mut self,
        round: &mut Round<'a>,
        mut capture: Option<&mut Capture>,
        timeout: Duration,
        is_done: impl Fn(&Round<'a>) -> bool,
    ) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        while !is_done(round)
            && let Some(remaining) = deadline.checked_duration_since(Instant::now())
        {
            let wait = if capture.is_some() { remaining.min(POLL_INTERVAL) } else { remaining };
            if let Some(reset) = self.link.receive(wait)?.and_then(|packet| round.receive(&packet)) {
                self.link.send(&reset)?;
            }
            if let Some(capture) = &mut capture {
                capture.poll();
            }
        }
        Ok(())
    }
}
