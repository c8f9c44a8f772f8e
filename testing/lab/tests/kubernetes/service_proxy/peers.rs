//! The servers and clients of the test.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use meshwork_lab::{Namespace, Progress, eventually};

use super::TIMEOUT;
use crate::services::TARGET_PORT;

/// Shorter than TCP's first retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Replies with its name and the client's address over TCP, and with its name over UDP, until it is dropped.
pub(super) struct Server {
    _alive: Arc<()>,
}

impl Server {
    pub(super) fn start(place: &Namespace, name: &'static str) -> Self {
        let bind = || (TcpListener::bind(("::", TARGET_PORT)).unwrap(), UdpSocket::bind(("::", TARGET_PORT)).unwrap());
        let ((tcp, udp), alive) = (place.run(bind).unwrap(), Arc::new(()));
        tcp.set_nonblocking(true).unwrap();
        udp.set_nonblocking(true).unwrap();
        let watched = Arc::downgrade(&alive);
        thread::spawn(move || {
            while watched.strong_count() > 0 {
                while let Ok((mut stream, from)) = tcp.accept() {
                    let _ = stream.write_all(format!("{name} {}", from.ip().to_canonical()).as_bytes());
                }
                while let Ok((_, from)) = udp.recv_from(&mut [0; 16]) {
                    let _ = udp.send_to(name.as_bytes(), from);
                }
                thread::sleep(Duration::from_millis(2));
            }
        });
        Self { _alive: alive }
    }
}

fn exchange(to: SocketAddr, request: &str, connect_timeout: Duration) -> io::Result<String> {
    let (mut stream, mut reply) = (TcpStream::connect_timeout(&to, connect_timeout)?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    stream.read_to_string(&mut reply).map(|_| reply)
}

/// The backend that answers, and the source address that it sees.
#[track_caller]
pub(super) fn ask(from: &Namespace, to: SocketAddr) -> (String, IpAddr) {
    let reply = from.run(|| exchange(to, "", TIMEOUT)).unwrap().unwrap();
    let (name, source) = reply.split_once(' ').unwrap();
    (name.to_owned(), source.parse().unwrap())
}

/// The sorted names of the backends that answer 40 connections, or how the first failure ended.
fn outcome(to: SocketAddr) -> String {
    let name = |_| exchange(to, "", CONNECT_TIMEOUT).map(|reply| reply.split(' ').next().unwrap().to_owned());
    match (0..40).map(name).collect::<io::Result<BTreeSet<_>>>() {
        Ok(names) => names.into_iter().collect(),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => "refused".to_owned(),
        Err(error) if error.kind() == ErrorKind::TimedOut => "dropped".to_owned(),
        Err(error) => error.to_string(),
    }
}

/// Waits until connections to each address reach exactly the `wanted` backends, or are `refused` or `dropped`.
#[track_caller]
pub(super) fn expect(from: &Namespace, addresses: impl IntoIterator<Item = SocketAddr>, wanted: &str) {
    for to in addresses {
        wait_for(&format!("{} to {to}", from.name()), wanted, || from.run(|| outcome(to)).unwrap());
    }
}

/// Waits for a status code from an HTTP server, and returns the response.
#[track_caller]
pub(super) fn expect_status(from: &Namespace, to: SocketAddr, path: &str, code: &str) -> String {
    let (request, mut response) =
        (format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n"), String::new());
    wait_for(&format!("{to}{path}"), code, || {
        response =
            from.run(|| exchange(to, &request, CONNECT_TIMEOUT)).unwrap().unwrap_or_else(|error| error.to_string());
        response.split(' ').nth(1).unwrap_or_default().to_owned()
    });
    response
}

#[track_caller]
pub(super) fn wait_for(what: &str, wanted: &str, mut observe: impl FnMut() -> String) {
    eventually(TIMEOUT, &format!("{what}: {wanted}"), || {
        let seen = observe();
        Ok(if seen == wanted { Progress::Done(()) } else { Progress::Missing(seen) })
    })
    .unwrap();
}

/// A UDP client that keeps its port, and therefore its conntrack entry.
pub(super) struct UdpFlow(UdpSocket, SocketAddr);

impl UdpFlow {
    pub(super) fn open(from: &Namespace, to: SocketAddr) -> Self {
        let socket = from.run(|| UdpSocket::bind((if to.is_ipv4() { "0.0.0.0" } else { "::" }, 0))).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        Self(socket, to)
    }

    /// The name in the next reply, or nothing.
    pub(super) fn ask(&self) -> String {
        let mut reply = [0; 16];
        let length = self.0.send_to(b"?", self.1).and_then(|_| self.0.recv(&mut reply)).unwrap_or(0);
        String::from_utf8_lossy(&reply[..length]).into_owned()
    }
}
