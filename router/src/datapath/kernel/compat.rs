//! Released entry points that take an [`Overlay`] instead of the complete desired state, or that have been renamed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use meshwork_sys::netlink::Netlink;

use super::desired::{Desired, Overlay};
use super::driver::{KernelDriver, KernelError, KernelEvent};
use super::flow_cache::FlowCache;
use super::perimeter::Perimeter;

/// The nft script that installs or updates the table, without the rules of optional features.
#[must_use]
pub fn script(overlay: &Overlay) -> String {
    super::guard::ruleset(overlay).script()
}

impl KernelDriver {
    /// Starts the threads in the caller's network namespace. `held` lists the previous process's DNS addresses on `lo`.
    ///
    /// # Errors
    /// A thread or the netlink subscription cannot be created.
    pub fn start(netlink: Netlink, held: &BTreeSet<IpAddr>) -> meshwork_sys::Result<Self> {
        Self::start_with(netlink, held, Perimeter::default(), true, FlowCache::default())
    }

    /// Queues a desired state, superseding earlier ones.
    pub fn apply(&self, overlay: Arc<Overlay>) {
        self.submit(self.complete(overlay));
    }

    /// Queues a desired state immediately. The future only waits until it is installed.
    ///
    /// # Errors
    /// A kernel request failed.
    pub fn put(&self, overlay: Arc<Overlay>) -> impl Future<Output = Result<(), KernelError>> + use<> {
        self.install(self.complete(overlay), None)
    }

    /// Brings a pod's link up and installs its gateway, routes and source filter. `overlay` must contain the pod. The
    /// request is queued immediately; the future only waits for the result.
    ///
    /// # Errors
    /// The link is missing, or the kernel rejected a change.
    pub fn route_pod(
        &self,
        link: String,
        overlay: Arc<Overlay>,
    ) -> impl Future<Output = Result<(), KernelError>> + use<> {
        self.install(self.complete(overlay), Some(link))
    }

    /// Drains the queued events.
    #[must_use]
    pub fn take_news(&self) -> Vec<KernelEvent> {
        self.take_events()
    }

    /// The caller may share the driver with a node, whose features must stay on.
    fn complete(&self, overlay: Arc<Overlay>) -> Desired {
        Desired { overlay, features: self.features() }
    }
}
