//! Latency workloads, with and without competing traffic.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::results::{Metric, Samples};
use crate::error::{Error, Result};
use crate::traffic::iperf::Iperf;

pub(super) const STREAMS: u32 = 16;
/// Few enough to end before the competing streams, although the kernel rounds ping's interval up to timer ticks.
const PINGS_PER_SECOND: u32 = 50;
/// The time that [`Iperf::saturate`] does not count.
const WARM_UP: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns the total Gbit/s of parallel TCP streams.
pub(super) fn saturate(ends: &Endpoints<'_>, streams: u32, seconds: u32) -> Result<f64> {
    let _server = Iperf::serve(ends.to, &ends.log)?;
    Ok(Iperf::saturate(ends.from, ends.address, streams, seconds)?.bits_per_second / 1e9)
}

pub(super) fn loaded(ends: &Endpoints<'_>, seconds: u32) -> Result<Samples> {
    thread::scope(|scope| {
        let streams = scope.spawn(|| saturate(ends, STREAMS, seconds));
        thread::sleep(WARM_UP);
        let mut samples =
            ends.round_trips(PINGS_PER_SECOND * seconds, [Metric::LoadedRoundTrip, Metric::LoadedTailRoundTrip])?;
        samples.push((Metric::ManyStreams, join(streams)?));
        Ok(samples)
    })
}

pub(super) fn idle(ends: &Endpoints<'_>, seconds: u32) -> Result<Samples> {
    let mut samples = ends.round_trips(PINGS_PER_SECOND * seconds, [Metric::MedianRoundTrip, Metric::TailRoundTrip])?;
    let listener = ends.to.run(|| TcpListener::bind((ends.address, 0)))?;
    let rate = ends.from.run(|| transactions(&listener?, Duration::from_secs(seconds.into()) / 4))?;
    samples.push((Metric::Transactions, rate.map_err(Error::io("measure TCP request/response"))? / 1e3));
    Ok(samples)
}

/// Returns the one-byte exchanges per second on one connection, like netperf's TCP_RR.
fn transactions(listener: &TcpListener, duration: Duration) -> io::Result<f64> {
    let mut client = TcpStream::connect_timeout(&listener.local_addr()?, REPLY_TIMEOUT)?;
    let (mut server, _) = listener.accept()?;
    for stream in [&client, &server] {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    }
    // The thread ends when the client closes.
    thread::spawn(move || while server.read_exact(&mut [0]).and_then(|()| server.write_all(&[0])).is_ok() {});
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < duration {
        client.write_all(&[0])?;
        client.read_exact(&mut [0])?;
        count += 1;
    }
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}
