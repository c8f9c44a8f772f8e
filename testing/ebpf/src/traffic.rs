//! Servers and load generators. They are threads of this process, with sockets in the pods' namespaces.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use socket2::{Domain, SockRef, Socket, Type};

use crate::testbed::Pod;

/// Echoes TCP and UDP.
pub(crate) const ECHO_PORT: u16 = 7000;
/// Discards a stream, and closes the connection at its end.
pub(crate) const SINK_PORT: u16 = 7001;
/// Closes each connection at once.
pub(crate) const ACCEPT_PORT: u16 = 7002;

/// For traffic that is expected to pass.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

const MESSAGE_BYTES: usize = 64;
const BLOCK_BYTES: usize = 128 * 1024;

/// Starts the servers, which run until the process exits.
pub(crate) fn serve(pod: Pod) -> Result<Pod> {
    listen(&pod, ECHO_PORT, |stream| drop(thread::spawn(|| echo(stream))))?;
    listen(&pod, SINK_PORT, |stream| drop(thread::spawn(|| discard(stream))))?;
    listen(&pod, ACCEPT_PORT, drop)?;
    let socket = udp(&pod, pod.port(ECHO_PORT))?;
    socket.set_read_timeout(None)?;
    thread::spawn(move || {
        let mut message = [0; MESSAGE_BYTES];
        while let Ok((length, from)) = socket.recv_from(&mut message) {
            // The client notices a missing reply.
            let _ = socket.send_to(&message[..length], from);
        }
    });
    Ok(pod)
}

fn listen(pod: &Pod, port: u16, handle: fn(TcpStream)) -> Result<()> {
    let listener = pod.namespace.run(|| TcpListener::bind(pod.port(port)))??;
    // An overflowing queue would stall a client for a second.
    SockRef::from(&listener).listen(4096)?;
    thread::spawn(move || listener.incoming().flatten().for_each(handle));
    Ok(())
}

fn echo(mut stream: TcpStream) -> io::Result<()> {
    let mut message = [0; MESSAGE_BYTES];
    loop {
        stream.read_exact(&mut message)?;
        stream.write_all(&message)?;
    }
}

fn discard(mut stream: TcpStream) -> io::Result<()> {
    let mut block = vec![0; BLOCK_BYTES];
    while stream.read(&mut block)? > 0 {}
    Ok(())
}

pub(crate) fn udp(pod: &Pod, address: SocketAddr) -> Result<UdpSocket> {
    let socket = pod.namespace.run(|| UdpSocket::bind(address))??;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

/// Opens a connection whose operations all have this timeout.
pub(crate) fn connect(from: &Pod, to: SocketAddr, timeout: Duration) -> Result<TcpStream> {
    let socket = from.namespace.run(|| Socket::new(Domain::IPV4, Type::STREAM, None))??;
    // The machine's default may be BBR, whose pacing hides the cost of forwarding.
    socket.set_tcp_congestion(b"cubic")?;
    socket.connect_timeout(&to.into(), timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    Ok(socket.into())
}

/// One request and its response.
pub(crate) fn exchange(mut stream: &TcpStream) -> io::Result<()> {
    let mut message = [0; MESSAGE_BYTES];
    stream.write_all(&message)?;
    stream.read_exact(&mut message)
}

/// Repeats `operation` for `duration`, and returns how often it ran per second.
pub(crate) fn repeat(duration: Duration, mut operation: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    let (started, mut count) = (Instant::now(), 0.0);
    while started.elapsed() < duration {
        operation()?;
        count += 1.0;
    }
    Ok(count / started.elapsed().as_secs_f64())
}

/// Bits per second of one stream to [`SINK_PORT`], until the server has closed the connection.
pub(crate) fn bulk(from: &Pod, to: SocketAddr, duration: Duration) -> Result<f64> {
    let (mut stream, block) = (connect(from, to, TIMEOUT)?, vec![0; BLOCK_BYTES]);
    let (started, mut bytes) = (Instant::now(), 0);
    while started.elapsed() < duration {
        bytes += stream.write(&block)?;
    }
    stream.shutdown(Shutdown::Write)?;
    ensure!(stream.read(&mut [0])? == 0, "{to} sent data instead of closing the connection");
    Ok(bytes as f64 * 8.0 / started.elapsed().as_secs_f64())
}

/// Requests per second to [`ECHO_PORT`], with one in flight on each connection.
pub(crate) fn requests(from: &Pod, to: SocketAddr, connections: usize, duration: Duration) -> Result<f64> {
    let streams = (0..connections).map(|_| connect(from, to, TIMEOUT)).collect::<Result<Vec<_>>>()?;
    let started = Instant::now();
    let count = |stream| {
        let mut count = 0.0;
        while started.elapsed() < duration {
            exchange(stream)?;
            count += 1.0;
        }
        anyhow::Ok(count)
    };
    let total: Result<f64> = thread::scope(|scope| {
        let clients: Vec<_> = streams.iter().map(|stream| scope.spawn(move || count(stream))).collect();
        clients.into_iter().map(|client| client.join().map_err(|_| anyhow!("a client thread panicked"))?).sum()
    });
    Ok(total? / started.elapsed().as_secs_f64())
}

/// Connections per second to [`ACCEPT_PORT`]. They end with a reset, so that TIME_WAIT does not exhaust the ports.
pub(crate) fn connections(from: &Pod, to: SocketAddr, duration: Duration) -> Result<f64> {
    let connect = || SockRef::from(&TcpStream::connect_timeout(&to, TIMEOUT)?).set_linger(Some(Duration::ZERO));
    Ok(from.namespace.run(|| repeat(duration, connect))??)
}
