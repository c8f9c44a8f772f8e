//! `meshctl ui`: serves the page in `meshctl/ui` on loopback.
//!
//! The browser can fetch only embedded files, one [`snapshot`] and the service map. No part of a request reaches the daemon.

mod assets;
mod routes;
mod server;
mod snapshot;

use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use data_encoding::HEXLOWER;
use meshwork_api::client::Client;
use serde::Serialize;

use self::routes::Site;
pub(crate) use self::snapshot::{Cache, MAX_SNAPSHOT_BYTES};
use crate::cli::Global;
use crate::flows;
use crate::output::{print, text_to_stdout};

/// Shorter than the page's polling interval, so that one tab always gets fresh data.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct UiArguments {
    /// TCP port on 127.0.0.1 [default: any free port]
    #[arg(long)]
    port: Option<u16>,
    /// Print the page's data once. The kubectl plugin runs this in a node's pod
    #[arg(long, hide = true)]
    snapshot: bool,
}

#[derive(Debug, Serialize)]
struct Address {
    url: String,
}

/// Serves the view of the local daemon.
pub(crate) fn run(global: &Global, client: &Client, arguments: &UiArguments) -> anyhow::Result<()> {
    if arguments.snapshot {
        return text_to_stdout(&snapshot::take(client)?);
    }
    let (client, for_map) = (client.clone(), client.clone());
    let service_map = Cache::lazy(CACHE_LIFETIME, move || flows::map::take(&for_map));
    serve(global, arguments, Cache::new(CACHE_LIFETIME, move || snapshot::take(&client))?, service_map)
}

/// Prints the page's address and serves it until the process is interrupted.
pub(crate) fn serve(
    global: &Global,
    arguments: &UiArguments,
    snapshot: Cache,
    service_map: Cache,
) -> anyhow::Result<()> {
    let port = arguments.port.unwrap_or_default();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|error| anyhow!("cannot listen on 127.0.0.1:{port}: {error}; set a different --port"))?;
    let mut random = [0; 16];
    aws_lc_rs::rand::fill(&mut random).ok().context("cannot generate a token: the random number generator failed")?;
    let token = HEXLOWER.encode(&random);
    // Browsers keep the fragment out of requests and Referer headers.
    let address = Address { url: format!("http://{}/#token={token}", listener.local_addr()?) };
    print(global.output, &address, |address, _| format!("{}\n", address.url))?;
    anstream::eprintln!(
        "Open this address in a browser. Anyone with its token can view the mesh. Press Ctrl-C to stop."
    );
    server::run(listener, Site::new(&token, snapshot, service_map)).context("cannot serve the page")
}
