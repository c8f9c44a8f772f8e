//! Writes the allocator's effects to gossip.

use std::collections::BTreeSet;
use std::time::Instant;

use meshwork_gossip::PublishError;
use meshwork_gossip::limits::MAX_ORIGIN;
use meshwork_ipam::{Effect, FirstEntry, Leases};
use meshwork_wire::frame;
use meshwork_wire::record::{FreeSpace, PodKey, Pods, Removals, Ring, Seeds, WitnessSets};

use super::RING_TOPIC;
use crate::membership::{OwnedStore, StoreWriter};
use crate::observe::counted;

/// Pods are published up to this size of the node's entries. The rest is reserved for the ring and the node's record.
pub(crate) const POD_QUOTA: usize = MAX_ORIGIN / 4 * 3;

pub(crate) enum Output {
    /// This node's removal records changed.
    RemovalsChanged,
    /// Call [`Publisher::publish_pods`].
    PodsChanged,
    /// Run the `--ipam-elect` program with this proposal.
    Elect(FirstEntry),
}

#[derive(Default)]
pub(crate) struct Publisher {
    /// Pods that wait for room in the gossip quota.
    unpublished: BTreeSet<PodKey>,
}

impl OwnedStore for Ring {
    type Writer = Publisher;
}

impl OwnedStore for FreeSpace {
    type Writer = Publisher;
}

impl OwnedStore for WitnessSets {
    type Writer = Publisher;
}

impl OwnedStore for Seeds {
    type Writer = Publisher;
}

impl OwnedStore for Removals {
    type Writer = Publisher;
}

impl OwnedStore for Pods {
    type Writer = Publisher;
}

impl Publisher {
    pub(crate) fn apply(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, effect: Effect) -> Option<Output> {
        let check = |published: Result<(), PublishError>| {
            if let Err(error) = published {
                tracing::error!(%error, "failed to publish an IPAM entry");
            }
        };
        match effect {
            Effect::Send { to, message } => mesh.send(now, to, RING_TOPIC, frame::encode(&message)),
            Effect::Publish { upserts, withdrawals } => {
                for prefix in withdrawals {
                    mesh.remove::<Ring>(now, &prefix);
                }
                check(upserts.iter().try_for_each(|(prefix, block)| mesh.put::<Ring>(now, prefix, block)));
            }
            Effect::PublishFreeSpace(record) => check(mesh.put::<FreeSpace>(now, &(), &record)),
            Effect::PublishDeed(record) => check(mesh.put::<WitnessSets>(now, &(), &record)),
            Effect::PublishSeeds(Some(record)) => check(mesh.put::<Seeds>(now, &(), &record)),
            Effect::PublishSeeds(None) => mesh.remove::<Seeds>(now, &()),
            Effect::PublishRemoval(peer, record) => {
                check(mesh.put::<Removals>(now, &peer, &record));
                return Some(Output::RemovalsChanged);
            }
            Effect::WithdrawRemoval(peer) => {
                mesh.remove::<Removals>(now, &peer);
                return Some(Output::RemovalsChanged);
            }
            Effect::Elect(proposal) => return Some(Output::Elect(proposal)),
            Effect::PublishPod(key, _) => {
                self.unpublished.insert(key);
                return Some(Output::PodsChanged);
            }
            Effect::WithdrawPod(key) => {
                self.unpublished.remove(&key);
                mesh.remove::<Pods>(now, &key);
                return Some(Output::PodsChanged);
            }
            // The allocator thread handles these itself.
            Effect::Granted { .. }
            | Effect::Refused { .. }
            | Effect::Released { .. }
            | Effect::Removed { .. }
            | Effect::Left { .. }
            | Effect::OwnershipChanged => {}
        }
        None
    }

    /// Publishes waiting pods. Returns whether all fit in the quota.
    pub(crate) fn publish_pods(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, leases: &Leases) -> bool {
        while let Some(key) = self.unpublished.pop_first() {
            let Some(lease) = leases.get(&key) else { continue };
            let has_room = mesh.gossip().own_bytes() <= POD_QUOTA;
            match if has_room { mesh.put::<Pods>(now, &key, &lease.pod) } else { Err(PublishError::Origin) } {
                Ok(()) => {}
                Err(PublishError::Origin) => {
                    self.unpublished.insert(key);
                    return false;
                }
                Err(error @ PublishError::Entry) => {
                    tracing::error!(sandbox = key.sandbox, %error, "failed to publish a pod");
                }
            }
        }
        true
    }

    pub(crate) fn fault(&self) -> Option<String> {
        (!self.unpublished.is_empty()).then(|| {
            let pods = counted(self.unpublished.len(), "pod");
            format!("cannot publish {pods}: this node's gossip quota is full; run fewer pods here or use fewer labels")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, lease};

    #[test]
    fn a_pod_over_the_quota_is_published_when_another_leaves() {
        let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
        let (mesh, mut publisher, mut leases) = (&mut mesh.writer(), Publisher::default(), Leases::default());
        let waiting = (100..255).map(|number| lease(&number.to_string(), number)).find_map(|mut lease| {
            lease.pod.name = "x".repeat(4000);
            leases.insert(lease.clone());
            publisher.apply(now, mesh, Effect::PublishPod(lease.name.clone(), lease.pod));
            publisher.publish_pods(now, mesh, &leases);
            publisher.fault().map(|_| lease.name)
        });
        publisher.apply(now, mesh, Effect::WithdrawPod(lease("100", 100).name));
        publisher.publish_pods(now, mesh, &leases);
        assert!(mesh.gossip().get::<Pods>(mesh.me(), &waiting.unwrap()).is_some() && publisher.fault().is_none());
    }
}
