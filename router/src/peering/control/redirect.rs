//! Redirects: a node at its connection limit suggests peers with spare capacity.
//!
//! A redirect is sent after authentication as the QUIC close reason, and fits one packet. Only a node that knows no
//! peers follows it, dialling a bounded number of the suggestions once each.

use std::net::SocketAddr;

use meshwork_gossip::limits::MAX_REDIRECT_PEERS;
use meshwork_wire::{PeerId, frame};
use quinn::{ConnectionError, VarInt};
use serde::{Deserialize, Serialize};

/// Close code of a redirect.
pub(super) const REDIRECT: u32 = 0x21;

/// Endpoints per suggested peer: one of each family.
pub const MAX_REDIRECT_ENDPOINTS: usize = 2;

/// [`MAX_REDIRECT_PEERS`] ids with [`MAX_REDIRECT_ENDPOINTS`] IPv6 addresses each.
const LIMIT: usize = 512;

/// Peers with spare capacity, and their endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect(pub Vec<(PeerId, Vec<SocketAddr>)>);

impl Redirect {
    pub(super) fn close(&self, connection: &quinn::Connection) {
        connection.close(VarInt::from_u32(REDIRECT), &frame::encode(self));
    }

    /// Extracts the redirect from a close reason, truncated to the limits.
    pub(super) fn of(error: &ConnectionError) -> Option<Self> {
        let ConnectionError::ApplicationClosed(close) = error else { return None };
        if close.error_code != VarInt::from_u32(REDIRECT) {
            return None;
        }
        let Self(mut members) = frame::decode(&close.reason, LIMIT).unwrap_or_default();
        members.truncate(MAX_REDIRECT_PEERS);
        members.iter_mut().for_each(|(_, endpoints)| endpoints.truncate(MAX_REDIRECT_ENDPOINTS));
        Some(Self(members))
    }
}

#[cfg(test)]
mod tests {
    use quinn::ApplicationClose;

    use super::*;

    fn ended(code: u32, reason: Vec<u8>) -> ConnectionError {
        ConnectionError::ApplicationClosed(ApplicationClose {
            error_code: VarInt::from_u32(code),
            reason: reason.into(),
        })
    }

    fn of(members: u8, endpoints: u16) -> Redirect {
        let endpoint = |port| SocketAddr::from(([0x20, 1, 0xd, 0xb8, 0, 0, 0, 1], port));
        Redirect((0..members).map(|number| (PeerId([number; 16]), (0..endpoints).map(endpoint).collect())).collect())
    }

    #[test]
    fn a_full_redirect_round_trips() {
        let whole = of(4, 2);
        assert!(frame::encode(&whole).len() <= LIMIT);
        assert_eq!(Redirect::of(&ended(REDIRECT, frame::encode(&whole))), Some(whole));
    }

    #[test]
    fn invalid_redirects_are_empty_or_truncated() {
        assert_eq!(Redirect::of(&ended(REDIRECT, frame::encode(&of(200, 9)))), Some(Redirect::default()));
        assert_eq!(Redirect::of(&ended(REDIRECT, vec![9; 40])), Some(Redirect::default()));
        assert_eq!(Redirect::of(&ended(REDIRECT, frame::encode(&of(7, 1)))), Some(of(4, 1)));
        assert_eq!(Redirect::of(&ended(0, frame::encode(&of(1, 1)))), None);
    }
}
