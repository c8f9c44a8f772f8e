//! Pauses a listener during a takeover, so that new connections wait in the kernel's backlog.

use std::io;

use axum::serve::Listener;
use tokio::sync::watch;

/// Whether a listener accepts connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerState {
    /// It accepts them.
    Open,
    /// New connections wait; existing ones are served.
    Shut,
    /// The daemon is stopping; existing connections get a grace period.
    Closed,
}

/// A listener that accepts only in [`ListenerState::Open`].
pub(crate) struct Pausable<L> {
    pub(crate) listener: L,
    pub(crate) listener_state: watch::Receiver<ListenerState>,
}

impl<L: Listener> Listener for Pausable<L> {
    type Io = L::Io;
    type Addr = L::Addr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            if self.listener_state.wait_for(|listener_state| *listener_state == ListenerState::Open).await.is_err() {
                // The sender is gone, so the daemon is stopping.
                std::future::pending::<()>().await;
            }
            tokio::select! {
                biased;
                _ = self.listener_state.wait_for(|listener_state| *listener_state != ListenerState::Open) => {}
                accepted = self.listener.accept() => return accepted,
            }
        }
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}

/// Resolves when the daemon ends.
pub(crate) async fn closed(mut listener_state: watch::Receiver<ListenerState>) {
    // An error means that the sender is gone.
    let _ = listener_state.wait_for(|listener_state| *listener_state == ListenerState::Closed).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn clients_wait_while_the_listener_is_paused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (sender, listener_state) = watch::channel(ListenerState::Shut);
        let mut behind = Pausable { listener, listener_state };
        let _caller = TcpStream::connect(address).await.expect("the queue takes it");
        assert!(timeout(Duration::from_millis(50), behind.accept()).await.is_err());
        sender.send_replace(ListenerState::Open);
        timeout(Duration::from_secs(5), behind.accept()).await.expect("let in");
    }
}
