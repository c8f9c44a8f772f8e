//! Runs the `--ipam-elect` program for ring bootstrap. It reads a JSON proposal and prints the first proposal that any
//! node made.

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use ipnet::Ipv4Net;
use meshwork_ipam::FirstEntry;
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// The program makes one network request, and is retried after a timeout.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);

/// An entry takes about a hundred bytes, and the program may add fields.
const MAX_OUTPUT: u64 = 16 * 1024;

/// The JSON form of an entry. Unknown fields are ignored.
#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// Id of the ring: 32 hex digits, like those of peers.
    ring: PeerId,
    range: Ipv4Net,
    seed: PeerId,
}

/// Why the program failed. It is retried.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ElectionError {
    #[error("cannot run the --ipam-elect program: {0}")]
    Unusable(#[from] std::io::Error),
    #[error("the --ipam-elect program timed out after {} s", PROGRAM_TIMEOUT.as_secs())]
    Slow,
    #[error("the --ipam-elect program failed: {0}")]
    Failed(ExitStatus),
    #[error("the --ipam-elect program did not print JSON with ring, range and seed: {0}")]
    Unreadable(#[from] serde_json::Error),
}

/// Submits a proposal and returns the winning one.
pub(crate) async fn ask(program: &Path, proposal: FirstEntry) -> Result<FirstEntry, ElectionError> {
    tokio::time::timeout(PROGRAM_TIMEOUT, run(program, proposal)).await.map_err(|_| ElectionError::Slow)?
}

async fn run(program: &Path, FirstEntry { ring, range, seed }: FirstEntry) -> Result<FirstEntry, ElectionError> {
    let mut proposal = serde_json::to_vec(&Entry { ring: PeerId(ring), range, seed })?;
    proposal.push(b'\n');
    // A timeout drops the child, which kills it.
    let mut command = Command::new(program);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that ignores the proposal may have closed its input.
        let _ = stdin.write_all(&proposal).await;
    }
    let mut answer = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        stdout.take(MAX_OUTPUT).read_to_end(&mut answer).await?;
    }
    let status = child.wait().await?;
    if !status.success() {
        return Err(ElectionError::Failed(status));
    }
    let Entry { ring, range, seed } = serde_json::from_slice(&answer)?;
    Ok(FirstEntry { ring: ring.0, range, seed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_election_output_seeds_the_ring_or_is_reported_as_invalid() {
        let first =
            FirstEntry { ring: [1; 16], range: "10.32.0.0/12".parse().expect("a range"), seed: PeerId([2; 16]) };
        assert_eq!(ask(Path::new("cat"), first).await.expect("an answer"), first);
        assert!(matches!(ask(Path::new("true"), first).await, Err(ElectionError::Unreadable(_))));
        assert!(matches!(ask(Path::new("false"), first).await, Err(ElectionError::Failed(_))));
        assert!(matches!(ask(Path::new("/nonexistent"), first).await, Err(ElectionError::Unusable(_))));
    }

    #[test]
    fn an_entry_may_have_extra_fields() {
        let text = r#"{"node":"n","seed":"02020202020202020202020202020202","range":"10.0.0.0/8","ring":"01010101010101010101010101010101"}"#;
        let entry: Entry = serde_json::from_str(text).expect("an entry");
        assert_eq!((entry.ring, entry.seed), (PeerId([1; 16]), PeerId([2; 16])));
    }
}
