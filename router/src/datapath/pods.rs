//! The local pods that need kernel state: those with a link, and those with rules of their own. Other leases cost nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use meshwork_api::model::{Lease as LeaseModel, PodIdentity, Resolver};
use meshwork_ipam::{Lease, Leases};
use meshwork_sys::netlink::Netlink;
use meshwork_wire::record::PodKey;

use super::kernel::{GATEWAY4, GATEWAY6, POD_LINK_PREFIX};
use crate::ipam::allocator::View;
use crate::membership::Mesh;

/// The name of the host end of a pod's link: `mw` and 11 hex digits of a hash of sandbox and interface.
#[must_use]
pub fn host_interface(lease: &PodKey) -> String {
    let hash = digest(&SHA256, format!("{}\0{}", lease.sandbox, lease.interface).as_bytes());
    format!("{POD_LINK_PREFIX}{:.11}", data_encoding::HEXLOWER.encode(hash.as_ref()))
}

/// The links that are up. A crash between leasing and creating the link leaves a lease without one.
pub(crate) fn existing_links(netlink: &mut Netlink) -> BTreeSet<String> {
    let links = netlink.links().unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to list links; existing pods must be attached again");
        Vec::new()
    });
    links.into_iter().filter(|link| link.up).map(|link| link.name).collect()
}

#[derive(Debug, Default)]
pub(crate) struct LocalPods {
    /// Leases with a link, by the name of its host end.
    confirmed: BTreeMap<String, PodKey>,
    /// Leases that are address-only or exempt from masquerading.
    special: BTreeSet<PodKey>,
    /// The floating addresses that each pod holds.
    floating: BTreeMap<PodKey, Vec<IpAddr>>,
}

impl LocalPods {
    pub(crate) fn new(leases: &Leases, existing: &BTreeSet<String>) -> Self {
        let linked = leases.values().map(|lease| (host_interface(&lease.name), lease.name.clone()));
        let confirmed = linked.filter(|(link, _)| existing.contains(link)).collect();
        let special = leases.values().filter(|lease| is_special(lease)).map(|lease| lease.name.clone()).collect();
        Self { confirmed, special, floating: BTreeMap::new() }
    }

    /// A lease in the API, with everything needed to create its link.
    pub(crate) fn model(&self, lease: &Lease, mesh: &Mesh, view: &View, mtu: u32, resolver: Resolver) -> LeaseModel {
        let host_interface = host_interface(&lease.name);
        LeaseModel {
            sandbox: lease.name.sandbox.clone(),
            interface: lease.name.interface.clone(),
            netns: lease.netns.clone(),
            pod: PodIdentity {
                namespace: lease.pod.namespace.clone(),
                name: lease.pod.name.clone(),
                labels: lease.pod.labels.clone(),
            },
            routed: self.is_confirmed(&host_interface),
            host_interface,
            addresses: lease.pod.addresses.clone(),
            mtu,
            gateway4: GATEWAY4.into(),
            gateway6: GATEWAY6.into(),
            network: lease.origin.network.clone(),
            address_only: lease.origin.address_only,
            masquerade: !lease.origin.unmasqueraded,
            lost_to: view.lost(&lease.name).map(|(_, id)| mesh.peer_name(id)),
            resolver,
        }
    }

    pub(crate) fn is_confirmed(&self, link: &str) -> bool {
        self.confirmed.contains_key(link)
    }

    pub(crate) fn lease_of(&self, link: &str) -> Option<&PodKey> {
        self.confirmed.get(link)
    }

    pub(crate) fn confirm(&mut self, link: String, lease: PodKey) {
        self.confirmed.insert(link, lease);
    }

    pub(crate) fn unconfirm(&mut self, link: &str) -> Option<PodKey> {
        self.confirmed.remove(link)
    }

