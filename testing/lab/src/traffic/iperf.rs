//! Measures throughput and loss between two namespaces with iperf3.

use std::ffi::OsStr;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};
use crate::net::link::Rate;
use crate::net::namespace::{Namespace, Running};

/// UDP payload size. It is small so that packet rate is the bottleneck.
const DATAGRAM: u64 = 64;
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A listening iperf3.
#[derive(Debug)]
pub struct Iperf {
    _server: Running,
}

/// TCP results at the receiver.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Throughput {
    /// Bits per second at the receiver.
    pub bits_per_second: f64,
    /// Bytes that arrived.
    pub bytes: f64,
}

/// UDP results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Datagrams {
    /// Datagrams sent.
    #[serde(rename = "packets")]
    pub sent: u64,
    /// Datagrams never received. Late ones are not counted.
    #[serde(rename = "lost_packets")]
    pub lost: u64,
}

#[derive(Deserialize)]
struct Report<E> {
    end: E,
}

#[derive(Deserialize)]
struct DatagramEnd {
    sum: Datagrams,
}

#[derive(Deserialize)]
struct End {
    sum_received: Sum,
}

#[derive(Deserialize)]
struct Sum {
    bits_per_second: f64,
    bytes: f64,
}

/// Runs a TCP client and returns the receiver's totals.
fn streamed(from: &Namespace, words: &str) -> Result<Throughput> {
    let line = format!("iperf3 -J --connect-timeout 5000 {words}");
    let Sum { bits_per_second, bytes } = report::<End>(from, line.split(' '))?.sum_received;
    Ok(Throughput { bits_per_second, bytes })
}

impl Iperf {
    /// Runs a server in `namespace` until dropped.
    ///
    /// # Errors
    /// If iperf3 cannot start.
    pub fn serve(namespace: &Namespace, log: &Path) -> Result<Self> {
        let mut server = namespace.spawn(["iperf3", "-s", "--forceflush"], log)?;
        server.wait_for("Server listening", START_TIMEOUT)?;
        Ok(Self { _server: server })
    }

    /// Sends one TCP stream to the server at `to`.
    ///
    /// # Errors
    /// If iperf3 fails or its output cannot be parsed.
    pub fn send(from: &Namespace, to: IpAddr, seconds: u32) -> Result<Throughput> {
        Self::send_streams(from, to, 1, seconds)
    }

    /// Sends parallel TCP streams and returns their total.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn send_streams(from: &Namespace, to: IpAddr, streams: u32, seconds: u32) -> Result<Throughput> {
        streamed(from, &format!("-P {streams} -c {to} -t {seconds}"))
    }

    /// Like [`Self::send_streams`] with CUBIC, which fills queues, after one second that is not counted.
    pub(crate) fn saturate(from: &Namespace, to: IpAddr, streams: u32, seconds: u32) -> Result<Throughput> {
        streamed(from, &format!("-C cubic -O 1 -P {streams} -c {to} -t {seconds}"))
    }

    /// Sends one rate-limited TCP stream, in short writes that do not fill any queue.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn send_at(from: &Namespace, to: IpAddr, rate: Rate, seconds: u32) -> Result<Throughput> {
        streamed(from, &format!("-l 8K -b {} -c {to} -t {seconds}", rate.bits()))
    }

    /// Sends `rate` datagrams of [`DATAGRAM`] bytes per second.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn send_datagrams(from: &Namespace, to: IpAddr, rate: u64, seconds: u32) -> Result<Datagrams> {
        let bits = rate * DATAGRAM * 8;
        let line = format!("iperf3 -J -u --connect-timeout 5000 -l {DATAGRAM} -b {bits} -c {to} -t {seconds}");
        Ok(report::<DatagramEnd>(from, line.split(' '))?.sum)
    }

    /// Sends datagrams of [`DATAGRAM`] bytes at the maximum rate.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn flood(from: &Namespace, to: IpAddr, seconds: u32) -> Result<Datagrams> {
        // A rate of 0 means unlimited.
        Self::send_datagrams(from, to, 0, seconds)
    }
}

fn report<E: DeserializeOwned>(from: &Namespace, line: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Result<E> {
    let printed = from.exec(line)?;
    let report: Report<E> = serde_json::from_str(&printed).map_err(|error| Error::Unreadable {
        program: "iperf3",
        why: error.to_string(),
        output: printed,
    })?;
    Ok(report.end)
}
