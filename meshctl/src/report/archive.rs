//! The report's format: a tar.gz file with one directory, which ends with `manifest.json`.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use serde::Serialize;

use super::source::Collected;

/// Size limit of all files before compression. It leaves 500 KiB for each of 1,000 nodes.
const MAX_TOTAL_BYTES: usize = 512 << 20;

/// The table of contents.
#[derive(Debug, Serialize)]
pub(super) struct Manifest {
    created: String,
    meshctl: &'static str,
    pub(super) files: Vec<Included>,
    /// Files that are absent or truncated.
    pub(super) missing: Vec<Missing>,
}

#[derive(Debug, Serialize)]
pub(super) struct Included {
    name: String,
    source: String,
    bytes: usize,
}

#[derive(Debug, Serialize)]
pub(super) struct Missing {
    pub(super) name: String,
    source: String,
    pub(super) reason: String,
}

/// Compresses each file as it arrives.
pub(super) struct Archive<W: Write> {
    tar: tar::Builder<GzEncoder<W>>,
    root: String,
    time: Timestamp,
    free_bytes: usize,
    manifest: Manifest,
}

impl<W: Write> Archive<W> {
    pub(super) fn new(writer: W, root: &str, time: Timestamp) -> Self {
        let manifest = Manifest {
            created: time.strftime("%FT%TZ").to_string(),
            meshctl: env!("CARGO_PKG_VERSION"),
            files: Vec::new(),
            missing: Vec::new(),
        };
        let tar = tar::Builder::new(GzEncoder::new(writer, Compression::default()));
        Self { tar, root: root.to_owned(), time, free_bytes: MAX_TOTAL_BYTES, manifest }
    }

    pub(super) fn add(&mut self, Collected { name, origin, bytes, mut problem }: Collected) -> io::Result<()> {
        match bytes {
            Some(bytes) if bytes.len() > self.free_bytes => {
                problem = Some(format!("the report has reached its limit of {} MiB", MAX_TOTAL_BYTES >> 20));
            }
            Some(bytes) => {
                self.free_bytes -= bytes.len();
                self.append(&name, &bytes)?;
                self.manifest.files.push(Included { name: name.clone(), source: origin.clone(), bytes: bytes.len() });
            }
            None => {}
        }
        self.manifest.missing.extend(problem.map(|reason| Missing { name, source: origin, reason }));
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Manifest> {
        self.manifest.files.sort_by(|one, other| one.name.cmp(&other.name));
        self.manifest.missing.sort_by(|one, other| one.name.cmp(&other.name));
        self.append("manifest.json", (serde_json::to_string_pretty(&self.manifest)? + "\n").as_bytes())?;
        self.tar.into_inner()?.finish()?.flush()?;
        Ok(self.manifest)
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.time.as_second().try_into().unwrap_or_default());
        self.tar.append_data(&mut header, format!("{}/{name}", self.root), bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_beyond_the_total_limit_is_listed_as_missing() {
        let mut archive = Archive { free_bytes: 5, ..Archive::new(io::sink(), "r", Timestamp::UNIX_EPOCH) };
        for (name, size) in [("a", 3), ("b", 3), ("c", 2)] {
            let bytes = Some(vec![0; size]);
            archive.add(Collected { name: name.to_owned(), origin: String::new(), bytes, problem: None }).unwrap();
        }
        let Manifest { files, missing, .. } = archive.finish().unwrap();
        assert_eq!(files.iter().map(|file| &file.name).collect::<Vec<_>>(), ["a", "c"]);
        assert!(missing.len() == 1 && missing[0].name == "b" && missing[0].reason.contains("limit"));
    }
}
