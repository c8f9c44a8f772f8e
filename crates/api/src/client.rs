//! Blocking client of the control API.
//!
//! Each request uses its own HTTP/1.0 connection. There is no async runtime, which keeps `mesh-cni` and `meshctl`
//! small. Every request has a deadline, and responses are limited to [`MAX_RESPONSE_BYTES`]. [`watch`] reads streams.

mod watch;

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::compat::client::*;
use crate::model::{ErrorBody, ErrorDetail};

/// Size limit of a response, far above that of a thousand peers with their endpoints.
pub const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Default request timeout. It exceeds the 5 s that the daemon waits for an address ring.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

/// Size limit of the headers of an upgrade response.
const MAX_UPGRADE_HEAD_BYTES: usize = 4096;

/// More headers than the daemon ever sends.
const MAX_HEADERS: usize = 32;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection failed or timed out. The daemon may still have executed the request.
    #[error("cannot reach meshd at {}: {why}; {hint}", socket.display())]
    Unreachable {
        /// Socket that was tried.
        socket: PathBuf,
        /// The I/O error.
        why: io::Error,
        /// Suggested fix.
        hint: &'static str,
    },
    /// The daemon returned an error.
    #[error("meshd refused: {} ({}){}", error.message, error.code, hint_suffix(&error.hint))]
    Api {
        /// HTTP status code.
        status: u16,
        /// The daemon's error.
        error: ErrorDetail,
    },
    /// The response is malformed.
    #[error("invalid response from {}: {why}; check that the socket belongs to a compatible meshd", socket.display())]
    Protocol {
        /// Path of the socket.
        socket: PathBuf,
        /// The defect in the response.
        why: String,
    },
}

/// A client for one control socket. It is cheap to create and keeps no connection open.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
}

impl Client {
    /// A client of the daemon that listens on `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into(), timeout: DEFAULT_TIMEOUT }
    }

    /// Sets the timeout of each request, from connecting to the last byte.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Path of the socket.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Reads `path`, such as `/v1/status`.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn get<A: DeserializeOwned>(&self, path: &str) -> Result<A, ClientError> {
        self.request("GET", path, &[])
    }

    /// Posts `request` to `path`, such as `/v1/pods`.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn post<Q: Serialize, A: DeserializeOwned>(&self, path: &str, request: &Q) -> Result<A, ClientError> {
        let body = serde_json::to_vec(request)
            .map_err(|error| self.protocol(format!("cannot serialize the request: {error}")))?;
        self.request("POST", path, &body)
    }

    /// Sends any request and returns the response's status and body, for servers with another error format.
    ///
    /// # Errors
    /// The server is unreachable or does not speak HTTP.
    pub fn raw_request(&self, method: &str, path: &str, body: &[u8]) -> Result<(u16, Vec<u8>), ClientError> {
        let response = self.exchange(method, path, body).map_err(|why| self.unreachable(why))?;
        self.parse(&response).map(|(status, body)| (status, body.to_vec()))
    }

    /// Upgrades a connection to `protocol` and returns it.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn upgrade(&self, path: &str, protocol: &str) -> Result<UnixStream, ClientError> {
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: meshd\r\nConnection: upgrade, close\r\nUpgrade: {protocol}\r\n\
             Content-Length: 0\r\n\r\n"
        );
        let (stream, response) = self.request_upgrade(&head).map_err(|why| self.unreachable(why))?;
        match self.parse(&response)? {
            (101, _) => Ok(stream),
            (status, body) => Err(ClientError::Api { status, error: error_detail(status, path, body) }),
        }
    }

    /// Returns the connection and the response: only the headers if the upgrade succeeded.
    fn request_upgrade(&self, head: &str) -> io::Result<(UnixStream, Vec<u8>)> {
        let deadline = Instant::now() + self.timeout;
        let mut stream = connect(&self.socket, self.timeout)?;
        stream.set_write_timeout(Some(remaining(deadline)?))?;
        stream.write_all(head.as_bytes())?;
        let mut response = Vec::new();
        // Read single bytes, because the data after the headers belongs to the new protocol.
        while !response.ends_with(b"\r\n\r\n") && response.len() < MAX_UPGRADE_HEAD_BYTES {
            stream.set_read_timeout(Some(remaining(deadline)?))?;
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            response.extend(byte);
        }
        if !response.starts_with(b"HTTP/1.1 101 ") {
            response.extend(read_to_close(&mut stream, deadline)?);
        }
        stream.set_read_timeout(None)?;
        stream.set_write_timeout(None)?;
        Ok((stream, response))
    }

    fn request<A: DeserializeOwned>(&self, method: &str, path: &str, body: &[u8]) -> Result<A, ClientError> {
        let response = self.exchange(method, path, body).map_err(|why| self.unreachable(why))?;
        self.read(path, &response)
    }

    /// Decodes a complete HTTP response to a request for `path`.
    #[doc(hidden)]
    pub fn read<A: DeserializeOwned>(&self, path: &str, response: &[u8]) -> Result<A, ClientError> {
        let (status, body) = self.parse(response)?;
        if !(200..300).contains(&status) {
            return Err(ClientError::Api { status, error: error_detail(status, path, body) });
        }
        serde_json::from_slice(body).map_err(|error| self.protocol(format!("body of {path}: {error}")))
    }

    /// Sends one request and reads until the daemon closes, the cap is passed or the deadline is reached.
    fn exchange(&self, method: &str, path: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let deadline = Instant::now() + self.timeout;
        let mut stream = self.send(method, path, body, deadline)?;
        let response = read_to_close(&mut stream, deadline)?;
        if response.is_empty() {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "connection closed without a response"));
        }
        Ok(response)
    }

    fn send(&self, method: &str, path: &str, body: &[u8], deadline: Instant) -> io::Result<UnixStream> {
        let mut stream = connect(&self.socket, self.timeout)?;
        stream.set_write_timeout(Some(remaining(deadline)?))?;
        let head = format!(
            "{method} {path} HTTP/1.0\r\nHost: meshd\r\nConnection: close\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body].concat())?;
        Ok(stream)
    }

    fn parse<'a>(&self, response: &'a [u8]) -> Result<(u16, &'a [u8]), ClientError> {
        if response.len() > MAX_RESPONSE_BYTES {
            return Err(self.protocol(format!("longer than {MAX_RESPONSE_BYTES} bytes")));
        }
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Response::new(&mut headers);
        let head_end = match head.parse(response) {
            Ok(httparse::Status::Complete(end)) => end,
            Ok(httparse::Status::Partial) => return Err(self.protocol("truncated headers".to_owned())),
            Err(error) => return Err(self.protocol(format!("not an HTTP response ({error})"))),
        };
        let body = response.get(head_end..).unwrap_or_default();
        self.check_framing(head.headers, body)?;
        Ok((head.code.unwrap_or_default(), body))
    }

    fn check_framing(&self, headers: &[httparse::Header<'_>], body: &[u8]) -> Result<(), ClientError> {
        for header in headers {
            if header.name.eq_ignore_ascii_case("transfer-encoding") {
                return Err(self.protocol("unsupported transfer encoding".to_owned()));
            }
            if header.name.eq_ignore_ascii_case("content-length") {
                let declared = std::str::from_utf8(header.value).ok().and_then(|text| text.trim().parse().ok());
                if declared != Some(body.len()) {
                    return Err(self.protocol(format!("body of {} bytes does not match Content-Length", body.len())));
                }
            }
        }
        Ok(())
    }

    fn unreachable(&self, why: io::Error) -> ClientError {
        let hint = match why.kind() {
            ErrorKind::PermissionDenied => "run as root or as a user with access to the socket",
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => {
                "start meshd, or set its socket path (meshctl: --socket; CNI configuration: `socket`)"
            }
            ErrorKind::TimedOut | ErrorKind::WouldBlock => "meshd did not respond in time; check its log",
            _ => "check that meshd is running, and read its log",
        };
        ClientError::Unreachable { socket: self.socket.clone(), why, hint }
    }

    fn protocol(&self, why: String) -> ClientError {
        ClientError::Protocol { socket: self.socket.clone(), why }
    }
}

