//! Announces this node's pod prefixes and Service addresses to routers. It learns no routes.
//!
//! It runs on its own thread, so that a busy event loop delays no keepalive, and it is a client of that loop.
//!
//! - [`speaker`]: collects the prefixes, starts the sessions and reports to the node
//! - [`peer`]: keeps one session up; [`connection`] is one attempt
//! - [`interfaces`]: chooses peers, sources and next hops from the host's addresses
//! - [`services`]: the Service addresses that this node should attract
//! - [`withdrawal`]: ends the graceful restart at routers that are no longer used

mod connection;
mod interfaces;
mod peer;
mod services;
mod speaker;
mod withdrawal;

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use meshwork_bgp::Restart;
use tokio::sync::oneshot;

pub(crate) use self::withdrawal::purge;
use crate::cluster_watch::Consumer;
use crate::config::{BgpConfig, Config, ConfigError};
use crate::node::NodeHandle;
use crate::service_proxy::ServiceProxy;

/// Dropping this closes the connections without a notification, so the routers keep the routes for the next process.
pub(crate) struct Running {
    /// Set if Service addresses are announced.
    pub(crate) consumer: Option<Arc<dyn Consumer>>,
    _stop: oneshot::Sender<()>,
}

/// The filters for Service addresses would cut off a node whose own address is among them.
pub(crate) fn check_ranges(bgp: &BgpConfig) -> Result<(), ConfigError> {
    // The speaker reports a failure to read them.
    let interfaces = interfaces::Interfaces::read().unwrap_or_default();
    for (setting, ranges) in [
        ("--bgp-cluster-ips", &bgp.access.cluster_ips),
        ("--bgp-external-ips", &bgp.access.external_ips),
        ("--bgp-load-balancer-ips", &bgp.access.load_balancer_ips),
    ] {
        if let Some(own) = interfaces.on_link().find(|own| ranges.iter().any(|range| range.contains(own))) {
            let message =
                format!("the range contains this node's address {own}; list only ranges of Service addresses");
            return Err(ConfigError::Value { setting, message });
        }
    }
    Ok(())
}

/// Keeps a takeover from ending working sessions. Without a running daemon, a bad password must not keep the mesh down.
pub(crate) fn check_passwords(bgp: &BgpConfig, config: &Config) -> Result<(), ConfigError> {
    if config.takeover.is_none() || UnixStream::connect(&config.socket).is_err() {
        return Ok(());
    }
    let peers = interfaces::Interfaces::read().unwrap_or_default().select(&bgp.peers, &config.nickname);
    let mut files = peers.into_iter().filter_map(|peer| peer.password_file.as_deref());
    files
        .try_for_each(|file| connection::password(file).map(drop))
        .map_err(|error| ConfigError::Value { setting: "--bgp-peer", message: error.to_string() })
}

/// Starts announcing if BGP is on, and withdraws what the previous process announced to other routers. `found_datapath` says
/// whether that process's kernel objects were still in place.
pub(crate) fn start(
    bgp: Option<BgpConfig>,
    config: &Arc<Config>,
    node: &NodeHandle,
    proxy: Option<ServiceProxy>,
    found_datapath: bool,
) -> io::Result<Option<Running>> {
    withdrawal::start(config, bgp.as_ref().map(|bgp| bgp.peers.as_slice()).unwrap_or_default())?;
    let Some(bgp) = bgp else { return Ok(None) };
    let (runtime, (stop, stopped)) = (runtime()?, oneshot::channel());
    let restart = if found_datapath { Restart::ForwardingPreserved } else { Restart::ForwardingLost };
    let (config, node) = (Arc::clone(config), node.clone());
    let feed = Arc::new(services::Feed::new(bgp.kubernetes.clone()));
    let consumer = bgp.kubernetes.is_some().then(|| Arc::clone(&feed) as Arc<dyn Consumer>);
    meshwork_supervisor::spawn_thread("bgp", move || {
        runtime.block_on(async {
            tokio::select! {
                _ = speaker::run(bgp, &config, &node, proxy, restart, &feed) => {}
                _ = stopped => {}
            }
        });
    })?;
    Ok(Some(Running { consumer, _stop: stop }))
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}
