//! The listening socket, and the limits on connections that have not authenticated.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, yield_now};

/// Beyond this, the oldest handshake is closed. Idle clients therefore cannot keep members out.
const MAX_HANDSHAKES: usize = 128;
/// Beyond this, connections from one IPv4 address or IPv6 /64 are refused.
const MAX_HANDSHAKES_PER_SOURCE: usize = 16;

const BACKLOG: i32 = 256;

/// `[::]` takes both families, or IPv4 alone if the kernel lacks IPv6. Without `SO_REUSEPORT`, so that the port is never
/// shared with a web server by accident.
pub(super) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let is_any = address.ip() == Ipv6Addr::UNSPECIFIED;
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM, None) {
        Err(_) if is_any => return bind((Ipv4Addr::UNSPECIFIED, address.port()).into()),
        socket => socket?,
    };
    if is_any {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// The tasks of unauthenticated connections with their sources, oldest first.
pub(crate) struct Handshakes {
    tasks: VecDeque<(IpAddr, AbortHandle)>,
    max_total: usize,
    max_per_source: usize,
    /// A source at its limit loses its oldest connection, and not the new one.
    replaces_own: bool,
}

impl Default for Handshakes {
    fn default() -> Self {
        Self {
            tasks: VecDeque::new(),
            max_total: MAX_HANDSHAKES,
            max_per_source: MAX_HANDSHAKES_PER_SOURCE,
            replaces_own: false,
        }
    }
}

impl Handshakes {
    /// Limits that never refuse a connection, for those that are cheap to start.
    pub(crate) fn replacing(max_total: usize, max_per_source: usize) -> Self {
        Self { tasks: VecDeque::new(), max_total, max_per_source, replaces_own: true }
    }

    /// Takes one connection, and returns what [`Self::start`] does. No `pause` follows a refusal, or one source could keep
    /// the backlog full.
    pub(super) async fn accept<Pause: Future<Output = ()>>(
        &mut self,
        listener: &TcpListener,
        spawn: impl FnOnce(TcpStream, SocketAddr) -> AbortHandle,
        pause: impl FnOnce() -> Pause,
    ) -> bool {
        let (socket, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a TCP connection");
                pause().await;
                return false;
            }
        };
        let mut is_spawned = false;
        let is_rejected = self.start(from.ip(), || {
            is_spawned = true;
            spawn(socket, from)
        });
        if is_spawned {
            pause().await;
        } else {
            yield_now().await;
        }
        is_rejected
    }

    /// Calls `spawn` unless the connection is refused. Returns whether a connection was refused or closed for room.
    pub(crate) fn start(&mut self, address: IpAddr, spawn: impl FnOnce() -> AbortHandle) -> bool {
        let source = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };
        self.tasks.retain(|(_, task)| !task.is_finished());
        let is_at_limit = self.tasks.iter().filter(|(known, _)| *known == source).count() >= self.max_per_source;
        if is_at_limit && !self.replaces_own {
            return true;
        }
        self.tasks.push_back((source, spawn()));
        let oldest = match is_at_limit {
            true => self.tasks.iter().position(|(known, _)| *known == source),
            false => (self.tasks.len() > self.max_total).then_some(0),
        };
        let evicted = oldest.and_then(|place| self.tasks.remove(place));
        evicted.inspect(|(_, task)| task.abort()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_started_handshake_delays_the_next_connection() {
        let (listener, mut handshakes) = (bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap(), Handshakes::default());
        for number in 0..MAX_HANDSHAKES_PER_SOURCE + 2 {
            let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let mut has_paused = false;
            let pause = || {
                has_paused = true;
                std::future::ready(())
            };
            let spawn = |_, _| tokio::spawn(std::future::pending::<()>()).abort_handle();
            let is_rejected = handshakes.accept(&listener, spawn, pause).await;
            let is_within_limit = number < MAX_HANDSHAKES_PER_SOURCE;
            assert_eq!((has_paused, is_rejected), (is_within_limit, !is_within_limit));
        }
    }

    #[tokio::test]
    async fn a_source_is_limited_and_the_oldest_handshake_gives_way() {
        let mut handshakes = Handshakes::default();
        let oldest = tokio::spawn(std::future::pending::<()>());
        assert!(!handshakes.start([192, 0, 2, 0].into(), || oldest.abort_handle()));
        let mut start =
            |address| handshakes.start(address, || tokio::spawn(std::future::pending::<()>()).abort_handle());
        let refused = (0..20).filter(|host| start([0x2001, 0xdb8, 0, 0, 0, 0, 0, *host].into())).count();
        assert_eq!(refused, 20 - MAX_HANDSHAKES_PER_SOURCE);
        assert_eq!((1..=112).filter(|host| start([192, 0, 2, *host].into())).count(), 1);
        assert!(oldest.await.unwrap_err().is_cancelled());
    }
}
