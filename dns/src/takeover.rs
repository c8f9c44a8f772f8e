//! Decides whether this node serves the cluster DNS address.
//!
//! It does if configured to, or if the DNS Service has no endpoints. Pods can then keep the kubelet's resolver settings.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::zones::ZoneStore;

/// The DNS port.
const PORT: u16 = 53;

/// Delay before replacing a DNS Service without endpoints, whose pods may only be rescheduling.
const GRACE: Duration = Duration::from_secs(5);

/// The state of the cluster DNS address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterDns {
    /// The DNS Service's cluster IPs.
    pub addresses: BTreeSet<IpAddr>,
    /// Whether this node serves them.
    pub is_taken: bool,
}

/// Re-evaluates the decision whenever the DNS Service changes. Never returns.
pub(crate) async fn maintain(book: &ZoneStore, forced: bool, changed: &Notify, decided: &watch::Sender<ClusterDns>) {
    // The endpoints are unknown until the initial lists complete.
    let poll = || {
        let known = book.read(|zones| {
            let cluster = zones.cluster.as_ref().filter(|cluster| cluster.is_complete);
            cluster.map(|cluster| cluster.dns_service())
        });
        known.map(|(addresses, is_served)| ClusterDns {
            is_taken: !addresses.is_empty() && (forced || !is_served),
            addresses,
        })
    };
    loop {
        changed.notified().await;
        let Some(mut now) = poll() else { continue };
        if now.is_taken && !forced && !decided.borrow().is_taken {
            sleep(GRACE).await;
            now = poll().unwrap_or(now);
        }
        decided.send_if_modified(|before| {
            let is_new = *before != now;
            if is_new {
                tracing::info!(addresses = ?now.addresses, taken = now.is_taken, "cluster DNS address state changed");
            }
            *before = now;
            is_new
        });
    }
}

impl ClusterDns {
    /// The state in which this node serves `addresses`.
    pub(crate) fn taken(addresses: BTreeSet<IpAddr>) -> Self {
        Self { is_taken: !addresses.is_empty(), addresses }
    }

    /// The additional listen addresses.
    pub(crate) fn listen(&self) -> impl Iterator<Item = SocketAddr> {
        let taken = self.addresses.iter().filter(|_| self.is_taken);
        taken.map(|address| SocketAddr::new(*address, PORT))
    }
}
