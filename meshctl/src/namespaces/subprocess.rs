//! Runs a container runtime's command line.

use std::io;
use std::process::Command;

use meshwork_sys::subprocess::{self, Limits};

use super::RUNTIME_TIMEOUT;

/// Size limit of the output. One container takes tens of kilobytes.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

/// Returns the command's standard output, or kills it after the timeout.
pub(super) fn output(command: &mut Command) -> io::Result<Vec<u8>> {
    Ok(subprocess::run(command, b"", Limits::new(RUNTIME_TIMEOUT, MAX_OUTPUT_BYTES))?.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_read_to_the_end() {
        assert_eq!(output(Command::new("echo").arg("a")).unwrap(), b"a\n");
        assert_eq!(output(&mut Command::new("/nonexistent")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
