//! Runs a subprocess with limits on its duration and output.

use std::io::{self, ErrorKind, Read};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

/// Enough for an error message.
const MAX_STDERR_BYTES: usize = 2048;

/// A process normally exits right after closing its output.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the first `max_bytes` of standard output and, if the command fails, the start of standard error. Kills the
/// process at either limit.
pub(crate) fn run(command: &mut Command, timeout: Duration, max_bytes: usize) -> io::Result<Output> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let output = collect(&mut child, Instant::now() + timeout, max_bytes);
    // The process may have exited already.
    let _ = child.kill();
    child.wait()?;
    output
}

/// Why a command failed: its error output, or else its exit status.
pub(crate) fn failure(output: &Output) -> String {
    match String::from_utf8_lossy(&output.stderr).trim() {
        "" => output.status.to_string(),
        message => message.to_owned(),
    }
}

fn collect(child: &mut Child, deadline: Instant, max_bytes: usize) -> io::Result<Output> {
    let left = || deadline.saturating_duration_since(Instant::now());
    let stdout = read_start(child.stdout.take().expect("the stream is piped"), max_bytes)?;
    let stderr = read_start(child.stderr.take().expect("the stream is piped"), MAX_STDERR_BYTES)?;
    let stdout = stdout.recv_timeout(left()).map_err(|_| ErrorKind::TimedOut)??;
    if stdout.len() == max_bytes {
        child.kill()?;
    }
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if left().is_zero() => return Err(ErrorKind::TimedOut.into()),
            None => thread::sleep(EXIT_POLL_INTERVAL),
        }
    };
    let has_error = status.code().is_some_and(|code| code != 0);
    let stderr = if has_error { stderr.recv_timeout(left()).ok().and_then(Result::ok) } else { None };
    Ok(Output { status, stdout, stderr: stderr.unwrap_or_default() })
}

/// Reads the start of a pipe in a thread. The rest is discarded, so that the writer does not block.
fn read_start(mut pipe: impl Read + Send + 'static, max_bytes: usize) -> io::Result<Receiver<io::Result<Vec<u8>>>> {
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::Builder::new().spawn(move || {
        let mut start = Vec::new();
        let read = pipe.by_ref().take(max_bytes as u64).read_to_end(&mut start);
        // The receiver is gone after a timeout.
        let _ = sender.send(read.map(|_| start));
        let _ = io::copy(&mut pipe, &mut io::sink());
    })?;
    Ok(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, timeout: Duration) -> io::Result<Output> {
        run(Command::new("sh").args(["-c", script]), timeout, 8)
    }

    #[test]
    fn a_failure_has_its_output_and_cause() {
        let output = shell("echo a; echo why >&2; exit 3", Duration::from_secs(60)).unwrap();
        assert_eq!((&output.stdout[..], failure(&output).as_str()), (&b"a\n"[..], "why"));
        assert_eq!(failure(&shell("exit 3", Duration::from_secs(60)).unwrap()), "exit status: 3");
    }

    #[test]
    fn endless_output_is_truncated() {
        assert_eq!(shell("exec yes", Duration::from_secs(60)).unwrap().stdout, b"y\ny\ny\ny\n");
    }

    #[test]
    fn a_hung_process_times_out_even_if_it_has_closed_its_output() {
        for script in ["exec sleep 600", "exec sleep 600 >&-"] {
            assert_eq!(shell(script, Duration::from_millis(100)).unwrap_err().kind(), ErrorKind::TimedOut);
        }
    }
}
