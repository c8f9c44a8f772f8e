//! `meshctl report`: writes a support archive.
//!
//! The archive holds only the output of the listed sources. None of them reads the state directory, configuration files,
//! command lines or environment variables, which is where secrets are. [`redact`] covers those pasted elsewhere by mistake.

mod archive;
mod daemon;
mod host;
mod kernel;
mod redact;
mod source;

use std::fs::{self, OpenOptions};
use std::io::{self, IsTerminal as _, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use jiff::Timestamp;
use meshwork_api::client::Client;
use serde::Serialize;

use self::archive::{Archive, Manifest};
pub(crate) use self::source::{Content, Source};
use crate::cli::Global;
use crate::output::print;
use crate::progress::Progress;
use crate::units::{count, sanitize};

/// Lines per log. Enough for several restarts of a crashing daemon.
pub(crate) const LOG_LINES: &str = "5000";

#[derive(Debug, Args)]
pub(crate) struct ReportArguments {
    /// New file with mode 0600, or - for standard output [default: meshwork-report-NAME-TIME.tar.gz]
    file: Option<PathBuf>,
    /// Metrics address of meshd [default: 127.0.0.1:6782]
    #[arg(long, value_name = "ADDR[:PORT]", env = "MESHD_METRICS_LISTEN", value_parser = daemon::meshd_address)]
    pub(crate) meshd_metrics: Option<SocketAddr>,
    /// Metrics address of mesh-npc [default: 127.0.0.1:6781]
    #[arg(long, value_name = "ADDR:PORT", env = "MESH_NPC_METRICS_LISTEN")]
    pub(crate) npc_metrics: Option<SocketAddr>,
}

/// The result of the command.
#[derive(Debug, Serialize)]
struct Summary {
    file: String,
    #[serde(flatten)]
    manifest: Manifest,
}

/// Writes the report of this host.
pub(crate) fn run(global: &Global, client: &Client, arguments: &ReportArguments) -> anyhow::Result<()> {
    let mut sources = daemon::sources(client, arguments);
    sources.extend(host::sources());
    sources.extend(kernel::sources());
    write(global, arguments, &host::name(), [sources], global.timeout())
}

/// Writes an archive about `subject`. The sources of one batch run concurrently, for at most `timeout`.
pub(crate) fn write(
    global: &Global,
    arguments: &ReportArguments,
    subject: &str,
    batches: impl IntoIterator<Item = Vec<Source>>,
    timeout: Duration,
) -> anyhow::Result<()> {
    let now = Timestamp::now();
    let root = format!("meshwork-report-{}-{}", file_name(subject), now.strftime("%Y%m%dT%H%M%SZ"));
    let fill = |writer: &mut dyn Write| {
        let (mut archive, progress) = (Archive::new(writer, &root, now), Progress::start("the report"));
        for batch in batches {
            source::collect(batch, timeout, &progress, |collected| archive.add(collected))?;
        }
        archive.finish()
    };
    let path = arguments.file.clone().unwrap_or_else(|| format!("{root}.tar.gz").into());
    if path == Path::new("-") {
        if io::stdout().is_terminal() {
            bail!("cannot write the report to a terminal; redirect standard output or name a file");
        }
        let manifest = fill(&mut io::stdout().lock()).context("cannot write the report to standard output")?;
        anstream::eprint!("{}", Summary { file: "standard output".to_owned(), manifest }.table());
        return Ok(());
    }
    let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    let mut file =
        opened.with_context(|| format!("cannot create {} (existing files are never overwritten)", path.display()))?;
    let manifest = fill(&mut file).and_then(|manifest| file.sync_all().map(|()| manifest));
    // An incomplete archive would only block the next attempt.
    let manifest = manifest.inspect_err(|_| drop(fs::remove_file(&path)));
    let manifest = manifest.with_context(|| format!("cannot write {}", path.display()))?;
    print(global.output, &Summary { file: path.display().to_string(), manifest }, |summary, _| summary.table())
}

/// Makes untrusted text safe as one component of a path.
pub(crate) fn file_name(text: &str) -> String {
    let is_safe = |index, c: char| c.is_ascii_alphanumeric() || index > 0 && matches!(c, '-' | '.');
    text.chars().take(253).enumerate().map(|(index, c)| if is_safe(index, c) { c } else { '_' }).collect()
}

impl Summary {
    /// Lists missing files by cause, since a stopped daemon explains many at once.
    fn table(&self) -> String {
        let mut causes: Vec<(&str, Vec<&str>)> = Vec::new();
        for missing in &self.manifest.missing {
            match causes.iter_mut().find(|(reason, _)| *reason == missing.reason) {
                Some((_, names)) => names.push(&missing.name),
                None => causes.push((&missing.reason, vec![&missing.name])),
            }
        }
        let mut text = format!("wrote {} to {}\n", count(self.manifest.files.len(), "file"), sanitize(&self.file));
        for (reason, names) in causes {
            let others = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
            let reason = sanitize(reason.lines().next().unwrap_or_default());
            text += &format!("missing {}{others}: {reason}\n", names[0]);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_the_archive_directory() {
        assert_eq!(file_name("node-1.example"), "node-1.example");
        assert_eq!(file_name("../a b/é\n"), "_._a_b___");
    }
}
