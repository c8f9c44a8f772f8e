//! TCP workloads. They run in this process, because iperf3 cannot take samples shorter than a second.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use crate::bench::tunnels::baselines::ip;
use crate::bench::tunnels::measure::{Endpoints, busy_seconds};
use crate::error::{Error, Result};
use crate::interrupt;
use crate::net::namespace::Namespace;

/// The server's port, which is fixed so that a Service can name it.
pub(super) const PORT: u16 = 7000;
/// Linux's default. The machine's may be BBR, whose pacing hides the cost of forwarding.
pub(super) const CONGESTION: &str = "cubic";
/// The start of a stream, which is not counted.
pub(super) const SLOW_START: Duration = Duration::from_millis(100);
/// Bytes per system call, as in iperf3.
const BLOCK: usize = 128 * 1024;
const TIMEOUT: Duration = Duration::from_secs(5);

/// The result of [`transfer`].
pub(super) struct Transfer {
    pub(super) gigabits_per_second: f64,
    /// Of the whole machine.
    pub(super) cpu_seconds_per_gigabyte: f64,
}

/// Selects a pod's congestion control on its routes, since its sysctl accepts only what the machine allows.
pub(super) fn set_congestion(pod: &Namespace, algorithm: &str) -> Result<()> {
    for family in ["-4", "-6"] {
        for route in pod.exec(["ip", family, "route"])?.lines().filter(|route| !route.starts_with("fe80:")) {
            ip(pod, &format!("{family} route replace {} congctl {algorithm}", route.replace(" linkdown", "")))?;
        }
    }
    Ok(())
}

/// Sends `streams` streams between each pair of endpoints at once, and counts at the receivers.
pub(super) fn transfer(pairs: &[Endpoints], streams: u32, duration: Duration) -> Result<Transfer> {
    let mut connections = Vec::new();
    for ends in pairs {
        connections.extend(with_server(ends, |server| {
            (0..streams).map(|_| server.connect()).collect::<io::Result<Vec<_>>>()
        })?);
    }
    let received = &AtomicUsize::new(0);
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for [client, server] in &connections {
            threads.extend([scope.spawn(move || send(client)), scope.spawn(move || receive(server, received))]);
        }
        let counted = count(received, duration);
        let is_broken = threads.iter().any(thread::ScopedJoinHandle::is_finished);
        for stream in connections.iter().flatten() {
            // Ends the threads. It fails if the other end has already reset the connection.
            let _ = stream.shutdown(Shutdown::Both);
        }
        if is_broken { Err(Error::Unproven("a TCP stream broke during a measurement".into())) } else { counted }
    })
}

fn send(mut stream: &TcpStream) {
    // Not zeros, which would all be read from one shared page.
    let block = vec![1; BLOCK];
    while stream.write_all(&block).is_ok() {}
}

fn receive(mut stream: &TcpStream, received: &AtomicUsize) {
    let mut block = vec![0; BLOCK];
    while let Ok(length @ 1..) = stream.read(&mut block) {
        received.fetch_add(length, Relaxed);
    }
}

fn count(received: &AtomicUsize, duration: Duration) -> Result<Transfer> {
    thread::sleep(SLOW_START);
    let (busy, start, before) = (busy_seconds()?, Instant::now(), received.load(Relaxed));
    while let Some(remaining) = duration.checked_sub(start.elapsed()) {
        thread::sleep(remaining.min(Duration::from_secs(1)));
        interrupt::check()?;
    }
    let gigabytes = (received.load(Relaxed) - before) as f64 / 1e9;
    Ok(Transfer {
        gigabits_per_second: gigabytes * 8.0 / start.elapsed().as_secs_f64(),
        cpu_seconds_per_gigabyte: (busy_seconds()? - busy) / gigabytes,
    })
}

/// Returns the one-byte exchanges per second on one connection, like netperf's `TCP_RR`.
pub(super) fn transactions(ends: &Endpoints, duration: Duration) -> Result<f64> {
    with_server(ends, |server| {
        let [mut client, mut server] = server.connect()?;
        for stream in [&client, &server] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
        }
        // The thread ends when the client closes.
        thread::spawn(move || while server.read_exact(&mut [0]).and_then(|()| server.write_all(&[0])).is_ok() {});
        rate(duration, || client.write_all(&[0]).and_then(|()| client.read_exact(&mut [0])))
    })
}

/// Returns the connections opened and closed per second. One thread serves both ends, so scheduling adds no noise.
pub(super) fn connections(ends: &Endpoints, duration: Duration) -> Result<f64> {
    // The client closes first, and would run out of ports.
    ends.from.sysctl("net.ipv4.tcp_max_tw_buckets", "0")?;
    with_server(ends, |server| rate(duration, || server.connect().map(drop)))
}

fn rate(duration: Duration, mut operation: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    let (start, mut count) = (Instant::now(), 0_u32);
    while start.elapsed() < duration && interrupt::check().is_ok() {
        operation()?;
        count += 1;
    }
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}

struct Server {
    listener: TcpListener,
    /// Where clients connect, which may be a virtual IP.
    address: SocketAddr,
}

impl Server {
    /// Returns the client's and the server's end of a new connection.
    fn connect(&self) -> io::Result<[TcpStream; 2]> {
        let (client, start) = (TcpStream::connect_timeout(&self.address, TIMEOUT)?, Instant::now());
        loop {
            match self.listener.accept() {
                Err(error) if error.kind() == ErrorKind::WouldBlock && start.elapsed() < TIMEOUT => thread::yield_now(),
                accepted => return Ok([client, accepted?.0]),
            }
        }
    }
}

/// Listens at the receiver, and runs `work` in the sender's namespace.
fn with_server<T: Send>(ends: &Endpoints, work: impl FnOnce(&Server) -> io::Result<T> + Send) -> Result<T> {
    let any: IpAddr = if ends.address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let (listener, address) = (ends.to.run(|| TcpListener::bind((any, PORT)))?, SocketAddr::new(ends.address, PORT));
    let outcome = ends.from.run(|| {
        let listener = listener?;
        listener.set_nonblocking(true)?;
        work(&Server { listener, address })
    })?;
    interrupt::check()?;
    outcome.map_err(Error::io(format!("measure TCP from {} to {address}", ends.from.name())))
}
