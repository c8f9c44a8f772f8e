//! API models of established, pending and refused connections.

use std::time::Instant;

use meshwork_api::model::{API_VERSION, Connection, ConnectionState, Connections, Direction as DirectionModel};
use meshwork_tunnel::is_stream_address;

use super::control::dialer::{Dialer, TargetKey, TargetState, TargetStatus};
use super::control::{Direction, LinkSender, RejectedConnection};
use super::links::{Link, Links};
use crate::membership::Mesh;
use crate::observe::age;

pub(super) fn direction(link: &LinkSender) -> DirectionModel {
    match link.direction {
        Direction::Inbound => DirectionModel::Inbound,
        Direction::Outbound => DirectionModel::Outbound,
    }
}

/// The target's address, if the operator configured it.
pub(super) fn configured(target: TargetStatus) -> Option<String> {
    match target.key {
        TargetKey::Named(target) => Some(target.to_string()),
        TargetKey::Endpoint(..) => None,
    }
}

pub(super) fn connections(
    now: Instant,
    mesh: &Mesh,
    links: &Links,
    dialer: &Dialer,
    refusals: Vec<RejectedConnection>,
) -> Connections {
    let mut connections: Vec<_> = links.iter().map(|(_, link)| established(now, mesh, (links, dialer), link)).collect();
    connections.extend(dialer.status().filter_map(|target| pending(now, mesh, target)));
    connections.extend(refusals.into_iter().map(|caller| refused(now, caller)));
    Connections { api: API_VERSION, connections }
}

fn established(
    now: Instant,
    mesh: &Mesh,
    (links, dialer): (&Links, &Dialer),
    Link { sender: link, since, .. }: &Link,
) -> Connection {
    let targets = dialer.status().filter(|target| target.state == TargetState::Linked(link.peer));
    Connection {
        peer: Some(link.peer),
        nickname: mesh.nickname(link.peer),
        address: links.describe(link).1,
        direction: direction(link),
        state: ConnectionState::Established,
        reason: match (link.direction, &link.target) {
            (Direction::Inbound, _) if is_stream_address(link.address) => "dialled by the peer over TCP".to_owned(),
            (Direction::Outbound, _) if is_stream_address(link.address) => "no answer over UDP".to_owned(),
            (Direction::Inbound, _) if link.caller.named => "dialled by the peer as a configured target".to_owned(),
            (Direction::Inbound, _) => "dialled by the peer".to_owned(),
            (Direction::Outbound, Some(TargetKey::Named(target))) => format!("configured as {target}"),
            (Direction::Outbound, _) => "discovered by gossip".to_owned(),
        },
        age_s: age(now, *since),
        rtt_us: u64::try_from(link.rtt().as_micros()).ok(),
        retry_in_s: None,
        targets: targets.filter_map(configured).collect(),
    }
}

fn pending(now: Instant, mesh: &Mesh, target: TargetStatus) -> Option<Connection> {
    let (state, retry) = match target.state {
        TargetState::Linked(_) => return None,
        // The TCP fallback reports these itself.
        _ if matches!(target.key, TargetKey::Endpoint(_, address) if is_stream_address(address)) => return None,
        TargetState::Dialling => (ConnectionState::Connecting, None),
        TargetState::Waiting(at) => (ConnectionState::Retrying, Some(age(at, now))),
        TargetState::Elsewhere(at) => (ConnectionState::Redirected, Some(age(at, now))),
        TargetState::Ourselves => (ConnectionState::Failed, None),
    };
    let reason = match state {
        ConnectionState::Failed => "this is the node itself".to_owned(),
        _ => target.reason,
    };
    Some(Connection {
        peer: target.key.member(),
        nickname: target.key.member().map(|peer| mesh.nickname(peer)).unwrap_or_default(),
        address: target.key.to_string(),
        direction: DirectionModel::Outbound,
        state,
        reason,
        age_s: age(now, target.since),
        rtt_us: None,
        retry_in_s: retry,
        targets: Vec::new(),
    })
}

fn refused(now: Instant, caller: RejectedConnection) -> Connection {
    Connection {
        peer: None,
        nickname: String::new(),
        address: caller.address.to_string(),
        direction: DirectionModel::Inbound,
        state: ConnectionState::Failed,
        reason: caller.reason,
        age_s: age(now, caller.since),
        rtt_us: None,
        retry_in_s: None,
        targets: Vec::new(),
    }
}
