//! Measures a feature's overhead on traffic between two pods on the same host.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::host::Host;
use crate::host::pod::Pod;
use crate::say;
use crate::table;
use crate::traffic::iperf::Iperf;
use crate::traffic::ping::Ping;

/// Seconds of the TCP stream.
const STREAM: u32 = 4;

/// Duration of the connection rate test.
const CONNECTING: Duration = Duration::from_secs(2);

/// Several destination ports, so that TIME_WAIT does not exhaust the source ports.
const PORTS: std::ops::Range<u16> = 2000..2016;

/// Ping count and interval.
const PINGS: u32 = 400;
const PAUSE: Duration = Duration::from_millis(2);

/// Targets, relative to the result without the feature.
pub(super) const THROUGHPUT: f64 = 0.95;
const CONNECTIONS: f64 = 0.9;

/// One measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cost {
    bits_per_second: f64,
    connections_per_second: f64,
    round_trip_us: f64,
}

pub(crate) fn measure(host: &Host, [from, to]: [&Pod; 2]) -> Result<Cost> {
    let address = to.ipv4()?;
    let server = Iperf::serve(to.namespace(), &host.directory().join("iperf3.log"))?;
    let bits_per_second = Iperf::send(from.namespace(), address, STREAM)?.bits_per_second;
    drop(server);
    let answers = Ping::to(address).count(PINGS).every(PAUSE).run(from.namespace())?;
    let round_trip_us = answers.average_us.ok_or_else(|| Error::Unproven("no ping reply between the pods".into()))?;
    Ok(Cost { bits_per_second, connections_per_second: connect(from, to)?, round_trip_us })
}

/// Measures TCP connections per second from one thread.
fn connect(from: &Pod, to: &Pod) -> Result<f64> {
    let address = to.ipv4()?;
    let listen = || PORTS.map(|port| TcpListener::bind((address, port))).collect::<io::Result<Vec<_>>>();
    let listeners = to.namespace().run(listen)?.map_err(Error::io("listen in a pod"))?;
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        for listener in &listeners {
            let ended = &ended;
            scope.spawn(move || while listener.accept().is_ok() && !ended.load(Ordering::Relaxed) {});
        }
        let made = from.namespace().run(|| {
            let (begun, mut count) = (Instant::now(), 0_u32);
            while begun.elapsed() < CONNECTING {
                for port in PORTS {
                    TcpStream::connect(SocketAddr::new(address, port))?;
                    count += 1;
                }
            }
            Ok::<_, io::Error>(f64::from(count) / begun.elapsed().as_secs_f64())
        });
        ended.store(true, Ordering::Relaxed);
        // Unblock the accepting threads.
        let woken =
            from.namespace().run(|| PORTS.for_each(|port| drop(TcpStream::connect(SocketAddr::new(address, port)))));
        woken?;
        made?.map_err(Error::io("connect to a pod"))
    })
}

/// Prints a comparison table and returns whether the targets were met.
pub(crate) fn compare(names: [&str; 2], with: &[Cost], without: &[Cost]) -> bool {
    let median = |costs: &[Cost], of: fn(&Cost) -> f64| {
        let mut values: Vec<f64> = costs.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied().unwrap_or_default()
    };
    let mut rows = Vec::new();
    let mut row = |name: &str, scale: f64, of: fn(&Cost) -> f64| {
        let [with, without] = [median(with, of), median(without, of)];
        rows.push([
            name.to_owned(),
            format!("{:.1}", with / scale),
            format!("{:.1}", without / scale),
            format!("{:.2}", with / without),
        ]);
        with / without
    };
    let throughput = row("one TCP stream, Gbit/s", 1e9, |cost| cost.bits_per_second);
    let connections = row("new connections, thousands/s", 1e3, |cost| cost.connections_per_second);
    row("RTT, µs", 1.0, |cost| cost.round_trip_us);
    say!("\n{}", table::render(["pod to pod, same host", names[0], names[1], "ratio"], &rows));
    throughput >= THROUGHPUT && connections >= CONNECTIONS
}
