//! The tests that have endpoints on this node. One task per test creates the endpoints, waits for their expiry and removes them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use meshwork_api::connectivity::{ENDPOINT_LIFETIME, TestServer};
use meshwork_wire::PeerId;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::StepError;
use super::endpoints::{self, Endpoints};
use crate::api::Services;
use crate::diagnostics::connectivity::Participant;

/// Each test holds two leases, two links, two threads and one service.
pub(super) const MAX_TESTS: usize = 4;

#[derive(Clone, Default)]
pub(crate) struct ConnectivityTests(Arc<Mutex<BTreeMap<u32, Test>>>);

struct Test {
    /// The only node that may use or remove the endpoints.
    owner: PeerId,
    /// `None` once removal was requested. The task drops the receiver when nothing is left.
    expiry: watch::Sender<Option<Instant>>,
    endpoints: Option<Arc<Endpoints>>,
}

impl ConnectivityTests {
    pub(super) async fn create(&self, services: &Services, owner: PeerId, test: u32) -> Result<TestServer, StepError> {
        let participant = Participant { test, node: services.node.own_id().await? };
        let (expiry, expired) = watch::channel(Some(Instant::now() + ENDPOINT_LIFETIME));
        {
            let mut tests = self.lock();
            if tests.len() >= MAX_TESTS {
                return Err(StepError::TooManyTests);
            }
            let Entry::Vacant(entry) = tests.entry(test) else { return Err(StepError::Duplicate) };
            entry.insert(Test { owner, expiry, endpoints: None });
        }
        let (reply, created) = oneshot::channel();
        tokio::spawn(self.clone().run(services.clone(), participant, expired, reply));
        created.await.unwrap_or(Err(StepError::Gone))
    }

    pub(super) fn renew(&self, owner: PeerId, test: u32) -> Result<(), StepError> {
        let renew = |expiry: &mut Option<Instant>| *expiry = expiry.map(|_| Instant::now() + ENDPOINT_LIFETIME);
        self.with(owner, test, |test| test.expiry.send_modify(renew)).ok_or(StepError::Gone)
    }

    /// Returns once the endpoints are gone.
    pub(super) async fn remove(&self, owner: PeerId, test: u32) {
        if let Some(expiry) = self.with(owner, test, |test| test.expiry.clone()) {
            expiry.send_replace(None);
            expiry.closed().await;
        }
    }

    pub(super) fn endpoints(&self, owner: PeerId, test: u32) -> Result<Arc<Endpoints>, StepError> {
        self.with(owner, test, |test| test.endpoints.clone()).flatten().ok_or(StepError::Gone)
    }

    async fn run(
        self,
        services: Services,
        participant: Participant,
        mut expiry: watch::Receiver<Option<Instant>>,
        reply: oneshot::Sender<Result<TestServer, StepError>>,
    ) {
        let mut reply = Some(reply);
        let serve = async {
            let endpoints = Arc::new(Endpoints::create(&services, participant).await?);
            self.lock().entry(participant.test).and_modify(|test| test.endpoints = Some(Arc::clone(&endpoints)));
            if let Some(reply) = reply.take() {
                drop(reply.send(Ok(endpoints.server().clone())));
            }
            pending::<Result<(), StepError>>().await
        };
        let failure = tokio::select! {
            result = serve => result.err(),
            () = expired(&mut expiry) => None,
        };
        endpoints::remove(&services, participant).await;
        self.lock().remove(&participant.test);
        if let Some((reply, failure)) = reply.zip(failure) {
            drop(reply.send(Err(failure)));
        }
    }

    fn with<T>(&self, owner: PeerId, test: u32, read: impl FnOnce(&Test) -> T) -> Option<T> {
        self.lock().get(&test).filter(|test| test.owner == owner).map(read)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u32, Test>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn expired(expiry: &mut watch::Receiver<Option<Instant>>) {
    loop {
        let Some(deadline) = *expiry.borrow_and_update() else { return };
        if !matches!(timeout_at(deadline, expiry.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}
