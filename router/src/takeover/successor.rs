//! The successor's side: requests the handover and receives the resources.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use meshwork_api::client::{Client, ClientError};
use meshwork_sys::tun::Tun;
use meshwork_sys::udp::UdpSocket;
use meshwork_tunnel::Handover;
use tokio::net::{TcpListener, UnixListener};

use super::{PATH, PROTOCOL};
use crate::config::Config;
use crate::datapath::kernel::TUN_NAME;
use crate::handover::channel::{Answer, Claim, FORMAT, HandoverChannel, HandoverError, HandoverState, Step};
use crate::handover::preconditions::Preconditions;

/// The predecessor's allocator may be waiting for a slow disk.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a takeover failed.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// There is no daemon.
    #[error("no meshd is listening on {0}, so there is nothing to take over: start meshd without --takeover")]
    NobodyThere(PathBuf),
    /// The daemon predates takeovers.
    #[error("the running meshd does not support --takeover; restart the service instead")]
    TooOld,
    /// The request failed.
    #[error(transparent)]
    Unasked(#[from] ClientError),
    /// The handover failed, and the daemon continues.
    #[error("takeover failed, and the running daemon continues: {0}")]
    Refused(#[from] HandoverError),
}

impl TakeoverError {
    /// Whether other settings would help.
    #[must_use]
    pub fn is_of_settings(&self) -> bool {
        matches!(self, Self::Refused(HandoverError::Refused { settings: true, .. }))
    }
}

/// The running daemon, which waits for this process to be ready.
#[derive(Debug)]
pub struct Predecessor(HandoverChannel);

/// The datapath's resources.
pub struct Taken {
    /// The device.
    pub tun: Tun,
    /// The UDP socket. `None` if the predecessor did not commit: the rest may be used only after binding the port has
    /// proved it dead.
    pub socket: Option<UdpSocket>,
    /// The predecessor's other state.
    pub estate: HandoverState,
    /// Its peers, and their sessions if it committed.
    pub sessions: Handover,
}

impl Predecessor {
    /// Makes the running daemon release the state directory and pass its listeners. Returns `None` if it died
    /// meanwhile.
    ///
    /// # Errors
    /// [`TakeoverError`]; a running daemon continues.
    pub fn make_way(config: &Config) -> Result<Option<(Self, UnixListener, TcpListener)>, TakeoverError> {
        let client = Client::new(&config.socket).with_timeout(REPLY_TIMEOUT);
        let stream = client.upgrade(PATH, PROTOCOL).map_err(|error| unasked(config, error))?;
        let channel = HandoverChannel::over(stream).map_err(HandoverError::Io)?;
        let claim = Claim { format: FORMAT, preconditions: Preconditions::of(config) };
        match channel.ask(&claim, REPLY_TIMEOUT) {
            Err(HandoverError::Gone) => Ok(None),
            Ok((Answer::Enter, descriptors)) => {
                let [api, metrics] = exactly(descriptors)?;
                let (api, metrics) = listeners(api, metrics).map_err(HandoverError::Io)?;
                Ok(Some((Self(channel), api, metrics)))
            }
            Ok((other, _)) => Err(unexpected(&other).into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Completes the takeover. Packets are waiting in the kernel on return. Returns `None` if the daemon died before
    /// sending anything.
    ///
    /// # Errors
    /// [`TakeoverError`]; the running daemon continues.
    pub fn take(self) -> Result<Option<Taken>, TakeoverError> {
        let Self(channel) = self;
        let (estate, descriptors) = match channel.ask(&Step::Ready, REPLY_TIMEOUT) {
            Err(HandoverError::Gone) => return Ok(None),
            Ok((Answer::HandoverState(estate), descriptors)) => (estate, descriptors),
            Ok((other, _)) => return Err(unexpected(&other).into()),
            Err(error) => return Err(error.into()),
        };
        let mut sessions = match channel.receive_sessions(REPLY_TIMEOUT) {
            Err(HandoverError::Gone) => return Ok(None),
            received => received?,
        };
        let (tun, socket) = carriers(descriptors, estate.udp_segmentation)?;
        let socket = UdpSocket::from_descriptor(socket).map_err(HandoverError::Io)?;
        // The next read detects a closed connection.
        let _ = channel.send_message(&Step::Acknowledged, &[]);
        let socket = channel.receive_outcome(REPLY_TIMEOUT)?.then_some(socket);
        if socket.is_none() {
            // The lost message may have been a refusal, after which the predecessor used any number of nonces.
            sessions.discard_sessions();
        }
        Ok(Some(Taken { tun, socket, estate, sessions }))
    }
}

fn unasked(config: &Config, error: ClientError) -> TakeoverError {
    match error {
        ClientError::Unreachable { why, .. }
            if matches!(why.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) =>
        {
            TakeoverError::NobodyThere(config.socket.clone())
        }
        ClientError::Api { status: 404, .. } => TakeoverError::TooOld,
        error => error.into(),
    }
}

/// The descriptors are the TUN queues, followed by the socket.
fn carriers(mut descriptors: Vec<OwnedFd>, udp_segmentation: bool) -> Result<(Tun, OwnedFd), HandoverError> {
    let socket = descriptors.pop();
    let tun = Tun::from_descriptors(descriptors, TUN_NAME, udp_segmentation);
    tun.zip(socket).ok_or_else(|| HandoverError::Nonsense("no device".to_owned()))
}

fn exactly<const N: usize>(descriptors: Vec<OwnedFd>) -> Result<[OwnedFd; N], HandoverError> {
    descriptors.try_into().map_err(|found: Vec<_>| HandoverError::Nonsense(format!("{} descriptors", found.len())))
}

fn listeners(api: OwnedFd, metrics: OwnedFd) -> io::Result<(UnixListener, TcpListener)> {
    Ok((UnixListener::from_std(api.into())?, TcpListener::from_std(metrics.into())?))
}

fn unexpected(answer: &Answer) -> HandoverError {
    HandoverError::Nonsense(format!("unexpected {answer:?}").chars().take(80).collect())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;
    use std::time::Instant;

    use meshwork_tunnel::decoders::TestNode;
    use meshwork_wire::frame;

    use super::*;

    #[test]
    fn session_keys_are_inherited_only_after_the_commit() {
        let with_keys = TestNode::with_session().handover();
        let mut without_keys = Handover::from_bytes(&with_keys).unwrap();
        without_keys.discard_sessions();
        assert_ne!(*without_keys.to_bytes(), with_keys);
        for (commits, expected) in [(true, &with_keys), (false, &*without_keys.to_bytes())] {
            let (predecessor, successor) = UnixStream::pair().unwrap();
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            let send = |message: &[u8]| {
                meshwork_sys::handover::send(
                    &predecessor,
                    message,
                    &[socket.as_fd(); 2],
                    Instant::now() + REPLY_TIMEOUT,
                )
                .unwrap();
            };
            send(&frame::encode(&Answer::HandoverState(HandoverState::default())));
            send(&with_keys);
            if commits {
                send(&frame::encode(&Answer::Commit));
            }
            drop(predecessor);
            let taken = Predecessor(HandoverChannel::over(successor).unwrap()).take().unwrap().unwrap();
            assert_eq!((taken.socket.is_some(), &*taken.sessions.to_bytes()), (commits, expected));
        }
    }
}
