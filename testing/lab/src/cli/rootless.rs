//! Rootless labs: user, mount and network namespaces with an empty `/run`, in which the caller is root.
//!
//! An idle keeper process holds the namespaces open. The first command starts it, later commands join it, and it is
//! stopped when no lab remains. This uses `unshare` and `nsenter` because a multithreaded process cannot change its
//! user namespace.

use std::env;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;

use anyhow::{Context, Result, bail};
use meshwork_lab::cleanup;
use meshwork_sys::process::{self, Signal};

/// Set to the keeper's PID inside the rootless namespaces.
const KEEPER_VARIABLE: &str = "MESHLAB_KEEPER";
/// Printed by the keeper once the namespaces can be entered.
const READY: &str = "ready";
/// The keeper's subcommand.
pub(crate) const KEEP: &str = "keep-room";
const REFUSED: &str = "cannot create a user namespace; check `sysctl user.max_user_namespaces` (above 0), \
 `kernel.unprivileged_userns_clone` (1, if present) and `kernel.apparmor_restrict_unprivileged_userns` (0, if \
 present), or run as root";

/// Returns whether this command must enter the rootless namespaces first.
pub(crate) fn is_wanted(asked: bool) -> Result<bool> {
    Ok(env::var_os(KEEPER_VARIABLE).is_none() && (asked || user()? != 0))
}

/// Re-executes this command in the rootless namespaces. Returns only on failure.
pub(crate) fn enter() -> Result<std::convert::Infallible> {
    check_tun()?;
    let keeper = match living_keeper()? {
        Some(keeper) => keeper,
        None => make()?,
    };
    let keeper = keeper.to_string();
    let mut command = Command::new("nsenter");
    command.args(["--target", &keeper, "--user", "--mount", "--net", "--preserve-credentials", "--wd=."]);
    command.arg("--").arg(env::current_exe()?).args(env::args_os().skip(1)).env(KEEPER_VARIABLE, keeper);
    Err(command.exec()).context("cannot run nsenter; install util-linux")
}

/// Stops the keeper if this command runs rootless and no lab remains.
pub(crate) fn leave() -> Result<()> {
    let keeper = env::var(KEEPER_VARIABLE).ok().and_then(|keeper| keeper.parse().ok());
    let Some(keeper) = keeper.filter(|_| cleanup::labs().is_ok_and(|labs| labs.is_empty())) else { return Ok(()) };
    match process::signal(keeper, Signal::Term) {
        // A concurrent command may have stopped it already.
        Err(error) if !error.is_not_found() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Runs the keeper: mounts `/run` and sleeps until [`leave`].
pub(crate) fn keep() -> Result<std::convert::Infallible> {
    let line = ["-t", "tmpfs", "-o", "mode=0755", "tmpfs", "/run"];
    let mounted = Command::new("mount").args(line).status().context("cannot run mount; install util-linux")?;
    if !mounted.success() {
        bail!("cannot mount a tmpfs on /run in a user namespace; run as root");
    }
    writeln!(io::stdout(), "{READY}")?;
    loop {
        thread::park();
    }
}

/// Creates the namespaces and returns the keeper's PID.
fn make() -> Result<u32> {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "--net", "--"]).arg(env::current_exe()?).arg(KEEP);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut keeper = command.spawn().context("cannot run unshare; install util-linux")?;
    if !says_ready(&mut keeper)? {
        let mut printed = String::new();
        keeper.stderr.take().map_or(Ok(0), |mut errors| errors.read_to_string(&mut printed))?;
        keeper.wait()?;
        bail!("{REFUSED} ({})", printed.trim());
    }
    record(keeper.id())?;
    Ok(keeper.id())
}

fn says_ready(keeper: &mut Child) -> Result<bool> {
    let mut line = String::new();
    if let Some(printed) = keeper.stdout.take() {
        BufReader::new(printed).read_line(&mut line)?;
    }
    Ok(line.trim() == READY)
}

/// Returns this user's running keeper. The owner and command line are checked because PIDs are reused.
fn living_keeper() -> Result<Option<u32>> {
    let record = record_path()?;
    let ours = |path: &Path| {
        Ok::<_, anyhow::Error>(fs::symlink_metadata(path).is_ok_and(|file| Some(file.uid()) == user().ok()))
    };
    let Ok(text) = fs::read_to_string(&record) else { return Ok(None) };
    let Ok(keeper) = text.trim().parse::<u32>() else { return Ok(None) };
    let process = PathBuf::from(format!("/proc/{keeper}"));
    let line = fs::read(process.join("cmdline")).unwrap_or_default();
    let keeps = line.split(|byte| *byte == 0).any(|word| word == KEEP.as_bytes());
    Ok((keeps && ours(&record)? && ours(&process)?).then_some(keeper))
}

fn record(keeper: u32) -> Result<()> {
    let path = record_path()?;
    // An existing file is stale. Another user's file or symlink in /tmp survives this and makes `create_new` fail.
    let _ = fs::remove_file(&path);
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    let written = file.and_then(|mut file| writeln!(file, "{keeper}"));
    written.with_context(|| format!("cannot write {}; remove it, or set XDG_RUNTIME_DIR", path.display()))
}

fn record_path() -> Result<PathBuf> {
    Ok(match env::var_os("XDG_RUNTIME_DIR") {
        Some(directory) => PathBuf::from(directory).join("meshlab-room"),
        None => env::temp_dir().join(format!("meshlab-room-{}", user()?)),
    })
}

fn user() -> Result<u32> {
    Ok(fs::metadata("/proc/self").context("cannot read /proc")?.uid())
}

/// Root in a user namespace can create TUN devices, but the host's permissions on the device file still apply.
fn check_tun() -> Result<()> {
    let opened = File::options().read(true).write(true).open("/dev/net/tun");
    opened.map(drop).context(
        "cannot open /dev/net/tun; run `modprobe tun` and `chmod 0666 /dev/net/tun` as root (the default on \
         most distributions), or run meshlab as root",
    )
}
