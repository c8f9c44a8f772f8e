//! Routes inputs and peer messages to the sub-protocols.

use std::collections::BTreeMap;

use meshwork_wire::PeerId;

use crate::alloc::prefix6::advertised_prefixes;
use crate::alloc::{PendingLease, release_unchanged};
use crate::effect::{Decision, Effect};
use crate::input::{Input, Member};
use crate::machine::Ipam;
use crate::message::{Denial, Message};
use crate::removal::check_removable;
use crate::transfer::TransferEvent;

impl Ipam {
    pub(super) fn dispatch(&mut self, input: Input, out: &mut Decision) {
        match input {
            Input::Started => self.republish(out),
            Input::RingEntries { origin, parts } if origin != self.me => {
                let changed = self.ring.on_entries(origin, parts);
                self.on_gossip(changed, out);
            }
            Input::RingEntries { .. } | Input::Tick => {}
            Input::PeerSynced(_) => {
                self.peers.mark_synced();
                self.recovery.on_peer_synced();
                self.agenda.reconcile |= self.ring.remote().distrust().has_revocations();
            }
            Input::Members(members) => self.on_members(members, out),
            Input::Seeds { named, others } => self.bootstrap.on_seeds(view!(self), named, others),
            Input::Elected(result) => self.bootstrap.on_elected(view!(self), result),
            Input::Message { from, message } => self.on_message(from, message, out),
            Input::Lease { token, request, deadline } => {
                let (permit, pending) = (self.lease_permit(), PendingLease { token, request, deadline });
                if let Some(overflow) = self.allocator.request(view!(self), permit, &self.requester, pending, out) {
                    self.refuse(&overflow, out);
                }
                self.write_record(out);
            }
            Input::Cancel { token } => self.allocator.cancel(token),
            Input::Release { token, sandbox, interface } => {
                self.allocator.release(view!(self), token, &sandbox, interface.as_deref(), out);
            }
            Input::ReleaseUnchanged { token, lease } => release_unchanged(view!(self), token, lease, out),
            Input::Outranked => self.recovery.on_superseded(),
            Input::Former { parts, pods, deed } => self.recovery.catch_up(view!(self), parts, pods, deed, out),
            Input::Above(incarnation) => {
                self.config.incarnation = incarnation;
                self.recovery.on_new_incarnation(view!(self));
                self.agenda.reconcile = true;
                self.republish(out);
            }
            Input::Remove { token, peer, force, deadline } => {
                let view = view!(self);
                match check_removable(view, peer, force, || self.diagnostics().not_ready_reason(view)) {
                    Ok(()) => self.removals.request(view, peer, force, (token, deadline)),
                    Err(error) => out.effects.push(Effect::Removed { token, outcome: Err(error) }),
                }
            }
            Input::Leave { token, deadline } => {
                self.drain.request(token, deadline);
                self.publisher.mark_dirty();
            }
            Input::Trust => self.recovery.trust(),
            Input::StoodStill => {
                self.recovery.start(view!(self), 0);
                self.auto_removal.on_suspended();
            }
        }
    }

