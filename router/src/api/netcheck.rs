//! `POST /v1/netcheck`: tests the underlay with a sample of peers, which take the place of STUN servers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures_util::future::try_join_all;
use meshwork_api::model::{API_VERSION, Connection, ConnectionState, Peer, PeerName, PeerState};
use meshwork_api::netcheck::{Netcheck, TestedPeer, Udp};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Services;
use super::context::Context;
use super::errors::Reply;
use super::ping::{Transport, microseconds, probe};
use crate::datapath::kernel::driver::KernelError;
use crate::node::{NodeGone, NodeHandle};
use crate::paths::nat;
use crate::peering::control::inbound_probe::{self, Token};
use crate::rpc::{Caller, Method};

const MAX_TESTED_PEERS: usize = 16;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The peer sends its probe before its response, so this only allows for reordering.
const INBOUND_TIMEOUT: Duration = Duration::from_millis(500);

/// Asks a peer for its relay limit and for an inbound probe.
pub(super) struct Observe;

impl Method for Observe {
    const NAME: &'static str = "netcheck";
    type Request = Token;
    type Response = Observation;
}

#[derive(Serialize, Deserialize)]
pub(super) struct Observation {
    relay_limit_mbit: u32,
    probe_sent: bool,
}

/// The probe goes only to the caller's validated endpoint, so that a caller cannot aim it at another host.
pub(super) async fn observe(context: Context, caller: Caller, token: Token) -> Result<Observation, String> {
    let node = &context.services.node;
    let endpoint = node.direct_endpoint(caller.peer).await.map_err(|gone| gone.to_string())?;
    let probe_sent = endpoint.is_some_and(|endpoint| inbound_probe::send(endpoint, token).is_ok());
    Ok(Observation { relay_limit_mbit: node.relay_limit().await.map_err(|gone| gone.to_string())?, probe_sent })
}

pub(super) async fn netcheck(State(Services { node, .. }): State<Services>) -> Reply<Netcheck> {
    let (members, connections) = (node.peers().await?.peers, node.connections().await?.connections);
    let (sample, untested) = sample(members, &connections);
    let mut peers = try_join_all(sample.into_iter().map(|peer| test(&node, peer))).await?;
    peers.sort_by_key(|peer| (peer.rtt_us.is_none(), peer.rtt_us));

    let (port, addresses) = (node.status().await?.listen.port(), node.kernel_addresses().await?);
    let addresses = addresses.map_err(KernelError::from)?;
    let local: Vec<_> = addresses.into_iter().map(|address| SocketAddr::new(address, port)).collect();
    let reflexive = nat::tally(&local, peers.iter().filter_map(|peer| peer.sees));
    // Behind a NAT, only the probes from beyond it count.
    let is_translated = |peer: &TestedPeer| peer.sees.is_some_and(|address| !local.contains(&address));
    let has_nat = peers.iter().any(is_translated);
    let inbound = peers.iter().filter(|peer| is_translated(peer) == has_nat).filter_map(|peer| peer.inbound).max();

    let is_failing = |connection: &&Connection| {
        connection.peer.is_none() && matches!(connection.state, ConnectionState::Connecting | ConnectionState::Retrying)
    };
    let describe = |connection: &Connection| format!("{}: {}", connection.address, connection.reason);
    let failing_targets: Vec<String> = connections.iter().filter(is_failing).map(describe).collect();
    let udp = match peers.iter().any(|peer| peer.direct.is_some()) {
        true => Udp::Works,
        false if peers.is_empty() && failing_targets.is_empty() => Udp::Unknown,
        false => Udp::Blocked,
    };
    let nat = nat::classify(&reflexive);
    Ok(Json(Netcheck { api: API_VERSION, port, udp, inbound, nat, reflexive, peers, untested, failing_targets }))
}

/// Prefers live peers, then one peer of each cluster, then neighbours. Also returns the number of the others.
fn sample(mut members: Vec<Peer>, connections: &[Connection]) -> (Vec<PeerName>, usize) {
    members.retain(|peer| !peer.is_self && peer.state != PeerState::Removed && peer.refused.is_empty());
    let is_linked = |peer: &Peer| {
        connections.iter().any(|link| link.peer == Some(peer.id) && link.state == ConnectionState::Established)
    };
    members.sort_by_cached_key(|peer| (peer.state != PeerState::Alive, !is_linked(peer)));
    let mut clusters = BTreeSet::new();
    let mut ranked: Vec<_> = members.into_iter().map(|peer| (!clusters.insert(peer.cluster.clone()), peer)).collect();
    ranked.sort_by_key(|(is_repeat, peer)| (peer.state != PeerState::Alive, *is_repeat));
    let untested = ranked.len().saturating_sub(MAX_TESTED_PEERS);
    let chosen = ranked.into_iter().take(MAX_TESTED_PEERS);
    (chosen.map(|(_, Peer { id, nickname, .. })| PeerName { id, nickname }).collect(), untested)
}

async fn test(node: &NodeHandle, peer: PeerName) -> Result<TestedPeer, NodeGone> {
    let id = peer.id;
    let (direct, rtt_us, sees, inbound, relay_limit_mbit, error) = Default::default();
    let mut result = TestedPeer { peer, direct, rtt_us, sees, inbound, relay_limit_mbit, usable_relay: false, error };
    // One lost probe must not be reported as a blocked port.
    let rtt = match probe(node, id, Transport::Tunnel).await? {
        None => probe(node, id, Transport::Tunnel).await?,
        rtt => rtt,
    };
    if rtt.is_none() {
        let reason =
            node.path(id).await?.map_or_else(|| "it has not been heard since startup".to_owned(), |path| path.reason);
        return Ok(TestedPeer { error: Some(format!("no reply: {reason}")), ..result });
    }
    result.rtt_us = rtt.map(microseconds);
    result.direct = node.direct_endpoint(id).await?;
    result.sees = node.last_tunnel_probe(id).await?.and_then(|sample| sample.reflexive_address);
    let (token, arrival) = node.inbound_probes().await?.expect();
    match node.call::<Observe>(id, token, REQUEST_TIMEOUT).await {
        Ok(Observation { relay_limit_mbit, probe_sent }) => {
            result.relay_limit_mbit = Some(relay_limit_mbit);
            result.usable_relay = result.direct.is_some() && relay_limit_mbit > 0;
            if probe_sent {
                result.inbound = Some(timeout(INBOUND_TIMEOUT, arrival).await.is_ok());
            }
        }
        Err(error) => result.error = Some(error.to_string()),
    }
    Ok(result)
}
