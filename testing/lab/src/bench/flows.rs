//! `meshlab bench-flows`: the cost of `meshctl flows --all --follow` for one TCP stream on an encrypted path.
//!
//! Throughput drifts by more than the target within seconds, so short bursts alternate. "On" is a connection with byte
//! counters while the reader runs. "Off" is one without them while the reader is paused, which leaves the collectors idle.
//! A resumed reader catches up, so the "on" bursts carry up to twice their share of its work and the cost is overstated.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_sys::process::{Signal, signal};

use crate::bench::overhead::THROUGHPUT;
use crate::error::{Error, Result};
use crate::host::pod::Pod;
use crate::interrupt;
use crate::lab::Lab;
use crate::net::topology::LabName;
use crate::say;

const NAME: &str = "benchflows";
const PORT: u16 = 5201;
const TIMEOUT: Duration = Duration::from_secs(30);

const BURST: Duration = Duration::from_millis(250);
const BURSTS_PER_ROUND: u32 = 8;
const BLOCK_BYTES: usize = 128 << 10;

/// Standard errors on each side of a 95% confidence interval.
const CONFIDENCE: f64 = 2.0;

/// Options of `meshlab bench-flows`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of pairs of connections; each takes four seconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(2..=200))]
    rounds: u32,
}

/// Measures alternately with and without collection. Returns whether the target was met.
///
/// # Errors
/// If the lab fails.
pub fn run(options: &Options) -> Result<bool> {
    interrupt::end_lab_on_signal(&LabName::new(NAME)?)?;
    let lab = Lab::build(NAME)?.hosts(2).up()?;
    let host = lab.host(1);
    let (client, server) = (host.pod("client")?, lab.host(2).pod("server")?);
    let address = SocketAddr::new(server.ipv4()?, PORT);
    let listener = server.namespace().run(|| TcpListener::bind(address))?.map_err(Error::io("listen in a pod"))?;
    // The kernel counts bytes only for connections that start during collection.
    let uncounted = (0..options.rounds).map(|_| connect(&client, &listener, address)).collect::<Result<Vec<_>>>()?;
    let follow = host.meshctl_line(&["flows", "--all", "--follow", "-o", "json"]);
    let mut reader = host.namespace().spawn(follow, &host.directory().join("flows.log"))?;
    for node in ["h1", "h2"] {
        reader.wait_for(&format!("\"nodes\":[\"{node}\"]"), TIMEOUT)?;
    }
    let mut rounds = Vec::new();
    for uncounted in uncounted {
        let (counted, mut on, mut off) = (connect(&client, &listener, address)?, 0.0, 0.0);
        for _ in 0..BURSTS_PER_ROUND {
            interrupt::check()?;
            signal(reader.id(), Signal::Stop)?;
            off += burst(&uncounted)? / f64::from(BURSTS_PER_ROUND);
            signal(reader.id(), Signal::Continue)?;
            on += burst(&counted)? / f64::from(BURSTS_PER_ROUND);
        }
        say!("on {on:.2}, off {off:.2} Gbit/s");
        rounds.push((on, off));
    }
    reader.wait_for("\"state\":\"closed\"", TIMEOUT)?;
    drop(reader);
    lab.down()?;
    Ok(report(&rounds))
}

/// Opens a connection whose data a thread discards until it closes.
fn connect(client: &Pod, listener: &TcpListener, address: SocketAddr) -> Result<TcpStream> {
    let connected = client.namespace().run(|| TcpStream::connect_timeout(&address, TIMEOUT))?;
    let stream = connected.map_err(Error::io("connect to a pod"))?;
    stream.set_write_timeout(Some(TIMEOUT)).map_err(Error::io("set a write timeout"))?;
    let (mut accepted, _) = listener.accept().map_err(Error::io("accept a connection"))?;
    thread::spawn(move || {
        let mut block = vec![0; BLOCK_BYTES];
        while accepted.read(&mut block).is_ok_and(|length| length > 0) {}
    });
    Ok(stream)
}

/// Sends for [`BURST`] and returns Gbit/s.
fn burst(mut stream: &TcpStream) -> Result<f64> {
    let (block, started, mut sent) = (vec![0; BLOCK_BYTES], Instant::now(), 0);
    while started.elapsed() < BURST {
        stream.write_all(&block).map_err(Error::io("send to a pod"))?;
        sent += BLOCK_BYTES;
    }
    Ok(sent as f64 * 8.0 / started.elapsed().as_secs_f64() / 1e9)
}

/// Prints the ratio of the means with its confidence interval, and returns whether it meets the target.
fn report(rounds: &[(f64, f64)]) -> bool {
    let count = rounds.len() as f64;
    let mean = |of: &dyn Fn(&(f64, f64)) -> f64| rounds.iter().map(of).sum::<f64>() / count;
    let (on, off) = (mean(&|round| round.0), mean(&|round| round.1));
    let ratio = on / off;
    let variance = mean(&|round| (round.0 - ratio * round.1).powi(2)) / (count - 1.0);
    say!("\nmean: on {on:.2}, off {off:.2} Gbit/s; ratio {ratio:.3} ± {:.3}", CONFIDENCE * variance.sqrt() / off);
    say!("target {THROUGHPUT}: {}", if ratio >= THROUGHPUT { "met" } else { "MISSED" });
    ratio >= THROUGHPUT
}
