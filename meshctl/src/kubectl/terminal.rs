//! Passes a pod's output on without its control characters, with which a compromised node could drive the user's terminal.

use std::io::{ErrorKind, Read, Write as _};
use std::ops::ControlFlow;
use std::process::{Command, Stdio};
use std::thread;

use anyhow::Context as _;

/// Replaces control characters, except those that lay out text.
pub(super) fn printable(text: &str) -> String {
    text.replace(|character: char| character.is_control() && !matches!(character, '\n' | '\t'), "\u{fffd}")
}

/// Runs kubectl, and gives its output to `write` as it arrives. Its errors go to standard error. Returns whether it succeeded.
///
/// If its input is a pipe, that stays open until it exits or this process ends.
pub(super) fn relay(
    kubectl: &mut Command,
    write: impl FnMut(&str) -> anyhow::Result<ControlFlow<()>>,
) -> anyhow::Result<bool> {
    let mut child = kubectl.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("cannot run kubectl")?;
    let _input = child.stdin.take();
    let (output, errors) = child.stdout.take().zip(child.stderr.take()).expect("the streams are piped");
    let to_stderr = |text: &str| {
        std::io::stderr().write_all(text.as_bytes())?;
        Ok(ControlFlow::Continue(()))
    };
    // A failure to write to standard error cannot be reported.
    let errors = thread::Builder::new().spawn(move || drop(copy(errors, to_stderr)))?;
    let copied = copy(output, write);
    let status = child.wait().context("cannot run kubectl")?;
    let _ = errors.join();
    copied.map(|()| status.success())
}

fn copy(mut from: impl Read, mut write: impl FnMut(&str) -> anyhow::Result<ControlFlow<()>>) -> anyhow::Result<()> {
    let (mut buffer, mut held) = ([0; 8192], 0);
    loop {
        let count = match from.read(&mut buffer[held..]) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            result => result.context("cannot read the output of kubectl")?,
        };
        let end = held + count;
        // A read can end within a character.
        held = buffer[..end].utf8_chunks().last().filter(|_| count > 0).map_or(0, |chunk| chunk.invalid().len());
        if write(&printable(&String::from_utf8_lossy(&buffer[..end - held])))?.is_break() || count == 0 {
            return Ok(());
        }
        buffer.copy_within(end - held..end, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_character_may_span_two_reads() {
        let bytes = ["é\t€\u{9b}\n".as_bytes(), &[0xe2]].concat();
        for middle in 0..bytes.len() {
            let mut text = String::new();
            let append = |part: &str| {
                text.push_str(part);
                Ok(ControlFlow::Continue(()))
            };
            copy(bytes[..middle].chain(&bytes[middle..]), append).unwrap();
            assert_eq!(text, "é\t€\u{fffd}\n\u{fffd}");
        }
    }
}
