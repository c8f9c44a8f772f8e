//! Collects the connections of pods for `meshctl flows`, only while they are being read.
//!
//! A read starts a [`Session`] or extends its lease, and refreshes it from conntrack and the policy controller if that is
//! due. All of this runs on a blocking thread. The only background work is to end the session when its lease expires.
//!
//! - [`session`]: the sources, and how often they are polled
//! - [`table`]: the bounded table of flows (sans-I/O)
//! - [`directory`]: pod names by address
//! - [`decisions`]: batches of policy queries
//! - [`drop_losses`]: drops that the log omitted
//! - [`map`]: sums by workload
//! - [`accounting`]: the sysctl for byte counters

pub(crate) mod accounting;
mod decisions;
mod directory;
mod drop_losses;
mod map;
mod session;
mod table;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use meshwork_api::flows::{FlowPage, FlowQuery, LEASE, NodeMap};
use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_blocking;
use tokio::time::sleep_until;

use self::session::{Freshness, Session};
use crate::node::{NodeGone, NodeHandle};

/// Why flows cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FlowError {
    #[error("cannot collect flows: {0}")]
    Kernel(#[from] meshwork_sys::Error),
    #[error("cannot collect flows: {0}")]
    Stopped(#[from] NodeGone),
}

/// This node's flow collector.
#[derive(Clone)]
pub(crate) struct Collector(Arc<Shared>);

struct Shared {
    node: NodeHandle,
    /// The policy controller's socket. Its directory also holds the runtime files.
    socket: PathBuf,
    /// The session, and when its lease expires.
    session: Arc<Mutex<Option<(Session, Instant)>>>,
    started: Notify,
}

impl Collector {
    /// `socket` is the policy controller's. Also undoes what a killed predecessor left enabled.
    pub(crate) fn start(node: NodeHandle, socket: &Path) -> Self {
        accounting::restore(socket);
        let shared = Shared { node, socket: socket.to_owned(), session: Arc::default(), started: Notify::new() };
        let collector = Self(Arc::new(shared));
        meshwork_supervisor::spawn("flow collector", collector.clone().end_expired_sessions());
        collector
    }

    /// The next page for a reader. Its flows have at most `max_bytes` in JSON.
    pub(crate) async fn page(&self, query: FlowQuery, max_bytes: usize) -> Result<FlowPage, FlowError> {
        let freshness = if query.follow || query.cursor.is_some() { Freshness::Eventual } else { Freshness::Current };
        self.read(freshness, move |session| session.page(&query, max_bytes)).await
    }

    /// The sums by workload. The edges have at most `max_bytes` in JSON.
    pub(crate) async fn map(&self, max_bytes: usize) -> Result<NodeMap, FlowError> {
        self.read(Freshness::Eventual, move |session| session.map(max_bytes)).await
    }

    async fn read<T: Send + 'static>(
        &self,
        freshness: Freshness,
        read: impl FnOnce(&Session) -> T + Send + 'static,
    ) -> Result<T, FlowError> {
        // The thread owns the lock, so a cancelled request cannot interrupt a refresh.
        let (shared, mut slot) = (Arc::clone(&self.0), Arc::clone(&self.0.session).lock_owned().await);
        let work = move || -> Result<T, FlowError> {
            let mut session = match slot.take() {
                Some((session, _)) => session,
                None => Session::start(shared.node.clone(), &shared.socket)?,
            };
            session.refresh(freshness)?;
            let result = read(&session);
            *slot = Some((session, Instant::now() + LEASE));
            shared.started.notify_one();
            Ok(result)
        };
        spawn_blocking(work).await.map_err(|_| NodeGone)?
    }

    async fn end_expired_sessions(self) {
        loop {
            let mut slot = self.0.session.lock().await;
            let expired = slot.take_if(|(_, expiry)| *expiry <= Instant::now());
            // Under the lock, so that it cannot restore the sysctl after a new session has set it.
            drop(expired);
            let expiry = slot.as_ref().map(|(_, expiry)| *expiry);
            drop(slot);
            match expiry {
                Some(expiry) => sleep_until(expiry.into()).await,
                None => self.0.started.notified().await,
            }
        }
    }
}

/// Takes leading items while their JSON fits `max_bytes`, but at least one, so that a reader always advances.
fn fitting<'a, T: serde::Serialize + Clone + 'a>(items: impl Iterator<Item = &'a T>, max_bytes: usize) -> Vec<T> {
    let mut used = 0;
    let fits = |item: &&T| {
        let is_first = used == 0;
        used += serde_json::to_vec(item).map_or(0, |json| json.len()) + 1;
        is_first || used <= max_bytes
    };
    items.take_while(fits).cloned().collect()
}
