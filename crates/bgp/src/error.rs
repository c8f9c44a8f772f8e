//! Why a session ends.

use std::fmt;

use crate::Asn;

/// The error code Cease, and its subcodes that may carry a message (RFC 9003).
const CEASE: u8 = 6;
const WITH_MESSAGE: [u8; 2] = [2, 4];

/// The end of a session, with its remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The peer closed the session.
    #[error("the router closed the session: {0}")]
    Notification(Notification),
    /// The peer was silent for the hold time, in seconds.
    #[error("the router sent nothing for {0} s (hold timer expired); check the router and the link to it")]
    HoldTimerExpired(u64),
    /// The peer is in another AS.
    #[error("the router is in AS {found}, not {expected}; correct the peer's AS number")]
    WrongAs {
        /// The configured AS.
        expected: Asn,
        /// The AS in its OPEN message.
        found: u32,
    },
    /// An internal peer has our identifier.
    #[error("the router has the same BGP identifier as this node; change the router's")]
    SameIdentifier,
    /// No routes could be sent.
    #[error(
        "the router accepts no address family for which this node has a next hop; enable IPv4 or IPv6 unicast on it"
    )]
    NoCommonFamily,
    /// The peer violated the protocol.
    #[error("the router sent an invalid message: {0}; check that the address and port are those of a BGP router")]
    Malformed(String),
}

/// A NOTIFICATION from the peer. It is not left to the codec, which rejects subcodes that it does not know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    code: u8,
    subcode: u8,
    message: String,
}

impl Notification {
    pub(crate) fn new(code: u8, subcode: u8, data: &[u8]) -> Self {
        let text = data.split_first().and_then(|(length, text)| text.get(..usize::from(*length)));
        let text = text.filter(|_| code == CEASE && WITH_MESSAGE.contains(&subcode)).unwrap_or_default();
        Self { code, subcode, message: String::from_utf8_lossy(text).into_owned() }
    }
}

impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SEE_LOG: &str = "see the router's log";
        let (cause, remedy) = match (self.code, self.subcode) {
            (1, _) => ("message header error", SEE_LOG),
            (2, 2) => ("bad peer AS", "make this node's AS number match the router's neighbour entry"),
            (2, 3) => {
                ("bad BGP identifier", "make sure that no other speaker has this node's address as its identifier")
            }
            (2, 6) => ("unacceptable hold time", "raise the hold time"),
            (2, 7) => ("unsupported capability", "enable IPv4 or IPv6 unicast for this neighbour"),
            (2, _) => ("OPEN message error", SEE_LOG),
            (3, _) => ("UPDATE message error", SEE_LOG),
            (4, _) => ("hold timer expired", "check the link and this node's load"),
            (5, _) => ("state machine error", SEE_LOG),
            (CEASE, 1) => ("too many prefixes", "raise the router's prefix limit"),
            (CEASE, 2) => ("administrative shutdown", "enable the neighbour on the router"),
            (CEASE, 3 | 5) => ("neighbour not configured", "add this node as a neighbour on the router"),
            (CEASE, 4 | 6) => ("reset or reconfigured", SEE_LOG),
            (CEASE, _) => ("cease", SEE_LOG),
            _ => ("unknown error", SEE_LOG),
        };
        write!(f, "{cause} (code {}/{})", self.code, self.subcode)?;
        if !self.message.is_empty() {
            write!(f, " with the message {:?}", self.message)?;
        }
        write!(f, "; {remedy}")
    }
}