/// `connect` has no timeout and blocks while a hung daemon's backlog is full, so it runs in a thread that may outlive
/// this call.
fn connect(socket: &Path, timeout: Duration) -> io::Result<UnixStream> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let socket = socket.to_owned();
    thread::Builder::new().name("meshd-connect".to_owned()).spawn(move || {
        // The receiver is gone after a timeout.
        let _ = sender.send(UnixStream::connect(socket));
    })?;
    receiver.recv_timeout(timeout).unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

fn remaining(deadline: Instant) -> io::Result<Duration> {
    // Sockets do not accept a zero timeout.
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(ErrorKind::TimedOut.into()) } else { Ok(left) }
}

/// Reads at most one byte more than [`MAX_RESPONSE_BYTES`].
fn read_to_close(stream: &mut UnixStream, deadline: Instant) -> io::Result<Vec<u8>> {
    let mut response = Vec::new();
    let mut chunk = [0; 16 << 10];
    while response.len() <= MAX_RESPONSE_BYTES {
        stream.set_read_timeout(Some(remaining(deadline)?))?;
        match stream.read(&mut chunk) {
            Ok(0) => break,
            Ok(count) => response.extend_from_slice(chunk.get(..count).unwrap_or_default()),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(response)
}

/// The daemon's error, or a generic one if the body contains none.
fn error_detail(status: u16, path: &str, body: &[u8]) -> ErrorDetail {
    serde_json::from_slice::<ErrorBody>(body).map_or_else(
        |_| ErrorDetail {
            code: format!("http_{status}"),
            message: format!("status {status} for {path}"),
            hint: "compare the client and daemon versions with `meshctl version`".to_owned(),
        },
        |body| body.error,
    )
}

fn hint_suffix(hint: &str) -> String {
    if hint.is_empty() { String::new() } else { format!("; {hint}") }
}

#[cfg(test)]
#[path = "client_tests.rs"]
mod tests;
