//! Writes the allocator's effects to gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Instant;

use meshwork_api::fault::{Fault, code};
use meshwork_api::quota::{Overflow, divide};
use meshwork_gossip::PublishError;
use meshwork_gossip::limits::{ENTRY_OVERHEAD, MAX_ORIGIN};
use meshwork_ipam::{Effect, FirstEntry, Leases};
use meshwork_wire::frame;
use meshwork_wire::record::{FreeSpace, PodKey, PodRecord, Pods, Removals, Ring, Seeds, WitnessSets};

use super::RING_TOPIC;
use crate::membership::{Mesh, OwnedStore, StoreWriter};
use crate::observe::counted;

/// Pods are published up to this size of the node's entries. The rest is reserved for the ring and the node's record.
pub(crate) const POD_QUOTA: usize = MAX_ORIGIN / 4 * 3;

/// Pods get this much even if exports, multicast groups and floating addresses have taken [`POD_QUOTA`].
const MIN_POD_BYTES: usize = MAX_ORIGIN / 8;

/// Exports and multicast groups grow up to this size of the node's entries.
const GROWTH_LIMIT: usize = MAX_ORIGIN / 16 * 15;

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
    /// Those among them that have a namespace, and the number of the others.
    overflows: Vec<Overflow>,
    without_namespace: usize,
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
        let waiting = std::mem::take(&mut self.unpublished);
        let mut waiting = Vec::from_iter(waiting.iter().filter_map(|key| Some((key, &leases.get(key)?.pod))));
        let (mut published, mut refused) = (BTreeMap::<PodKey, PodRecord>::new(), Vec::new());
        let needed: usize = waiting.iter().map(|(key, pod)| entry_size(key, pod)).sum();
        if !waiting.is_empty() && mesh.gossip().own_bytes() + needed > POD_QUOTA {
            published.extend(mesh.gossip().own::<Pods>());
            let used: usize = published.iter().map(|(key, pod)| entry_size(key, pod)).sum();
            let mut room = MIN_POD_BYTES.max(used + POD_QUOTA.saturating_sub(mesh.gossip().own_bytes()));
            // Within a namespace, published pods keep their place.
            let mut updates = BTreeMap::from_iter(waiting);
            let mut all = Vec::from_iter(published.iter().map(|(key, pod)| (key, updates.remove(key).unwrap_or(pod))));
            all.extend(updates);
            (waiting, refused) = divide(&mut room, all, |(key, pod)| (pod.namespace.as_str(), entry_size(key, pod)));
            refused.iter().for_each(|(key, _)| mesh.remove::<Pods>(now, key));
        }
        for (key, pod) in waiting {
            match mesh.put::<Pods>(now, key, pod) {
                Ok(()) => {}
                Err(PublishError::Origin) => refused.push((key, pod)),
                Err(error @ PublishError::Entry) => {
                    tracing::error!(sandbox = key.sandbox, %error, "failed to publish a pod");
                }
            }
        }
        let message = "other nodes do not know it for DNS and network policy, because its namespace has used up its share of \
                       the node's gossip quota; run fewer pods there, or use shorter names and fewer labels";
        self.overflows =
            Overflow::of_node("Pod", refused.iter().map(|(_, pod)| (&*pod.namespace, &*pod.name)), message);
        self.without_namespace = refused.iter().filter(|(_, pod)| pod.namespace.is_empty()).count();
        self.unpublished = refused.into_iter().map(|(key, _)| key.clone()).collect();
        self.unpublished.is_empty()
    }

    pub(crate) fn overflows(&self) -> Vec<Overflow> {
        self.overflows.clone()
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        (self.without_namespace > 0).then(|| {
            let pods = counted(self.without_namespace, "pod");
            Fault::new(code::GOSSIP_QUOTA_FULL, format!("cannot publish {pods}: this node's gossip quota is full"))
                .with_remedy("run fewer pods here or use fewer labels")
        })
    }
}

/// The bytes that namespaces can divide in a store that has `used` now. The quotas of all stores together exceed the node's
/// limit, so one namespace could otherwise fill it, and leave nothing for other namespaces or for the ring.
pub(crate) fn room_of_store(mesh: &Mesh, used: usize, quota: RangeInclusive<usize>) -> usize {
    (used + GROWTH_LIMIT.saturating_sub(mesh.gossip().own_bytes())).clamp(*quota.start(), *quota.end())
}

/// The bytes that a pod's entry takes in gossip.
pub(crate) fn entry_size(key: &PodKey, value: &impl serde::Serialize) -> usize {
    frame::encode(key).len() + frame::encode(value).len() + ENTRY_OVERHEAD
}

#[cfg(test)]
mod tests {
    use meshwork_wire::record::{GroupRecord, Groups};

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

    #[test]
    fn a_pod_is_published_although_other_entries_have_taken_the_quota() {
        let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
        let groups = (0xef00_0000_u32..).map(|group| std::net::IpAddr::from(group.to_be_bytes()));
        for group in groups {
            mesh.gossip_mut().put::<Groups>(now, &group, &GroupRecord::default()).unwrap();
            if mesh.gossip().own_bytes() > POD_QUOTA {
                break;
            }
        }
        let (mut publisher, mut leases, pod) = (Publisher::default(), Leases::default(), lease("pod", 2));
        leases.insert(pod.clone());
        publisher.apply(now, &mut mesh.writer(), Effect::PublishPod(pod.name.clone(), pod.pod));
        assert!(publisher.publish_pods(now, &mut mesh.writer(), &leases));
        assert!(mesh.gossip().get::<Pods>(mesh.me(), &pod.name).is_some());
    }

    #[test]
    fn one_namespaces_pods_do_not_displace_anothers() {
        let Fixture { now, mut mesh, .. } = Fixture::new(&[]);
        let (mesh, mut publisher, mut leases) = (&mut mesh.writer(), Publisher::default(), Leases::default());
        for (number, namespace) in (1..=250).map(|number| (number, "greedy")).chain([(251, "shop")]) {
            let mut lease = lease(&number.to_string(), number);
            (lease.pod.namespace, lease.pod.name) = (namespace.to_owned(), format!("{number:0253}"));
            leases.insert(lease.clone());
            publisher.apply(now, mesh, Effect::PublishPod(lease.name, lease.pod));
            publisher.publish_pods(now, mesh, &leases);
        }
        assert!(mesh.gossip().own::<Pods>().any(|(_, pod)| pod.namespace == "shop"));
        assert!((POD_QUOTA - 400..=POD_QUOTA).contains(&mesh.gossip().own_bytes()));
        let overflows = publisher.overflows();
        assert!(!overflows.is_empty() && overflows.iter().all(|overflow| overflow.namespace == "greedy"));
        assert_eq!(publisher.fault(), None);
    }
}
