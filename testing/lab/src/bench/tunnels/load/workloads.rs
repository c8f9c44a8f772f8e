//! Latency workloads, with and without competing traffic.

use std::path::Path;
use std::thread;
use std::time::Duration;

use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::results::{Metric, Samples};
use crate::bench::tunnels::tcp;
use crate::error::Result;
use crate::traffic::iperf::Iperf;

pub(super) const STREAMS: u32 = 16;
/// Few enough to end before the competing streams, although the kernel rounds ping's interval up to timer ticks.
const PINGS_PER_SECOND: u32 = 50;
/// The time that [`Iperf::saturate`] does not count.
const WARM_UP: Duration = Duration::from_secs(1);

/// Takes whole seconds, because the queues need that long to fill.
pub(super) fn loaded(ends: &Endpoints, duration: Duration, log: &Path) -> Result<Samples> {
    let seconds = u32::try_from(duration.as_secs()).unwrap_or_default().max(1);
    let _server = Iperf::serve(&ends.to, log)?;
    thread::scope(|scope| {
        let streams = scope.spawn(|| Iperf::saturate(&ends.from, ends.address, STREAMS, seconds));
        thread::sleep(WARM_UP);
        let mut samples =
            ends.round_trips(PINGS_PER_SECOND * seconds, [Metric::LoadedRoundTrip, Metric::LoadedTailRoundTrip])?;
        let total = streams.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        samples.push((Metric::ManyStreams, total.bits_per_second / 1e9));
        Ok(samples)
    })
}

pub(super) fn idle(ends: &Endpoints, duration: Duration) -> Result<Samples> {
    let pings = u32::try_from((duration * PINGS_PER_SECOND).as_secs()).unwrap_or(u32::MAX);
    let mut samples = ends.round_trips(pings, [Metric::MedianRoundTrip, Metric::TailRoundTrip])?;
    samples.push((Metric::Transactions, tcp::transactions(ends, duration / 2)? / 1e3));
    Ok(samples)
}
