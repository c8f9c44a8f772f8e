//! DNS over UDP and TCP (RFC 1035, 4.2), as a server and as a client.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::answer::Responder;
use crate::task::{RETRY_INTERVAL, Task};

/// Limits per container, so that one cannot use up the driver's file descriptors.
const MAX_PENDING: usize = 256;
const MAX_CONNECTIONS: usize = 64;

const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Far more than a question and its EDNS options need.
const MAX_QUERY_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

pub(super) fn serve(
    runtime: &Handle,
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
    responder: Responder,
) -> io::Result<[Task; 2]> {
    let (_context, responder) = (runtime.enter(), Arc::new(responder));
    let datagrams = Task::spawn(runtime, serve_datagrams(Arc::new(register(udp)?), Arc::clone(&responder)));
    let connection = move |stream| serve_connection(stream, Arc::clone(&responder));
    Ok([datagrams, Task::accept(runtime, tcp, MAX_CONNECTIONS, connection)?])
}

async fn serve_datagrams(socket: Arc<UdpSocket>, responder: Arc<Responder>) {
    let permits = Arc::new(Semaphore::new(MAX_PENDING));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let mut query = Vec::with_capacity(MAX_QUERY_BYTES);
        let Ok((_, client)) = socket.recv_buf_from(&mut query).await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let (socket, responder) = (Arc::clone(&socket), Arc::clone(&responder));
        tokio::spawn(async move {
            if let Some(response) = responder.respond(&query, Transport::Udp).await {
                // The client retries.
                let _ = socket.send_to(&response, client).await;
            }
            drop(permit);
        });
    }
}

async fn serve_connection(mut stream: TcpStream, responder: Arc<Responder>) -> io::Result<()> {
    loop {
        let query = timeout(IDLE_TIMEOUT, read_frame(&mut stream)).await??;
        let Some(response) = responder.respond(&query, Transport::Tcp).await else { return Ok(()) };
        timeout(IDLE_TIMEOUT, write_frame(&mut stream, &response)).await??;
    }
}

/// A socket for one query. It belongs to the namespace of the thread that creates it.
pub(super) enum ClientSocket {
    Udp(std::net::UdpSocket),
    Tcp(TcpSocket),
}

impl ClientSocket {
    pub(super) fn bind(source: IpAddr, transport: Transport) -> io::Result<Self> {
        if transport == Transport::Udp {
            return std::net::UdpSocket::bind((source, 0)).map(Self::Udp);
        }
        let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind((source, 0).into())?;
        Ok(Self::Tcp(socket))
    }

    pub(super) async fn exchange(self, server: SocketAddr, query: &[u8], limit: Duration) -> io::Result<Vec<u8>> {
        let exchange = async {
            match self {
                Self::Udp(socket) => {
                    socket.connect(server)?;
                    let (socket, mut response) = (register(socket)?, vec![0; u16::MAX.into()]);
                    socket.send(query).await?;
                    let length = socket.recv(&mut response).await?;
                    response.truncate(length);
                    Ok(response)
                }
                Self::Tcp(socket) => {
                    let mut stream = socket.connect(server).await?;
                    write_frame(&mut stream, query).await?;
                    read_frame(&mut stream).await
                }
            }
        };
        timeout(limit, exchange).await?
    }
}

fn register(socket: std::net::UdpSocket) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

async fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_frame(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}
