//! Reads the daemon's streams of newline-delimited JSON.
//!
//! The client's timeout applies only to the response headers. Lines are limited to [`MAX_LINE`], which bounds memory
//! use.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use serde::de::DeserializeOwned;

use super::{Client, ClientError, remaining};

/// Size limit of a line: several times that of a node whose pods and requested labels are at their quotas.
const MAX_LINE: u64 = 32 << 20;

/// Size limit of the response headers. The daemon sends a few hundred bytes.
const MAX_HEAD: usize = 16 << 10;

impl Client {
    /// Calls `each` for every line of the stream at `path`, such as `/v1/events?watch`, until it breaks or the stream
    /// ends.
    ///
    /// # Errors
    /// Any [`ClientError`], or the error of `each`.
    pub fn watch<A: DeserializeOwned, E: From<ClientError>>(
        &self,
        path: &str,
        each: impl FnMut(A) -> Result<ControlFlow<()>, E>,
    ) -> Result<(), E> {
        self.watch_until(path, None, each)
    }

    /// Like [`Self::watch`], but also ends successfully at `deadline`.
    ///
    /// # Errors
    /// Any [`ClientError`], or the error of `each`.
    pub fn watch_until<A: DeserializeOwned, E: From<ClientError>>(
        &self,
        path: &str,
        deadline: Option<Instant>,
        mut each: impl FnMut(A) -> Result<ControlFlow<()>, E>,
    ) -> Result<(), E> {
        let mut lines = self.open(path)?;
        loop {
            let line = match read_line(&mut lines, deadline) {
                Err(why) if matches!(why.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => return Ok(()),
                read => read.map_err(|why| self.unreachable(why))?,
            };
            if line.is_empty() {
                return Ok(());
            }
            if line.last() != Some(&b'\n') {
                return Err(self.protocol("truncated or oversized line".to_owned()).into());
            }
            let response = serde_json::from_slice(&line);
            let response = response.map_err(|error| self.protocol(format!("a line of {path}: {error}")))?;
            if each(response)?.is_break() {
                return Ok(());
            }
        }
    }

    /// Sends the request and consumes the response headers.
    fn open(&self, path: &str) -> Result<BufReader<UnixStream>, ClientError> {
        let deadline = Instant::now() + self.timeout;
        let mut response = self.begin(path, deadline).map_err(|why| self.unreachable(why))?;
        let head = read_head(&mut response, deadline).map_err(|why| self.unreachable(why))?;
        let accepted = head.split(|byte| *byte == b' ').nth(1).is_some_and(|status| status.starts_with(b"2"));
        if accepted {
            response.get_ref().set_read_timeout(None).map_err(|why| self.unreachable(why))?;
            return Ok(response);
        }
        let mut whole = head;
        let rest = response.take(MAX_LINE).read_to_end(&mut whole);
        rest.map_err(|why| self.unreachable(why))?;
        let (status, body) = self.parse(&whole)?;
        Err(ClientError::Api { status, error: super::error_detail(status, path, body) })
    }

    fn begin(&self, path: &str, deadline: Instant) -> io::Result<BufReader<UnixStream>> {
        let stream = self.send("GET", path, &[], deadline)?;
        stream.set_read_timeout(Some(remaining(deadline)?))?;
        Ok(BufReader::new(stream))
    }
}

fn read_line(lines: &mut BufReader<UnixStream>, deadline: Option<Instant>) -> io::Result<Vec<u8>> {
    if let Some(deadline) = deadline {
        lines.get_ref().set_read_timeout(Some(remaining(deadline)?))?;
    }
    let mut line = Vec::new();
    lines.take(MAX_LINE).read_until(b'\n', &mut line)?;
    Ok(line)
}

/// Reads up to the empty line.
fn read_head(response: &mut BufReader<UnixStream>, deadline: Instant) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        response.get_ref().set_read_timeout(Some(remaining(deadline)?))?;
        let mut line = response.by_ref().take(MAX_HEAD as u64);
        if line.read_until(b'\n', &mut head)? == 0 || head.len() > MAX_HEAD {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "connection closed without a response"));
        }
    }
    Ok(head)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::net::UnixListener;
    use std::thread;

    use serde_json::Value;

    use super::*;

    /// Serves `response`, and returns the lines that the client read and its result.
    fn watch(response: &[u8], limit: usize) -> (Vec<Value>, Result<(), ClientError>) {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("meshd.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let response = response.to_vec();
        let server = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = BufReader::new(stream.try_clone().unwrap());
            let mut line = String::new();
            while line != "\r\n" {
                line.clear();
                request.read_line(&mut line).unwrap();
            }
            // The client may close early.
            let _ = stream.write_all(&response);
        });
        let mut seen = Vec::new();
        let outcome = Client::new(&socket).watch("/v1/events?watch", |line: Value| {
            seen.push(line);
            Ok(if seen.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        });
        server.join().unwrap();
        (seen, outcome)
    }

    #[test]
    fn lines_are_delivered_until_either_side_stops() {
        let response = b"HTTP/1.0 200 OK\r\nContent-Type: application/x-ndjson\r\n\r\n1\n2\n3\n";
        let (seen, outcome) = watch(response, 9);
        assert!(outcome.is_ok() && seen == [1, 2, 3]);
        let (seen, outcome) = watch(response, 2);
        assert!(outcome.is_ok() && seen == [1, 2]);
    }

    #[test]
    fn error_statuses_and_malformed_or_oversized_lines_fail() {
        let refused = b"HTTP/1.0 503 Busy\r\n\r\n{\"error\":{\"code\":\"many\",\"message\":\"m\",\"hint\":\"h\"}}";
        assert!(matches!(watch(refused, 9).1, Err(ClientError::Api { status: 503, .. })));
        for broken in [&b"HTTP/1.0 200 OK\r\n\r\n{\n"[..], b"HTTP/1.0 200 OK\r\n\r\n{\"a\":1}"] {
            assert!(matches!(watch(broken, 9).1, Err(ClientError::Protocol { .. })));
        }
        let mut endless = b"HTTP/1.0 200 OK\r\n\r\n".to_vec();
        endless.resize(endless.len() + (2 << 20), b'1');
        assert!(matches!(watch(&endless, 9).1, Err(ClientError::Protocol { .. })));
        assert!(matches!(watch(b"", 9).1, Err(ClientError::Unreachable { .. })));
    }
}
