//! Answers the health checks of load balancers, with kube-proxy's paths, status codes and JSON keys.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use meshwork_api::fault::{Fault, code};
use serde_json::json;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{sleep, timeout};

use super::catalog::HealthChecks;
use super::{Readiness, Shared, lock};
use crate::config::has_ipv6;
use crate::fallback::accept::Handshakes;
use crate::support::runtime_files;

/// The ports are open to any client, so connections are limited in number, duration and buffer size. At a limit the oldest
/// connection is closed, so that idle clients cannot delay a check.
const MAX_CONNECTIONS: usize = 1024;
const MAX_CONNECTIONS_PER_SOURCE: usize = 256;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_REQUEST_BYTES: usize = 8192;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Holds a check for every port.
const MAX_FILE_BYTES: usize = 16 << 20;

/// Lets the next process answer before it has listed the Services.
pub(super) fn file(control_socket: &Path) -> PathBuf {
    runtime_files::beside(control_socket, "health-checks")
}

pub(super) fn load(file: &Path) -> HealthChecks {
    runtime_files::read(file, MAX_FILE_BYTES).unwrap_or_default()
}

/// Keeps a listener on the node's health port and on each Service's. Never returns.
pub(super) async fn serve(shared: Arc<Shared>, file: PathBuf) {
    let (mut checks, connections) = (shared.health_checks.subscribe(), Connections::new(CONNECTION_TIMEOUT));
    let mut listeners = BTreeMap::<u16, JoinHandle<()>>::new();
    loop {
        let ports = Vec::from_iter(checks.borrow().keys().copied().chain(shared.config.health_port));
        listeners.extract_if(.., |port, _| !ports.contains(port)).for_each(|(_, task)| task.abort());
        let mut fault = None;
        for port in ports {
            if listeners.contains_key(&port) {
                continue;
            }
            match bind(port) {
                Ok(listener) => {
                    let shared = Arc::clone(&shared);
                    let task = connections.clone().accept(listener, move |path| respond(&shared, port, path));
                    listeners.insert(port, meshwork_supervisor::spawn("health check listener", task));
                }
                Err(error) => {
                    fault = Some(
                        Fault::new(
                            code::HEALTH_PORT_UNAVAILABLE,
                            format!("cannot answer health checks on TCP port {port}: {error}"),
                        )
                        .with_remedy("stop the program that uses it, such as kube-proxy"),
                    );
                }
            }
        }
        let must_retry = fault.is_some();
        lock(&shared.status).listener_fault = fault;
        lock(&shared.status).bound_ports = listeners.keys().copied().collect();
        shared.wake.ring();
        tokio::select! {
            () = sleep(RETRY_INTERVAL), if must_retry => {}
            _ = checks.changed() => {
                if let Err(error) = runtime_files::replace(&file, &*checks.borrow()) {
                    tracing::warn!(%error, path = %file.display(), "failed to save the health checks for the next process");
                }
            }
        }
    }
}

/// Listens in both families. `SO_REUSEPORT` lets a successor listen before this process ends.
fn bind(port: u16) -> io::Result<TcpListener> {
    let address: SocketAddr =
        if has_ipv6() { (Ipv6Addr::UNSPECIFIED, port).into() } else { (Ipv4Addr::UNSPECIFIED, port).into() };
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    socket.listen(MAX_CONNECTIONS as i32)?;
    TcpListener::from_std(socket.into())
}

/// The open connections of all health ports.
#[derive(Clone)]
struct Connections {
    tasks: Arc<Mutex<Handshakes>>,
    time_limit: Duration,
}

impl Connections {
    fn new(time_limit: Duration) -> Self {
        Self {
            tasks: Arc::new(Mutex::new(Handshakes::replacing(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_SOURCE))),
            time_limit,
        }
    }

    /// Answers each request with what `respond` returns for its path. Never returns.
    async fn accept(self, listener: TcpListener, respond: impl Fn(&str) -> Response + Clone + Send + 'static) {
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(RETRY_INTERVAL).await;
                continue;
            };
            let respond = respond.clone();
            let answer = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
                std::future::ready(Ok::<_, Infallible>(respond(request.uri().path())))
            });
            let mut builder = http1::Builder::new();
            builder.keep_alive(false).half_close(true).max_buf_size(MAX_REQUEST_BYTES);
            // A failure concerns only this client.
            let connection = timeout(self.time_limit, builder.serve_connection(TokioIo::new(stream), answer));
            lock(&self.tasks).start(from.ip(), || tokio::spawn(connection).abort_handle());
            // Lets a waiting request be answered before further connections can displace it.
            yield_now().await;
        }
    }
}

fn respond(shared: &Shared, port: u16, path: &str) -> Response {
    let is_healthy = lock(&shared.status).readiness() == Readiness::Serving;
    let code = |is_ok| if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if let Some(check) = shared.health_checks.borrow().get(&port) {
        let body = json!({
            "service": { "namespace": check.namespace, "name": check.name },
            "localEndpoints": check.local_endpoints,
            "serviceProxyHealthy": is_healthy,
        });
        let weight = [("X-Load-Balancing-Endpoint-Weight", check.local_endpoints.to_string())];
        return (code(is_healthy && check.local_endpoints > 0), weight, Json(body)).into_response();
    }
    match path {
        _ if Some(port) != shared.config.health_port => code(false).into_response(),
        "/healthz" => {
            let is_eligible = lock(&shared.catalog).is_node_eligible();
            let body = json!({ "healthy": is_healthy, "nodeEligible": is_eligible });
            (code(is_healthy && is_eligible), Json(body)).into_response()
        }
        "/livez" => (code(is_healthy), Json(json!({ "healthy": is_healthy }))).into_response(),
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn a_check_succeeds_beside_2000_idle_connections() {
        meshwork_sys::process::raise_open_file_limit().unwrap();
        let listener = tokio::net::TcpSocket::new_v4().unwrap();
        listener.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let listener = listener.listen(2048).unwrap();
        let address = listener.local_addr().unwrap();
        // No idle connection times out during the test.
        tokio::spawn(Connections::new(100 * DEADLINE).accept(listener, |_| StatusCode::OK.into_response()));
        let clients = move || {
            let _idle = Vec::from_iter((0..2000).map(|_| TcpStream::connect_timeout(&address, DEADLINE).unwrap()));
            let (mut check, mut response) = (TcpStream::connect(address).unwrap(), String::new());
            check.set_read_timeout(Some(DEADLINE)).unwrap();
            check.write_all(b"GET /livez HTTP/1.1\r\n\r\n").unwrap();
            check.read_to_string(&mut response).unwrap();
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        };
        tokio::task::spawn_blocking(clients).await.unwrap();
    }
}
