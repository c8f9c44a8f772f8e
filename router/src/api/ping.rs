//! `POST /v1/ping`: one probe on the path that pod traffic takes to a peer.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::model::{PathKind, PeerName};
use meshwork_api::netcheck::{Ping, PingReply};
use meshwork_wire::PeerId;
use tokio::time::{sleep, timeout};

use super::Services;
use super::errors::{ApiError, Body, Reply};
use crate::node::{NodeGone, NodeHandle};

/// Allows for a handshake through relays.
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(50);

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Probes sent later than this after ours are the path's periodic ones. Their replies must not hide a loss.
const SEND_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
pub(super) enum Transport {
    Tunnel,
    Vxlan,
}

pub(super) async fn ping(State(Services { node, .. }): State<Services>, Body(request): Body<Ping>) -> Reply<PingReply> {
    let peer = node.find_peer(request.peer.clone()).await??.id;
    let no_path = || {
        let message = format!("cannot ping {}: it is this node, or it was removed or refused", request.peer);
        ApiError::new(StatusCode::CONFLICT, "no_path", message, "name a peer from `meshctl peer paths`")
    };
    let is_vxlan = node.path(peer).await?.ok_or_else(no_path)?.kind == PathKind::Vxlan;
    let rtt = probe(&node, peer, if is_vxlan { Transport::Vxlan } else { Transport::Tunnel }).await?;
    let path = node.path(peer).await?.ok_or_else(no_path)?;
    let nicknames = node.nicknames(path.via.clone()).await?;
    let relays = path.via.iter().zip(nicknames).map(|(id, nickname)| PeerName { id: *id, nickname }).collect();
    Ok(Json(PingReply { rtt_us: rtt.map(microseconds), path, relays }))
}

pub(super) fn microseconds(duration: Duration) -> u64 {
    duration.as_micros().try_into().unwrap_or(u64::MAX)
}

/// Sends one probe, after a handshake if there is no session. Returns its RTT if it is answered.
pub(super) async fn probe(node: &NodeHandle, peer: PeerId, transport: Transport) -> Result<Option<Duration>, NodeGone> {
    let slack = node.slack(peer).await?;
    let Ok(sending) = timeout(SESSION_TIMEOUT + slack, send(node, peer, transport)).await else { return Ok(None) };
    let (start, end) = sending?;
    let reply = async {
        loop {
            sleep(REPLY_POLL_INTERVAL).await;
            let newest = match transport {
                Transport::Tunnel => node.last_tunnel_probe(peer).await?.map(|sample| (sample.sent, sample.rtt)),
                Transport::Vxlan => node.last_vxlan_probe(peer).await?,
            };
            if let Some((sent, rtt)) = newest.filter(|(sent, _)| *sent >= start) {
                return Ok((sent <= end + SEND_DELAY).then_some(rtt));
            }
        }
    };
    timeout(REPLY_TIMEOUT + slack, reply).await.unwrap_or(Ok(None))
}

/// Returns the times before and after the probe was sent.
async fn send(node: &NodeHandle, peer: PeerId, transport: Transport) -> Result<(Instant, Instant), NodeGone> {
    loop {
        let start = Instant::now();
        let is_sent = match transport {
            Transport::Tunnel => node.probe_tunnel(peer).await?,
            Transport::Vxlan => node.probe_vxlan(peer).await?,
        };
        if is_sent {
            return Ok((start, Instant::now()));
        }
        sleep(SESSION_POLL_INTERVAL).await;
    }
}
