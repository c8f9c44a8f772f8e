//! Multicast between pods on several hosts is encrypted, reaches only members, and works for unmodified applications.
//! Checked with kernel sockets, counters on the fabric and `tcpdump`.

mod applications;
mod limits;
mod members;
mod mixed_mtu;
mod policies;
mod relayed;

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use meshwork_lab::Namespace;

const DEADLINE: Duration = Duration::from_secs(20);
const PORT: u16 = 5000;
const MARKER: &[u8] = b"said-to-a-group";
/// Site-local groups for IPv4 and IPv6.
const GROUPS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(239, 1, 2, 3)), IpAddr::V6(Ipv6Addr::new(0xff15, 0, 0, 0, 0, 0, 0, 7))];
/// A size that control traffic does not have.
const PAYLOAD: usize = 700;

/// Sends a numbered packet to a group every millisecond until dropped.
struct Sender {
    ends: Arc<AtomicBool>,
    thread: Option<JoinHandle<u64>>,
}

impl Sender {
    fn begin(place: &Namespace, group: IpAddr) -> Self {
        let socket = place.run(|| UdpSocket::bind((unspecified(group), 0))).unwrap().unwrap();
        let ends = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&ends);
        let send = move || {
            let mut number = 0_u64;
            while !stopped.load(Relaxed) {
                let packet = [MARKER, &number.to_be_bytes(), &[0; PAYLOAD][MARKER.len() + 8..]].concat();
                socket.send_to(&packet, (group, PORT)).unwrap();
                number += 1;
                thread::sleep(Duration::from_millis(1));
            }
            number
        };
        Self { ends, thread: Some(thread::spawn(send)) }
    }

    /// Stops and returns the number of packets sent.
    fn end(mut self) -> u64 {
        self.ends.store(true, Relaxed);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.ends.store(true, Relaxed);
    }
}

/// A group member until dropped.
struct Listener(UdpSocket);

impl Listener {
    fn join(place: &Namespace, group: IpAddr) -> Self {
        Self::join_by(place, group, Ipv4Addr::UNSPECIFIED)
    }

    /// Joins on the interface with this address.
    fn join_by(place: &Namespace, group: IpAddr, interface: Ipv4Addr) -> Self {
        let open = || {
            // A child process between fork and exec may briefly hold the previous listener's socket.
            let started_at = Instant::now();
            let socket = loop {
                match UdpSocket::bind((unspecified(group), PORT)) {
                    Err(error) if error.kind() == ErrorKind::AddrInUse && started_at.elapsed() < DEADLINE => {}
                    opened => break opened?,
                }
            };
            match group {
                IpAddr::V4(group) => socket.join_multicast_v4(&group, &interface)?,
                IpAddr::V6(group) => socket.join_multicast_v6(&group, 0)?,
            }
            Ok::<_, std::io::Error>(socket)
        };
        Self(place.run(open).unwrap().unwrap())
    }

    /// The next packet's number and source, or `None` on timeout.
    fn receive(&self, timeout: Duration) -> Option<(u64, SocketAddr)> {
        self.0.set_read_timeout(Some(timeout)).unwrap();
        let mut buffer = [0; 2 * PAYLOAD];
        match self.0.recv_from(&mut buffer) {
            Ok((length, from)) => {
                assert_eq!(length, PAYLOAD);
                let number = buffer[MARKER.len()..].first_chunk().unwrap();
                Some((u64::from_be_bytes(*number), from))
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => None,
            Err(error) => panic!("{error}"),
        }
    }

    /// Counts packets of any content until none arrives for `silence`.
    fn drain(&self, silence: Duration) -> usize {
        self.0.set_read_timeout(Some(silence)).unwrap();
        std::iter::from_fn(|| self.0.recv(&mut [0; 2 * PAYLOAD]).ok()).count()
    }

    /// Receives more packets than the socket buffer holds, and checks that none is duplicated or reordered.
    #[track_caller]
    fn assert_ordered_stream(&self) {
        let numbers: Vec<u64> = (0..500).map(|_| self.receive(DEADLINE).expect("the stream continues").0).collect();
        assert!(numbers.is_sorted_by(|one, next| one < next), "duplicated or reordered: {numbers:?}");
    }

    /// The numbers of the packets that arrive within `time`.
    fn receive_for(&self, time: Duration) -> Vec<u64> {
        let end = Instant::now() + time;
        let mut received = Vec::new();
        while let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            received.extend(self.receive(left).map(|(number, _)| number));
        }
        received
    }
}

fn unspecified(group: IpAddr) -> IpAddr {
    if group.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}
