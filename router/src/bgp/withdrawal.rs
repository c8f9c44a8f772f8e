//! Removes this node's routes from routers that it no longer uses.
//!
//! A daemon that stops cannot know whether it will be back, so it always leaves its routes behind. It records its peers in a
//! runtime file instead. `--purge`, or a daemon without one of those peers, opens a session that lacks the graceful restart
//! capability, at which the router deletes the routes (RFC 4724, section 4.2). If that fails, they expire after the restart time.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use meshwork_bgp::Restart;
use meshwork_kubernetes::DiskCache;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, ConnectionError, Timers};
use super::interfaces::Interfaces;
use super::services::CACHE_DIRECTORY;
use crate::config::{BgpPeer, Config};
use crate::support::runtime_files;

const MAX_FILE_BYTES: usize = 4 << 20;

/// A router refuses connections for a moment after a session has ended.
const TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

const WITHOUT_RESTART: Timers = Timers { hold_time_s: 90, restart_time_s: None };

fn path(socket: &Path) -> PathBuf {
    runtime_files::beside(socket, "bgp")
}

/// Records the peers in use. The file names password files, but holds no password.
pub(super) fn record(socket: &Path, peers: &[BgpPeer]) {
    let (path, entries) = (path(socket), Vec::from_iter(peers.iter().map(ToString::to_string)));
    let written = if peers.is_empty() { runtime_files::remove(&path) } else { runtime_files::replace(&path, &entries) };
    if let Err(error) = written {
        tracing::warn!(
            %error,
            path = %path.display(),
            "failed to record the BGP peers, so a purge cannot withdraw the routes; make the directory writable"
        );
    }
}

fn recorded(socket: &Path) -> Vec<BgpPeer> {
    let entries = runtime_files::read::<Vec<String>>(&path(socket), MAX_FILE_BYTES).unwrap_or_default();
    entries.iter().filter_map(|entry| BgpPeer::parse(entry).ok()).collect()
}

/// Withdraws from all recorded peers and removes the files. Blocks for a few seconds at most.
pub(crate) fn purge(config: &Config) -> io::Result<()> {
    // The rest of the purge is refused while a daemon runs.
    if std::os::unix::net::UnixStream::connect(&config.socket).is_ok() {
        return Ok(());
    }
    withdraw(recorded(&config.socket))?;
    record(&config.socket, &[]);
    DiskCache::purge(&config.state_dir.join(CACHE_DIRECTORY));
    Ok(())
}

/// Withdraws, in the background, from the recorded peers that `configured` does not select for this node.
pub(super) fn start(config: &Config, configured: &[BgpPeer]) -> io::Result<()> {
    let mut former = recorded(&config.socket);
    if former.is_empty() {
        return Ok(());
    }
    let current = Interfaces::read().map_err(io::Error::other)?.select(configured, &config.nickname);
    former.retain(|former| current.iter().all(|peer| peer.address != former.address));
    // While BGP is on, the speaker replaces the file.
    let unused_file = configured.is_empty().then(|| config.socket.clone());
    let run = move || match withdraw(former) {
        Ok(()) => unused_file.iter().for_each(|socket| record(socket, &[])),
        Err(error) => tracing::warn!(%error, "failed to withdraw the BGP routes; they expire after the restart time"),
    };
    std::thread::Builder::new().name("bgp-withdrawal".to_owned()).spawn(run).map(drop)
}

fn withdraw(peers: Vec<BgpPeer>) -> io::Result<()> {
    if !peers.is_empty() {
        super::runtime()?.block_on(async { JoinSet::from_iter(peers.into_iter().map(withdraw_from)).join_all().await });
    }
    Ok(())
}

async fn withdraw_from(peer: BgpPeer) {
    let mut error = ConnectionError::NoAnswer;
    let attempts = async {
        while let Err(latest) = attempt(&peer).await {
            error = latest;
            sleep(RETRY_INTERVAL).await;
        }
    };
    match timeout(TIMEOUT, attempts).await {
        Ok(()) => tracing::info!(peer = %peer.address, "withdrew the BGP routes"),
        Err(_) => tracing::warn!(
            peer = %peer.address,
            %error,
            "failed to withdraw the BGP routes; the router deletes them after the restart time"
        ),
    }
}

async fn attempt(peer: &BgpPeer) -> Result<(), ConnectionError> {
    let mut connection = Connection::open(peer, WITHOUT_RESTART, Restart::No).await?;
    while connection.session.established().is_none() {
        connection.step().await?;
    }
    connection.session.shut_down();
    connection.finish().await;
    Ok(())
}
