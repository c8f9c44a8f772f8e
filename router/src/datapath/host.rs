//! The host under the overlay: its addresses, the pod MTU, and whether the overlay may reach it.

use std::net::{IpAddr, SocketAddr};

use meshwork_api::event::EventKind;
use meshwork_api::fault::{Fault, code};

use super::kernel::POD_LINK_PREFIX;
use super::kernel::underlay::Underlay;
use crate::membership::Mesh;
use crate::observe::spaced;

pub(crate) struct Host {
    underlay: Underlay,
    listen: SocketAddr,
    mtu: u32,
    exposed: bool,
}

impl Host {
    pub(crate) fn new(underlay: Underlay, listen: SocketAddr, mtu: u32, exposed: bool) -> Self {
        Self { underlay, listen, mtu, exposed }
    }

    pub(crate) fn addresses(&self) -> &[IpAddr] {
        &self.underlay.addresses
    }

    pub(crate) fn listen(&self) -> SocketAddr {
        self.listen
    }

    pub(crate) fn endpoints(&self) -> Vec<SocketAddr> {
        self.underlay.endpoints(self.listen)
    }

    pub(crate) fn mtu(&self) -> u32 {
        self.mtu
    }

    pub(crate) fn is_exposed(&self) -> bool {
        self.exposed
    }

    /// Returns whether the setting changed.
    pub(crate) fn set_exposed(&mut self, mesh: &Mesh, exposed: bool) -> bool {
        match (std::mem::replace(&mut self.exposed, exposed), exposed) {
            (false, true) => {
                mesh.own_event(EventKind::Exposed, "`meshctl node expose`: the overlay can reach the host");
            }
            (true, false) => {
                mesh.own_event(EventKind::Hidden, "`meshctl node hide`: new overlay connections are refused");
            }
            _ => return false,
        }
        true
    }

    /// Returns whether the underlay changed.
    pub(crate) fn update(&mut self, mesh: &Mesh, underlay: Underlay) -> bool {
        if underlay == self.underlay {
            return false;
        }
        let (old, new) = (std::mem::replace(&mut self.underlay, underlay), &self.underlay);
        let mut changes = Vec::new();
        for (verb, one, other) in [("added", new, &old), ("removed", &old, new)] {
            let only: Vec<_> = one.addresses.iter().filter(|address| !other.addresses.contains(address)).collect();
            changes.extend((!only.is_empty()).then(|| format!("{verb} {}", spaced(&only))));
        }
        changes.extend((new.mtu != old.mtu).then(|| format!("MTU changed from {} to {}", old.mtu, new.mtu)));
        if !changes.is_empty() {
            let kind = EventKind::UnderlayChanged { addresses: new.addresses.clone(), mtu: new.mtu };
            mesh.events().record(kind, "host", &changes.join("; "));
        }
        // Existing pods learn a lower MTU from the kernel (RFC 1191, RFC 8201). A host without addresses has no known MTU.
        if mesh.config().mtu.is_none() && !new.addresses.is_empty() && self.mtu != new.pod_mtu() {
            self.mtu = new.pod_mtu();
            tracing::info!(mtu = self.mtu, "adjusted the pod MTU to the underlay");
        }
        true
    }

    pub(crate) fn overlaps(&self) -> impl Iterator<Item = Fault> {
        self.underlay.overlaps.iter().map(|overlap| {
            Fault::new(code::HOST_NETWORK_OVERLAP, format!("{overlap}; those addresses are unreachable from this node"))
        })
    }

    pub(crate) fn faults(&self) -> impl Iterator<Item = Fault> {
        let misnamed = self.underlay.misnamed.iter().map(|name| {
            let cause =
                format!("interface {name} is blocked because the prefix {POD_LINK_PREFIX} is reserved for pod links");
            Fault::new(code::RESERVED_INTERFACE_NAME, cause).with_remedy("rename it")
        });
        let (mtu, max) = (self.mtu, self.underlay.pod_mtu());
        misnamed.chain((mtu > max && !self.addresses().is_empty()).then(|| {
            Fault::new(code::MTU_TOO_LARGE, format!("the pod MTU {mtu} is too large for the underlay"))
                .with_remedy(format!("start meshd with --mtu {max} or less"))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, host_address};

    #[test]
    fn the_pod_mtu_follows_the_underlay_unless_it_is_configured() {
        let underlay = |mtu| Underlay { addresses: vec![host_address(1)], mtu, misnamed: vec![], overlaps: vec![] };
        for (flags, expected) in [(&[][..], (underlay(1400).pod_mtu(), 0)), (&["--mtu", "1400"], (1400, 1))] {
            let mesh = Fixture::new(flags).mesh;
            let mut host = Host::new(underlay(1500), (host_address(1), 6783).into(), 1400, false);
            assert!(!host.update(&mesh, underlay(1500)) && host.update(&mesh, underlay(1400)));
            assert_eq!((host.mtu(), host.faults().count()), expected);
            host.update(&mesh, Underlay { addresses: vec![], ..underlay(1300) });
            assert_eq!(host.faults().count(), 0, "a host whose link is down has no known MTU");
        }
    }
}
