//! DNS over TCP (RFC 7766).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::concurrency_limit::ConcurrencyLimit;
use crate::responder::{ClientTransport, Outcome, Responder};

/// Connection limits, total and per client. They reserve file descriptors for the rest of the daemon.
const MAX_CONNECTIONS: usize = 256;
const MAX_CONNECTIONS_PER_CLIENT: usize = 16;

/// Idle timeout of a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a failed accept, such as when file descriptors run out.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Accepts connections forever. Closes those from disallowed clients or over the limit.
pub(super) async fn serve(listener: TcpListener, responder: Arc<Responder>) {
    let tenants = Arc::clone(&responder.tenants);
    let limit = ConcurrencyLimit::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_CLIENT, MAX_CONNECTIONS, tenants);
    loop {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a DNS connection");
                sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };
        if !responder.access.allows(client.ip()) {
            responder.metrics.refused();
            continue;
        }
        if let Some(permit) = limit.take(client.ip()) {
            let responder = Arc::clone(&responder);
            tokio::spawn(async move {
                if let Err(error) = serve_connection(stream, client, &responder).await {
                    tracing::debug!(%error, %client, "DNS connection closed");
                }
                drop(permit);
            });
        }
    }
}

/// Answers a connection's queries sequentially.
async fn serve_connection(stream: TcpStream, client: SocketAddr, responder: &Arc<Responder>) -> io::Result<()> {
    let mut stream = BufStream::new(stream);
    let (mut message, mut answer) = (Vec::new(), Vec::new());
    loop {
        let received = timeout(IDLE_TIMEOUT, async {
            let length = stream.read_u16().await?;
            message.resize(length.into(), 0);
            stream.read_exact(&mut message).await
        });
        received.await??;
        answer.clear();
        let begun = Instant::now();
        match responder.answer(&message, client.ip(), ClientTransport::Connection, begun, &mut answer) {
            Outcome::Written => responder.metrics.record_latency(begun.elapsed(), 1),
            Outcome::Nothing => return Ok(()),
            Outcome::Later(later) => answer = later.await,
        }
        let sent = timeout(IDLE_TIMEOUT, async {
            stream.write_u16(u16::try_from(answer.len()).unwrap_or(0)).await?;
            stream.write_all(&answer).await?;
            stream.flush().await
        });
        sent.await??;
    }
}
