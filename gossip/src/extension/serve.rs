//! Dispatches transfer messages and answers requests for extensions.

use std::time::Instant;

use meshwork_wire::{PeerId, frame};

use super::Standing;
use super::messages::{self, Request, TOPIC, Transfer};
use crate::event::ReceiveError;
use crate::gossip::Gossip;
use crate::limits::MAX_PAYLOAD;

impl Gossip {
    pub(crate) fn reads_extensions(&self) -> bool {
        self.extensions.local.is_some()
    }

    /// Handles the payload of an authenticated message.
    pub(crate) fn on_transfer(&mut self, from: PeerId, payload: &[u8]) -> Result<(), ReceiveError> {
        let (now, (origin, transfer)) = (self.clock.observed(), frame::decode(payload, MAX_PAYLOAD)?);
        match transfer {
            Transfer::Request(_) if self.extensions.standing(from) == Standing::Ignored => {}
            Transfer::Request(request) => self.serve(now, from, origin, request),
            Transfer::Fragment(fragment) => return self.on_fragment(now, from, origin, fragment),
            Transfer::Deferred => self.on_deferred(now, from, origin),
            Transfer::Unavailable => self.fail_fetch(now, from, origin),
        }
        Ok(())
    }

    pub(super) fn serve(&mut self, now: Instant, to: PeerId, origin: PeerId, request: Request) {
        let replica = match origin == self.id {
            true if self.withholds_local_state() => None,
            true => self.extensions.local.as_mut().and_then(|local| local.signed.as_mut()),
            false => self.extensions.held.get_mut(&origin),
        };
        if let Some(replica) = replica.filter(|replica| request.is_met_by(replica.version())) {
            for fragment in replica.fragments(now, &request) {
                self.send_transfer(now, to, origin, &Transfer::Fragment(fragment));
            }
            return;
        }
        // An origin that is recovering its former extension and a neighbour that lacks it must not wait for each other.
        let may_wait = self.links.contains_key(&to) && origin != self.id && origin != to;
        let answer = match self.extensions.fetches.get_mut(&origin).filter(|_| may_wait) {
            Some(fetch) => {
                fetch.deferred.retain(|peer, _| self.links.contains_key(peer));
                fetch.deferred.insert(to, request);
                Transfer::Deferred
            }
            None => Transfer::Unavailable,
        };
        self.send_transfer(now, to, origin, &answer);
    }

    pub(super) fn send_transfer(&mut self, now: Instant, to: PeerId, origin: PeerId, transfer: &Transfer) {
        self.send(now, to, TOPIC, messages::encode(origin, transfer));
    }
}
