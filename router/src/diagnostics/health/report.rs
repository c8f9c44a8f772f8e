//! Turns the outcome of a round into messages that name the failing step, the cause and the remedy.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use meshwork_api::fault::{Fault, code};
use meshwork_api::health::PROBE_LINK;
use meshwork_api::install::Step;

use super::round::{CLIENT_PORTS, Check, Stage};
use crate::datapath::kernel::probe::ProbeLinkError;
use crate::diagnostics::firewall::{Firewall, Hook, Interface, Transit};
use crate::diagnostics::packet::{Packet, Phase, Protocol};

const STAGES: [(Stage, &str, &str); 3] = [
    (Stage::Forward, "forward", "between pods on this node"),
    (Stage::Tunnel, "tunnel", "between pods and the tunnel"),
    (Stage::Dns, "dns", "between pods and the DNS server"),
];

/// The outcome of a round.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) steps: Vec<Step>,
    /// A forwarding stage passes no IPv4 at all. Less than that may be the operator's deliberate filter, which must not
    /// make every node of a cluster unschedulable.
    pub(super) is_outage: bool,
    /// The chain that keeps an isolated node from its peers.
    pub(super) blocked_port: Option<Fault>,
}

impl Findings {
    pub(super) fn new(
        checks: &BTreeSet<Check>,
        failed: &BTreeSet<Check>,
        isolated_port: Option<u16>,
        firewall: &Firewall,
    ) -> Self {
        let blocked_port = isolated_port.and_then(|port| blocked_port(port, firewall));
        let mut findings = Self { blocked_port, ..Self::default() };
        let mut previous_cause = String::new();
        for (stage, name, path) in STAGES {
            let [checks, failed] = [checks, failed]
                .map(|all| all.iter().copied().filter(|check| check.stage == stage).collect::<Vec<_>>());
            if !failed.is_empty() {
                let failed_ipv4 = failed.iter().filter(|check| check.client.is_ipv4()).count();
                findings.is_outage |= stage != Stage::Dns && failed_ipv4 == Protocol::ALL.len();
                let cause = firewall.explain(&failed.iter().flat_map(transits).collect::<Vec<_>>());
                let shown = if cause == previous_cause { "see the previous step" } else { &cause };
                let is_custom_dns =
                    stage == Stage::Dns && failed.iter().any(|check| !crate::config::is_for_dns(check.server.ip()));
                let hint = if is_custom_dns { "; --dns-listen must name addresses of this host" } else { "" };
                let reason =
                    format!("datapath probe failed at step {name}: no {} {path}: {shown}{hint}", protocols(&failed));
                findings.steps.push(Step::wrong(name, reason));
                previous_cause = cause;
            } else if !checks.is_empty() {
                findings.steps.push(Step::good(name, format!("{} pass {path}", protocols(&checks))));
            }
        }
        findings
    }

    pub(super) fn link_failed(error: &ProbeLinkError) -> Self {
        let reason = format!(
            "datapath probe failed at step link: {PROBE_LINK}: {error}; check that no other software manages mw* interfaces"
        );
        Self { steps: vec![Step::wrong("link", reason)], ..Self::default() }
    }
}

/// For example `IPv4 ICMP/TCP, IPv6 TCP`.
fn protocols(checks: &[Check]) -> String {
    let of_family = |(family, is_ipv4)| {
        let checks = checks.iter().filter(|check| check.client.is_ipv4() == is_ipv4);
        let names: BTreeSet<_> = checks.map(|check| check.protocol.name().to_uppercase()).collect();
        (!names.is_empty()).then(|| format!("{family} {}", Vec::from_iter(names).join("/")))
    };
    [("IPv4", true), ("IPv6", false)].into_iter().filter_map(of_family).collect::<Vec<_>>().join(", ")
}

/// Every netfilter hook that the packets of a check pass.
fn transits(check: &Check) -> Vec<Transit> {
    use Interface::{Host, Pod, Tunnel};
    let request = check.request(CLIENT_PORTS.start);
    let flows = match check.stage {
        Stage::Forward => vec![(request, Pod, Pod)],
        Stage::Dns => vec![(request, Pod, Host)],
        Stage::Tunnel => {
            let server = SocketAddr::new(check.client, check.server.port());
            let mirrored = Check { client: check.server.ip(), server, ..*check }.request(CLIENT_PORTS.start);
            vec![(request, Pod, Tunnel), (mirrored, Tunnel, Pod)]
        }
    };
    let with_reply =
        |(request, from, to): (Packet, _, _)| [(request, from, to), (request.response(Phase::Reply), to, from)];
    flows.into_iter().flat_map(with_reply).flat_map(hooks).collect()
}

fn hooks((packet, from, to): (Packet, Interface, Interface)) -> impl Iterator<Item = Transit> {
    let hooks: &[Hook] = match (from, to) {
        (Interface::Host, _) => &[Hook::Output, Hook::Postrouting],
        (_, Interface::Host) => &[Hook::Prerouting, Hook::Input],
        _ => &[Hook::Prerouting, Hook::Forward, Hook::Postrouting],
    };
    hooks.iter().map(move |&hook| Transit { hook, from, to, packet })
}

/// The peers may simply be down, so only a chain that certainly drops the port is named.
fn blocked_port(port: u16, firewall: &Firewall) -> Option<Fault> {
    let both_directions = |any: IpAddr| {
        let end = SocketAddr::new(any, port);
        let packet = Packet { protocol: Protocol::Udp, phase: Phase::Request, source: end, destination: end };
        [(packet, Interface::Uplink, Interface::Host), (packet, Interface::Host, Interface::Uplink)]
    };
    // A host with IPv4 may close IPv6 on purpose.
    let ipv6 = super::egress::ipv4_uplink().is_none().then_some(Ipv6Addr::UNSPECIFIED.into());
    let packets = [Ipv4Addr::UNSPECIFIED.into()].into_iter().chain(ipv6).flat_map(both_directions);
    let cause = firewall.certain_cause(&packets.flat_map(hooks).collect::<Vec<_>>())?;
    let error = format!("the host firewall blocks mesh traffic on UDP port {port}: {cause}");
    Some(Fault::from_error(code::PORT_BLOCKED, error))
}
