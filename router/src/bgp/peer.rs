//! Keeps the session with one router established.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use meshwork_api::model::{BgpSession, BgpState};
use meshwork_bgp::{Asn, Family, Restart, Routes, SessionError};
use tokio::sync::watch;
use tokio::time::sleep;

use super::connection::{Connection, ConnectionError, Timers};
use super::interfaces::Interfaces;
use crate::config::BgpPeer;
use crate::node::NodeHandle;

/// Jitter takes up to a quarter off these delays (RFC 4271, section 10).
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// Only a session that lasts this long resets the backoff, because a router may accept one and then reject its routes.
const STABLE_TIME: Duration = Duration::from_secs(30);

/// What all sessions follow.
#[derive(Clone)]
pub(super) struct Inputs {
    /// `None` until the node knows its prefixes.
    pub(super) routes: watch::Receiver<Option<Arc<Routes>>>,
    pub(super) interfaces: watch::Receiver<Interfaces>,
    pub(super) node: NodeHandle,
}

struct Task {
    peer: BgpPeer,
    timers: Timers,
    inputs: Inputs,
    status: watch::Sender<BgpSession>,
    restart: Restart,
    /// The latest protocol error since the session was last established.
    protocol_error: Option<SessionError>,
}

/// Runs until the runtime ends, and returns the session's status.
pub(super) fn spawn(peer: BgpPeer, timers: Timers, restart: Restart, inputs: Inputs) -> watch::Receiver<BgpSession> {
    let (status, receiver) = watch::channel(initial_status(&peer));
    meshwork_supervisor::spawn(
        "BGP session",
        Task { peer, timers, inputs, status, restart, protocol_error: None }.run(),
    );
    receiver
}

fn initial_status(peer: &BgpPeer) -> BgpSession {
    let mut status = BgpSession::new(peer.address, peer.peer_as.get(), peer.local_as.map_or(0, Asn::get));
    status.md5 = peer.password_file.is_some();
    status.communities = peer.communities.iter().map(ToString::to_string).collect();
    status
}

impl Task {
    async fn run(mut self) {
        // A session that ended before it had repeated the routes would make the router delete them (RFC 4724, section 4.2).
        if self.inputs.routes.wait_for(Option::is_some).await.is_err() {
            return;
        }
        self.status.send_modify(|status| status.state = BgpState::Connecting);
        let mut backoff = MIN_BACKOFF;
        // The event loop stops answering at a takeover, after which a new connection would displace the successor's.
        while self.inputs.node.ping().await.is_ok() {
            let started = Instant::now();
            let outcome = self.attempt().await;
            if self.status.borrow().state == BgpState::Established && started.elapsed() >= STABLE_TIME {
                backoff = MIN_BACKOFF;
            }
            let error = outcome.err().map(|error| self.describe(&error));
            self.record_end(error);
            sleep(backoff.mul_f64(1.0 - (crate::support::random::number() % 250) as f64 / 1000.0)).await;
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
    }

    /// `Ok` if the session has to start again with other next hops, which is a graceful restart.
    async fn attempt(&mut self) -> Result<(), ConnectionError> {
        let mut connection = Connection::open(&self.peer, self.timers, self.restart).await?;
        self.inputs.routes.mark_changed();
        loop {
            tokio::select! {
                outcome = connection.step() => if let Err(error) = outcome {
                    if matches!(error, ConnectionError::Session(_)) {
                        connection.finish().await;
                    }
                    return Err(error);
                },
                Ok(()) = self.inputs.routes.changed() => {
                    connection.session.set_routes(self.inputs.routes.borrow_and_update().clone().unwrap_or_default());
                }
                Ok(()) = self.inputs.interfaces.changed() => {
                    let next_hops = self.inputs.interfaces.borrow().next_hops(&self.peer, connection.local);
                    match next_hops {
                        Ok(next_hops) if next_hops == connection.next_hops => {}
                        Ok(_) => return Ok(()),
                        // The router must not keep routes to an address that is gone.
                        Err(error) => {
                            connection.session.shut_down();
                            connection.finish().await;
                            return Err(error.into());
                        }
                    }
                }
            }
            self.record_progress(&connection);
        }
    }

    fn record_progress(&mut self, connection: &Connection) {
        let Some(negotiated) = connection.session.established() else { return };
        (self.restart, self.protocol_error) = (Restart::No, None);
        self.status.send_modify(|status| {
            status.announced = connection.session.announced();
            if std::mem::replace(&mut status.state, BgpState::Established) == BgpState::Established {
                return;
            }
            tracing::info!(peer = %status.peer, graceful_restart = negotiated.graceful_restart, "BGP session established");
            let (name, hops) = (|family: &Family| if *family == Family::V4 { "ipv4" } else { "ipv6" }, connection.next_hops);
            status.established_at = SystemTime::now().duration_since(UNIX_EPOCH).ok().map(|time| time.as_secs());
            status.families = negotiated.families.iter().map(name).map(str::to_owned).collect();
            status.next_hops = hops.v4.map(IpAddr::V4).into_iter().chain(hops.v6.map(IpAddr::V6)).collect();
            (status.hold_time_s, status.graceful_restart) = (Some(negotiated.hold_time_s), negotiated.graceful_restart);
        });
    }

    /// Routers turn a neighbour away for a while after an error, which must not hide that error.
    fn describe(&mut self, error: &ConnectionError) -> String {
        match (error, &self.protocol_error) {
            (ConnectionError::Closed | ConnectionError::Refused, Some(earlier)) => {
                return format!("{earlier} (the router has refused connections since then)");
            }
            (ConnectionError::Session(error), _) => self.protocol_error = Some(error.clone()),
            _ => {}
        }
        error.to_string()
    }

    fn record_end(&self, error: Option<String>) {
        self.status.send_modify(|status| {
            let earlier = std::mem::replace(status, initial_status(&self.peer));
            let Some(error) = error else {
                tracing::info!(peer = %status.peer, "this node's addresses changed; restarting the BGP session");
                (status.state, status.failures, status.last_error) =
                    (BgpState::Connecting, earlier.failures, earlier.last_error);
                return;
            };
            if earlier.state != BgpState::Retrying || earlier.last_error.as_ref() != Some(&error) {
                tracing::warn!(peer = %status.peer, error, "the BGP session is down; retrying");
            }
            (status.state, status.failures, status.last_error) =
                (BgpState::Retrying, earlier.failures + 1, Some(error));
        });
    }
}
