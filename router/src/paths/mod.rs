//! Data paths to peers: the encrypted tunnel, and native routing or VXLAN where both sides allow it.
//!
//! - [`tunnel_peers`]: the tunnel's desired state
//! - [`endpoints`]: the addresses that this node advertises, including those behind NAT
//! - [`vxlan_peers`], [`vxlan`], [`probe_socket`]: which peers use VXLAN, and the probes that validate it
//! - [`native`]: routing without encapsulation, where the underlay delivers pod addresses
//! - [`claimed_blocks`]: the addresses for which those two may be used
//! - [`report`], [`monitor`]: paths in the API and in events
//! - [`delay`]: the extra time that a peer behind a slow link needs
//! - [`self_test`], [`capture`]: checks that traffic leaves the host encrypted

mod capture;
mod claimed_blocks;
pub(crate) mod delay;
pub(crate) mod endpoints;
pub(crate) mod monitor;
pub(crate) mod nat;
pub(crate) mod native;
mod on_demand;
pub(crate) mod probe_socket;
pub(crate) mod report;
pub(crate) mod self_test;
pub(crate) mod tunnel_peers;
pub mod vxlan;
pub(crate) mod vxlan_peers;

use std::time::Instant;

use meshwork_api::fault::Fault;
use meshwork_sys::netlink::Netlink;
use meshwork_tunnel::PathStatus;
use meshwork_wire::PeerId;

use self::claimed_blocks::ClaimedBlocks;
use self::endpoints::Endpoints;
use self::monitor::PathMonitor;
use self::native::NativeRouting;
use self::self_test::SelfTest;
use self::tunnel_peers::TunnelPeers;
use self::vxlan_peers::VxlanPeers;
use crate::datapath::kernel::vxlan::inherited;
use crate::membership::Mesh;
use crate::peering::links::Links;

/// The components that choose, validate and watch the path to each peer.
pub(crate) struct Paths {
    pub(crate) endpoints: Endpoints,
    pub(crate) tunnel_peers: TunnelPeers,
    pub(crate) vxlan: VxlanPeers,
    pub(crate) native: NativeRouting,
    pub(crate) claimed: ClaimedBlocks,
    pub(crate) monitor: PathMonitor,
    pub(crate) self_test: SelfTest,
}

impl Paths {
    pub(crate) fn start(now: Instant, mesh: &Mesh, native_routing: bool, netlink: &mut Netlink) -> Self {
        let vxlan_paths = inherited(netlink)
            .inspect_err(|error| tracing::warn!(%error, "failed to read the VXLAN paths; validating them again"));
        Self {
            endpoints: Endpoints::new(now, mesh.config()),
            tunnel_peers: TunnelPeers::default(),
            vxlan: VxlanPeers::new(now, mesh, vxlan_paths.unwrap_or_default()),
            native: NativeRouting::start(now, mesh, native_routing, netlink),
            claimed: ClaimedBlocks::default(),
            monitor: PathMonitor::default(),
            self_test: SelfTest::new(now),
        }
    }

    /// Returns whether a peer's new ring entries change any path.
    pub(crate) fn ring_changed(&mut self, mesh: &Mesh, peer: PeerId) -> bool {
        self.claimed.reload(mesh, peer, || self.vxlan.is_allowed(peer) && self.vxlan.has_encrypting_peer(mesh))
    }

    /// Must follow [`VxlanPeers::configure`].
    pub(crate) fn review_claims(&mut self, mesh: &Mesh) {
        let peers = mesh.active().map(|member| member.id);
        let mut unreachable =
            Vec::from_iter(peers.filter(|peer| self.vxlan.is_allowed(*peer) && !mesh.is_alive(*peer)));
        if !self.vxlan.has_encrypting_peer(mesh) {
            unreachable.clear();
        }
        self.claimed.set_unreachable(mesh, unreachable);
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let timers = [self.tunnel_peers.poll_timeout(), self.vxlan.poll_timeout(now), self.native.poll_timeout()];
        timers.into_iter().flatten().min()
    }

    pub(crate) fn faults(&self, mesh: &Mesh, links: &Links, tunnel: Vec<PathStatus>) -> impl Iterator<Item = Fault> {
        self.monitor.faults(mesh, links, tunnel).into_iter().chain(self.native.fault()).chain(self.self_test.fault())
    }
}

/// The unencrypted paths that the settings of this node and a peer permit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Permitted {
    pub(crate) vxlan: bool,
    pub(crate) native: bool,
}
