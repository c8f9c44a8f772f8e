//! One TCP connection to a router, with its session.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use meshwork_bgp::{Config, NextHops, Restart, Session, SessionError};
use meshwork_sys::tcp::{MAX_MD5_KEY_BYTES, set_md5_key};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep_until, timeout};
use zeroize::Zeroizing;

use super::interfaces::{Interfaces, NoAddress};
use crate::config::BgpPeer;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// For sending a notification and waiting for the router to close its end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Ends a session whose router sends keepalives but has stopped reading, like the send hold timer of RFC 9687.
const SEND_TIMEOUT: Duration = Duration::from_secs(8 * 60);

/// Internal peers may be any number of hops away.
const INTERNAL_TTL: u8 = 64;

/// Network control (CS6), as routers use for BGP.
const TRAFFIC_CLASS: u32 = 0xc0;

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("cannot read the password file {0}: {1}; correct the file or its path")]
    PasswordFile(PathBuf, io::Error),
    #[error("the password in {0} must be one line of 1 to {MAX_MD5_KEY_BYTES} bytes; correct the file")]
    Password(PathBuf),
    #[error(
        "the password in {0} begins or ends with a space, or has a control character; remove it, also on the router if it is \
         part of the password there"
    )]
    InvisibleCharacter(PathBuf),
    #[error(
        "this kernel cannot sign TCP segments with MD5; use one with CONFIG_TCP_MD5SIG and without FIPS mode, or remove the password \
         on both sides"
    )]
    NoMd5,
    #[error(
        "no answer to the connection request; check the firewalls, that both sides have the same MD5 password or none, and \
         multihop if the router is not on this link"
    )]
    NoAnswer,
    #[error("the router refused the connection; start BGP on it, and check its address and port")]
    Refused,
    #[error("cannot connect: {0}; check the route to the router, and set multihop if it is not on this link")]
    Connect(io::Error),
    #[error("the router closed the connection; check that it is running and has this node as a neighbour")]
    Closed,
    #[error("the connection failed: {0}; check the router and the link to it")]
    Lost(io::Error),
    #[error(transparent)]
    Address(#[from] NoAddress),
    #[error(transparent)]
    Kernel(#[from] meshwork_sys::Error),
    #[error(transparent)]
    Session(#[from] SessionError),
}

/// The settings of a session that do not depend on the peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timers {
    pub(super) hold_time_s: u16,
    pub(super) restart_time_s: Option<u16>,
}

pub(super) struct Connection {
    stream: TcpStream,
    /// The rest of one message.
    unsent: Vec<u8>,
    pub(super) session: Session,
    pub(super) local: IpAddr,
    pub(super) next_hops: NextHops,
}

impl Connection {
    pub(super) async fn open(peer: &BgpPeer, timers: Timers, restart: Restart) -> Result<Self, ConnectionError> {
        let local_as = peer.local_as.unwrap_or(peer.peer_as);
        let ttl = peer.multihop.unwrap_or(if local_as == peer.peer_as { INTERNAL_TTL } else { 1 });
        let interfaces = Interfaces::read()?;
        let socket = socket(peer.address, interfaces.source(peer)?, ttl).map_err(ConnectionError::Connect)?;
        if let Some(path) = &peer.password_file {
            set_md5_key(&socket, peer.address, password(path)?.as_bytes()).map_err(|error| match error.kind() {
                ErrorKind::Unsupported => ConnectionError::NoMd5,
                _ => ConnectionError::Connect(error),
            })?;
        }
        let connected = timeout(CONNECT_TIMEOUT, socket.connect((peer.address, peer.port).into())).await;
        let stream = connected.map_err(|_| ConnectionError::NoAnswer)?.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused => ConnectionError::Refused,
            _ => ConnectionError::Connect(error),
        })?;
        let local = stream.local_addr().map_err(lost)?.ip();
        let next_hops = interfaces.next_hops(peer, local)?;
        let config = Config {
            local_as,
            peer_as: peer.peer_as,
            router_id: next_hops.v4.unwrap_or_else(|| hashed_identifier(local)),
            hold_time_s: timers.hold_time_s,
            restart_time_s: timers.restart_time_s,
            restart,
            next_hops,
            communities: peer.communities.clone(),
        };
        Ok(Self { stream, unsent: Vec::new(), session: Session::new(Instant::now(), config), local, next_hops })
    }

    /// Waits for one read, write or timer. Cancelling it loses nothing.
    pub(super) async fn step(&mut self) -> Result<(), ConnectionError> {
        if self.unsent.is_empty() {
            self.unsent = self.session.poll_transmit().unwrap_or_default();
        }
        let (mut buffer, timer) = ([0; 4096], self.session.poll_timeout());
        let (mut reader, mut writer) = self.stream.split();
        tokio::select! {
            read = reader.read(&mut buffer) => match read.map_err(lost)? {
                0 => return Err(ConnectionError::Closed),
                length => self.session.receive(Instant::now(), &buffer[..length])?,
            },
            written = writer.write(&self.unsent), if !self.unsent.is_empty() => {
                self.unsent.drain(..written.map_err(lost)?);
            }
            () = sleep_until(timer.unwrap_or_else(Instant::now).into()), if timer.is_some() => {
                self.session.handle_timeout(Instant::now())?;
            }
        }
        Ok(())
    }

    /// Sends the notification of a session that has ended. Closing with unread data would reset the connection and could discard it.
    pub(super) async fn finish(mut self) {
        self.unsent.extend(std::iter::from_fn(|| self.session.poll_transmit()).flatten());
        let close = async {
            self.stream.write_all(&self.unsent).await?;
            self.stream.shutdown().await?;
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}

fn lost(error: io::Error) -> ConnectionError {
    match error.kind() {
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => ConnectionError::Closed,
        _ => ConnectionError::Lost(error),
    }
}

fn socket(peer: IpAddr, source: Option<IpAddr>, ttl: u8) -> io::Result<TcpSocket> {
    let socket = if peer.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    let options = SockRef::from(&socket);
    if peer.is_ipv4() {
        options.set_ttl_v4(ttl.into())?;
        options.set_tos_v4(TRAFFIC_CLASS)?;
    } else {
        options.set_unicast_hops_v6(ttl.into())?;
        options.set_tclass_v6(TRAFFIC_CLASS)?;
    }
    options.set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
    socket.set_nodelay(true)?;
    if let Some(source) = source {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    Ok(socket)
}

/// Read for every attempt, so that a corrected or rotated password needs no restart.
pub(super) fn password(path: &Path) -> Result<Zeroizing<String>, ConnectionError> {
    let text =
        meshwork_settings::read_file(path).map_err(|error| ConnectionError::PasswordFile(path.to_owned(), error));
    let text = Zeroizing::new(text?);
    let mut lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']).filter(|line| !line.trim().is_empty());
    let line = lines.next().filter(|line| line.len() <= MAX_MD5_KEY_BYTES && lines.next().is_none());
    let line = line.ok_or_else(|| ConnectionError::Password(path.to_owned()))?;
    // Keeping or dropping such a character would be a guess, and a wrong password only shows as silence.
    if line != line.trim() || line.contains(char::is_control) {
        return Err(ConnectionError::InvisibleCharacter(path.to_owned()));
    }
    Ok(Zeroizing::new(line.to_owned()))
}

/// For hosts without IPv4. Any number will do (RFC 6286), but some routers accept only what looks like a unicast address.
fn hashed_identifier(local: IpAddr) -> Ipv4Addr {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, local.to_string().as_bytes());
    let bytes = digest.as_ref();
    Ipv4Addr::new(1 + bytes[0] % 126, bytes[1], bytes[2], bytes[3])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_one_line_and_errors_do_not_quote_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            password(file.path()).map(|password| password.to_string()).map_err(|error| error.to_string())
        };
        for text in ["two words", "\u{feff}two words\r\n", "two words\r", "\ntwo words\n   \n\n"] {
            assert_eq!(read(text).unwrap(), "two words");
        }
        for text in ["hunter2 \r\n", " hunter2", "hunter2\u{a0}", "h\0u\0"] {
            assert!(read(text).unwrap_err().contains("begins or ends with a space"), "{text:?}");
        }
        for text in ["\n", "hunter2\nhunter2", &"hunter2".repeat(12)] {
            assert!(!read(text).unwrap_err().contains("hunter2"));
        }
    }
}
