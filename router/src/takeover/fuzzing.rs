//! Entry points for fuzzing the takeover protocol.

use std::net::SocketAddr;

use meshwork_wire::{PeerId, frame};

use crate::handover::channel::{Answer, Claim, HandoverState, MAX_MESSAGE, Step};

/// Whether the bytes decode as a message of this kind.
#[must_use]
pub fn is_understood(kind: u8, bytes: &[u8]) -> bool {
    match kind % 4 {
        0 => frame::decode::<Claim>(bytes, MAX_MESSAGE).is_ok(),
        1 => frame::decode::<Step>(bytes, MAX_MESSAGE).is_ok(),
        2 => frame::decode::<Answer>(bytes, MAX_MESSAGE).is_ok(),
        // The saved neighbour list.
        _ => frame::decode::<Vec<(PeerId, SocketAddr)>>(bytes, MAX_MESSAGE).is_ok(),
    }
}

/// Seed messages with their kinds.
#[must_use]
pub fn words() -> Vec<(u8, Vec<u8>)> {
    let links = vec![(PeerId([7; 16]), ([192, 0, 2, 1], 6783).into())];
    let handover_state = HandoverState { events: b"[]".to_vec(), links: links.clone(), ..HandoverState::default() };
    let refused = Answer::Refused { settings: true, reason: "no".to_owned() };
    vec![
        (1, frame::encode(&Step::Ready)),
        (2, frame::encode(&Answer::HandoverState(handover_state))),
        (2, frame::encode(&refused)),
        (3, frame::encode(&links)),
    ]
}
