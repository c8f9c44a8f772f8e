//! Hands the state directory over to a successor during a takeover.
//!
//! The allocator pauses between two transactions. Queued requests run if the directory comes back and fail otherwise.
//! If a failed successor hangs and keeps the directory, forwarding continues and requests get a retryable error.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_ipam::{LeaseError, LeaveError, RemovalError};
use meshwork_state::{NodeState, StateError};
use tokio::sync::oneshot;

use super::worker::Request;
use super::{Allocator, MAX_QUEUED_REQUESTS, StoreError, gone};

/// How long requests wait for a failed successor to exit.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between attempts to reopen the directory.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A guard for the lent directory. Dropping it takes the directory back.
#[derive(Debug)]
pub struct Lent(SyncSender<()>);

impl Lent {
    /// Leaves the directory to the successor and stops the allocator.
    pub fn give_up(self) {
        // The thread may have stopped already.
        let _ = self.0.try_send(());
    }
}

impl Allocator {
    /// Closes the state directory after all earlier requests.
    ///
    /// # Errors
    /// If the allocator has stopped or its queue is full.
    pub async fn lend(&self) -> Result<Lent, LeaseError> {
        let (lent, is_lent) = oneshot::channel();
        let (keep, kept) = sync_channel(1);
        self.request(Request::Handover(Handover { lent, kept }))?;
        is_lent.await.map_err(|_| gone())?.map(|()| Lent(keep))
    }
}

/// A request to lend the directory.
pub(super) struct Handover {
    lent: oneshot::Sender<Result<(), LeaseError>>,
    /// Receives a message if the successor keeps the directory, and closes otherwise.
    kept: Receiver<()>,
}

/// The outcome of a handover.
pub(super) enum Outcome {
    /// It was reopened.
    Reopened,
    /// It cannot be opened again.
    Failed(StateError),
    /// It belongs to another process now.
    HandedOver,
}

impl Handover {
    /// Lends the directory and waits for the outcome. Calls `meanwhile` repeatedly while a failed successor still holds
    /// it.
    pub(super) fn run(self, state: &NodeState, meanwhile: impl FnMut()) -> Outcome {
        // If the requester is gone, the directory comes back at once.
        let _ = self.lent.send(state.lend().map_err(|error| LeaseError::Storage(error.to_string())));
        match self.kept.recv() {
            Ok(()) => Outcome::HandedOver,
            Err(_) => take_back(state, meanwhile),
        }
    }
}

fn take_back(state: &NodeState, mut meanwhile: impl FnMut()) -> Outcome {
    let (started, mut logged) = (Instant::now(), false);
    loop {
        match state.take_back() {
            Ok(()) => return Outcome::Reopened,
            Err(StateError::InUse { .. }) if started.elapsed() < RETURN_TIMEOUT => {}
            Err(error @ StateError::InUse { .. }) => {
                if !std::mem::replace(&mut logged, true) {
                    tracing::error!(%error, "cannot lease addresses until the failed successor exits; forwarding continues");
                }
                meanwhile();
            }
            Err(error) => return Outcome::Failed(error),
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Rejects the requests that have a waiting caller, and defers the others up to a limit.
pub(super) fn reject_waiting(requests: &Receiver<Request>, later: &mut Vec<Request>, owned: u64) {
    while later.len() < MAX_QUEUED_REQUESTS
        && let Ok(request) = requests.try_recv()
    {
        later.extend(reject(request, owned));
    }
}

/// Returns the request if no caller waits for it.
fn reject(request: Request, owned: u64) -> Option<Request> {
    let reason = || "a failed successor still holds the state directory; stop it, or try again".to_owned();
    let busy = || LeaseError::WaitingForRing(reason());
    match request {
        Request::Lease { reply, .. } => drop(reply.send(Err(busy()))),
        Request::Release { reply, .. } | Request::ReleaseUnchanged { reply, .. } => drop(reply.send(Err(busy()))),
        Request::Remove { reply, .. } => drop(reply.send(Err(RemovalError::NotReady(reason())))),
        Request::AdoptUnowned { reply } => drop(reply.send(Err(busy()))),
        // The sidecar repeats it.
        Request::Reserve(_) => {}
        Request::Leave { reply, .. } => drop(reply.send(Err(LeaveError { addresses: owned, reason: reason() }))),
        request @ Request::Pools { .. } => return Some(request),
        Request::Write { reply, .. } => drop(reply.send(Err(StoreError::Busy))),
        Request::Handover(handover) => drop(handover.lent.send(Err(LeaseError::Storage(reason())))),
        request @ (Request::Input(_)
        | Request::CancelDrain
        | Request::CatchUp { .. }
        | Request::Above(_)
        | Request::SmallBlockPeers(_)
        | Request::Distrust(_)
        | Request::EphemeralNodes(_)
        | Request::Withhold(..)) => {
            return Some(request);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_rejected_while_a_hung_successor_holds_the_directory() {
        let directory = tempfile::tempdir().expect("a directory");
        let open = || NodeState::open(directory.path(), &mut crate::support::random::fill);
        let state = open().expect("opened");
        let (lent, mut is_lent) = oneshot::channel();
        let (keep, kept) = sync_channel(1);
        let (ask, requests) = sync_channel(MAX_QUEUED_REQUESTS);
        let (mut later, mut refused) = (Vec::new(), 0);
        thread::scope(|scope| {
            scope.spawn(|| {
                while is_lent.try_recv().is_err() {
                    thread::sleep(RETRY_INTERVAL);
                }
                let hangs = open().expect("lent");
                drop(keep);
                thread::sleep(RETURN_TIMEOUT + RETRY_INTERVAL * 20);
                drop(hangs);
            });
            let outcome = Handover { lent, kept }.run(&state, || {
                let (reply, mut answer) = oneshot::channel();
                ask.send(Request::Release { sandbox: "pod".into(), interface: None, reply }).expect("room");
                reject_waiting(&requests, &mut later, 0);
                refused += u32::from(matches!(answer.try_recv(), Ok(Err(LeaseError::WaitingForRing(_)))));
            });
            assert!(matches!(outcome, Outcome::Reopened));
        });
        assert!(refused > 0 && later.is_empty());
    }
}