    pub(super) fn on_message(&mut self, from: PeerId, message: Message, out: &mut Decision) {
        if !self.ring.remote().distrust().admits_message(from, &message) {
            return;
        }
        if self.peers.mark_responsive(from) {
            self.writer.review_witnesses();
        }
        let view = view!(self);
        match message {
            Message::Ask(request) => self.donor.on_request(from, request),
            Message::Denied { request, denial } => self.requester.on_denied(from, request, denial),
            Message::Gift { request, giver, gift } => {
                // An offer counts as a denial until it is accepted, or an unacceptable one would cause a request loop.
                self.requester.on_denied(from, request, Denial::NotReady);
                let event = self.transfers.on_offer(view, &self.removals.records(), from, (giver, gift), out);
                self.on_transfer_events(event);
            }
            Message::Taken(receipt) => {
                let event = self.transfers.on_receipt(view, &self.removals.records(), from, receipt, out);
                self.on_transfer_events(event);
            }
            Message::Closed(receipt) => self.on_transfer_events([TransferEvent::Closed(receipt)]),
            Message::Refused { prefix, order, round } => {
                let event = self.transfers.on_refused(view, &self.removals.records(), from, (prefix, order), round);
                self.on_transfer_events(event);
                // The next transfer to this peer must be for that round.
                self.peers.raise_round(from, round);
            }
            Message::Record { ward, deed } => {
                if self.witness.on_write(view, from, ward, deed, out) && from == ward {
                    self.peers.mark_seen(from, self.now);
                }
            }
            Message::Seize { ward, ballot } => {
                if self.witness.on_prepare(view, &self.removals.records(), from, ward, ballot, out) && from == ward {
                    self.peers.mark_seen(from, self.now);
                }
            }
            Message::Recall => self.writer.on_refresh_request(from),
            Message::Recorded { ward, ballot, write } if ward == self.me => {
                self.writer.on_ack(view, from, (ballot, write));
                self.recovery.on_ack(view, from, (ballot, write));
            }
            Message::Testimony { ward, ballot, testimony } if ward == self.me => {
                // An unconfirmed peer has not leased from its unpublished blocks.
                let counts = self.recovery.ballot(view) == Some(ballot) && testimony.is_proven;
                if counts && self.claims.update(view, from, &testimony.untold) {
                    self.rebuild();
                }
                self.recovery.on_promise(from, ballot, testimony);
            }
            Message::Outvoted { ward, promised } if ward == self.me => self.recovery.on_preempted(view, from, promised),
            Message::Recorded { ward, ballot, write } => self.removals.on_ack(from, ward, (ballot, write)),
            Message::Testimony { ward, ballot, testimony } => {
                self.removals.on_promise(view, from, ward, ballot, testimony);
            }
            Message::Outvoted { ward, promised } => {
                self.agenda.due |= self.removals.on_preempted(view, from, ward, promised);
            }
            // A superseded node may have lost a vote or a ring.
            Message::Agree { .. } if self.recovery.is_superseded() => {}
            Message::Agree { seeds, word } => self.bootstrap.on_message(view, from, seeds, word, out),
        }
    }

    pub(super) fn on_transfer_events(&mut self, events: impl IntoIterator<Item = TransferEvent>) {
        for event in events {
            self.agenda.reconcile |= !matches!(event, TransferEvent::Closed(_) | TransferEvent::RecordNeeded(_));
            match event {
                TransferEvent::Offered(ring) => self.ring.join_if_none(ring),
                TransferEvent::Resolved => {}
                TransferEvent::AcceptedBy(peer) => self.donor.on_accepted(peer),
                TransferEvent::RefusedBy(peer, rounds) => self.donor.on_refused(peer, rounds, self.now),
                TransferEvent::Closed(receipt) => {
                    self.writer.close_receipt(&self.snapshot, &self.removals.records(), receipt);
                }
                TransferEvent::RecordNeeded(peer) => self.removals.reopen(&self.peers, peer),
            }
        }
    }

    fn on_members(&mut self, mut members: BTreeMap<PeerId, Member>, out: &mut Decision) {
        self.ring.remote().distrust().sanitize(&mut members);
        let prefixes6 = advertised_prefixes(self.config.range6, &members, self.peers.members(), self.space.prefixes6());
        let ring_changed = self.ring.on_members(&members);
        let any_arrived = self.peers.update(self.now, members);
        if any_arrived {
            self.witness.on_peer_arrived();
        }
        self.requester.on_members(&self.peers, any_arrived);
        self.donor.on_members(&self.peers);
        self.update_prefixes6(prefixes6);
        self.bootstrap.update_voters(view!(self));
        self.update_removed();
        self.removals.on_members(&self.peers);
        self.auto_removal.on_members(view!(self));
        self.writer.review_witnesses();
        self.recovery.start_if_removed(view!(self));
        self.on_gossip(ring_changed, out);
    }

    fn on_gossip(&mut self, ring_changed: bool, out: &mut Decision) {
        self.agenda.reconcile = true;
        self.spread.schedule(view!(self));
        if ring_changed {
            self.writer.on_ring_changed(view!(self));
            out.effects.push(Effect::OwnershipChanged);
        }
    }

    fn republish(&mut self, out: &mut Decision) {
        self.publisher.republish(&self.snapshot, out);
        // A seed must create its ring without waiting for another input.
        self.agenda.due = true;
    }
}
