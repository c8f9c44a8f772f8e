//! The order of work within a decision, and its timers.
//!
//! A decision contains at most one step that changes durable state. If work remains, [`Ipam::poll_timeout`] is due
//! immediately and the caller continues with [`Input::Tick`].

use std::time::Instant;

use meshwork_wire::PeerId;
use tracing::info;

use crate::alloc::PendingLease;
use crate::effect::{Decision, Effect};
use crate::input::Input;
use crate::machine::Ipam;
use crate::removal::drop_returned;
use crate::removal::pending::Progress;
use crate::removal::reclaim::next_write;
use crate::removal::write::CommittedWrite;
use crate::ring::blocks::{mark_used, merge_buddies, yield_superseded};
use crate::ring::discard::discard_marker;
use crate::ring::prefix::size;
use crate::ring::select::preferred_ring;
use crate::snapshot::Change;
use crate::transfer::TransferEvent;
use crate::transfer::recipient::{Offer, accept_offers, decline_offers};

impl Ipam {
    /// Processes an input. Apply or abandon the decision before the next call. `random` fills a buffer with random
    /// bytes; it is used in the first call and to create a ring.
    pub fn decide(&mut self, now: Instant, random: &mut dyn FnMut(&mut [u8]), input: Input) -> Decision {
        self.now = now;
        self.agenda.due = false;
        self.requester.init_counter(random);
        let mut out = Decision::default();
        self.dispatch(input, &mut out);
        let voters = self.admission.review(view!(self));
        self.peers.voter_table_mut().apply(voters);
        self.unowned.scan(view!(self));
        self.finish_requests(&mut out);
        if !out.has_changes() {
            self.advance(random, &mut out);
        }
        if out.has_changes() {
            self.agenda.due = true;
        } else {
            self.transmit(&mut out);
        }
        self.publisher.publish(view!(self), &mut out);
        if !out.has_changes() {
            self.bootstrap.publish(view!(self), &mut out);
        }
        let is_loopback = |effect: &mut Effect| matches!(effect, Effect::Send { to, .. } if *to == self.me);
        for effect in out.effects.extract_if(.., is_loopback) {
            if let Effect::Send { message, .. } = effect {
                self.agenda.staged.push(message);
            }
        }
        out
    }

