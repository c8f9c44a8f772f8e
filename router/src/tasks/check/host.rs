//! Compares leases with the host's pod links and routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use meshwork_api::check::{Finding, FindingKind};
use meshwork_api::model::PeerName;
use meshwork_ipam::Lease;
use meshwork_sys::Result;
use meshwork_sys::netlink::{Netlink, RouteFilter};

use crate::datapath::kernel::{ROUTE_PROTOCOL, held_by_pods, is_pod_link};
use crate::ipam::allocator::View;
use crate::node::{describe_lease, host_interface};
use crate::tasks::sandboxes::Reason;

/// The kernel's state for pods.
#[derive(Debug, Default)]
pub(super) struct Host {
    /// Host ends of links, and whether each is up.
    links: BTreeMap<String, bool>,
    /// Addresses behind them.
    held: BTreeMap<IpAddr, String>,
    /// Addresses with a route of ours.
    routed: BTreeSet<IpAddr>,
}

impl Host {
    pub(super) fn read() -> Result<Self> {
        let mut netlink = Netlink::connect()?;
        let links = netlink.links()?.into_iter().filter(|link| is_pod_link(&link.name));
        let links = links.map(|link| (link.name, link.up)).collect();
        let routes = netlink.routes(RouteFilter { protocol: Some(ROUTE_PROTOCOL) })?.into_iter();
        let hosts = routes.filter(|route| route.destination.prefix_len() == route.destination.max_prefix_len());
        let routed = hosts.filter(|route| route.output.is_some()).map(|route| route.destination.addr()).collect();
        Ok(Self { links, held: held_by_pods(&mut netlink)?, routed })
    }

    /// Lists the inconsistencies. `gone` holds the leases whose sandboxes are gone.
    pub(super) fn findings(&self, view: &View, gone: &[(Arc<Lease>, Reason)], node: &PeerName) -> Vec<Finding> {
        let finding = |kind, who: String, addresses, reason: String, remedy: &str| Finding {
            kind,
            who,
            node: node.clone(),
            addresses,
            reason,
            remedy: remedy.to_owned(),
        };
        let mut findings = Vec::new();
        for (lease, reason) in gone {
            let remedy = "run `meshctl ipam reclaim`, or wait for the daemon to release it";
            let reason = format!("its sandbox is gone: {reason}");
            findings.push(finding(
                FindingKind::SandboxGone,
                describe_lease(lease),
                lease.pod.addresses.clone(),
                reason,
                remedy,
            ));
        }
        let gone: BTreeSet<_> = gone.iter().map(|(lease, _)| &lease.name).collect();
        let living = view.leases.values().filter(|lease| !lease.is_node() && !gone.contains(&lease.name));
        let linked = living.filter(|lease| !lease.origin.address_only);
        let mut known = BTreeSet::new();
        for lease in linked {
            let link = host_interface(&lease.name);
            let addresses = view.usable(lease);
            match self.links.get(&link) {
                None => {
                    let reason = format!("its link {link} does not exist");
                    let remedy = "attach it again, or detach it";
                    findings.push(finding(FindingKind::NoLink, describe_lease(lease), addresses, reason, remedy));
                }
                // A missing IPv6 route is not a fault: the host may have IPv6 disabled.
                Some(true) if addresses.iter().any(|address| address.is_ipv4() && !self.routed.contains(address)) => {
                    let reason = format!("there is no route to its link {link}");
                    let remedy = "check `meshctl status` for a conflicting route";
                    findings.push(finding(FindingKind::NotRouted, describe_lease(lease), addresses, reason, remedy));
                }
                Some(_) => {}
            }
            known.insert(link);
        }
        let known_gone: BTreeSet<String> = gone.iter().map(|name| host_interface(name)).collect();
        for link in self.links.keys().filter(|link| !known.contains(*link) && !known_gone.contains(*link)) {
            let held = self.held.iter().filter(|(_, of)| *of == link).map(|(address, _)| *address).collect();
            let reason = "the pod link has no lease: the record was lost, or the attachment was interrupted".to_owned();
            let remedy = "attach the pod again with the same --ip, or delete the link";
            findings.push(finding(FindingKind::NoLease, format!("link {link}"), held, reason, remedy));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use meshwork_ipam::Origin;
    use meshwork_wire::PeerId;

    use super::*;
    use crate::testing::{lease, view};

    #[test]
    fn links_routes_and_leases_must_be_consistent() {
        let [well, unlinked, unrouted, gone] =
            [("well", 1), ("unlinked", 2), ("unrouted", 3), ("gone", 4)].map(|(name, last)| lease(name, last));
        let apart = Lease { origin: Origin { address_only: true, ..Origin::default() }, ..lease("apart", 5) };
        let link = |lease: &Lease| host_interface(&lease.name);
        let lost = "mw0123456789a".to_owned();
        let host = Host {
            links: [link(&well), link(&unrouted), link(&gone), lost.clone()].map(|link| (link, true)).into(),
            held: [(IpAddr::from([10, 32, 0, 9]), lost)].into(),
            routed: [IpAddr::from([10, 32, 0, 1])].into(),
        };
        let view = view(&[&well, &unlinked, &unrouted, &gone, &apart]);
        let node = PeerName { id: PeerId([1; 16]), nickname: "h1".to_owned() };
        let findings = host.findings(&view, &[(Arc::new(gone), Reason::NamespaceGone)], &node);
        let found: BTreeSet<_> =
            findings.iter().map(|found| (found.kind, found.who.as_str(), &found.addresses)).collect();
        let address = |last: u8| vec![IpAddr::from([10, 32, 0, last])];
        let expected = [
            (FindingKind::SandboxGone, "sandbox gone", &address(4)),
            (FindingKind::NoLink, "sandbox unlinked", &address(2)),
            (FindingKind::NotRouted, "sandbox unrouted", &address(3)),
            (FindingKind::NoLease, "link mw0123456789a", &address(9)),
        ];
        assert_eq!(found, BTreeSet::from(expected));
    }
}
