//! Measures loss along the traced path with ICMP echoes, because a server must not get a hundred connections from a trace.

use std::net::IpAddr;

use meshwork_api::model::PeerName;
use meshwork_api::trace::{
    TraceCause as Cause, TraceReport, TraceStage as Stage, TraceStatus, TraceStep as Step, TraceVerdict,
};
use meshwork_wire::PeerId;

use super::{OpenSession, Trace, milliseconds};
use crate::diagnostics::loss::Loss;
use crate::diagnostics::packet::Protocol;
use crate::diagnostics::trace::protocol::{MeasureLoss, OpenSource};
use crate::diagnostics::trace::verdict::Evidence;

/// A measurement and where it was made.
pub(super) struct Finding {
    loss: Loss,
    node: String,
    /// The two ends.
    between: [String; 2],
    remedy: String,
    weight: Weight,
}

/// What heavy loss means for the verdict.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Weight {
    /// It is on the traced path.
    Fails,
    /// It is on the way to the source node, and so only explains that node's silence.
    ExplainsFailure,
    /// Machines outside the mesh may limit the rate of their echo replies, which says nothing about other traffic.
    Warns,
}

impl Finding {
    pub(super) fn is_heavy(&self) -> bool {
        self.loss.is_heavy()
    }

    pub(super) fn add_to(self, steps: &mut Vec<Step>) {
        let Self { loss, node, between: [from, to], remedy, weight } = self;
        let is_reachable = TraceReport::new(steps.clone()).verdict == TraceVerdict::Reachable;
        if !loss.is_significant() {
            if let Some(last) = steps.last_mut().filter(|_| is_reachable) {
                last.detail += &format!("; {loss}");
            }
            return;
        }
        let step = Step::ok(Stage::Path, &node, format!("{loss} between {from} and {to}"));
        // Heavy loss explains a probe that went missing better than the fault that it was taken for.
        let counts = loss.is_heavy() && weight != Weight::Warns;
        let explained = steps.pop_if(|last| last.status == TraceStatus::Failed && counts);
        if explained.is_some() || counts && weight == Weight::Fails {
            steps.push(step.failed(Cause::PacketLoss, remedy));
        } else {
            let place = if is_reachable { steps.len() } else { steps.len().saturating_sub(1) };
            steps.insert(place, step.warning(Cause::PacketLoss, remedy));
        }
    }
}

impl Trace<'_> {
    /// Pings the destination. If that shows loss or nothing, the two nodes ping each other, which locates the loss and which
    /// no policy blocks.
    pub(super) async fn check_loss(&self, pod: Option<IpAddr>, evidence: &Evidence) -> Option<Finding> {
        let (source, backend) = (&self.source.node, evidence.backend().ip());
        let observations = [Some(&evidence.at_source), evidence.at_target.as_ref().and_then(|seen| seen.as_ref().ok())];
        let has_policy = observations.into_iter().flatten().flat_map(|seen| &seen.request).any(|leg| leg.met_policy);
        let whole = match has_policy && evidence.flow.protocol != Protocol::Icmp {
            true => None,
            false => self.ping(source.id, pod, backend).await,
        };
        let peer = evidence.target.as_ref().map(|target| &target.node).filter(|peer| peer.id != source.id);
        if let Some(peer) = peer.filter(|_| whole.is_none_or(Loss::is_significant))
            && let Some(finding) = self.check_nodes(source, peer).await
            && (whole.is_none() || finding.loss.is_significant())
        {
            return Some(finding);
        }
        let target = evidence.target.as_ref().map_or_else(|| backend.to_string(), |target| target.label.clone());
        Some(Finding {
            loss: whole?,
            node: source.nickname.clone(),
            remedy: format!(
                "check the links and firewalls on the way to {target}, and whether it limits the rate of pings"
            ),
            between: [self.source.label.clone(), target],
            weight: if evidence.target.is_some() && evidence.subnet.is_none() { Weight::Fails } else { Weight::Warns },
        })
    }

    /// The loss between this node and a source node whose answers did not come.
    pub(super) async fn check_loss_to_source(&self) -> Option<Finding> {
        let own = self.directory.nodes.first().map(|own| &own.node).filter(|own| own.id != self.source.node.id)?;
        let finding = self.check_nodes(own, &self.source.node).await.filter(|it| it.loss.is_significant())?;
        Some(Finding { weight: Weight::ExplainsFailure, ..finding })
    }

    async fn check_nodes(&self, from: &PeerName, to: &PeerName) -> Option<Finding> {
        let address = self.directory.nodes.iter().find(|known| known.node.id == to.id)?.overlay.iter().min()?;
        Some(Finding {
            loss: self.ping(from.id, None, *address).await?,
            node: from.nickname.clone(),
            between: [from, to].map(|node| node.nickname.clone()),
            remedy: "find the link between the nodes that drops packets; `meshctl peer paths -o wide` shows the path and its relays"
                .to_owned(),
            weight: Weight::Fails,
        })
    }

    /// `None` without a reply, or if the node is too old or too slow.
    async fn ping(&self, peer: PeerId, pod: Option<IpAddr>, address: IpAddr) -> Option<Loss> {
        let (server, lifetime_ms) = ((address, 0).into(), milliseconds(self.timing.remaining()));
        let request = OpenSource { pod, protocol: Protocol::Icmp, server, lifetime_ms };
        let id = self.call(peer, request, self.timing.remaining()).await.ok()?.ok()?.session;
        let (_session, wait) = (OpenSession { node: self.node.clone(), peer, id }, self.timing.reply());
        let request = MeasureLoss { session: id, wait_ms: milliseconds(wait) };
        self.call(peer, request, self.timing.remaining()).await.ok()?
    }
}
