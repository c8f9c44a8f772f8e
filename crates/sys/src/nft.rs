//! Runs `nft` in the calling thread's network namespace.
//!
//! A script is one atomic transaction. Callers replace a table by adding, deleting and redefining it in one script, so
//! a partial policy is never active.
//!
//! nft reads the sets of all tables before it changes anything, and old versions crash on sets that nft 1.1.3 has
//! created. The container image therefore has two: an old one, whose sets every version can read, and a new one that is
//! used only after the old one has crashed.

mod owned_table;

use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use self::owned_table::{ForeignChange, OwnedTable};
use crate::subprocess::{self, Limits};
use crate::{Error, Result};

/// Only a hung tool should reach this. A very large ruleset can take minutes on a slow machine, and a retry starts over.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Enough to list millions of rules.
const MAX_OUTPUT_BYTES: usize = 1 << 30;

/// Holds the newer `nft` with its own loader and libraries.
const FALLBACK_DIRECTORY: &str = "/opt/meshwork/nft";

const CRASH_MESSAGE: &str =
    "nft crashed, probably on a set that a newer nft created; upgrade nftables to 1.1.3 or later";

/// Never reset, because the sets that the fallback creates also crash the old `nft`.
static USES_FALLBACK: AtomicBool = AtomicBool::new(false);

/// Applies a script in one transaction. With [`Error::NftRefused`] nothing of it has taken effect.
pub fn apply(script: &str) -> Result<()> {
    let output = run(&["-f", "-"], script)?;
    accepted(&output, || "apply a script".into())
}

/// The listing of a table in nft's own syntax, `None` if there is no such table.
pub fn list_table(family: &str, name: &str) -> Result<Option<String>> {
    let (family, name) = (word(family)?, word(name)?);
    let output = run(&["list", "table", family, name], "")?;
    match accepted(&output, || format!("list table {family} {name}")) {
        Ok(()) => Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes a table and its contents. Succeeds if it is absent.
pub fn delete_table(family: &str, name: &str) -> Result<()> {
    let (family, name) = (word(family)?, word(name)?);
    // Adding is idempotent and ensures that there is a table to delete.
    apply(&format!("add table {family} {name}\ndelete table {family} {name}\n"))
}

fn run(arguments: &[&str], script: &str) -> Result<Output> {
    run_tool("nft", arguments, script).map_err(|source| match source.kind() {
        ErrorKind::TimedOut | ErrorKind::FileTooLarge => Error::refused("run nft", source),
        _ => Error::NftMissing { source },
    })
}

/// Runs `nft` or another firewall tool with `input` on its standard input, and collects its output. A tool that hangs is killed.
pub fn run_tool(program: &str, arguments: &[&str], input: &str) -> io::Result<Output> {
    let limits = Limits::new(TIMEOUT, MAX_OUTPUT_BYTES);
    let run = || subprocess::run(tool(program).args(arguments), input.as_bytes(), limits);
    let mut output = run()?;
    if program == "nft" && output.status.signal() == Some(libc::SIGSEGV) {
        if Path::new(FALLBACK_DIRECTORY).exists() {
            USES_FALLBACK.store(true, Ordering::Relaxed);
            return run();
        }
        output.stderr = CRASH_MESSAGE.into();
    }
    Ok(output)
}

/// The command for a firewall tool. For `nft`, it runs the version that can read this host's ruleset.
#[must_use]
pub fn tool(program: &str) -> Command {
    let mut command = Command::new(program);
    if program == "nft" && USES_FALLBACK.load(Ordering::Relaxed) {
        let directory = Path::new(FALLBACK_DIRECTORY);
        command = Command::new(directory.join("ld.so"));
        command.arg("--library-path").arg(directory).arg(directory.join("nft"));
    }
    // Errors are matched by text, so they must not be localised.
    command.env("LC_ALL", "C");
    command
}

fn accepted(output: &Output, operation: impl FnOnce() -> String) -> Result<()> {
    match output.status.success() {
        true => Ok(()),
        false => Err(Error::NftRefused { operation: operation(), stderr: subprocess::failure(output) }),
    }
}

/// Rejects names that `nft` could interpret as options or syntax.
fn word(text: &str) -> Result<&str> {
    let plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|character| character.is_ascii_alphanumeric() || matches!(character, '_' | '-' | '.'));
    match plain {
        true => Ok(text),
        false => Err(Error::invalid("nftables name", text, "expected a letter followed by letters, digits, _ - or .")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_nft_could_misread_are_refused() {
        for text in ["", "-f", "a b", "a;flush", "1st", "{x}"] {
            assert!(matches!(list_table("inet", text), Err(Error::Invalid { .. })), "{text:?}");
        }
    }

    #[test]
    fn truncates_error_output_inside_a_character() {
        let stderr = "é".repeat(2048).as_bytes()[1..].to_vec();
        let output = Output { status: ExitStatusExt::from_raw(256), stdout: Vec::new(), stderr };
        let Err(Error::NftRefused { stderr, .. }) = accepted(&output, String::new) else { panic!("not refused") };
        assert!(stderr.len() <= 2048 + 6);
    }
}
