//! Configures the host's resolver for mesh names (`--dns-host`).
//!
//! systemd-resolved gets routing domains on the TUN (split DNS). A plain `resolv.conf` gets our server as its first
//! entry. Other names still resolve while the daemon is down: resolved sends them elsewhere, and our loopback address
//! refuses queries immediately, so the next server is tried. That address needs no setup, and container runtimes do not
//! copy it into containers.
//!
//! A running daemon removes the entry if it cannot listen on the address, which another DNS server may hold.
//!
//! Other setups are left unchanged, and the log explains what to add. Overwritten settings are restored at the next
//! poll. A dedicated thread does this work, so a slow disk or hung command blocks nothing else.

mod resolv_conf;
mod resolved;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use meshwork_dns::zones::services;
use meshwork_dns::{Config as DnsConfig, Dns};
use meshwork_sys::netlink::Netlink;

use self::resolv_conf::Resolver;
use crate::config::{HOST_DNS_LISTEN, RESOLV_CONF};
use crate::datapath::kernel::TUN_NAME;

/// A poll reads one small file and one link. Network managers rewrite the file when addresses change.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Poll interval while waiting for the DNS server to start listening.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the thread that keeps the host's resolver configured.
///
/// # Errors
/// The thread cannot be created.
pub(crate) fn start(config: &DnsConfig, dns: Arc<Dns>) -> io::Result<()> {
    let (mut domains, server) = (domains(config), server(config));
    domains.extend(dns.aliases().iter().map(ToString::to_string));
    let mut host = Host { dns, domains, server, configured: None, warning: String::new() };
    thread::Builder::new().name("host-resolver".to_owned()).spawn(move || {
        let started = Instant::now();
        while !host.is_listening() && started.elapsed() < POLL_INTERVAL {
            thread::sleep(STARTUP_POLL_INTERVAL);
        }
        loop {
            host.reconcile();
            thread::sleep(POLL_INTERVAL);
        }
    })?;
    Ok(())
}

/// Describes how the host will resolve mesh names, or what the operator must configure.
#[must_use]
pub(crate) fn describe_setup() -> String {
    match Resolver::detect(Path::new(RESOLV_CONF)) {
        Resolver::Resolved => "systemd-resolved will forward queries for mesh names to this node".to_owned(),
        Resolver::File(_) => format!("this node will be the first name server in {RESOLV_CONF}"),
        Resolver::Unsupported(remedy) => format!("the host resolver needs manual setup: {remedy}"),
    }
}

/// Removes our `resolv.conf` entry, logging any failure. The systemd-resolved settings disappear with the TUN.
pub(crate) fn withdraw() {
    match resolv_conf::remove_entry(Path::new(RESOLV_CONF)) {
        Ok(true) => tracing::debug!("removed our name server from {RESOLV_CONF}"),
        Ok(false) => {}
        Err(error) => tracing::warn!("cannot update {RESOLV_CONF}: {error}; remove `{}` manually", resolv_conf::LINE),
    }
}

/// The domains that only our DNS server can resolve.
fn domains(dns: &DnsConfig) -> Vec<String> {
    let cluster = dns.cluster.as_ref().map(|cluster| cluster.domain.to_string());
    let reverse = dns.ranges.iter().copied().flat_map(resolved::reverse_zones);
    [dns.domain.to_string(), services::DOMAIN.to_owned()].into_iter().chain(cluster).chain(reverse).collect()
}

/// The server address for systemd-resolved, which would treat a loopback address as a global server.
fn server(dns: &DnsConfig) -> Option<String> {
    let usual = dns.listen.iter().find(|address| address.is_ipv4() && !address.ip().is_loopback());
    usual.map(|address| if address.port() == 53 { address.ip().to_string() } else { address.to_string() })
}

/// Removes our entry and returns `why`, extended with the error if the removal failed.
fn suspend_entry(why: String) -> String {
    match resolv_conf::suspend_entry(Path::new(RESOLV_CONF)) {
        Ok(_) => why,
        Err(error) => {
            format!("{why}; also remove `{}` from {RESOLV_CONF}, which cannot be updated ({error})", resolv_conf::LINE)
        }
    }
}

struct Host {
    dns: Arc<Dns>,
    domains: Vec<String>,
    server: Option<String>,
    /// The link configured in systemd-resolved, and whether its state file was visible.
    configured: Option<(u32, bool)>,
    /// Avoids logging the same warning repeatedly.
    warning: String,
}

impl Host {
    fn reconcile(&mut self) {
        let outcome = match Resolver::detect(Path::new(RESOLV_CONF)) {
            Resolver::Resolved => self.configure_resolved(),
            Resolver::File(_) if !self.is_listening() => Err(suspend_entry(format!(
                "meshd cannot listen on {HOST_DNS_LISTEN}; configure the other DNS server not to bind that address"
            ))),
            Resolver::File(text) => resolv_conf::add_entry(Path::new(RESOLV_CONF), &text).map_err(|error| {
                format!("cannot write {RESOLV_CONF}: {error}; add `{}` as its first server", resolv_conf::LINE)
            }),
            Resolver::Unsupported(remedy) => Err(suspend_entry(remedy)),
        };
        let warning = outcome.err().unwrap_or_default();
        if !warning.is_empty() && warning != self.warning {
            tracing::warn!("this host cannot resolve mesh names: {warning}");
        }
        self.warning = warning;
    }

    /// Whether our DNS server is listening on the address in our entry.
    fn is_listening(&self) -> bool {
        self.dns.listening().contains(&HOST_DNS_LISTEN)
    }

    /// Configures systemd-resolved again if the TUN was recreated or the settings were lost.
    fn configure_resolved(&mut self) -> Result<(), String> {
        let tun =
            Netlink::connect().and_then(|mut netlink| netlink.link(TUN_NAME)).map_err(|error| error.to_string())?;
        // A missing TUN is temporary: it either appears or the daemon exits.
        let (Some(tun), Some(server)) = (tun, &self.server) else { return Ok(()) };
        let is_configured = || Some((tun.index, resolved::is_configured(tun.index)));
        if self.configured.is_none() || self.configured != is_configured() {
            self.configured = None;
            resolved::configure(TUN_NAME, server, &self.domains)?;
            self.configured = is_configured();
            tracing::info!(domains = ?self.domains, "configured systemd-resolved for mesh names");
        }
        Ok(())
    }
}
