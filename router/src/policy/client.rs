//! The daemon's client for the socket of `mesh-npc`. Each request has its own connection.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, Request, Response, StatusCode};
use hyper::client::conn::http1::{self, Connection, SendRequest};
use hyper_util::rt::TokioIo;
use meshwork_api::client::MAX_RESPONSE_BYTES;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// Below the default timeout of `meshctl`, which would otherwise blame `meshd` for a hung controller.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(14);

/// Why a request failed. Callers add the consequence and the remedy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ControllerError {
    #[error("cannot connect to the policy controller: {0}")]
    Connect(io::Error),
    #[error("the policy controller does not respond: {0}")]
    Unresponsive(io::Error),
    /// This usually means that it is of an earlier release.
    #[error("the policy controller does not support the request: {0}")]
    Unsupported(String),
}

type Result<T> = std::result::Result<T, ControllerError>;

/// Requests consume the client, so that their futures can be spawned.
#[derive(Clone)]
pub(crate) struct ControllerClient {
    socket: PathBuf,
    timeout: Duration,
    max_bytes: usize,
}

impl ControllerClient {
    pub(crate) fn new(socket: &Path, timeout: Duration) -> Self {
        Self { socket: socket.to_owned(), timeout, max_bytes: MAX_RESPONSE_BYTES }
    }

    pub(crate) fn limit_response(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    pub(crate) async fn get<A: DeserializeOwned>(self, path: impl AsRef<str>) -> Result<A> {
        decode(self.exchange(Method::GET, path.as_ref(), Vec::new()).await?)
    }

    pub(crate) async fn post<A: DeserializeOwned>(self, path: &str, query: impl Serialize) -> Result<A> {
        let body = serde_json::to_vec(&query).map_err(unsupported)?;
        decode(self.exchange(Method::POST, path, body).await?)
    }

    /// Returns the response whatever its status. An oversized or incomplete body is returned as empty.
    pub(crate) async fn exchange(self, method: Method, path: &str, body: Vec<u8>) -> Result<(StatusCode, Bytes)> {
        let request = Request::builder().method(method).uri(path).header(CONTENT_TYPE, "application/json");
        let request = request.body(body.into()).map_err(unsupported)?;
        let exchange = async {
            let (mut sender, connection) = connect(&self.socket).await?;
            let response = async move {
                let (head, body) = sender.send_request(request).await.map_err(unresponsive)?.into_parts();
                Ok((head.status, to_bytes(Body::new(body), self.max_bytes).await.unwrap_or_default()))
            };
            // The connection is not spawned, so that a timeout closes it.
            tokio::join!(response, connection).0
        };
        timeout(self.timeout, exchange).await.map_err(|_| ControllerError::Unresponsive(ErrorKind::TimedOut.into()))?
    }
}

/// Waits for a request on one of the runtime's blocking threads.
pub(crate) fn wait_for<A: Send + 'static>(request: impl Future<Output = Result<A>> + Send + 'static) -> Result<A> {
    // A shutdown cancels a task, whereas it makes a timer that is polled on this thread panic.
    Handle::current().block_on(tokio::spawn(request)).map_err(unresponsive)?
}

/// Forwards a request and streams the response. Only its head has a deadline.
pub(crate) async fn forward(socket: &Path, request: Request<Body>) -> Result<Response<Body>> {
    let (mut sender, connection) = connect(socket).await?;
    // The task ends with the response, or when the client disconnects.
    tokio::spawn(connection);
    let response = timeout(FORWARD_TIMEOUT, sender.send_request(request)).await.map_err(unresponsive)?;
    Ok(response.map_err(unresponsive)?.map(Body::new))
}

async fn connect(socket: &Path) -> Result<(SendRequest<Body>, Connection<TokioIo<UnixStream>, Body>)> {
    let stream = UnixStream::connect(socket).await.map_err(ControllerError::Connect)?;
    http1::handshake(TokioIo::new(stream)).await.map_err(unresponsive)
}

fn decode<A: DeserializeOwned>((status, body): (StatusCode, Bytes)) -> Result<A> {
    if status.is_success() { serde_json::from_slice(&body).map_err(unsupported) } else { Err(unsupported(status)) }
}

fn unresponsive(cause: impl std::error::Error + Send + Sync + 'static) -> ControllerError {
    ControllerError::Unresponsive(io::Error::other(cause))
}

fn unsupported(cause: impl ToString) -> ControllerError {
    ControllerError::Unsupported(cause.to_string())
}

#[cfg(test)]
mod tests {
    use axum::routing::post;
    use axum::{Json, Router};
    use tokio::net::UnixListener;
    use tokio::task::spawn_blocking;

    use super::*;

    #[tokio::test]
    async fn absent_hung_outdated_and_working_controllers_are_told_apart() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let client = || ControllerClient::new(&socket, Duration::from_secs(60));
        assert!(matches!(client().get::<u8>("/").await, Err(ControllerError::Connect(_))));

        let listener = UnixListener::bind(&socket).unwrap();
        let hung = ControllerClient::new(&socket, Duration::from_millis(50)).get::<u8>("/").await;
        assert!(matches!(hung, Err(ControllerError::Unresponsive(_))));

        let routes = Router::new().route("/echo", post(|body: Json<String>| async { body }));
        tokio::spawn(axum::serve(listener, routes).into_future());
        assert!(matches!(client().get::<u8>("/").await, Err(ControllerError::Unsupported(_))));
        let text = "a".repeat(1 << 20);
        let oversized = client().limit_response(8).post::<String>("/echo", &text).await;
        assert!(matches!(oversized, Err(ControllerError::Unsupported(_))));
        let request = client().post::<String>("/echo", text.clone());
        assert!(spawn_blocking(|| wait_for(request)).await.unwrap().unwrap() == text);
    }
}
