//! The frames of a credential exchange, a short QUIC or TLS connection with one stream.
//!
//! A join: [`Hello::Join`], the admission answer, a [`crate::ledger::Claim`], and a [`JoinReply`].
//!
//! A synchronisation: [`Hello::Sync`], the acceptor's [`crate::keyring::Keyring`]s, and the dialler's.

use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use crate::token::TokenId;

/// Size limit of the frames that precede authentication.
pub const MAX_HELLO: usize = 256;

/// The first frame, from the dialler.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hello {
    /// Redeem a token.
    Join {
        /// The token's issuer.
        issuer: PeerId,
        /// The token's id.
        id: TokenId,
        /// The admission proof of the token's key.
        opening: Vec<u8>,
    },
    /// Exchange keyrings. The TLS identities are the credentials.
    Sync,
}

/// The last frame of a join.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinReply {
    /// A [`crate::grant::Grant`] as JSON, so that settings can be added.
    Granted(Vec<u8>),
    /// The issuer refused the token.
    Refused(String),
    /// This member cannot serve the request, but another may.
    Failed(String),
}
