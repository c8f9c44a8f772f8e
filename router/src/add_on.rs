//! Add-on mode: the local pods of another CNI.
//!
//! Each has a lease, and so a mesh address, a name and an identity like any pod. The firewall translates between that address and
//! the pod's own, except for connected meshes that route the other CNI's range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};
use meshwork_state::ExportedService;
use meshwork_sys::netlink::{MAIN_TABLE, Netlink};

use crate::datapath::kernel::add_on::{AddOnTraffic, ExternalPod};
use crate::datapath::kernel::is_ours;
use crate::ipam::allocator::View;
use crate::membership::Mesh;
use crate::services::exports::HOST;
use crate::support::{external_key, runtime_files};

/// The kinds of interface behind which a local pod can be. Tunnels and physical interfaces lead to other machines.
const LOCAL_KINDS: [&str; 6] = ["veth", "bridge", "netkit", "ipvlan", "macvlan", "openvswitch"];

/// A pod that ends loses its route before its status says so.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

pub(crate) struct AddOn {
    /// By their own addresses.
    pods: BTreeMap<IpAddr, ExternalPod>,
    /// The addresses without a local interface, and since when.
    unrouted: BTreeMap<IpAddr, Instant>,
    /// Kubernetes' exports before translation. They can arrive before the pods that they name.
    offer: Option<(String, Vec<ExportedService>)>,
    failure: Option<String>,
    reported_at: Instant,
    /// The runtime file to create with the first report since the boot. Until then, other pods may have the stored addresses.
    awaited_report: Option<PathBuf>,
}

impl AddOn {
    pub(crate) fn new(now: Instant, socket: &Path) -> Self {
        let awaited_report = Some(runtime_files::beside(socket, "external")).filter(|path| !path.exists());
        Self {
            pods: BTreeMap::new(),
            unrouted: BTreeMap::new(),
            offer: None,
            failure: None,
            reported_at: now,
            awaited_report,
        }
    }

    pub(crate) fn reported(&mut self, now: Instant, failure: Option<String>) {
        (self.reported_at, self.failure) = (now, failure);
        if let Some(Err(error)) = self.awaited_report.take().map(|path| std::fs::write(path, b"")) {
            tracing::warn!(%error, "failed to write a runtime file; after a restart, pods will wait for the next report");
        }
    }

    /// Finds the interface of each leased pod. Returns whether anything changed.
    pub(crate) fn update(&mut self, now: Instant, view: &View, host: &[IpAddr], netlink: &mut Netlink) -> bool {
        if self.awaited_report.is_some() {
            return false;
        }
        let links = match local_links(netlink, host.first()) {
            Ok(links) => links,
            Err(error) => {
                self.failure = Some(format!("cannot list the interfaces of pods: {error}"));
                return false;
            }
        };
        let (before, was_unrouted) = (std::mem::take(&mut self.pods), std::mem::take(&mut self.unrouted));
        for (leased, own) in
            view.leases.values().flat_map(|lease| external_key::pairs(&lease.name, &view.usable(lease)))
        {
            match netlink.next_hop(own, 0).ok().flatten().and_then(|hop| links.get(&hop.output)) {
                Some(link) => drop(self.pods.insert(own, ExternalPod { leased, link: link.clone() })),
                None => drop(self.unrouted.insert(own, was_unrouted.get(&own).copied().unwrap_or(now))),
            }
        }
        self.pods != before
    }

    pub(crate) const fn pods(&self) -> &BTreeMap<IpAddr, ExternalPod> {
        &self.pods
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.pods.keys().copied()
    }

    pub(crate) fn traffic(&self, mesh: &Mesh) -> AddOnTraffic {
        let pairs = mesh.connected().terms().flat_map(|terms| {
            terms.local.external_ranges.iter().flat_map(|own| terms.routed_ranges().map(|remote| (*own, remote)))
        });
        let untranslated = pairs.filter(|(own, remote)| own.max_prefix_len() == remote.max_prefix_len()).collect();
        AddOnTraffic { pods: self.pods.clone(), untranslated, siblings: mesh.siblings().collect() }
    }

    /// Replaces the pods' own addresses with their mesh addresses.
    pub(crate) fn translate_exports(&mut self, source: &str, exports: &mut [ExportedService]) {
        if source != HOST {
            self.offer = Some((source.to_owned(), exports.to_vec()));
        }
        let endpoints = exports.iter_mut().flat_map(|(_, record)| &mut record.endpoints);
        for address in endpoints.flat_map(|endpoint| &mut endpoint.addresses) {
            *address = self.pods.get(address).map_or(*address, |pod| pod.leased);
        }
    }

    pub(crate) fn last_offer(&self) -> Option<(String, Vec<ExportedService>)> {
        self.offer.clone()
    }

    /// One pod can be stuck for its own reasons. If all are, the CNI bypasses the host's routing.
    pub(crate) fn fault(&self, now: Instant) -> Option<Fault> {
        let silence = (now > self.reported_at + GRACE_PERIOD).then(|| {
            "the other CNI's pods are not being reported, so new ones cannot use the mesh; check mesh-cluster and the API server".to_owned()
        });
        let cause =
            self.failure.clone().or(silence).or_else(|| self.unrouted_pod(now).filter(|_| self.pods.is_empty()))?;
        Some(Fault::from_error(code::EXTERNAL_PODS_FAILED, cause))
    }

    pub(crate) fn warning(&self, now: Instant) -> Option<String> {
        self.unrouted_pod(now).filter(|_| !self.pods.is_empty())
    }

    fn unrouted_pod(&self, now: Instant) -> Option<String> {
        let (address, _) = self.unrouted.iter().find(|(_, since)| now > **since + GRACE_PERIOD)?;
        Some(format!(
            "the pod at {address} cannot use the mesh, because this host does not route to it through a local interface; check the pod and its CNI"
        ))
    }
}

/// The names of the interfaces that cannot lead off the host, by index.
fn local_links(netlink: &mut Netlink, host: Option<&IpAddr>) -> meshwork_sys::Result<BTreeMap<u32, String>> {
    let defaults = netlink.table_routes(MAIN_TABLE)?.into_iter().filter(|route| route.destination.prefix_len() == 0);
    let mut uplinks = BTreeSet::from_iter(defaults.flat_map(|route| route.outputs));
    uplinks
        .extend(netlink.all_addresses()?.iter().filter(|(_, it)| Some(&it.net.addr()) == host).map(|(index, _)| index));
    let links = netlink.links()?.into_iter().filter(|link| {
        let is_quotable = link.name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.@".contains(letter));
        link.kind.as_deref().is_some_and(|kind| LOCAL_KINDS.contains(&kind))
            && is_quotable
            && !is_ours(&link.name)
            && !uplinks.contains(&link.index)
    });
    Ok(links.map(|link| (link.index, link.name)).collect())
}
