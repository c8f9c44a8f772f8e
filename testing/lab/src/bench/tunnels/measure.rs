//! Measures throughput, latency and CPU time between two namespaces.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use crate::bench::tunnels::bulk;
use crate::bench::tunnels::results::{Metric, Samples, Workload, percentile};
use crate::error::{Error, Result};
use crate::net::namespace::Namespace;
use crate::traffic::iperf::Iperf;
use crate::traffic::ping::Ping;

/// Long enough to amortise slow start, short enough for machine load to be steady within a round.
pub(super) const TCP_SECONDS: u32 = 5;
/// Duration of secondary or low-variance measurements.
pub(super) const SHORT_SECONDS: u32 = 3;
pub(super) const STREAMS: u32 = 4;
pub(super) const PINGS: u32 = 200;
/// At shorter intervals ping busy-waits, which takes a core from the tunnel.
const PING_EVERY: Duration = Duration::from_millis(10);
/// How long background load is sampled.
const QUIET: Duration = Duration::from_secs(2);
/// `USER_HZ`, the unit of `/proc/stat`, which is fixed by the kernel ABI.
const TICKS_PER_SECOND: f64 = 100.0;

/// The two ends of a measurement.
#[derive(Debug)]
pub(super) struct Endpoints<'a> {
    pub(super) from: &'a Namespace,
    pub(super) to: &'a Namespace,
    /// The receiver's address.
    pub(super) address: IpAddr,
    /// The iperf3 server's log file.
    pub(super) log: PathBuf,
}

impl Endpoints<'_> {
    /// Runs one workload.
    pub(super) fn measure(&self, workload: Workload) -> Result<Samples> {
        // Warm up: the first packets may trigger path setup.
        Ping::to(self.address).count(10).run(self.from)?;
        match workload {
            Workload::Ping => self.round_trips(PINGS, [Metric::MedianRoundTrip, Metric::TailRoundTrip]),
            Workload::Tcp => self.tcp(1, TCP_SECONDS, Metric::Tcp),
            Workload::Streams => self.tcp(STREAMS, TCP_SECONDS, Metric::Streams),
            Workload::Udp => self.packets(),
            Workload::Quic => self.quic(),
            Workload::Ipv6 => self.tcp(1, SHORT_SECONDS, Metric::Ipv6Overlay),
            Workload::Loss => self.tcp(1, TCP_SECONDS, Metric::Lossy),
            Workload::Reorder => self.tcp(1, TCP_SECONDS, Metric::Reordered),
            Workload::Flood | Workload::Moves => Ok(Samples::new()),
        }
    }

    /// Measures one TCP stream over an IPv6 underlay.
    pub(super) fn ipv6_underlay(&self) -> Result<Samples> {
        Ping::to(self.address).count(10).run(self.from)?;
        self.tcp(1, SHORT_SECONDS, Metric::Ipv6Underlay)
    }

    /// Measures one TCP stream while the caller generates background load.
    pub(super) fn beside(&self, measure: Metric) -> Result<Samples> {
        self.tcp(1, TCP_SECONDS, measure)
    }

    pub(super) fn round_trips(&self, count: u32, [median, tail]: [Metric; 2]) -> Result<Samples> {
        let times = Ping::to(self.address).count(count).every(PING_EVERY).round_trips(self.from)?;
        let at = |percent| {
            let silent = || Error::Unproven(format!("no ping reply from {} in {}", self.address, self.from.name()));
            percentile(times.clone(), percent).ok_or_else(silent)
        };
        Ok(vec![(median, at(50)?), (tail, at(99)?)])
    }

    pub(super) fn tcp(&self, streams: u32, seconds: u32, measure: Metric) -> Result<Samples> {
        let _server = Iperf::serve(self.to, &self.log)?;
        let before = busy_seconds()?;
        let measured = Iperf::send_streams(self.from, self.address, streams, seconds)?;
        let busy = busy_seconds()? - before;
        let speed = (measure, measured.bits_per_second / 1e9);
        let cpu = (Metric::TcpCpu, busy / (measured.bytes / 1e9));
        Ok(if measure == Metric::Tcp { vec![speed, cpu] } else { vec![speed] })
    }

    fn packets(&self) -> Result<Samples> {
        let _server = Iperf::serve(self.to, &self.log)?;
        let datagrams = Iperf::flood(self.from, self.address, SHORT_SECONDS)?;
        let arrived = datagrams.sent.saturating_sub(datagrams.lost);
        let flooded = (Metric::Packets, arrived as f64 / f64::from(SHORT_SECONDS) / 1e3);
        Ok(vec![flooded, (Metric::Paced, self.stream(bulk::SMALL)? / 1e3)])
    }

    fn quic(&self) -> Result<Samples> {
        let bits = bulk::QUIC.datagram as f64 * 8.0;
        Ok(vec![(Metric::Quic, self.stream(bulk::QUIC)? * bits / 1e9)])
    }

    /// Returns the datagrams received per second.
    fn stream(&self, shape: bulk::Shape) -> Result<f64> {
        bulk::datagram_rate(shape, self.from, self.to, self.address, Duration::from_secs(SHORT_SECONDS.into()))
    }
}

/// Returns the fraction of CPU used by background load.
pub(super) fn background_load() -> Result<f64> {
    let (before, begun) = (busy_seconds()?, Instant::now());
    thread::sleep(QUIET);
    let busy = busy_seconds()? - before;
    let processors = thread::available_parallelism().map_or(1.0, |count| count.get() as f64);
    Ok(busy / begun.elapsed().as_secs_f64() / processors)
}

/// Returns the non-idle CPU seconds since boot, summed over all CPUs.
fn busy_seconds() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat").map_err(Error::io("read /proc/stat"))?;
    let ticks = parse_busy(&stat).ok_or_else(|| Error::Unproven("/proc/stat has no aggregate cpu line".into()))?;
    Ok(ticks / TICKS_PER_SECOND)
}

/// Sums `cpu user nice system idle iowait irq softirq steal …` except idle and iowait. User time includes guest time.
fn parse_busy(stat: &str) -> Option<f64> {
    let line = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let ticks: Vec<f64> = line.split_whitespace().take(8).filter_map(|word| word.parse().ok()).collect();
    let [user, nice, system, _idle, _waiting, interrupts, soft_interrupts, stolen] = ticks[..] else { return None };
    Some(user + nice + system + interrupts + soft_interrupts + stolen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_is_not_busy_time() {
        assert_eq!(parse_busy("cpu  1 2 4 1000 1000 8 16 32 64 64\ncpu0 1 1 1 1 1 1 1 1 1 1"), Some(63.0));
        assert_eq!(parse_busy("cpu  1 2"), None);
    }
}
