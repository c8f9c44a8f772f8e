//! The messages of a takeover: frames, some with file descriptors.
//!
//! The processes may be of different versions. The first message starts with the successor's [`FORMAT`], and a
//! predecessor with another format refuses, so messages may change along with it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use meshwork_sys::handover::{receive, send};
use meshwork_tunnel::Handover;
use meshwork_wire::frame::{self, FrameError};
use meshwork_wire::{Incarnation, PeerId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::preconditions::Preconditions;

/// The version of all messages and handed-over state.
pub(crate) const FORMAT: u16 = 2;

/// Maximum message size, dominated by 2,000 events of up to 2 KB.
pub(crate) const MAX_MESSAGE: usize = 8 << 20;

/// The send timeout while packets are being forwarded.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The send timeout for a refusal, during which forwarding may be paused.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(100);

/// The successor's first message. `format` must stay first in every version.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) format: u16,
    pub(crate) preconditions: Preconditions,
}

/// The successor's later messages.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Only the predecessor's resources are missing.
    Ready,
    /// The sessions and the state were decoded.
    Acknowledged,
}

/// The predecessor's messages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The successor must exit. `settings` is true if its settings are the cause.
    Refused { settings: bool, reason: String },
    /// The state directory is free. Carries the API and metrics listeners.
    Enter,
    /// Carries the TUN device and the UDP socket. The sessions follow.
    HandoverState(HandoverState),
    /// The successor is the daemon from now on.
    Commit,
}

/// The state that is handed over in addition to the sessions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct HandoverState {
    /// The predecessor's incarnation.
    pub incarnation: Incarnation,
    /// Whether the device takes coalesced UDP.
    pub udp_segmentation: bool,
    /// Drop counters by reason.
    pub drops: BTreeMap<String, u64>,
    /// The retained events, as JSON.
    pub events: Vec<u8>,
    /// Its neighbours and their addresses.
    pub links: Vec<(PeerId, SocketAddr)>,
}

/// Why a handover failed.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    /// The other process closed the connection.
    #[error("the other daemon has exited")]
    Gone,
    /// A timeout.
    #[error("the other daemon did not respond within {0:?}")]
    Silent(Duration),
    /// The predecessor refused and continues.
    #[error("{reason}")]
    Refused {
        /// Because of the successor's settings.
        settings: bool,
        /// The cause and the remedy.
        reason: String,
    },
    /// A message was malformed or unexpected.
    #[error("invalid message from the other daemon ({0}); stop it, and start this one without --takeover")]
    Nonsense(String),
    /// An I/O error.
    #[error("the connection to the other daemon failed: {0}")]
    Io(io::Error),
}

impl From<FrameError> for HandoverError {
    fn from(error: FrameError) -> Self {
        Self::Nonsense(error.to_string())
    }
}

/// A deadline, with its duration for error messages.
#[derive(Debug, Clone, Copy)]
struct Deadline {
    at: Instant,
    timeout: Duration,
}

impl Deadline {
    fn within(timeout: Duration) -> Self {
        Self { at: Instant::now() + timeout, timeout }
    }
}

/// The connection between predecessor and successor.
#[derive(Debug)]
pub struct HandoverChannel(UnixStream);

impl HandoverChannel {
    pub(crate) fn over(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(false)?;
        Ok(Self(stream))
    }

