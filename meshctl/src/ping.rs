//! `meshctl peer ping`: probes the data path to a peer.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use meshwork_api::client::Client;
use meshwork_api::model::{API_VERSION, PeerState, Peers};
use meshwork_api::netcheck::{Ping, PingReply};
use serde::Serialize;

use crate::cli::{Format, Global};
use crate::output::{print, to_stdout};
use crate::table::{self, Width};
use crate::units::{round_trip, sanitize};

const INTERVAL: Duration = Duration::from_millis(500);

/// Longer than the daemon waits for a session and a reply.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(crate) struct PingArguments {
    /// Nickname, ID prefix, or host or overlay address
    peer: String,
    /// Number of probes, two per second; --timeout can end the series earlier
    #[arg(short, long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
}

#[derive(Debug, Serialize)]
struct PingSeries {
    api: u32,
    sent: usize,
    received: usize,
    probes: Vec<PingReply>,
}

/// Text is printed as replies arrive, JSON and YAML at the end.
pub(crate) fn run(global: &Global, client: &Client, arguments: &PingArguments) -> anyhow::Result<bool> {
    let (client, request) =
        (client.clone().with_timeout(REQUEST_TIMEOUT), Ping { peer: peer_name(client, &arguments.peer)? });
    let (start, mut probes) = (Instant::now(), Vec::new());
    let (mut next, is_text) = (start, matches!(global.output, Format::Table | Format::Wide));
    while probes.len() < arguments.count as usize && global.explicit_timeout().is_none_or(|limit| next < start + limit)
    {
        thread::sleep(next.saturating_duration_since(Instant::now()));
        next = Instant::now() + INTERVAL;
        let reply: PingReply = client.post("/v1/ping", &request)?;
        next = next.max(Instant::now());
        let is_closed = is_text && to_stdout(&line(&reply))?.is_break();
        probes.push(reply);
        if is_closed {
            break;
        }
    }
    let received = probes.iter().filter(|probe| probe.rtt_us.is_some()).count();
    let series = PingSeries { api: API_VERSION, sent: probes.len(), received, probes };
    print(global.output, &series, |series, _| summary(series))?;
    Ok(received > 0)
}

/// Replaces an address by the ID of its peer. Several hosts behind one NAT share an address, which then names none of them.
fn peer_name(client: &Client, given: &str) -> anyhow::Result<String> {
    let Ok(address) = given.parse::<IpAddr>() else { return Ok(given.to_owned()) };
    let mut peers = client.get::<Peers>("/v1/peers")?.peers;
    peers.retain(|peer| {
        let has_address = peer.overlay.contains(&address) || peer.endpoints.iter().any(|at| at.ip() == address);
        (peer.nickname == given || has_address) && peer.state != PeerState::Removed
    });
    Ok(if let [peer] = &peers[..] { peer.id.to_string() } else { given.to_owned() })
}

fn line(PingReply { rtt_us, path, relays }: &PingReply) -> String {
    let peer = table::peer(Width::Normal, &path.peer, &path.nickname);
    let route = table::route(path, |id| {
        let relay = relays.iter().find(|relay| relay.id == *id);
        table::peer(Width::Normal, id, relay.map_or("", |relay| &relay.nickname))
    });
    let encryption = match &path.cipher {
        Some(cipher) if path.encrypted => format!("encrypted ({cipher})"),
        _ => if path.encrypted { "encrypted" } else { "unencrypted" }.to_owned(),
    };
    let text = match rtt_us {
        Some(rtt) => format!("reply from {peer}: {}, {route}, MTU {}, {encryption}", round_trip(*rtt), path.mtu),
        None if path.up => format!("no reply from {peer} ({route})"),
        None => format!("no reply from {peer}: {}", path.reason),
    };
    sanitize(&text) + "\n"
}

fn summary(PingSeries { sent, received, probes, .. }: &PingSeries) -> String {
    let times = || probes.iter().filter_map(|probe| probe.rtt_us);
    let Some((min, max)) = times().min().zip(times().max()) else {
        return format!("{sent} sent, 0 received; run `meshctl check underlay` on both nodes\n");
    };
    let [min, mean, max] = [min, times().sum::<u64>() / *received as u64, max].map(round_trip);
    format!("{sent} sent, {received} received; RTT min {min}, mean {mean}, max {max}\n")
}
