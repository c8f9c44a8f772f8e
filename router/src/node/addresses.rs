//! The components that connect the allocator to gossip, and that follow what it decides.

use std::time::Instant;

use meshwork_api::fault::Fault;
use meshwork_api::model::IpamSummary;

use super::group_commit::GroupCommit;
use super::retry_limiter::RetryLimiter;
use crate::config::Resolved;
use crate::ipam::allocator::{Allocator, View};
use crate::ipam::ephemeral::EphemeralNodes;
use crate::ipam::feed::AllocatorFeed;
use crate::ipam::own_address::OwnAddress;
use crate::ipam::owners::Owners;
use crate::ipam::pods::PodPublisher;
use crate::ipam::quarantine::Quarantine;
use crate::ipam::small_blocks::SmallBlocks;
use crate::ipam::{report, small_blocks};
use crate::membership::Mesh;

pub(super) struct Addresses {
    pub(super) feed: AllocatorFeed,
    pub(super) small_blocks: SmallBlocks,
    pub(super) ephemeral: EphemeralNodes,
    pub(super) pods: PodPublisher,
    pub(super) retries: RetryLimiter,
    pub(super) group_commit: GroupCommit,
    pub(super) owners: Owners,
    pub(super) own: OwnAddress,
    pub(super) quarantine: Quarantine,
}

impl Addresses {
    pub(super) fn new(now: Instant, mesh: &mut Mesh, settings: &Resolved, allocator: &Allocator, view: &View) -> Self {
        let (mut owners, restored) = (Owners::default(), allocator.store().restored().ephemeral_nodes.clone());
        owners.update(view);
        Self {
            feed: AllocatorFeed::default(),
            small_blocks: SmallBlocks::new(now, &mut mesh.writer()),
            ephemeral: EphemeralNodes::new(now, &mut mesh.writer(), settings.ephemeral_timeout_s, restored),
            pods: PodPublisher::default(),
            retries: RetryLimiter::default(),
            group_commit: GroupCommit::default(),
            owners,
            own: OwnAddress::new(view),
            quarantine: Quarantine::default(),
        }
    }

    pub(super) fn faults(&self, mesh: &Mesh, view: &View, summary: &IpamSummary) -> impl Iterator<Item = Fault> {
        let of_ring = report::faults(mesh, view).into_iter().chain(small_blocks::fault(mesh, view));
        of_ring.chain(self.own.faults(summary)).chain(self.pods.fault()).chain(self.pods.label_faults(mesh))
    }
}
