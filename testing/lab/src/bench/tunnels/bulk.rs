//! A windowed UDP stream, sent in batches like QUIC (`UDP_SEGMENT`) or singly, and received with `UDP_GRO`.
//!
//! Sender and receiver are threads with sockets in different namespaces, so acknowledgements use shared memory and are
//! not measured. Data in flight is declared lost after a timeout.

use std::io::{self, IoSlice};
use std::net::{self, IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use meshwork_sys::udp::{ReceiveBatch, UdpSocket};
use meshwork_sys::wake::Wake;

use crate::error::{Error, Result};
use crate::net::namespace::Namespace;

/// Stream parameters.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shape {
    /// Payload bytes per datagram.
    pub(super) datagram: usize,
    /// Datagrams per system call.
    pub(super) batch: usize,
    /// Maximum datagrams in flight: less than a device queue, but several times the bandwidth-delay product.
    pub(super) window: usize,
}

/// The datagram size that every QUIC path supports (RFC 9000, section 14).
pub(super) const QUIC: Shape = Shape { datagram: 1200, batch: 32, window: 448 };
/// Small datagrams, one per system call.
pub(super) const SMALL: Shape = Shape { datagram: 64, batch: 1, window: 256 };

/// Silence for this long indicates loss.
const LOSS_TIMEOUT: Duration = Duration::from_millis(20);
/// GRO batches per receive call.
const RECEIVE_BATCHES: usize = 4;

/// Sends to `address` for `duration` and returns the datagrams received per second.
pub(super) fn datagram_rate(
    shape: Shape,
    from: &Namespace,
    to: &Namespace,
    address: IpAddr,
    duration: Duration,
) -> Result<f64> {
    let (sender, receiver) = (socket(from)?, socket(to)?);
    let target = SocketAddr::new(address, receiver.local_address().port());
    let (arrived, done, own) = (AtomicU64::new(0), AtomicBool::new(false), thread::current());
    thread::scope(|scope| {
        let receiving = scope.spawn(|| receive(&receiver, &arrived, &done, &own));
        let sent = send(shape, &sender, target, &arrived, duration);
        let bytes = arrived.load(Relaxed);
        done.store(true, Relaxed);
        let received = receiving.join().map_err(|_| Error::Unproven("the receiving thread panicked".into()))?;
        sent.and(received).map_err(Error::io(format!("send datagrams to {target}")))?;
        Ok(bytes as f64 / shape.datagram as f64 / duration.as_secs_f64())
    })
}

/// Sends small datagrams without a window, and returns how many an ordinary socket receives per second.
pub(super) fn unpaced_rate(from: &Namespace, to: &Namespace, address: IpAddr, duration: Duration) -> Result<f64> {
    let receiver = to.run(|| net::UdpSocket::bind((address, 0)))?;
    let rate = from.run(|| {
        let (sender, receiver) = (net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?, receiver?);
        sender.connect(receiver.local_addr()?)?;
        receiver.set_read_timeout(Some(LOSS_TIMEOUT))?;
        let (begun, mut arrived) = (Instant::now(), 0);
        thread::scope(|scope| {
            scope.spawn(|| {
                while begun.elapsed() < duration {
                    arrived += u32::from(receiver.recv(&mut [0; SMALL.datagram]).is_ok());
                }
            });
            while begun.elapsed() < duration {
                sender.send(&[0; SMALL.datagram])?;
            }
            io::Result::Ok(())
        })?;
        Ok(f64::from(arrived) / duration.as_secs_f64())
    })?;
    rate.map_err(Error::io(format!("send datagrams to {address}")))
}

pub(super) fn socket(namespace: &Namespace) -> Result<UdpSocket> {
    let bound = namespace.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0).into()))?;
    bound.map_err(|error| Error::Unproven(error.to_string()))
}

fn send(
    shape: Shape,
    socket: &UdpSocket,
    target: SocketAddr,
    arrived: &AtomicU64,
    duration: Duration,
) -> io::Result<()> {
    let (payload, begun) = (vec![0; shape.datagram * shape.batch], Instant::now());
    let (call, window) = (payload.len() as u64, (shape.datagram * shape.window) as u64);
    let (mut sent, mut lost) = (0_u64, 0);
    while begun.elapsed() < duration {
        let seen = arrived.load(Relaxed);
        // Data declared lost may still arrive.
        let in_flight = |seen: u64| sent - (seen + lost).min(sent);
        if in_flight(seen) + call <= window {
            socket.send_segments(target, None, &[IoSlice::new(&payload)], shape.datagram)?;
            sent += call;
            continue;
        }
        let waited = Instant::now();
        thread::park_timeout(LOSS_TIMEOUT);
        if arrived.load(Relaxed) == seen && waited.elapsed() >= LOSS_TIMEOUT {
            lost += in_flight(seen);
        }
    }
    Ok(())
}

fn receive(socket: &UdpSocket, arrived: &AtomicU64, done: &AtomicBool, sender: &Thread) -> io::Result<()> {
    let (mut batch, never) = (ReceiveBatch::new(RECEIVE_BATCHES), Wake::new()?);
    while !done.load(Relaxed) {
        if socket.receive(&mut batch)? == 0 {
            never.wait_readable(socket.as_fd(), Some(LOSS_TIMEOUT))?;
            continue;
        }
        let bytes: usize = batch.arrivals().map(|arrival| arrival.bytes.len()).sum();
        arrived.fetch_add(bytes as u64, Relaxed);
        sender.unpark();
    }
    Ok(())
}
