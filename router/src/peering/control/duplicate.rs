//! Duplicate identity detection.
//!
//! If a state directory is copied, two processes share an identity and the newer one must exit. It does so only on
//! proof: either the older process presents the identity key in a handshake, or it has signed the channel binding of
//! the rejected link ([`Evidence`]). A process ignores its own signatures, so peers cannot reflect them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_gossip::neighbours::ConnectionRequest;
use meshwork_identity::{Identity, PublicKey, Signature};
use meshwork_wire::{Incarnation, frame};
use quinn::{Connection, ConnectionError};
use serde::{Deserialize, Serialize};

use super::link::LinkError;

/// Domain separation label of liveness signatures.
const LIVENESS_LABEL: &[u8] = b"meshwork life v1";

/// Close code for a link whose identity an older process uses.
pub(super) const IN_USE: u32 = 0x20;

/// Fits a process number, an address and a signature.
const EVIDENCE_LIMIT: usize = 160;

/// A channel binding: a value that both ends of a link know and neither controls.
pub type Tag = [u8; 32];

/// One process that holds an identity.
#[derive(Debug, Clone, Copy)]
pub struct Run {
    /// The start counter of the state directory or its copy.
    pub incarnation: Incarnation,
    /// A random number that identifies the process.
    pub number: u64,
    /// Start time on the local clock.
    pub started: Instant,
}

/// Sent by both ends after authentication. Only the initiator's `caller` is used.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Greeting {
    incarnation: Incarnation,
    run: u64,
    age_ms: u64,
    caller: ConnectionRequest,
}

impl Run {
    /// Describes this process, starting now.
    #[must_use]
    pub fn begin(incarnation: Incarnation) -> Self {
        let mut number = [0; 8];
        crate::support::random::fill(&mut number);
        Self { incarnation, number: u64::from_le_bytes(number), started: Instant::now() }
    }

    pub(super) fn greeting(&self, caller: ConnectionRequest) -> Greeting {
        let age_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Greeting { incarnation: self.incarnation, run: self.number, age_ms, caller }
    }

    /// Signs a proof that this process is alive, bound to the link with this `tag`.
    #[must_use]
    pub fn sign_life(&self, identity: &Identity, tag: &Tag) -> Signature {
        identity.sign(&liveness_message(tag, self.number))
    }
}

impl Greeting {
    /// The initiator's stated reasons for needing the link.
    pub(super) const fn caller(&self) -> ConnectionRequest {
        self.caller
    }

    /// The sender's process. An age that the local clock cannot represent counts as zero.
    pub(super) fn run(&self) -> Run {
        let now = Instant::now();
        let started = now.checked_sub(Duration::from_millis(self.age_ms)).unwrap_or(now);
        Run { incarnation: self.incarnation, number: self.run, started }
    }

    /// Whether this sender started after the sender of `other`. Both ends get the same result.
    const fn is_later_than(&self, other: &Self) -> bool {
        self.age_ms < other.age_ms || (self.age_ms == other.age_ms && self.run < other.run)
    }
}

/// Classifies a peer that holds our own key: this process itself, an older duplicate or a newer one.
pub(super) fn classify(ours: &Greeting, theirs: &Greeting, connection: &Connection) -> LinkError {
    let address = super::link::canonical(connection.remote_address());
    if ours.run == theirs.run {
        LinkError::Refused(meshwork_identity::admission::Refused::OwnIdentity)
    } else if ours.is_later_than(theirs) {
        LinkError::IdentityInUse(address)
    } else {
        LinkError::Copied(address)
    }
}

/// Proof that another live process uses an identity.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Evidence {
    /// The number of the live process.
    pub run: u64,
    /// Its address as seen by the rejecting peer.
    pub address: SocketAddr,
    /// The identity key's signature over the link's tag and the process number.
    pub signature: Signature,
}

impl Evidence {
    /// Verifies the signature for this key and link.
    #[must_use]
    pub fn holds(&self, key: PublicKey, tag: &Tag) -> bool {
        key.verify(&liveness_message(tag, self.run), &self.signature)
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        frame::encode(self)
    }
}

/// The address of the older duplicate, if the link was closed with valid evidence of one.
pub(super) fn in_use(error: &LinkError, tag: &Tag, key: PublicKey, run: &Run) -> Option<SocketAddr> {
    let LinkError::Connection(ConnectionError::ApplicationClosed(close)) = error else { return None };
    if close.error_code.into_inner() != u64::from(IN_USE) {
        return None;
    }
    let evidence: Evidence = frame::decode(&close.reason, EVIDENCE_LIMIT).ok()?;
    (evidence.run != run.number && evidence.holds(key, tag)).then_some(evidence.address)
}

fn liveness_message(tag: &Tag, run: u64) -> Vec<u8> {
    frame::encode(&(LIVENESS_LABEL, tag, run))
}

#[cfg(test)]
mod tests {
    use quinn::{ApplicationClose, VarInt};

    use super::*;

    const TAG: Tag = [5; 32];

    fn refusal(evidence: &Evidence) -> LinkError {
        let close = ApplicationClose { error_code: VarInt::from_u32(IN_USE), reason: evidence.to_bytes().into() };
        ConnectionError::ApplicationClosed(close).into()
    }

    #[test]
    fn evidence_must_be_signed_by_a_duplicate_for_this_link() {
        let (identity, stranger) = (Identity::from_seed([1; 32]), Identity::from_seed([2; 32]));
        let (one, other) = (Run::begin(Incarnation(1)), Run::begin(Incarnation(2)));
        let address = SocketAddr::from(([192, 0, 2, 1], 6783));
        let evidence =
            |run: &Run, key: &Identity| Evidence { run: run.number, address, signature: run.sign_life(key, &TAG) };
        let judge = |error: &LinkError, tag| in_use(error, tag, identity.public_key(), &other);
        assert_eq!(judge(&refusal(&evidence(&one, &identity)), &TAG), Some(address));
        assert_eq!(judge(&refusal(&evidence(&one, &identity)), &[6; 32]), None, "of another link");
        assert_eq!(judge(&refusal(&evidence(&one, &stranger)), &TAG), None, "by another key");
        assert_eq!(judge(&refusal(&evidence(&other, &identity)), &TAG), None, "signed by itself");
    }

    #[test]
    fn duplicates_agree_which_is_newer() {
        let greeting =
            |run, age_ms| Greeting { incarnation: Incarnation(1), run, age_ms, caller: ConnectionRequest::default() };
        for (one, other) in [(greeting(1, 5), greeting(2, 9)), (greeting(1, 5), greeting(2, 5))] {
            assert!(one.is_later_than(&other) && !other.is_later_than(&one));
        }
    }
}
