//! Measures one daemon with the CPUs to itself.
//!
//! Both daemons are stopped while a pod fills the sender's TUN queues. The sender then drains them into the receiver's
//! socket buffers, and afterwards the receiver drains those.

use std::io::IoSlice;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::bench::tunnels::bulk::socket;
use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::results::{Metric, Samples, rotated};
use crate::error::{Error, Result};
use crate::host::Host;
use crate::lab::Lab;
use crate::net::topology::HOST_LINK;
use crate::traffic::ping::Ping;

/// Enough flows to load all queues evenly, and a total that fits the socket buffers.
const FLOWS: usize = 500;
const BATCHES: usize = 4;
const DATAGRAM: usize = 1360;
const BATCH_BYTES: usize = 44 * DATAGRAM;
const TOTAL_BYTES: usize = FLOWS * BATCHES * BATCH_BYTES;
/// The start is not timed because all the daemon's threads wake up, and the end because one worker finishes first.
const TIMED_BYTES: Range<usize> = TOTAL_BYTES / 6..TOTAL_BYTES * 3 / 4;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(20);
/// Columns of `/proc/net/dev`, after the name.
const RECEIVED_BYTES: usize = 0;
const SENT_BYTES: usize = 8;

pub(super) fn measure(lab: &Lab, ends: &Endpoints, round: usize) -> Result<Samples> {
    let (hosts, sink) = ([lab.host(1), lab.host(2)], socket(&ends.to)?);
    let target = SocketAddr::new(ends.address, sink.local_address().port());
    let flows = (0..FLOWS).map(|_| socket(&ends.from)).collect::<Result<Vec<_>>>()?;
    let (mut samples, payload) = (Samples::new(), vec![0; BATCH_BYTES]);
    for workers in rotated([1, 2], round) {
        for host in hosts {
            host.take_over_with(&["--datapath-workers", &workers.to_string()])?;
            lab.wait_until_ready(TIMEOUT)?;
        }
        // Lets the queues empty and the path's probes succeed.
        Ping::to(ends.address).count(10).run(&ends.from)?;
        hosts.into_iter().try_for_each(Host::pause)?;
        for flow in flows.iter().cycle().take(FLOWS * BATCHES) {
            flow.send_segments(target, None, &[IoSlice::new(&payload)], DATAGRAM)
                .map_err(Error::io("fill the TUN queues"))?;
        }
        samples.push((Metric::Sending(workers), drain_rate(hosts[0], HOST_LINK, SENT_BYTES)?));
        samples.push((Metric::Receiving(workers), drain_rate(hosts[1], "meshwork0", RECEIVED_BYTES)?));
    }
    Ok(samples)
}

/// Resumes a daemon and returns the Gbit/s at which a device's counter grows.
fn drain_rate(host: &Host, device: &str, column: usize) -> Result<f64> {
    let path = format!("/proc/{}/net/dev", host.daemon_id().unwrap_or_default());
    let counter = || {
        let table = fs::read_to_string(&path).map_err(Error::io(format!("read {path}")))?;
        let row = table.lines().find_map(|line| line.trim_start().strip_prefix(device)?.strip_prefix(':'));
        let bytes = row.and_then(|row| row.split_whitespace().nth(column)?.parse::<usize>().ok());
        bytes.ok_or_else(|| Error::Unproven(format!("{path} has no counters for {device}")))
    };
    let (before, start) = (counter()?, Instant::now());
    host.resume()?;
    let mut first = (0, Duration::ZERO);
    while start.elapsed() < TIMEOUT {
        thread::sleep(SAMPLE_INTERVAL);
        let (bytes, elapsed) = (counter()? - before, start.elapsed());
        if bytes >= TIMED_BYTES.end {
            // The remainder must not compete with the next measurement.
            thread::sleep(elapsed);
            return Ok((bytes - first.0) as f64 * 8.0 / 1e9 / elapsed.saturating_sub(first.1).as_secs_f64());
        }
        if first.0 < TIMED_BYTES.start {
            first = (bytes, elapsed);
        }
    }
    Err(Error::Unproven(format!("{} did not forward the queued packets to {device}", host.number())))
}
