//! Detects a host firewall that keeps pods from the outside or from natively routed peers.
//!
//! There is no outside address that every node may probe, so this step evaluates the host's forward chains instead. It
//! reports only a chain that drops IPv4 HTTPS through the default route whatever the addresses are.
//!
//! Native routing probes neither come from nor go to a pod link, so the forward chains are evaluated for that traffic too.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};
use meshwork_sys::netlink::Netlink;

use super::round::CLIENT_PORTS;
use crate::datapath::kernel::legacy_tables::LegacyTables;
use crate::datapath::kernel::native::NativeFlow;
use crate::diagnostics::firewall::{Firewall, Hook, Interface, Transit};
use crate::diagnostics::packet::{Packet, Phase, Protocol};

const HTTPS: u16 = 443;

/// The pause after a listing grows with its duration, so that large rule sets are not listed continuously.
const COST_FACTOR: u32 = 30;
const MAX_PAUSE: Duration = Duration::from_secs(15);

pub(super) struct Egress {
    legacy: LegacyTables,
    native: Vec<NativeFlow>,
    /// The nftables generation in which no fault was found.
    clean: Option<u32>,
    next: Option<Instant>,
    suspected: bool,
    fault: Option<Fault>,
}

impl Egress {
    pub(super) const fn new() -> Self {
        Self {
            legacy: LegacyTables::new(false),
            native: Vec::new(),
            clean: None,
            next: None,
            suspected: false,
            fault: None,
        }
    }

    pub(super) fn set_native_flows(&mut self, flows: Vec<NativeFlow>) {
        if self.native != flows {
            (self.native, self.clean) = (flows, None);
        }
    }

    /// Returns the fault, if two listings in a row showed it. One alone may have caught a firewall in mid-reload.
    pub(super) fn check(&mut self, generation: Option<u32>) -> Option<Fault> {
        let started = Instant::now();
        // iptables-legacy has no generation number.
        let has_legacy = self.legacy.any();
        if (has_legacy || generation != self.clean) && self.next.is_none_or(|next| started >= next) {
            let cause = self.find_fault();
            let confirmed = std::mem::replace(&mut self.suspected, cause.is_some());
            self.clean = generation.filter(|_| cause.is_none());
            self.next =
                (confirmed || cause.is_none()).then(|| started + (started.elapsed() * COST_FACTOR).min(MAX_PAUSE));
            self.fault = cause.filter(|_| confirmed);
        }
        self.fault.clone()
    }

    fn find_fault(&self) -> Option<Fault> {
        let uplink = ipv4_uplink();
        if uplink.is_none() && self.native.is_empty() {
            return None;
        }
        let firewall = Firewall::read();
        match uplink.and_then(|uplink| firewall.certain_cause(&transits(uplink))) {
            Some(cause) => {
                Some(Fault::from_error(code::FORWARDING_BLOCKED, cause).within("pods cannot reach the outside"))
            }
            None => self.native.iter().find_map(|flow| native_fault(&firewall, *flow)),
        }
    }
}

/// The usual remedy, accepting everything from pod links, would defeat a rule that keeps pods from private networks.
fn native_fault(firewall: &Firewall, flow: NativeFlow) -> Option<Fault> {
    let links = Netlink::connect().ok()?.links().ok()?;
    let name = links.into_iter().find(|link| link.index == flow.interface)?.name;
    let (local, remote) = ((Interface::Pod, flow.source), (Interface::named(&name)?, flow.destination));
    let directions = [(local, remote, "reach"), (remote, local, "be reached from")];
    directions.into_iter().find_map(|((from, client), (to, server), verb)| {
        let (source, destination) = (SocketAddr::new(client, CLIENT_PORTS.start), SocketAddr::new(server, HTTPS));
        let packet = Packet { protocol: Protocol::Tcp, phase: Phase::Request, source, destination };
        let chain = firewall.dropping_chain(&Transit { hook: Hook::Forward, from, to, packet })?;
        let cause = format!(
            "pods cannot {verb} natively routed peers: packets from {client} to {server} through {name} are dropped \
             by {chain}"
        );
        Some(Fault::new(code::FORWARDING_BLOCKED, cause).with_remedy(
            "accept traffic between the pod ranges at the top of that chain, or turn off --native-routing",
        ))
    })
}

/// The interface of the main table's best IPv4 default route, which the kernel lists first.
pub(super) fn ipv4_uplink() -> Option<Interface> {
    let routes = fs::read_to_string("/proc/net/route").ok()?;
    routes.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [name, "00000000", _, _, _, _, _, "00000000", ..] => Interface::named(name),
        _ => None,
    })
}

fn transits(uplink: Interface) -> [Transit; 2] {
    let [source, destination] = [CLIENT_PORTS.start, HTTPS].map(|port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)));
    let request = Packet { protocol: Protocol::Tcp, phase: Phase::Request, source, destination };
    [(request, Interface::Pod, uplink), (request.response(Phase::Reply), uplink, Interface::Pod)]
        .map(|(packet, from, to)| Transit { hook: Hook::Forward, from, to, packet })
}