    /// When the next [`Input::Tick`] is due. A time in the past means immediately.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let view = view!(self);
        let timers = [
            self.recovery.poll_timeout(view),
            self.writer.poll_timeout(view),
            self.transfers.poll_timeout(view, &self.writer),
            self.removals.poll_timeout(view, self.agenda.storage_retry),
            self.auto_removal.poll_timeout(),
            self.unowned.poll_timeout(),
            self.admission.poll_timeout(),
            self.witness.poll_timeout(view),
            self.drain.poll_timeout(self.now, &self.donor),
            self.spread.poll_timeout(view),
            self.agenda.storage_retry,
            self.requester.poll_timeout().filter(|_| !self.agenda.reconcile),
            self.allocator.poll_timeout(),
            self.publisher.poll_timeout(view),
            self.bootstrap.poll_timeout(view),
        ];
        // Overdue work needs a commit, so it waits for the storage backoff.
        let earliest = self.agenda.storage_retry.unwrap_or(self.now);
        let timers = timers.into_iter().flatten().map(|next| if next <= self.now { earliest } else { next });
        timers.chain(self.agenda.due.then_some(earliest)).min()
    }

    /// Replies to requests that have timed out, and to a completed drain.
    fn finish_requests(&mut self, out: &mut Decision) {
        for expired in self.allocator.expire(self.now) {
            self.refuse(&expired, out);
        }
        let view = view!(self);
        self.removals.expire(view, out);
        if self.drain.is_active() {
            let blocker = self.diagnostics().drain_blocker(view, &self.donor);
            self.drain.reply(view, blocker.as_ref(), out);
        } else {
            self.drain.reply_cancelled(view, out);
        }
    }

    pub(super) fn refuse(&self, pending: &PendingLease, out: &mut Decision) {
        let error = self.diagnostics().lease_error(view!(self), &pending.request);
        out.effects.push(Effect::Refused { token: pending.token, error });
    }

    /// Adds the updated ownership record to a decision that changes blocks.
    pub(super) fn write_record(&self, out: &mut Decision) {
        self.writer.write(view!(self), &[], out);
    }

    /// Runs the steps that can change durable state, in order of priority.
    fn advance(&mut self, random: &mut dyn FnMut(&mut [u8]), out: &mut Decision) {
        self.agenda.storage_retry.take_if(|until| self.now >= *until);
        if self.agenda.storage_retry.is_some() {
            return;
        }
        if let Some(message) = self.agenda.loopback.pop() {
            self.agenda.due = !self.agenda.loopback.is_empty();
            self.on_message(self.me, message, out);
        }
        self.run_until_change(
            out,
            &[
                |ipam, out| ipam.writer.commit(view!(ipam), out),
                |ipam, out| ipam.agenda.reconcile |= ipam.recovery.advance(view!(ipam), &ipam.writer, out),
                Self::reconcile,
            ],
        );
        if !out.has_changes() {
            let has_demand = self.allocator.has_pending() || self.donor.has_requests();
            self.bootstrap.advance(view!(self), has_demand, random, out);
            self.write_record(out);
        }
        self.run_until_change(
            out,
            &[
                |ipam, out| ipam.writer.update_witnesses(view!(ipam), out),
                |ipam, out| ipam.writer.prune_receipts(view!(ipam), out),
                |ipam, out| {
                    ipam.allocator.serve(view!(ipam), ipam.lease_permit(), &ipam.requester, out);
                    ipam.write_record(out);
                },
                |ipam, out| {
                    ipam.donor.serve(view!(ipam), out);
                    ipam.write_record(out);
                },
                |ipam, out| drop_returned(view!(ipam), out),
                Self::advance_removals,
                |ipam, out| {
                    ipam.drain.advance(view!(ipam), &ipam.donor, out);
                    ipam.write_record(out);
                },
                |ipam, out| {
                    ipam.spread.advance(view!(ipam), &ipam.donor, out);
                    ipam.write_record(out);
                },
            ],
        );
    }

    fn run_until_change(&mut self, out: &mut Decision, steps: &[fn(&mut Self, &mut Decision)]) {
        for step in steps {
            if out.has_changes() {
                return;
            }
            step(self, out);
        }
    }

    /// Reconciles the held blocks with the ring and with open transfers.
    fn reconcile(&mut self, out: &mut Decision) {
        if !self.agenda.reconcile {
            return;
        }
        if self.recovery.is_running() {
            return self.reconcile_unconfirmed(out);
        }
        self.run_until_change(out, &[Self::select_ring, Self::answer_offers]);
        if !out.has_changes() {
            self.run_until_change(
                out,
                &[
                    |ipam, out| ipam.transfers.close(view!(ipam), &ipam.removals.records(), out),
                    |ipam, out| yield_superseded(view!(ipam), out),
                    |ipam, out| discard_marker(view!(ipam), out),
                    |ipam, out| merge_buddies(view!(ipam), out),
                    |ipam, out| {
                        // Leases that were granted during recovery left the ring pristine.
                        if ipam.recovery.is_confirmed() && !ipam.snapshot.leases.is_empty() {
                            mark_used(view!(ipam), out);
                        }
                    },
                ],
            );
            self.write_record(out);
        }
        self.agenda.reconcile = out.has_changes();
    }

    /// Gives up the addresses that peers own, before and while an unconfirmed node leases.
    fn reconcile_unconfirmed(&mut self, out: &mut Decision) {
        if self.recovery.has_timed_out(view!(self)) {
            yield_superseded(view!(self), out);
            // Further writes under the old ballot could make a rolled-back record look later than the witnesses' copy.
            if self.recovery.may_write() {
                self.write_record(out);
            }
            self.agenda.reconcile = out.has_changes();
        }
    }

    fn select_ring(&mut self, out: &mut Decision) {
        let Some(id) = preferred_ring(view!(self)) else { return };
        if self.snapshot.parts.is_empty() {
            self.ring.switch(id);
            self.requester.on_ring_switched();
            out.effects.push(Effect::OwnershipChanged);
        } else {
            info!("discarding the unused local address ring to join another");
            out.changes.extend(self.snapshot.parts.keys().copied().map(Change::DropPart));
            self.write_record(out);
        }
    }

    fn answer_offers(&mut self, out: &mut Decision) {
        let offers = self.transfers.take_offers();
        // Nodes that start to drain together would otherwise pass blocks to each other until gossip tells them.
        let accepts = self.snapshot.spare_capacity() > 0 && !self.drain.is_active();
        self.accept_or_decline(offers, accepts, out);
    }

    /// Returns the number of addresses gained.
    fn accept_or_decline(&mut self, offers: Vec<Offer>, accepts: bool, out: &mut Decision) -> u64 {
        let Some((_, first)) = offers.first() else { return 0 };
        if !accepts {
            decline_offers(view!(self), offers, out);
            self.write_record(out);
            return 0;
        }
        self.ring.join_if_none(first.part.ring);
        let receipts = accept_offers(view!(self), offers, out);
        receipts.iter().for_each(|receipt| self.requester.on_received(receipt.giver));
        self.writer.write(view!(self), &receipts, out);
        receipts.iter().map(|receipt| size(receipt.prefix)).sum()
    }

    fn advance_removals(&mut self, out: &mut Decision) {
        for (peer, trigger) in self.auto_removal.scan(view!(self)) {
            self.removals.start_automatic(view!(self), peer, trigger);
        }
        if !self.recovery.is_confirmed() {
            return;
        }
        for peer in self.removals.peers() {
            match self.removals.advance(view!(self), peer, out) {
                Progress::Waiting | Progress::Finished => {}
                Progress::Continue => self.agenda.due = true,
                Progress::Committed(write) => self.reclaim(peer, write, out),
            }
            if out.has_changes() {
                return;
            }
        }
    }

    /// Accepts what a removed peer's record transfers to this node, then continues with the next write of that record.
    fn reclaim(&mut self, peer: PeerId, write: CommittedWrite, out: &mut Decision) {
        self.on_transfer_events(write.closed.into_iter().map(TransferEvent::Closed));
        // A full node passes blocks on, but other nodes cannot rely on a write that no witness stores.
        let passes_on = write.is_replicated && self.snapshot.spare_capacity() == 0;
        let best_recipient = || {
            let view = view!(self);
            self.donor.best_recipient(view, view.ring.blocks_of(peer).any(|block| view.needs_upgraded_owner(block)))
        };
        let recipient = passes_on.then(best_recipient).flatten().unwrap_or(self.me);
        let gained = self.accept_or_decline(write.offers, recipient == self.me, out);
        self.removals.on_reclaimed(peer, gained);
        if !out.has_changes() {
            let (view, records) = (view!(self), self.removals.records());
            let next = records
                .written(peer)
                .and_then(|record| next_write(view, &self.transfers, &self.writer, peer, record, recipient));
            self.agenda.due |= next.is_some();
            self.removals.continue_with(view, peer, next, out);
        }
    }

    /// Sends the requests and retransmissions that are due.
    fn transmit(&mut self, out: &mut Decision) {
        let view = view!(self);
        if !self.agenda.reconcile {
            self.requester.transmit(view, self.allocator.goals(view), out);
        }
        self.recovery.transmit(view, out);
        self.writer.transmit(view, out);
        let events = self.transfers.transmit(view, &self.removals.records(), &self.writer, out);
        self.on_transfer_events(events);

        let view = view!(self);
        self.removals.scan_leftovers(view, out);
        let unresolved = self.removals.take_unresolved(view, &self.writer);
        let events = self.transfers.resolve(view, &self.removals.records(), unresolved, out);
        self.on_transfer_events(events);

        self.removals.transmit(view!(self), out);
        self.witness.transmit(view!(self), out);
    }
}
