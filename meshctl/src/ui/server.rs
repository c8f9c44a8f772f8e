//! Accepts HTTP connections, and bounds their number, duration and request size.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::routes::Site;

/// A browser opens six. Further clients wait in the listen backlog.
const MAX_CONNECTIONS: usize = 64;

/// Size limit of the request line and headers. Browsers also send the cookies of other programs on localhost.
const MAX_HEAD_BYTES: usize = 32 << 10;

const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Ends a connection whose client does not read the response. Each connection serves one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Lets connections close when the process has run out of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns only if the server cannot start.
pub(super) fn run(listener: std::net::TcpListener, site: Site) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (listener, site) = (TcpListener::from_std(listener)?, Arc::new(site));
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let site = Arc::clone(&site);
            tokio::spawn(async move {
                // A failed connection concerns only its client.
                let _ = timeout(CONNECTION_TIMEOUT, serve(stream, &site)).await;
                drop(slot);
            });
        }
    })
}

async fn serve(stream: TcpStream, site: &Site) -> hyper::Result<()> {
    let service = service_fn(|request| async { Ok::<_, Infallible>(site.respond(request).await) });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(MAX_HEAD_BYTES).keep_alive(false);
    builder.serve_connection(TokioIo::new(stream), service).await
}
