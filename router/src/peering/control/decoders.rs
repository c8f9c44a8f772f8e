//! Fuzzing entry points and seed inputs for control link messages.

use std::time::Instant;

use meshwork_identity::{Identity, Signature};
use meshwork_wire::{Incarnation, frame};
use quinn::{ApplicationClose, ConnectionError, VarInt};

use super::duplicate::{Evidence, Greeting, IN_USE, Run, Tag, in_use};
use super::link::{GREETING_LIMIT, LinkError};
use super::redirect::{REDIRECT, Redirect};

/// Decodes and re-encodes a greeting.
#[must_use]
pub fn greeting(bytes: &[u8]) -> Option<Vec<u8>> {
    let greeting: Greeting = frame::decode(bytes, GREETING_LIMIT).ok()?;
    assert_eq!(greeting.run().incarnation, frame::decode_first(bytes).unwrap_or_default());
    Some(frame::encode(&greeting))
}

/// A process that starts now.
fn some_run(number: u64) -> Run {
    Run { incarnation: Incarnation(number), number, started: Instant::now() }
}

/// A valid encoded greeting.
#[must_use]
pub fn some_greeting() -> Vec<u8> {
    frame::encode(&some_run(3).greeting(Default::default()))
}

/// Decodes a close frame. Returns its redirect, and whether it proves that another process uses `identity`.
#[must_use]
pub fn closed(code: u32, reason: &[u8], identity: &Identity, tag: &Tag) -> (Option<Redirect>, bool) {
    let close = ApplicationClose { error_code: VarInt::from_u32(code), reason: reason.to_vec().into() };
    let error = ConnectionError::ApplicationClosed(close);
    let redirect = Redirect::of(&error);
    let error = LinkError::from(error);
    assert!(!error.to_string().is_empty());
    (redirect, in_use(&error, tag, identity.public_key(), &some_run(1)).is_some())
}

/// Close codes and reasons that this version sends.
#[must_use]
pub fn some_reasons(identity: &Identity, tag: &Tag) -> Vec<(u32, Vec<u8>)> {
    let address = ([192, 0, 2, 1], 6783).into();
    let run = some_run(2);
    let evidence = Evidence { run: run.number, address, signature: run.sign_life(identity, tag) };
    let forged = Evidence { signature: Signature([7; 64]), ..evidence.clone() };
    let redirect = Redirect(vec![(identity.peer_id(), vec![address, ([0x20; 16], 6783).into()])]);
    let refusals = [0x10, 0x11, 0x12, 0x13, 0x22].map(|code| (code, Vec::new()));
    let reasons = [(IN_USE, evidence.to_bytes()), (IN_USE, forged.to_bytes()), (REDIRECT, frame::encode(&redirect))];
    refusals.into_iter().chain(reasons).collect()
}
