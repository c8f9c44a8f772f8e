//! Measures throughput, latency and CPU time between two namespaces.

use std::fs;
use std::net::IpAddr;
use std::slice;
use std::thread;
use std::time::{Duration, Instant};

use crate::bench::tunnels::results::{Metric, Samples, Workload, percentile};
use crate::bench::tunnels::{bulk, tcp};
use crate::error::{Error, Result};
use crate::host::pod::Pod;
use crate::net::namespace::Namespace;
use crate::traffic::ping::Ping;

/// Short samples in many rounds follow the machine's load more closely than long ones.
pub(super) const SAMPLE: Duration = Duration::from_millis(250);
/// Long enough for the flow cache to attach to a busy link.
pub(super) const WARM_UP: Duration = Duration::from_millis(1500);
pub(super) const STREAMS: u32 = 4;
pub(super) const PINGS: u32 = 20;
/// At shorter intervals ping busy-waits, which takes a core from the tunnel.
const PING_EVERY: Duration = Duration::from_millis(10);
/// How long background load is sampled.
const QUIET: Duration = Duration::from_secs(2);
/// `USER_HZ`, the unit of `/proc/stat`, which is fixed by the kernel ABI.
const TICKS_PER_SECOND: f64 = 100.0;

/// The two ends of a measurement.
#[derive(Debug)]
pub(super) struct Endpoints {
    pub(super) from: Namespace,
    pub(super) to: Namespace,
    /// The receiver's address.
    pub(super) address: IpAddr,
}

impl Endpoints {
    /// Connects two pods over IPv4.
    pub(super) fn between(from: &Pod, to: &Pod) -> Result<Self> {
        Ok(Self { from: from.namespace().clone(), to: to.namespace().clone(), address: to.ipv4()? })
    }

    /// Selects the common congestion control and sends traffic that is not counted.
    pub(super) fn warm_up(&self) -> Result<()> {
        tcp::set_congestion(&self.from, tcp::CONGESTION)?;
        self.throughput(WARM_UP)?;
        self.drain()
    }

    /// Waits for a ping to pass the queued packets, which would otherwise take CPU time from the next sample.
    pub(super) fn drain(&self) -> Result<()> {
        Ping::to(self.address).run(&self.from).map(drop)
    }

    /// Runs one workload.
    pub(super) fn measure(&self, workload: Workload) -> Result<Samples> {
        match workload {
            Workload::Ping => self.round_trips(PINGS, [Metric::MedianRoundTrip, Metric::TailRoundTrip]),
            Workload::Tcp => self.tcp(1, SAMPLE, Metric::Tcp),
            Workload::Streams => self.tcp(STREAMS, SAMPLE, Metric::Streams),
            Workload::Udp => self.packets(),
            Workload::Quic => self.quic(),
            Workload::Ipv6 => self.tcp(1, SAMPLE, Metric::Ipv6Overlay),
            Workload::Loss => self.tcp(1, 2 * SAMPLE, Metric::Lossy),
            Workload::Reorder => self.tcp(1, 2 * SAMPLE, Metric::Reordered),
            Workload::Flood | Workload::Moves => Ok(Samples::new()),
        }
    }

    /// Returns the Gbit/s of one TCP stream.
    pub(super) fn throughput(&self, duration: Duration) -> Result<f64> {
        Ok(tcp::transfer(slice::from_ref(self), 1, duration)?.gigabits_per_second)
    }

    pub(super) fn round_trips(&self, count: u32, [median, tail]: [Metric; 2]) -> Result<Samples> {
        let times = Ping::to(self.address).count(count).every(PING_EVERY).round_trips(&self.from)?;
        let at = |percent| {
            let silent = || Error::Unproven(format!("no ping reply from {} in {}", self.address, self.from.name()));
            percentile(times.clone(), percent).ok_or_else(silent)
        };
        Ok(vec![(median, at(50)?), (tail, at(99)?)])
    }

    pub(super) fn tcp(&self, streams: u32, duration: Duration, measure: Metric) -> Result<Samples> {
        let measured = tcp::transfer(slice::from_ref(self), streams, duration)?;
        self.drain()?;
        let speed = (measure, measured.gigabits_per_second);
        let cpu = (Metric::TcpCpu, measured.cpu_seconds_per_gigabyte);
        Ok(if measure == Metric::Tcp { vec![speed, cpu] } else { vec![speed] })
    }

    fn packets(&self) -> Result<Samples> {
        let flooded = (Metric::Packets, bulk::unpaced_rate(&self.from, &self.to, self.address, SAMPLE)? / 1e3);
        self.drain()?;
        Ok(vec![flooded, (Metric::Paced, self.stream(bulk::SMALL)? / 1e3)])
    }

    fn quic(&self) -> Result<Samples> {
        let bits = bulk::QUIC.datagram as f64 * 8.0;
        Ok(vec![(Metric::Quic, self.stream(bulk::QUIC)? * bits / 1e9)])
    }

    /// Returns the datagrams received per second.
    fn stream(&self, shape: bulk::Shape) -> Result<f64> {
        bulk::datagram_rate(shape, &self.from, &self.to, self.address, SAMPLE)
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
pub(super) fn busy_seconds() -> Result<f64> {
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
