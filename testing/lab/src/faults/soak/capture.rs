//! Finds markers in everything that the hosts send to the fabric, whatever its protocol or encapsulation.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use meshwork_sys::process::{Signal, signal};

use super::history::Marker;
use crate::error::{Error, Result};
use crate::{Lab, Progress, Running, eventually};

const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct MarkerCapture {
    tcpdump: Running,
    matches: PathBuf,
}

impl MarkerCapture {
    /// The packets are searched as a stream, because an hour of them would fill a disk.
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let matches = lab.name().directory().join("markers");
        let script = r#"exec tcpdump -i any -n -B 16384 -Z root -w - inbound > >(LC_ALL=C grep -aoE "$0" >"$1"; echo searched >&2)"#;
        let line = ["bash", "-c", script, Marker::PATTERN, &matches.to_string_lossy()];
        let mut tcpdump = lab.fabric().namespace().spawn(line, &matches.with_extension("log"))?;
        tcpdump.wait_for("listening on", TIMEOUT)?;
        Ok(Self { tcpdump, matches })
    }

    pub(super) fn finish(self) -> Result<Vec<Marker>> {
        signal(self.tcpdump.id(), Signal::Term)?;
        let log = eventually(TIMEOUT, "the end of the capture", || {
            let log = self.tcpdump.printed();
            Ok(if log.contains("searched") { Progress::Done(log) } else { Progress::Missing(log) })
        })?;
        if !log.contains("\n0 packets dropped by kernel") {
            return Err(Error::Unproven(format!("the capture is incomplete; run fewer jobs: {log}")));
        }
        let matches = fs::read(&self.matches).map_err(Error::io("read the captured markers"))?;
        Ok(matches.split(|byte| *byte == b'\n').filter_map(Marker::parse).collect())
    }
}
