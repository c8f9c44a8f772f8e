//! Wire format: a request and its response are the two messages of `Noise_KK` (Noise revision 34, section 7.5).
//!
//! The prologue contains a nonce that the responder publishes, so a request cannot be replayed after a restart. Responses
//! have forward secrecy; requests do not.

use meshwork_gossip::limits::MAX_PAYLOAD;
use meshwork_identity::Identity;
use meshwork_wire::record::{Store, StoreId};
use meshwork_wire::{Incarnation, frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use snow::{Builder, HandshakeState};
use zeroize::Zeroizing;

use super::Request;

/// Published by nodes that accept requests. The value is random for each process.
pub(crate) struct RpcNonces;

impl Store for RpcNonces {
    const ID: StoreId = StoreId(17);
    const NAME: &'static str = "rpc";
    type Key = ();
    type Value = u64;
}

/// `id` is random and pairs a response with its request.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    /// Gossip authenticates `sequence`, so that a replay is dropped before it counts against its source's rate limit.
    Request {
        id: u64,
        sequence: Sequence,
        noise: Vec<u8>,
    },
    Response {
        id: u64,
        noise: Vec<u8>,
    },
    /// The request was refused before it was decrypted. Gossip authenticates the sender.
    RateLimited {
        id: u64,
    },
}

/// Increases with each request of a node.
pub(super) type Sequence = (Incarnation, u64);

/// Decodes and encodes a message, for fuzzing.
#[must_use]
pub fn reencode(bytes: &[u8]) -> Option<Vec<u8>> {
    let message = || frame::decode::<Message>(bytes, MAX_PAYLOAD).map(|message| frame::encode(&message));
    let request = |_| frame::decode::<Request>(bytes, MAX_PAYLOAD).map(|request| frame::encode(&request));
    let outcome = |_| frame::decode::<super::Outcome>(bytes, MAX_PAYLOAD).map(|outcome| frame::encode(&outcome));
    message().or_else(request).or_else(outcome).ok()
}

#[derive(Clone, Copy)]
pub(super) enum Role {
    Caller,
    Responder,
}

/// One side of a request's handshake.
pub(super) struct Exchange(Box<HandshakeState>);

impl Exchange {
    pub(super) fn new(role: Role, identity: &Identity, remote_key: &[u8; 32], responder_nonce: u64) -> Option<Self> {
        let mut seed = Zeroizing::new([0; 32]);
        crate::support::random::fill(&mut *seed);
        let prologue = [&b"meshwork rpc v1"[..], &responder_nonce.to_be_bytes()].concat();
        let pattern = "Noise_KK_25519_ChaChaPoly_SHA256".parse().ok()?;
        let builder = Builder::with_resolver(pattern, meshwork_tunnel::noise_resolver(seed));
        let builder = builder.local_private_key(identity.noise_private()).ok()?.remote_public_key(remote_key).ok()?;
        let builder = builder.prologue(&prologue).ok()?;
        let state = match role {
            Role::Caller => builder.build_initiator(),
            Role::Responder => builder.build_responder(),
        };
        state.ok().map(Box::new).map(Self)
    }

    pub(super) fn encrypt(&mut self, value: &impl Serialize) -> Option<Vec<u8>> {
        let (plaintext, mut noise) = (Zeroizing::new(frame::encode(value)), vec![0; MAX_PAYLOAD]);
        let length = self.0.write_message(&plaintext, &mut noise).ok()?;
        noise.truncate(length);
        Some(noise)
    }

    pub(super) fn decrypt<T: DeserializeOwned>(&mut self, noise: &[u8]) -> Option<T> {
        let mut plaintext = Zeroizing::new(vec![0; noise.len()]);
        let length = self.0.read_message(noise, &mut plaintext).ok()?;
        frame::decode(plaintext.get(..length)?, MAX_PAYLOAD).ok()
    }
}
