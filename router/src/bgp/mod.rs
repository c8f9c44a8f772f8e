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
use std::sync::Arc;

use tokio::sync::oneshot;

pub(crate) use self::withdrawal::purge;
use crate::config::{BgpConfig, Config};
use crate::node::NodeHandle;

/// Dropping this closes the connections without a notification, so the routers keep the routes for the next process.
pub(crate) struct Running {
    _stop: oneshot::Sender<()>,
}

/// Starts announcing if BGP is on, and withdraws what the previous process announced to other routers.
pub(crate) fn start(bgp: Option<BgpConfig>, config: &Arc<Config>, node: &NodeHandle) -> io::Result<Option<Running>> {
    withdrawal::start(config, bgp.as_ref().map_or(&[], |bgp| &bgp.peers))?;
    let Some(bgp) = bgp else { return Ok(None) };
    let (runtime, (stop, stopped)) = (runtime()?, oneshot::channel());
    let (config, node) = (Arc::clone(config), node.clone());
    meshwork_supervisor::spawn_thread("bgp", move || {
        runtime.block_on(async {
            tokio::select! {
                _ = speaker::run(bgp, &config, &node) => {}
                _ = stopped => {}
            }
        });
    })?;
    Ok(Some(Running { _stop: stop }))
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}
