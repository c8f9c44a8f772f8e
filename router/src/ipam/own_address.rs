//! This node's own overlay address.

use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::event::{EventKind, LeaseRef};
use meshwork_api::fault::{Fault, code};
use meshwork_api::model::{IpamState, IpamSummary};
use meshwork_ipam::{LeaseRequest, NODE_SANDBOX};

use super::allocator::{Allocator, View};
use crate::membership::Mesh;
use crate::observe::spaced;

/// Part of the stored key of the node's lease.
const NODE_INTERFACE: &str = "meshwork0";

/// How long one request waits before its failure is logged.
const LEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// Some requests fail at once, for example on a full disk or during a takeover.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Leases the node's own address, retrying without limit. Until then the node forwards nothing.
pub async fn lease_own_address(allocator: Allocator) {
    let request = LeaseRequest {
        sandbox: NODE_SANDBOX.to_owned(),
        interface: NODE_INTERFACE.to_owned(),
        ..LeaseRequest::default()
    };
    loop {
        match allocator.lease(request.clone(), LEASE_TIMEOUT).await {
            Ok(lease) => {
                return tracing::info!(addresses = ?lease.pod.addresses, "leased this node's overlay addresses");
            }
            Err(error) => tracing::warn!(%error, "failed to lease an overlay address for this node; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub(crate) struct OwnAddress {
    addresses: Vec<IpAddr>,
    is_quarantined: bool,
    is_draining: bool,
}

impl OwnAddress {
    /// A restarted node keeps its address, so the kernel objects of the previous process stay in use.
    pub(crate) fn new(view: &View) -> Self {
        Self { addresses: usable(view), is_quarantined: false, is_draining: false }
    }

    pub(crate) const fn is_draining(&self) -> bool {
        self.is_draining
    }

    pub(crate) fn addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    /// Returns true once when the address is lost to another node.
    pub(crate) fn needs_new_lease(&mut self, view: &View) -> bool {
        let lease = view.leases.of_sandbox(NODE_SANDBOX).next();
        let is_quarantined = lease.is_some_and(|lease| view.quarantined.contains_key(&lease.name));
        !std::mem::replace(&mut self.is_quarantined, is_quarantined) && is_quarantined
    }

    /// Returns whether the addresses changed.
    pub(crate) fn update(&mut self, mesh: &Mesh, view: &View) -> bool {
        let addresses = usable(view);
        if self.addresses == addresses {
            return false;
        }
        self.addresses.clone_from(&addresses);
        if !addresses.is_empty() {
            let reason = format!("{}; this node's overlay address", spaced(&addresses));
            let lease = LeaseRef { sandbox: NODE_SANDBOX.to_owned(), interface: NODE_INTERFACE.to_owned(), addresses };
            mesh.own_event(EventKind::LeaseGranted(lease), &reason);
        }
        true
    }

    pub(crate) fn drain(&mut self, mesh: &Mesh) {
        if !std::mem::replace(&mut self.is_draining, true) {
            mesh.own_event(
                EventKind::Draining,
                "`meshctl node drain`: no addresses are leased until it is cancelled or meshd restarts",
            );
        }
    }

    /// Returns whether the node was draining.
    pub(crate) fn cancel_drain(&mut self) -> bool {
        std::mem::take(&mut self.is_draining)
    }

    /// Why the node cannot lease addresses, or has none.
    pub(crate) fn faults(&self, ipam: &IpamSummary) -> Vec<Fault> {
        let is_expected = ipam.state == IpamState::Ready || self.is_draining && ipam.state == IpamState::Waiting;
        let code = if ipam.state == IpamState::Conflict { code::IPAM_CONFLICT } else { code::IPAM_WAITING };
        let mut faults = Vec::from_iter((!is_expected).then(|| Fault::new(code, &ipam.reason).within("addresses")));
        if self.is_draining {
            faults.push(
                Fault::new(code::DRAINED, "`meshctl node drain` took this node out of service")
                    .with_remedy("run `meshctl node drain --cancel` to use it again"),
            );
        } else if self.addresses.is_empty() {
            faults.push(Fault::new(code::NO_OVERLAY_ADDRESS, "this node has no overlay address yet"));
        }
        faults
    }
}

fn usable(view: &View) -> Vec<IpAddr> {
    view.leases.of_sandbox(NODE_SANDBOX).next().map(|lease| view.usable(lease)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, lease, view};

    #[test]
    fn a_lost_address_is_dropped_and_replaced_once() {
        let (mesh, lease) = (Fixture::new(&[]).mesh, lease(NODE_SANDBOX, 1));
        let mut view = view(&[&lease]);
        let mut own = OwnAddress::new(&view);
        assert!(!own.needs_new_lease(&view) && !own.update(&mesh, &view));
        view.quarantined.insert(lease.name, [(lease.pod.addresses[0], None)].into());
        assert_eq!([own.needs_new_lease(&view), own.needs_new_lease(&view)], [true, false]);
        assert!(own.update(&mesh, &view) && own.addresses().is_empty());
    }
}
