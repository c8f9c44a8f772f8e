//! The predecessor's side: hands over to a successor, or continues if that fails.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::spawn_blocking;

use super::notify::set_main_pid;
use crate::config::Config;
use crate::handover::channel::{Answer, HandoverChannel, HandoverError, Step};
use crate::handover::preconditions::Preconditions;
use crate::ipam::allocator::{Allocator, Lent};
use crate::node::NodeHandle;
use crate::support::listener::ListenerState;

/// For the successor's first message, which needs no preparation.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// For the successor to open the database and prepare. Leasing pauses meanwhile; forwarding continues.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(15);

/// Admits one successor at a time.
#[derive(Clone)]
pub struct TakeoverQueue {
    queue: mpsc::Sender<Successor>,
    /// Held until a takeover succeeds or fails.
    place: Arc<Semaphore>,
}

/// A successor's connection and permit.
pub struct Successor {
    connection: UnixStream,
    _place: OwnedSemaphorePermit,
}

impl TakeoverQueue {
    /// Also returns the queue for [`TakeoverServer::run`].
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<Successor>) {
        let (queue, successors) = mpsc::channel(1);
        (Self { queue, place: Arc::new(Semaphore::new(1)) }, successors)
    }

    /// Returns a callback that takes the connection, or `None` if another takeover is running or complete.
    #[must_use]
    pub fn enter(&self) -> Option<impl FnOnce(UnixStream) + Send + 'static> {
        let place = Arc::clone(&self.place).try_acquire_owned().ok()?;
        let queue = self.queue.clone().try_reserve_owned().ok()?;
        Some(move |connection| drop(queue.send(Successor { connection, _place: place })))
    }
}

/// Listens for successors.
pub struct TakeoverServer {
    preconditions: Preconditions,
    /// The API and metrics listeners.
    listeners: [OwnedFd; 2],
    listener_state: Arc<watch::Sender<ListenerState>>,
    allocator: Allocator,
    node: NodeHandle,
}

impl TakeoverServer {
    /// Duplicates the listeners for a later handover.
    ///
    /// # Errors
    /// If the open file limit is reached.
    pub fn new(
        config: &Config,
        (api, metrics): (&UnixListener, &TcpListener),
        listener_state: Arc<watch::Sender<ListenerState>>,
        allocator: Allocator,
        node: NodeHandle,
    ) -> io::Result<Self> {
        let listeners = [api.as_fd().try_clone_to_owned()?, metrics.as_fd().try_clone_to_owned()?];
        Ok(Self { preconditions: Preconditions::of(config), listeners, listener_state, allocator, node })
    }

    /// Hands over to the first suitable successor, which ends the event loop.
    pub async fn run(self, mut successors: mpsc::Receiver<Successor>) {
        while let Some(Successor { connection, _place }) = successors.recv().await {
            match self.serve(connection).await {
                Ok(()) => {
                    // Admits no other successor after the permit is released.
                    successors.close();
                    return tracing::info!("another process has taken over");
                }
                Err(error) => tracing::warn!(%error, "takeover failed; this daemon continues"),
            }
        }
    }

    async fn serve(&self, successor: UnixStream) -> Result<(), HandoverError> {
        let them = successor.peer_cred().map_err(HandoverError::Io)?;
        let trusted = them.uid() == 0 || Some(them.uid()) == own_user();
        let channel = Arc::new(successor.into_std().and_then(HandoverChannel::over).map_err(HandoverError::Io)?);
        let mut lent = None;
        let given = match trusted {
            true => self.hand_over(&channel, &mut lent).await,
            false => Err(refusal("only root and the running daemon's own user may take over".to_owned())),
        };
        match (&given, lent) {
            (Ok(()), lent) => {
                lent.into_iter().for_each(Lent::give_up);
                them.pid().and_then(|process| process.try_into().ok()).into_iter().for_each(set_main_pid);
            }
            // Must precede reopening the state directory, which the successor holds until it exits.
            (Err(error), _lent) => channel.refuse(error),
        }
        if given.is_err() {
            self.listener_state.send_replace(ListenerState::Open);
        }
        given
    }

    /// Runs the handover. `lent` receives the guard of the state directory, whatever the outcome.
    async fn hand_over(&self, channel: &Arc<HandoverChannel>, lent: &mut Option<Lent>) -> Result<(), HandoverError> {
        let claim = blocking(channel, |channel| channel.receive_claim(CLAIM_TIMEOUT)).await?;
        if let Some(mismatch) = self.preconditions.mismatch(&claim.preconditions) {
            return Err(refusal(mismatch));
        }
        tracing::info!("takeover requested");
        self.listener_state.send_replace(ListenerState::Shut);
        *lent = Some(self.allocator.lend().await.map_err(|error| refusal(error.to_string()))?);
        channel.send_message(&Answer::Enter, &self.listeners.each_ref().map(AsFd::as_fd))?;
        blocking(channel, |channel| channel.expect(&Step::Ready, PREPARE_TIMEOUT)).await?;
        let given = self.node.hand_over(Arc::clone(channel)).await;
        given.unwrap_or_else(|gone| Err(refusal(gone.to_string())))
    }
}

/// Waits for the successor on a blocking thread.
async fn blocking<T: Send + 'static>(
    channel: &Arc<HandoverChannel>,
    receive_message: impl FnOnce(&HandoverChannel) -> Result<T, HandoverError> + Send + 'static,
) -> Result<T, HandoverError> {
    let channel = Arc::clone(channel);
    spawn_blocking(move || receive_message(&channel)).await.unwrap_or(Err(HandoverError::Gone))
}

fn refusal(reason: String) -> HandoverError {
    HandoverError::Refused { settings: true, reason }
}

fn own_user() -> Option<u32> {
    fs::metadata("/proc/self").ok().map(|process| process.uid())
}
