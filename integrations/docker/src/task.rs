//! Tasks that the driver's blocking threads own.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// Delay after a failed accept or receive, such as when file descriptors run out.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Dropping it blocks until the task has ended, so that its port can be bound again at once.
pub(crate) struct Task {
    runtime: Handle,
    handle: JoinHandle<()>,
}

impl Task {
    pub(crate) fn spawn(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { runtime: runtime.clone(), handle: runtime.spawn(task) }
    }

    /// Serves up to `limit` connections at once, and closes further ones.
    pub(crate) fn accept<F: Future<Output = io::Result<()>> + Send + 'static>(
        runtime: &Handle,
        listener: std::net::TcpListener,
        limit: usize,
        serve: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> io::Result<Self> {
        let _context = runtime.enter();
        listener.set_nonblocking(true)?;
        let (listener, permits) = (TcpListener::from_std(listener)?, Arc::new(Semaphore::new(limit)));
        Ok(Self::spawn(runtime, async move {
            loop {
                let Ok((stream, _)) = listener.accept().await else {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                };
                if let Ok(permit) = Arc::clone(&permits).try_acquire_owned() {
                    let served = serve(stream);
                    tokio::spawn(async move { drop((served.await, permit)) });
                }
            }
        }))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
        let _ = self.runtime.block_on(&mut self.handle);
    }
}
