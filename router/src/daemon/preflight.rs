//! `--check`: runs every reversible startup step and reports all failures at once.

use std::io::Write;
use std::path::Path;

use meshwork_api::install::{Installation, Step};
use meshwork_state::StateError;
use meshwork_sys::netlink::Netlink;
use meshwork_sys::nft;
use meshwork_sys::tun::{Tun, TunOptions};

use super::{StartError, metrics, port, require_capabilities, secrets};
use crate::config::Config;
use crate::datapath::kernel::guard;
use crate::datapath::kernel::underlay::Underlay;
use crate::diagnostics::health::disk;
use crate::dns::host_resolver;

/// A temporary device, because the daemon may be starting with the real one.
const TRIED_DEVICE: &str = "meshtry0";

/// Prints an [`Installation`] and returns the first failure.
pub(super) async fn check(config: &Config) -> Result<(), StartError> {
    let checks = [
        ("privileges", require_capabilities().map(|()| "sufficient".to_owned())),
        (
            "firewall",
            nft::list_table("inet", guard::TABLE_NAME).map(|_| "nftables is available".to_owned()).map_err(Into::into),
        ),
        ("tunnel device", tunnel_device()),
        ("secret", secret(config)),
        (
            "port",
            port::bind(config.listen).await.map(|free| format!("{} is free", free.local_address())).map_err(Into::into),
        ),
        ("metrics port", metrics(config, None).await.map(|_| format!("{} is free", config.metrics_listen))),
        ("pod range", range(config)),
        ("state directory", state_directory(config)),
    ];
    let names = config.dns_host.then(|| Step::good("host DNS", host_resolver::describe_setup()));
    let (mut steps, mut first) = (Vec::new(), None);
    for (what, found) in checks {
        steps.push(Step::of(what, found.as_ref()));
        first = first.or(found.err());
    }
    steps.extend(names);
    let answer = serde_json::to_string_pretty(&Installation::new(false, steps)).map_err(std::io::Error::other)?;
    writeln!(std::io::stdout(), "{answer}")?;
    first.map_or(Ok(()), Err)
}

fn tunnel_device() -> Result<String, StartError> {
    let tun = Tun::open(TRIED_DEVICE, TunOptions::default())?;
    Ok(format!("available{}", if tun.udp_segmentation() { "" } else { "; UDP is faster on Linux 6.2 or later" }))
}

fn secret(config: &Config) -> Result<String, StartError> {
    secrets::expect(config)?;
    let is_new = secrets::missing(config).is_some();
    Ok(if is_new { "none yet; this node will generate one" } else { "found" }.to_owned())
}

/// Tests the nearest directory that exists, because a check must leave nothing behind.
fn state_directory(config: &Config) -> Result<String, StartError> {
    let existing = config.state_dir.ancestors().find(|directory| directory.is_dir()).unwrap_or(Path::new("."));
    disk::test_write(existing).map_err(StateError::from)?;
    Ok(format!("{} can be written", config.state_dir.display()))
}

fn range(config: &Config) -> Result<String, StartError> {
    let underlay = Underlay::reader(config)(&mut Netlink::connect()?, &[])?;
    match underlay.overlaps.first() {
        Some(overlap) => Err(StartError::Overlap(overlap.clone())),
        None => Ok(format!("{} and {} are free here; MTU {}", config.range4, config.range6, underlay.pod_mtu())),
    }
}
