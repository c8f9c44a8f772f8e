//! Gathers evidence about a packet that no nftables rule dropped. What cannot be read counts as no evidence.

use meshwork_api::trace::TraceStep as Step;
use meshwork_sys::netlink::{Checkpoint, Hook, Link, Netlink, qdiscs};
use meshwork_sys::packet::HeaderCapture;

use super::{Session, link_name, transit};
use crate::datapath::kernel::is_ours;
use crate::diagnostics::firewall::Culprit;
use crate::diagnostics::packet::{Packet, Phase};
use crate::diagnostics::trace::flow::Kind;
use crate::diagnostics::trace::journey::Journey;
use crate::diagnostics::trace::{ipsec, nat, tc};

impl Session {
    /// Why the request seems to have been lost ahead of netfilter's IP hooks or behind them.
    pub(super) fn lost_request(&self, links: &[Link]) -> Option<Step> {
        if self.recorder.has_seen_reply() {
            return None;
        }
        self.lost(Phase::Request, self.recorder.request(), links)
    }

    /// The same for the reply. An IPsec policy stops the node's own reply before any hook sees it.
    pub(super) fn lost_reply(&self, links: &[Link]) -> Option<Step> {
        if self.recorder.has_seen_reply() {
            return self.lost(Phase::Reply, self.recorder.reply(), links);
        }
        let request = self.recorder.request().filter(|request| request.reached == Checkpoint::After(Hook::Input))?;
        self.ipsec.explain("out", request.last.answer()?)
    }

    fn lost(&self, phase: Phase, journey: Option<&Journey>, links: &[Link]) -> Option<Step> {
        let link = |index| links.iter().find(|link| Some(link.index) == index);
        let by_tc = |link, is_outgoing| tc::explain(link, is_outgoing, &self.qdiscs, &qdiscs().unwrap_or_default());
        let Some(journey) = journey else { return Some(by_tc(link(self.recorder.arrival(phase))?, false)) };
        if journey.reached == Checkpoint::After(Hook::Input) {
            return self.ipsec.explain("in", journey.first);
        }
        let link = link(journey.output).filter(|_| self.is_unsent(phase))?;
        if let Some(step) = ipsec::diversion(journey.last) {
            // IPsec may be the right way to an outside machine, where nobody reports the packet's arrival.
            let is_for_other_node = self.injector.is_some() == (phase == Phase::Request);
            return (is_for_other_node || is_ours(&link.name)).then_some(step);
        }
        (is_ours(&link.name) || !awaits_neighbour(journey, link)).then(|| by_tc(link, true))
    }

    pub(super) fn is_unsent(&self, phase: Phase) -> bool {
        self.recorder.is_unsent(phase) && self.capture.as_ref().is_some_and(HeaderCapture::is_complete)
    }

    /// The policy that dropped a packet between two checkpoints. Inbound policies see the header before NAT, and NAT
    /// repeats the lookup of outbound ones.
    pub(super) fn dropping_policy(&self, journey: &Journey) -> Option<Step> {
        let outbound = || self.ipsec.explain("out", journey.last);
        match journey.reached {
            _ if journey.has_ended() => None,
            Checkpoint::After(Hook::Prerouting) => self.ipsec.explain("fwd", journey.first).or_else(outbound),
            Checkpoint::After(_) | Checkpoint::Before(Hook::Output | Hook::Postrouting) => outbound(),
            Checkpoint::Before(_) => None,
        }
    }

    /// The rule of other software that changed the request's destination.
    pub(super) fn translation(&self, links: &[Link]) -> Option<Step> {
        let request = self.recorder.request().filter(|request| request.last.is_redirected_from(&request.first))?;
        let (source, destination) = (request.first.source, request.first.destination);
        let packet = Packet { protocol: self.flow.protocol, phase: Phase::Request, source, destination };
        if let Some(rule) = self.recorder.translating_rule() {
            if nat::is_of_proxy(&rule.table, &rule.chain) {
                return None;
            }
            if let Some(step) =
                nat::by_rule(Culprit::in_nftables(rule.family, &rule.table, &rule.chain, rule.handle, packet))
            {
                return Some(step);
            }
        }
        // kube-proxy's legacy table is too large to list for a connection that works.
        if self
            .recorder
            .reply()
            .is_some_and(|reply| matches!(reply.first.kind, Kind::SynAck | Kind::EchoReply | Kind::Datagram))
        {
            return None;
        }
        let hook = if request.input.is_some() { Hook::Prerouting } else { Hook::Output };
        let transit = transit(hook.name(), &link_name(links, request.input), "", packet)?;
        nat::by_rule(Culprit::in_legacy_nat(&transit, request.last.destination)?)
    }
}

/// Whether the kernel confirms that it has no route for a packet that vanished in routing.
pub(super) fn lacks_route(journey: &Journey) -> bool {
    let (protocol, from, to) = journey.last.selector();
    journey.reached == Checkpoint::After(Hook::Prerouting)
        && Netlink::connect()
            .and_then(|mut netlink| netlink.lacks_route(protocol, from, to, journey.input))
            .unwrap_or(false)
}

/// A packet whose next hop is silent never reaches the interface.
fn awaits_neighbour(journey: &Journey, link: &Link) -> bool {
    let (to, Ok(mut netlink)) = (journey.last.destination, Netlink::connect()) else { return false };
    let gateway = netlink.next_hop(to.ip(), to.port()).ok().flatten().and_then(|hop| hop.gateway);
    netlink.is_unresolved(link.index, gateway.unwrap_or(to.ip())).unwrap_or(false)
}
