//! Sources of a report's files, and their concurrent collection within a deadline.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::process::{Command, Output};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use meshwork_sys::subprocess::{self, Limits};

use super::redact;
use crate::progress::Progress;

/// Size limit of one file, equal to that of an API response.
pub(super) const MAX_FILE_BYTES: usize = 16 << 20;

/// Lets a source report its own timeout, which is more specific, and end its subprocess.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

/// The type of a file, which determines how it is redacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Text,
    /// Text with container IDs, which have the form of a mesh secret.
    WithContainerIds,
    /// A node's own report, which is redacted already.
    Archive,
}

type Reader = Box<dyn FnOnce(Duration) -> anyhow::Result<Vec<u8>> + Send>;

/// One file of the report, and how to produce it.
pub(crate) struct Source {
    name: String,
    origin: String,
    content: Content,
    read: Reader,
}

/// The outcome of a source. A truncated file has both bytes and a problem.
pub(super) struct Collected {
    pub(super) name: String,
    pub(super) origin: String,
    pub(super) bytes: Option<Vec<u8>>,
    pub(super) problem: Option<String>,
}

impl Source {
    /// `origin` describes the source in the manifest. `read` receives the timeout.
    pub(crate) fn new(
        name: impl Into<String>,
        origin: impl Into<String>,
        read: impl FnOnce(Duration) -> anyhow::Result<Vec<u8>> + Send + 'static,
    ) -> Self {
        Self { name: name.into(), origin: origin.into(), content: Content::Text, read: Box::new(read) }
    }

    /// The standard output of a command.
    pub(crate) fn command(name: impl Into<String>, content: Content, mut command: Command) -> Self {
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let origin = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
        Self::new(name, origin, move |timeout| stdout(run(&mut command, timeout)?)).with_content(content)
    }

    pub(super) fn with_content(self, content: Content) -> Self {
        Self { content, ..self }
    }
}

/// Reads one byte more than a file may have, so that truncation is noticed.
pub(super) fn run(command: &mut Command, timeout: Duration) -> anyhow::Result<Output> {
    subprocess::run(command, b"", Limits::new(timeout, MAX_FILE_BYTES + 1).truncating()).map_err(|error| {
        let program = command.get_program().display();
        match error.kind() {
            ErrorKind::NotFound => anyhow!("{program} is not installed, or not in PATH"),
            ErrorKind::TimedOut => anyhow!("{program} did not finish in time; raise --timeout"),
            _ => anyhow!("cannot run {program}: {error}"),
        }
    })
}

/// The output of a command that succeeded or was killed at the size limit.
pub(super) fn stdout(output: Output) -> anyhow::Result<Vec<u8>> {
    match output.status.success() || output.stdout.len() > MAX_FILE_BYTES {
        true => Ok(output.stdout),
        false => Err(anyhow!(subprocess::failure(&output))),
    }
}

/// Runs each source in a thread and passes its redacted outcome to `store`. A hung source is abandoned.
pub(super) fn collect(
    sources: Vec<Source>,
    timeout: Duration,
    progress: &Progress,
    mut store: impl FnMut(Collected) -> io::Result<()>,
) -> io::Result<()> {
    let deadline = Instant::now() + timeout + TIMEOUT_MARGIN;
    let (sender, receiver) = mpsc::channel();
    let mut pending = BTreeMap::new();
    for Source { name, origin, content, read } in sources {
        pending.insert(name.clone(), (origin, content));
        let sender = sender.clone();
        // The receiver is gone after the deadline.
        thread::Builder::new().spawn(move || drop(sender.send((name, read(timeout)))))?;
    }
    while let Some(first) = pending.keys().next().cloned() {
        progress.update(first.clone());
        let received = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        let (name, result) = received.unwrap_or_else(|_| (first, Err(anyhow!("timed out; raise --timeout"))));
        if let Some((origin, content)) = pending.remove(&name) {
            store(finish(name, origin, content, result))?;
        }
    }
    Ok(())
}

fn finish(name: String, origin: String, content: Content, result: anyhow::Result<Vec<u8>>) -> Collected {
    let (bytes, problem) = match result {
        Ok(bytes) if content == Content::Archive && bytes.len() > MAX_FILE_BYTES => {
            (None, Some(format!("larger than {} MiB; run `meshctl report` on the node", MAX_FILE_BYTES >> 20)))
        }
        Ok(mut bytes) => {
            let problem = (bytes.len() > MAX_FILE_BYTES).then(|| format!("truncated to {} MiB", MAX_FILE_BYTES >> 20));
            bytes.truncate(MAX_FILE_BYTES);
            let redacted = match content {
                Content::WithContainerIds => redact::invitations(&String::from_utf8_lossy(&bytes)).into_bytes(),
                Content::Text => redact::credentials(&String::from_utf8_lossy(&bytes)).into_bytes(),
                Content::Archive => bytes,
            };
            (Some(redacted), problem)
        }
        Err(error) => (None, Some(redact::credentials(&format!("{error:#}")))),
    };
    Collected { name, origin, bytes, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_failed_and_oversized_sources_do_not_affect_the_others() {
        let (_open, never) = mpsc::channel::<Vec<u8>>();
        let sources = vec![
            Source::new("a-hung", "", move |_| Ok(never.recv()?)),
            Source::new("failed", "", |_| Err(anyhow!("why"))),
            Source::new("good", "", |_| Ok(vec![b'a'])),
            Source::new("large", "", |_| Ok(vec![0; MAX_FILE_BYTES + 1])).with_content(Content::WithContainerIds),
            Source::new("large archive", "", |_| Ok(vec![0; MAX_FILE_BYTES + 1])).with_content(Content::Archive),
        ];
        let mut outcomes = BTreeMap::new();
        let store = |one: Collected| {
            outcomes.insert(one.name, (one.bytes.map(|bytes| bytes.len()), one.problem));
            Ok(())
        };
        collect(sources, Duration::from_secs(1), &Progress::start(""), store).unwrap();
        assert_eq!(outcomes["a-hung"], (None, Some("timed out; raise --timeout".to_owned())));
        assert_eq!(outcomes["failed"], (None, Some("why".to_owned())));
        assert_eq!(outcomes["good"], (Some(1), None));
        assert_eq!(outcomes["large"], (Some(MAX_FILE_BYTES), Some("truncated to 16 MiB".to_owned())));
        assert_eq!(outcomes["large archive"].0, None, "a truncated archive would be unreadable");
    }
}