    /// A lease was added, changed or released. Returns whether kernel state is affected.
    pub(crate) fn lease_changed(&mut self, name: &PodKey, leases: &Leases) -> bool {
        let lease = leases.get(name);
        let was_special = self.special.remove(name);
        let is_special = lease.is_some_and(is_special) && self.special.insert(name.clone());
        was_special || is_special || lease.is_some_and(|lease| self.is_confirmed(&host_interface(&lease.name)))
    }

    /// The usable addresses behind each link. Quarantined addresses are left out, so the pod cannot send from them.
    pub(crate) fn linked(&self, view: &View) -> BTreeMap<String, Vec<IpAddr>> {
        let addresses = |name| view.leases.get(name).map(|lease| self.addresses(view, lease));
        let linked = self.confirmed.iter().filter_map(|(link, name)| Some((link.clone(), addresses(name)?)));
        linked.collect()
    }

    /// Addresses of leases to which a rule of their own applies.
    pub(crate) fn special(&self, view: &View, applies: impl Fn(&Lease) -> bool) -> BTreeSet<IpAddr> {
        let leases = self.special.iter().filter_map(|name| view.leases.get(name)).filter(|lease| applies(lease));
        leases.flat_map(|lease| self.addresses(view, lease)).collect()
    }

    pub(crate) fn set_floating(&mut self, floating: BTreeMap<PodKey, Vec<IpAddr>>) {
        self.floating = floating;
    }

    /// A pod's usable leased addresses, and then its floating ones, which are routed through its IPv4 address.
    fn addresses(&self, view: &View, lease: &Lease) -> Vec<IpAddr> {
        let mut addresses = view.usable(lease);
        if addresses.iter().any(IpAddr::is_ipv4) {
            addresses.extend(self.floating.get(&lease.name).into_iter().flatten());
        }
        addresses
    }
}

fn is_special(lease: &Lease) -> bool {
    !lease.is_node() && (lease.origin.address_only || lease.origin.unmasqueraded)
}

#[cfg(test)]
mod tests {
    use meshwork_ipam::Origin;

    use super::*;
    use crate::testing;

    fn lease(sandbox: &str, address_only: bool) -> Lease {
        Lease { origin: Origin { address_only, ..Origin::default() }, ..testing::lease(sandbox, 5) }
    }

    fn view(leases: &Leases) -> View {
        View { leases: leases.clone(), ..testing::view(&[]) }
    }

    #[test]
    fn link_names_are_a_stable_hash_of_sandbox_and_interface() {
        assert_eq!(host_interface(&lease("a", false).name), "mw263a9a147be");
    }

    #[test]
    fn only_links_that_are_made_and_leases_with_rules_concern_the_kernel() {
        let (mut leases, mut known) = (Leases::default(), LocalPods::default());
        let [plain, apart] = [lease("plain", false), lease("apart", true)];
        for (lease, concerns) in [(&plain, false), (&apart, true)] {
            leases.insert(lease.clone());
            assert_eq!(known.lease_changed(&lease.name, &leases), concerns);
        }
        assert!(known.linked(&view(&leases)).is_empty());
        assert_eq!(known.special(&view(&leases), |lease| lease.origin.address_only).len(), 1);

        let link = host_interface(&plain.name);
        known.confirm(link.clone(), plain.name.clone());
        assert!(known.lease_changed(&plain.name, &leases));
        let linked = BTreeMap::from([(link.clone(), plain.pod.addresses.clone())]);
        assert_eq!(known.linked(&view(&leases)), linked);
        assert_eq!(LocalPods::new(&leases, &[link.clone()].into()).linked(&view(&leases)), linked);
        let lost = View {
            quarantined: [(plain.name.clone(), [(plain.pod.addresses[0], None)].into())].into(),
            ..view(&leases)
        };
        assert_eq!(known.linked(&lost), BTreeMap::from([(link.clone(), vec![])]), "nothing may come from it");

        leases.remove(&apart.name);
        assert!(known.lease_changed(&apart.name, &leases), "its rule has to go");
        assert!(!known.lease_changed(&apart.name, &leases));
        assert_eq!((known.unconfirm(&link), known.unconfirm(&link)), (Some(plain.name), None));
    }
}