    pub(crate) fn send_message<T: Serialize>(
        &self,
        message: &T,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(), HandoverError> {
        self.send(&frame::encode(message), descriptors, Deadline::within(SEND_TIMEOUT))
    }

    /// Closes the connection on failure, because a partial message would break the framing.
    fn send(&self, content: &[u8], descriptors: &[BorrowedFd<'_>], deadline: Deadline) -> Result<(), HandoverError> {
        send(&self.0, content, descriptors, deadline.at).map_err(|error| {
            self.end();
            ended(error, deadline.timeout)
        })
    }

    /// Messages that were already sent remain readable.
    fn end(&self) {
        // The other side may have done so already.
        let _ = self.0.shutdown(Shutdown::Both);
    }

    /// Receives a message and its descriptors.
    fn receive_message<T: DeserializeOwned>(&self, deadline: Deadline) -> Result<(T, Vec<OwnedFd>), HandoverError> {
        let (content, descriptors) = self.receive(MAX_MESSAGE, deadline)?;
        Ok((frame::decode(&content, MAX_MESSAGE)?, descriptors))
    }

    /// Receives the first message and checks its format.
    pub(crate) fn receive_claim(&self, timeout: Duration) -> Result<Claim, HandoverError> {
        let (content, _) = self.receive(MAX_MESSAGE, Deadline::within(timeout))?;
        match frame::decode_first::<u16>(&content)? {
            FORMAT => Ok(frame::decode(&content, MAX_MESSAGE)?),
            other => Err(HandoverError::Refused {
                settings: false,
                reason: format!(
                    "the running daemon hands over in format {FORMAT}, and this build takes over in format {other}: \
                     restart the service instead"
                ),
            }),
        }
    }

    /// Waits for a step of the successor.
    pub(crate) fn expect(&self, step: &Step, timeout: Duration) -> Result<(), HandoverError> {
        self.expect_until(step, Deadline::within(timeout))
    }

    fn expect_until(&self, step: &Step, deadline: Deadline) -> Result<(), HandoverError> {
        match self.receive_message::<Step>(deadline)? {
            (received, _) if received == *step => Ok(()),
            (received, _) => Err(HandoverError::Nonsense(format!("{received:?} came before {step:?}"))),
        }
    }

    /// Sends a message and returns the reply. Send errors are ignored, because a refusal may be waiting.
    pub(crate) fn ask<T: Serialize>(
        &self,
        message: &T,
        timeout: Duration,
    ) -> Result<(Answer, Vec<OwnedFd>), HandoverError> {
        let _ = self.send_message(message, &[]);
        self.receive_answer(timeout)
    }

    /// Receives a reply and turns a refusal into an error.
    pub(crate) fn receive_answer(&self, timeout: Duration) -> Result<(Answer, Vec<OwnedFd>), HandoverError> {
        match self.receive_message(Deadline::within(timeout))? {
            (Answer::Refused { settings, reason }, _) => Err(HandoverError::Refused { settings, reason }),
            received => Ok(received),
        }
    }

    /// Returns true if the predecessor committed, and false if it closed the connection. There is no timeout, only a
    /// periodic warning: it may have committed already, and giving up would leave no daemon.
    ///
    /// # Errors
    /// [`HandoverError::Refused`] if the predecessor continues.
    pub(crate) fn receive_outcome(&self, often: Duration) -> Result<bool, HandoverError> {
        loop {
            match self.receive_answer(often) {
                Ok((Answer::Commit, _)) => return Ok(true),
                Err(error @ HandoverError::Refused { .. }) => return Err(error),
                Err(HandoverError::Silent(_)) => {
                    tracing::warn!("still waiting for the running daemon to complete or abort the takeover");
                }
                // This is not a refusal. Binding the port will show whether the predecessor is alive.
                Ok(_) | Err(_) => return Ok(false),
            }
        }
    }

    /// Tells the successor to exit, if it is still running.
    pub(crate) fn refuse(&self, error: &HandoverError) {
        let (settings, reason) = match error {
            HandoverError::Refused { settings, reason } => (*settings, reason.clone()),
            error => (false, format!("the running daemon aborted the handover: {error}")),
        };
        let refused = frame::encode(&Answer::Refused { settings, reason });
        let _ = self.send(&refused, &[], Deadline::within(REFUSAL_TIMEOUT));
        self.end();
    }

    /// Sends a paused daemon's state. Returns within the timeout, after the successor has acknowledged it or was told
    /// to exit.
    ///
    /// # Errors
    /// [`HandoverError`] if the successor will not take over.
    pub fn give(
        &self,
        handover_state: HandoverState,
        sessions: &Handover,
        descriptors: &[BorrowedFd<'_>],
        timeout: Duration,
    ) -> Result<(), HandoverError> {
        let deadline = Deadline::within(timeout);
        let understood = self
            .send(&frame::encode(&Answer::HandoverState(handover_state)), descriptors, deadline)
            .and_then(|()| self.send(&sessions.to_bytes(), &[], deadline))
            .and_then(|()| self.expect_until(&Step::Acknowledged, deadline));
        if let Err(error) = understood {
            self.refuse(&error);
            return Err(error);
        }
        match self.send_message(&Answer::Commit, &[]) {
            // The successor closes the connection only when it exits.
            Err(HandoverError::Gone) => Err(HandoverError::Gone),
            // If the successor missed the message, it continues when this process exits.
            _ => Ok(()),
        }
    }

    /// Receives the sessions, which follow the state.
    pub(crate) fn receive_sessions(&self, timeout: Duration) -> Result<Handover, HandoverError> {
        let (content, _) = self.receive(Handover::LONGEST, Deadline::within(timeout))?;
        Ok(Handover::from_bytes(&content)?)
    }

    fn receive(&self, longest: usize, deadline: Deadline) -> Result<(Zeroizing<Vec<u8>>, Vec<OwnedFd>), HandoverError> {
        let message = receive(&self.0, longest, deadline.at).map_err(|error| ended(error, deadline.timeout))?;
        let message = message.ok_or(HandoverError::Gone)?;
        Ok((Zeroizing::new(message.content), message.descriptors))
    }
}

fn ended(error: io::Error, timeout: Duration) -> HandoverError {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => HandoverError::Silent(timeout),
        ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => HandoverError::Gone,
        _ => HandoverError::Io(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_successor_receives_the_rejection_reason() {
        let (one, other) = UnixStream::pair().expect("a pair");
        let [predecessor, successor] =
            [one, other].map(|stream| HandoverChannel::over(stream).expect("a conversation"));
        predecessor.refuse(&HandoverError::Silent(Duration::from_secs(15)));
        drop(predecessor);
        let answer = successor.ask(&Step::Ready, SEND_TIMEOUT);
        assert!(matches!(answer, Err(HandoverError::Refused { settings: false, .. })), "{answer:?}");
        let outcome = successor.receive_outcome(SEND_TIMEOUT);
        assert!(matches!(outcome, Ok(false)), "no other message was sent: {outcome:?}");
    }
}
