//! The event loop's connections to sockets, threads and tasks.

use std::sync::Arc;

use meshwork_dns::Dns;
use meshwork_sys::netlink::Netlink;
use meshwork_tunnel::Tunnel;
use meshwork_wire::PeerId;
use tokio::sync::{Notify, mpsc};

use crate::datapath::host_reader::{HostReader, Reading};
use crate::datapath::kernel::driver::KernelDriver;
use crate::ipam::allocator::Allocator;
use crate::membership::keyrings::ChangedPeers;
use crate::observe::events::Feed;
use crate::paths::probe_socket::{Frame, ProbeSocket};
use crate::paths::self_test::Outcome;
use crate::peering::control::ControlQueue;
use crate::policy::PolicyGate;
use crate::store::Store;

/// Handles to sockets and to other threads and tasks. Components never see them.
pub(super) struct Io {
    pub(super) tunnel: Tunnel,
    pub(super) kernel: Arc<KernelDriver>,
    pub(super) allocator: Allocator,
    pub(super) store: Store,
    pub(super) netlink: Netlink,
    pub(super) dns: Option<Arc<Dns>>,
    pub(super) policy: PolicyGate,
    pub(super) control_queue: Arc<ControlQueue>,
    /// `None` unless this node allows VXLAN.
    pub(super) probes: Option<ProbeSocket>,
    pub(super) host_reader: HostReader,
    pub(super) self_tests: mpsc::Sender<Outcome>,
    /// Tells the policy controller's stream which nodes to read again.
    pub(super) changed_nodes: Feed<PeerId>,
    pub(super) multicast_links_changed: Arc<Notify>,
    /// Wakes the task that rotates secrets.
    pub(super) keyring_peers_changed: ChangedPeers,
}

/// Results from the threads that the node starts itself.
pub(super) struct Inputs {
    pub(super) frames: mpsc::Receiver<Frame>,
    pub(super) readings: mpsc::Receiver<Reading>,
    pub(super) self_tests: mpsc::Receiver<Outcome>,
}
