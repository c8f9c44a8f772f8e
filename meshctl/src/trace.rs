//! `meshctl trace`: follows a real packet and names the step that drops it.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clap::Args;
use meshwork_api::client::Client;
use meshwork_api::trace::{MAX_EXTENDED_TIMEOUT_S, TraceReport, TraceRequest, TraceVerdict};

use crate::cli::Global;
use crate::output::print;
use crate::table;

/// The daemon enforces the time limit. The client waits this much longer for the partial result.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct TraceArguments {
    /// Pod (NAME, NAMESPACE/NAME or CLUSTER/NAMESPACE/NAME), node, or the address of either
    #[arg(value_name = "SRC")]
    source: String,
    /// Pod, node, Service (NAMESPACE/NAME), DNS name or address; with a port, a TCP SYN is sent instead of a ping
    #[arg(value_name = "DST[:PORT]", value_parser = destination)]
    destination: (String, Option<u16>),
    /// Send a UDP datagram to the port
    #[arg(long)]
    udp: bool,
    /// Use IPv6; implied by an IPv6 address
    #[arg(short = '6', long)]
    ipv6: bool,
    /// Send IP packets of this size only [default: a small packet, then a full-size one]
    #[arg(long, value_name = "BYTES")]
    size: Option<u16>,
}

fn destination(text: &str) -> Result<(String, Option<u16>), &'static str> {
    if let Ok(address) = text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        return Ok((address.to_string(), None));
    }
    let (host, port) = match (text.parse::<SocketAddr>(), text.split_once(':')) {
        (Ok(address), _) => (address.ip().to_string(), Some(address.port())),
        (_, Some((host, port))) => (host.to_owned(), Some(port.parse().unwrap_or(0))),
        (_, None) => (text.to_owned(), None),
    };
    match host.is_empty() || port == Some(0) {
        true => Err("expected HOST, HOST:PORT or [IPV6]:PORT, with a port from 1 to 65535"),
        false => Ok((host, port)),
    }
}

pub(crate) fn run(global: &Global, arguments: &TraceArguments) -> anyhow::Result<bool> {
    let seconds = global.timeout_or(MAX_EXTENDED_TIMEOUT_S);
    let mut request = TraceRequest::default();
    (request.source, (request.destination, request.port)) = (arguments.source.clone(), arguments.destination.clone());
    (request.udp, request.ipv6, request.size) = (arguments.udp, arguments.ipv6, arguments.size);
    request.timeout_s = global.explicit_timeout().map(|_| seconds);
    let client = Client::new(&global.socket).with_timeout(Duration::from_secs(seconds.into()) + GRACE);
    let report: TraceReport = client.post("/v1/trace", &request)?;
    print(global.output, &report, table::trace)?;
    Ok(report.verdict == TraceVerdict::Reachable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_has_an_optional_port() {
        for (text, host, port) in [
            ("shop/db:5432", "shop/db", Some(5432)),
            ("example.org", "example.org", None),
            ("10.32.0.2:80", "10.32.0.2", Some(80)),
            ("fd00::1:80", "fd00::1:80", None),
            ("[fd00::1]", "fd00::1", None),
            ("[fd00::1]:80", "fd00::1", Some(80)),
        ] {
            assert_eq!(destination(text), Ok((host.to_owned(), port)));
        }
        for wrong in ["", ":80", "db:", "db:0", "db:65536", "db:http", "10.32.0.2:0", "a:b:80"] {
            assert!(destination(wrong).is_err(), "{wrong}");
        }
    }
}
