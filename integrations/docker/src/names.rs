//! Publishes containers' names and makes them resolve by short name.
//!
//! Docker's embedded DNS server knows only local containers. Every name is therefore a static record under the network's
//! domain, which the container searches first. `meshd` merges the records of all hosts and deletes them with the lease. Being
//! static, they also hide the lease's IPv6 address, which the container does not have.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use meshwork_api::client::ClientError;
use meshwork_api::dns::DnsRecordChange;
use meshwork_api::model::{Lease, Status};

use crate::driver::Driver;
use crate::error::{Error, Result};
use crate::resolv_conf;
use crate::state::{Container, Endpoint};

/// After its rewrite, Docker takes tens of milliseconds to start the container's process.
const REWRITE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// After this time, reconciliation takes over.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A container can write to its own `resolv.conf`.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// Publishes what is known before the container runs. After a failure, [`publish`] tries again.
///
/// Only for calls from Docker. At other times, the edit of `resolv.conf` could race with Docker's own, and leave the container
/// without the embedded DNS server.
pub(crate) fn publish_early(driver: &Driver, endpoint: &Endpoint, container: &Container, lease: &Lease) {
    let Some(domain) = lease.resolver.search.first() else { return };
    let configured = configure_resolver(driver, endpoint, container, lease, domain);
    let added = change(driver, "/v1/dns/add", endpoint, container, &container.pod.name);
    if let Err(error) = configured.and(added) {
        tracing::warn!(container = container.pod.name, %error, "failed to set up DNS before the container's start");
    }
}

/// Docker rewrites `resolv.conf` once more between the driver's last call and the container's start. Docker 20.10 keeps an
/// earlier edit. Docker 26 starts over from the host's file, so a thread waits for that and edits it again.
fn configure_resolver(
    driver: &Driver,
    endpoint: &Endpoint,
    container: &Container,
    lease: &Lease,
    domain: &str,
) -> Result<()> {
    edit(driver, container, |text| resolv_conf::after_connect(text, domain, None))?;
    let (path, domain) = (resolv_conf_path(driver, container)?, domain.to_owned());
    let server = fallback_server(driver, endpoint, lease)?;
    let await_rewrite = move || {
        let (deadline, mut is_final) = (Instant::now() + REWRITE_TIMEOUT, false);
        while !is_final && Instant::now() < deadline {
            thread::sleep(REWRITE_POLL_INTERVAL);
            let edited = edit_file(&path, |text| {
                is_final = resolv_conf::is_final(text);
                if is_final { resolv_conf::after_connect(text, &domain, server) } else { text.to_owned() }
            });
            is_final |= edited.is_err();
        }
    };
    thread::Builder::new()
        .name("resolver".to_owned())
        .spawn(await_rewrite)
        .map(drop)
        .map_err(Error::io("start a thread"))
}

/// Docker does not forward the queries of a container on an internal network.
fn fallback_server(driver: &Driver, endpoint: &Endpoint, lease: &Lease) -> Result<Option<IpAddr>> {
    let is_internal = driver.store.network(endpoint.gateway)?.internal;
    Ok(lease.resolver.nameservers.iter().copied().find(|server| is_internal && server.is_ipv4()))
}

/// Publishes all names. Docker reports aliases only once the container has started.
pub(crate) fn publish(driver: &Driver, key: &str, lease: &Lease) -> Result<()> {
    let endpoint = driver.store.endpoint(key)?;
    let Some(container) = &endpoint.container else { return Ok(()) };
    let Some(details) = driver.engine.container(&container.id)? else { return Ok(()) };
    let mut networks = details.network_settings.networks.into_values();
    let Some(settings) = networks.find(|settings| settings.endpoint == endpoint.id) else { return Ok(()) };
    // Docker adds the short container ID.
    let aliases = settings.aliases.into_iter().filter(|alias| container.id.get(..12) != Some(alias.as_str()));
    let names: BTreeSet<String> = aliases.chain([container.pod.name.clone()]).collect();
    if let Some(domain) = lease.resolver.search.first() {
        let server = fallback_server(driver, &endpoint, lease)?;
        for name in &names {
            change(driver, "/v1/dns/add", &endpoint, container, name)?;
        }
        for name in endpoint.names.difference(&names) {
            change(driver, "/v1/dns/remove", &endpoint, container, name)?;
        }
        edit(driver, container, |text| resolv_conf::after_connect(text, domain, server))?;
    }
    driver.store.update_endpoint(key, |endpoint| endpoint.names = names)
}

/// Stops a disconnected container from searching the network's domain.
pub(crate) fn unconfigure_resolver(driver: &Driver, endpoint: &Endpoint) {
    let Some(container) = &endpoint.container else { return };
    let edited = driver.mesh.get::<Status>("/v1/status").map_err(Error::from).and_then(|status| {
        let domain = format!("{}.{}", container.pod.namespace, status.dns.domain);
        edit(driver, container, |text| resolv_conf::after_disconnect(text, &domain))
    });
    if let Err(error) = edited {
        tracing::debug!(container = container.pod.name, %error, "failed to remove a search domain");
    }
}

/// Adds or removes a record. One that `meshd` rejects, such as an invalid name, is skipped.
fn change(driver: &Driver, route: &str, endpoint: &Endpoint, container: &Container, name: &str) -> Result<()> {
    let name = format!("{name}.{}", container.pod.namespace);
    let record = DnsRecordChange { name, kind: None, data: endpoint.address.map(|ip| ip.to_string()), ttl_s: None };
    match driver.mesh.post::<_, DnsRecordChange>(route, &record) {
        Err(error @ ClientError::Api { status: 400..500, .. }) => {
            tracing::warn!(name = record.name, %error, "skipped a container's DNS name");
            Ok(())
        }
        changed => Ok(changed.map(drop)?),
    }
}

/// Docker's own copy of a container's `resolv.conf`, and never a file that the user mounted in its place.
fn resolv_conf_path(driver: &Driver, container: &Container) -> Result<PathBuf> {
    Ok(driver.engine.root_directory()?.join("containers").join(&container.id).join("resolv.conf"))
}

fn edit(driver: &Driver, container: &Container, change: impl FnOnce(&str) -> String) -> Result<()> {
    let path = resolv_conf_path(driver, container)?;
    match edit_file(&path, change) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(()),
        edited => edited.map_err(Error::io(format!("edit {}", path.display()))),
    }
}

fn edit_file(path: &Path, change: impl FnOnce(&str) -> String) -> io::Result<()> {
    let mut old = String::new();
    File::open(path)?.take(MAX_FILE_BYTES).read_to_string(&mut old)?;
    let new = change(&old);
    if new == old || old.len() as u64 == MAX_FILE_BYTES {
        return Ok(());
    }
    // In place, because the file is bind-mounted, and without a moment at which it is empty.
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(new.as_bytes())?;
    file.set_len(new.len() as u64)?;
    // Docker 26 and later do not configure their embedded server in a file that differs from its checksum.
    let checksum = |text: &str| format!("sha256:{}", HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref()));
    let checksum_path = path.with_extension("conf.hash");
    if fs::read_to_string(&checksum_path).is_ok_and(|stored| stored == checksum(&old)) {
        fs::write(checksum_path, checksum(&new))?;
    }
    Ok(())
}
