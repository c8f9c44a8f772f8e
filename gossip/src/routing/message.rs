//! Multi-hop delivery of small application messages.
//!
//! A new node learns the mesh before the mesh learns of it, so its first messages can overtake its public key. They are
//! buffered until they can be verified.

use std::time::Instant;

use meshwork_wire::PeerId;

use crate::event::{Event, ReceiveError};
use crate::extension::messages::TOPIC;
use crate::frames::{Frame, Message};
use crate::gossip::Gossip;
use crate::limits::{EARLY_MESSAGE_TIMEOUT, HOP_LIMIT, MAX_EARLY, MAX_EARLY_PAYLOAD, MAX_INBOX, MAX_PAYLOAD};

/// A message whose source is not known yet.
#[derive(Debug)]
pub(crate) struct EarlyMessage {
    received_at: Instant,
    /// The neighbour that forwarded it.
    from: PeerId,
    message: Message,
}

impl Gossip {
    /// Sends a best-effort message, directly or over published links. It is dropped and counted if there is no route or
    /// it exceeds [`MAX_PAYLOAD`]. Retries are up to the caller.
    pub fn send(&mut self, now: Instant, to: PeerId, topic: u16, payload: Vec<u8>) {
        self.observe(now);
        if payload.len() > MAX_PAYLOAD {
            self.counters.no_route += 1;
        } else if to == self.id {
            self.deliver(to, topic, payload);
        } else {
            let source = self.id;
            let signature = self.identity.sign(&Message::signed_bytes(source, to, topic, &payload));
            self.forward(now, Message { source, target: to, hops: HOP_LIMIT, topic, payload, signature });
        }
    }

    /// Forwards or delivers a message. The link authenticates direct messages, the signature relayed ones.
    pub(crate) fn on_message(&mut self, now: Instant, from: PeerId, message: Message) -> Result<(), ReceiveError> {
        if message.target != self.id {
            self.forward(now, message);
            return Ok(());
        }
        if message.source != from {
            let Some(key) = self.members.public_key(message.source) else {
                self.keep_early(now, from, message);
                return Ok(());
            };
            self.signature_checks += 1;
            if !message.is_valid(key) {
                return Err(ReceiveError::Forged(message.source));
            }
        }
        self.deliver(message.source, message.topic, message.payload);
        Ok(())
    }

    fn keep_early(&mut self, now: Instant, from: PeerId, message: Message) {
        let of_link = self.early.iter().filter(|early| early.from == from).count();
        if of_link < MAX_EARLY && message.payload.len() <= MAX_EARLY_PAYLOAD {
            self.early.push(EarlyMessage { received_at: now, from, message });
        } else {
            self.counters.unexpected += 1;
        }
    }

    /// Verifies and delivers buffered messages whose source is now known.
    pub(crate) fn deliver_early(&mut self, now: Instant) {
        self.early.retain(|early| now < early.received_at + EARLY_MESSAGE_TIMEOUT);
        let members = &self.members;
        let is_known = |early: &mut EarlyMessage| members.public_key(early.message.source).is_some();
        let known: Vec<EarlyMessage> = self.early.extract_if(.., is_known).collect();
        for EarlyMessage { message, .. } in known {
            self.signature_checks += 1;
            if self.members.public_key(message.source).is_some_and(|key| message.is_valid(key)) {
                self.deliver(message.source, message.topic, message.payload);
            } else {
                self.counters.forged += 1;
            }
        }
    }

    fn forward(&mut self, now: Instant, message: Message) {
        let target = message.target;
        let direct = self.links.get(&target).is_some_and(|link| link.liveness.is_up());
        let next = if direct { Some(target) } else { self.first_hop(now, target) };
        match (next, message.hops.checked_sub(1)) {
            (Some(next), Some(hops)) if message.topic == TOPIC && message.source == self.id => {
                self.transmit_bulk(next, &Frame::Message(Message { hops, ..message }));
            }
            (Some(next), Some(hops)) => {
                self.transmit(next, &Frame::Message(Message { hops, ..message }));
            }
            _ => self.counters.no_route += 1,
        }
    }

    fn deliver(&mut self, from: PeerId, topic: u16, payload: Vec<u8>) {
        if topic == TOPIC && self.reads_extensions() {
            return self.on_transfer(from, &payload).unwrap_or_else(|error| self.count(&error));
        }
        if self.inbox >= MAX_INBOX {
            self.counters.inbox_full += 1;
            return;
        }
        self.inbox += 1;
        self.emit(Event::Message { from, topic, payload });
    }
}
