//! Runs a subprocess to completion, with limits on its duration and output.
//!
//! The calling thread does all the work, so the child starts in that thread's network namespace.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

/// The default capacity of a pipe. It bounds one read, and the error output that is kept.
const PIPE_BYTES: usize = 64 << 10;

/// Enough for an error message.
const MAX_FAILURE_BYTES: usize = 2048;

/// Used only where an old kernel or a seccomp filter refuses `pidfd_open(2)`.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The limits at which a subprocess is killed.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    timeout: Duration,
    max_bytes: usize,
    truncates: bool,
}

impl Limits {
    /// Limits the duration, and the size of standard output.
    #[must_use]
    pub const fn new(timeout: Duration, max_bytes: usize) -> Self {
        Self { timeout, max_bytes, truncates: false }
    }

    /// Returns the start of an oversized output instead of an error. The exit status is then meaningless.
    #[must_use]
    pub const fn truncating(self) -> Self {
        Self { truncates: true, ..self }
    }
}

/// Runs `command` with `input` on its standard input. Returns its exit status, its standard output and the start of its
/// standard error.
///
/// # Errors
/// It cannot be started, or was killed at a limit: [`ErrorKind::TimedOut`] or [`ErrorKind::FileTooLarge`].
pub fn run(command: &mut Command, input: &[u8], limits: Limits) -> io::Result<Output> {
    let mut child = command.stdin(in_memory(input)?).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pidfd = pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).ok();
    let collected = collect(&mut child, pidfd, limits);
    // This has no effect on a process that has exited.
    child.kill()?;
    let status = child.wait()?;
    collected.map(|(stdout, stderr)| Output { status, stdout, stderr })
}

/// Why a command failed: the start of its error output, or else its exit status.
#[must_use]
pub fn failure(output: &Output) -> String {
    match String::from_utf8_lossy(output.stderr.get(..MAX_FAILURE_BYTES).unwrap_or(&output.stderr)).trim() {
        "" => output.status.to_string(),
        message => message.to_owned(),
    }
}

/// Unlike a pipe, a memfd cannot deadlock on large input, and the child never sees partial input if this process dies.
fn in_memory(input: &[u8]) -> io::Result<Stdio> {
    if input.is_empty() {
        return Ok(Stdio::null());
    }
    let mut file = File::from(memfd_create(c"stdin", MemfdFlags::CLOEXEC)?);
    file.write_all(input)?;
    file.rewind()?;
    Ok(file.into())
}

/// Reads until the child has exited and standard output has ended. It does not wait for the end of standard error, which
/// a background process such as a credential agent may inherit.
fn collect(child: &mut Child, pidfd: Option<OwnedFd>, limits: Limits) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let (started, Limits { timeout, max_bytes, truncates }) = (Instant::now(), limits);
    let (mut stdout, mut stderr) = (Capture::new(child.stdout.take())?, Capture::new(child.stderr.take())?);
    loop {
        // Checking before the reads ensures that they see the child's last output.
        let is_running = child.try_wait()?.is_none();
        stderr.read(PIPE_BYTES)?;
        let is_oversized = stdout.read(max_bytes)?;
        if is_oversized && !truncates {
            return Err(io::Error::new(ErrorKind::FileTooLarge, format!("the output exceeds {max_bytes} bytes")));
        }
        if is_oversized || !is_running && stdout.pipe.is_none() {
            return Ok((stdout.bytes, stderr.bytes));
        }
        let Some(left) = timeout.checked_sub(started.elapsed()) else {
            return Err(io::Error::new(ErrorKind::TimedOut, format!("timed out after {timeout:?}")));
        };
        let wait = if pidfd.is_none() && stdout.pipe.is_none() { EXIT_POLL_INTERVAL } else { left };
        let pipes = stdout.pipe.iter().chain(&stderr.pipe).map(AsFd::as_fd);
        let sources = pipes.chain(pidfd.iter().filter(|_| is_running).map(AsFd::as_fd));
        let mut sources: Vec<_> = sources.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        match poll(&mut sources, wait.try_into().ok().as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// One output stream of the child.
struct Capture {
    /// `None` once the stream has ended.
    pipe: Option<File>,
    bytes: Vec<u8>,
}

impl Capture {
    fn new(pipe: Option<impl Into<OwnedFd>>) -> io::Result<Self> {
        let pipe = File::from(pipe.expect("the stream is piped").into());
        ioctl_fionbio(&pipe, true)?;
        Ok(Self { pipe: Some(pipe), bytes: Vec::new() })
    }

    /// Reads without blocking. Returns whether it discarded anything beyond `max_bytes`.
    fn read(&mut self, max_bytes: usize) -> io::Result<bool> {
        let Some(pipe) = &self.pipe else { return Ok(false) };
        match pipe.take(PIPE_BYTES as u64).read_to_end(&mut self.bytes) {
            Ok(length) if length < PIPE_BYTES => self.pipe = None,
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
        let is_oversized = self.bytes.len() > max_bytes;
        self.bytes.truncate(max_bytes);
        Ok(is_oversized)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::{Signal, signal};

    const LIMITS: Limits = Limits::new(Duration::from_secs(60), 8);

    fn shell(script: &str, limits: Limits) -> io::Result<Output> {
        run(Command::new("sh").args(["-c", script]), b"", limits)
    }

    #[test]
    fn a_failure_has_its_output_and_cause() {
        let output = shell("echo a; echo why >&2; exit 3", LIMITS).unwrap();
        assert_eq!((&output.stdout[..], failure(&output).as_str()), (&b"a\n"[..], "why"));
        assert_eq!(failure(&shell("exit 3", LIMITS).unwrap()), "exit status: 3");
        assert_eq!(run(&mut Command::new("/nonexistent"), b"", LIMITS).unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn oversized_output_is_refused_or_truncated() {
        assert_eq!(shell("printf 12345678", LIMITS).unwrap().stdout, b"12345678");
        assert_eq!(shell("printf 123456789", LIMITS).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(shell("exec yes", LIMITS.truncating()).unwrap().stdout, b"y\ny\ny\ny\n");
    }

    #[test]
    fn large_input_and_output_do_not_deadlock() {
        let input = vec![b'a'; 4 << 20];
        let output = run(Command::new("tee").arg("/dev/stderr"), &input, Limits { max_bytes: input.len(), ..LIMITS });
        let output = output.unwrap();
        assert!(output.status.success() && output.stdout == input);
        assert_eq!((output.stderr.len(), failure(&output).len()), (PIPE_BYTES, MAX_FAILURE_BYTES));
    }

    #[test]
    fn a_hung_process_times_out_even_if_it_has_closed_its_output() {
        for script in ["exec sleep 600", "exec sleep 600 >&-", "exec sleep 600 >&- 2>&-", "exec yes >&2"] {
            let error = shell(script, Limits::new(Duration::from_millis(100), 8)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::TimedOut, "{script}");
        }
    }

    #[test]
    fn a_background_process_may_keep_standard_error_open() {
        let output = shell("sleep 90 >&- & echo $!", LIMITS).unwrap();
        signal(String::from_utf8_lossy(&output.stdout).trim().parse().unwrap(), Signal::Kill).unwrap();
    }

    #[test]
    fn an_exit_is_noticed_without_a_pidfd() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo a; exec sleep 0.1 >&- 2>&-"]).stdout(Stdio::piped()).stderr(Stdio::piped());
        let (started, mut child) = (Instant::now(), command.spawn().unwrap());
        assert_eq!(collect(&mut child, None, LIMITS).unwrap().0, b"a\n");
        assert!(child.wait().unwrap().success() && started.elapsed() < LIMITS.timeout);
    }
}
