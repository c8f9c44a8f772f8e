//! Connects the DNS server to the mesh.
//!
//! - [`zone`]: per-node updates of the mesh zone
//! - [`static_records`]: records added with `meshctl dns add`
//! - [`host_resolver`]: makes the host's programs use the server

pub(crate) mod host_resolver;
pub(crate) mod static_records;
pub(crate) mod zone;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use futures_util::future::LocalBoxFuture;
use meshwork_api::model::{DnsStatus, Resolver};
use meshwork_dns::Dns;
use meshwork_ipam::Leases;
use meshwork_kubernetes::Mirror;

use crate::cluster_watch::Consumer;
use crate::config::{Config, is_for_dns};

impl Consumer for Dns {
    fn mirror<'a>(&'a self, config: &'a Config) -> LocalBoxFuture<'a, Option<Mirror<'a>>> {
        Box::pin(self.cluster_mirror(&config.state_dir))
    }
}

/// The `resolv.conf` of a pod in this namespace.
pub(crate) fn resolver(dns: Option<&Dns>, namespace: &str) -> Resolver {
    let Some(dns) = dns else { return Resolver::default() };
    // `resolv.conf` cannot name a port.
    let servers = dns.for_pods().into_iter().filter(|address| address.port() == 53);
    let domain = dns.domain();
    let own = (!namespace.is_empty()).then(|| format!("{namespace}.{domain}"));
    Resolver {
        nameservers: servers.map(|address| address.ip()).collect(),
        search: own.into_iter().chain([domain.to_string()]).collect(),
    }
}

/// The addresses that the host holds only for DNS: the well-known ones and the cluster's.
pub(crate) fn dedicated_addresses(config: &Config, listen: &BTreeSet<SocketAddr>) -> BTreeSet<IpAddr> {
    let configured = config.dns.as_ref().map(|dns| &dns.listen);
    let is_configured = |address: &SocketAddr| configured.is_some_and(|configured| configured.contains(address));
    let only = listen.iter().filter(|address| is_for_dns(address.ip()) || !is_configured(address));
    only.map(SocketAddr::ip).collect()
}

/// Tells the server which namespace each local client belongs to.
pub(crate) fn set_pods(dns: &Dns, leases: &Leases) {
    let pods = leases.values().map(|lease| &lease.pod);
    dns.set_pods(pods.flat_map(|pod| pod.addresses.iter().map(|address| (*address, &*pod.namespace, &*pod.name))));
}

pub(crate) fn status(dns: &Dns) -> DnsStatus {
    let status = dns.status();
    DnsStatus {
        listen: status.listen,
        domain: dns.domain().to_string(),
        upstream: status.upstream,
        cluster: status.cluster.addresses.into_iter().collect(),
        cluster_taken: status.cluster.is_taken,
    }
}
