//! Publishes this node's pods, and decides whether there is room for another.

use std::collections::BTreeMap;
use std::time::Instant;

use meshwork_api::fault::{Fault, code};
use meshwork_gossip::limits::{ENTRY_OVERHEAD, MAX_ORIGIN, MAX_STORE};
use meshwork_wire::frame;
use meshwork_wire::record::{PodKey, PodRecord, Pods};

use crate::membership::{Mesh, OwnedStore, StoreWriter};
use crate::observe::counted;
use crate::policy::labels::Controllers;

/// Leases are granted up to this size of all pods' entries. The rest of the store covers concurrent requests.
const QUOTA: usize = MAX_STORE / 4 * 3;

/// What earlier releases publish of their pods. Up to this size, pods have their labels even if no policy can need them.
pub(crate) const RELEASED_QUOTA: usize = MAX_ORIGIN / 4 * 3;

/// The only label of a pod whose labels are not published. It is not a valid key, so no policy selects it.
pub(crate) const LABELS_WITHHELD: &str = "(withheld)";

/// A node has no room to publish another pod.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot lease an address: the names and labels of this node's {pods} pods fill its quota of {} MiB", QUOTA >> 20)]
pub(crate) struct QuotaFull {
    pods: usize,
}

#[derive(Default)]
pub(crate) struct PodPublisher {
    /// The size of each pod's entry with its labels, and their sum.
    sizes: BTreeMap<PodKey, usize>,
    used: usize,
    /// Pods that gossip had no room for.
    unpublished: BTreeMap<PodKey, PodRecord>,
    /// Pods that are published without their labels.
    withheld: BTreeMap<PodKey, PodRecord>,
}

impl OwnedStore for Pods {
    type Writer = PodPublisher;
}

impl PodPublisher {
    /// A repeated request for an existing lease always passes.
    pub(crate) fn check_room(&self, key: &PodKey, size: usize) -> Result<(), QuotaFull> {
        let fits = self.unpublished.is_empty() && self.used + size <= QUOTA;
        if fits || self.sizes.contains_key(key) { Ok(()) } else { Err(QuotaFull { pods: self.sizes.len() }) }
    }

    /// Publishes or withdraws a pod.
    pub(crate) fn set(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, key: PodKey, pod: Option<PodRecord>) {
        self.used -= self.sizes.remove(&key).unwrap_or(0);
        self.unpublished.remove(&key);
        self.withheld.remove(&key);
        let Some(pod) = pod else {
            mesh.remove::<Pods>(now, &key);
            return self.review(now, mesh);
        };
        self.used += *self.sizes.entry(key.clone()).or_insert(entry_size(&key, &pod));
        self.publish(now, mesh, key, pod);
    }

    /// Publishes the pods that now fit, and the labels that are now needed.
    pub(crate) fn review(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>) {
        if !self.withheld.is_empty() && needs_labels(mesh) {
            self.unpublished.append(&mut self.withheld);
        }
        for (key, pod) in std::mem::take(&mut self.unpublished) {
            self.publish(now, mesh, key, pod);
        }
    }

    fn publish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, key: PodKey, pod: PodRecord) {
        // Until it has synchronised, a node does not know of its peers' controllers.
        let withholds = self.used > RELEASED_QUOTA && !pod.labels.is_empty() && !needs_labels(mesh) && mesh.is_synced();
        let labels = [(LABELS_WITHHELD.to_owned(), String::new())];
        let bare = withholds.then(|| PodRecord { labels: labels.into(), ..pod.clone() });
        if mesh.put::<Pods>(now, &key, bare.as_ref().unwrap_or(&pod)).is_err() {
            self.unpublished.insert(key, pod);
        } else if withholds {
            self.withheld.insert(key, pod);
        }
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        (!self.unpublished.is_empty()).then(|| {
            let pods = counted(self.unpublished.len(), "pod");
            Fault::new(code::GOSSIP_QUOTA_FULL, format!("cannot publish {pods}: this node's gossip quota is full"))
                .with_remedy("run fewer pods here or use fewer labels")
        })
    }
}

/// An older release does not say whether it has a controller.
fn needs_labels(mesh: &Mesh) -> bool {
    !mesh.gossip().older_peers().is_empty() || mesh.gossip().entries::<Controllers>().next().is_some()
}

/// The bytes that a pod's entry takes in gossip.
pub(crate) fn entry_size(key: &PodKey, value: &impl serde::Serialize) -> usize {
    frame::length(key) + frame::length(value) + ENTRY_OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, lease};

    fn pod(number: usize) -> (PodKey, PodRecord) {
        let mut lease = lease(&format!("{number:03}"), 2);
        lease.pod.labels = [("notes".to_owned(), "x".repeat(15_000))].into();
        (lease.name, lease.pod)
    }

    fn add(net: &mut Fixture, publisher: &mut PodPublisher, number: usize) {
        publisher.set(net.now, &mut net.mesh.writer(), pod(number).0, Some(pod(number).1));
    }

    #[test]
    fn leases_are_refused_before_gossip_is_full_and_a_surplus_pod_waits_for_room() {
        let (mut net, mut publisher) = (Fixture::new(&[]), PodPublisher::default());
        let mut count = 0;
        while publisher.check_room(&pod(count).0, 15_000).is_ok() {
            add(&mut net, &mut publisher, count);
            count += 1;
        }
        assert!(count > 200 && publisher.fault().is_none() && publisher.check_room(&pod(0).0, 15_000).is_ok());
        while publisher.fault().is_none() {
            count += 1;
            add(&mut net, &mut publisher, count);
        }
        publisher.set(net.now, &mut net.mesh.writer(), pod(0).0, None);
        assert!(net.mesh.gossip().get::<Pods>(net.mesh.me(), &pod(count).0).is_some() && publisher.fault().is_none());
    }

    #[test]
    fn a_large_node_publishes_labels_only_once_a_peer_enforces_policy() {
        let (mut net, mut publisher) = (Fixture::new(&[]), PodPublisher::default());
        let peer = net.join(2, &[]);
        net.mesh.neighbour_synced();
        (0..5).for_each(|number| add(&mut net, &mut publisher, number));
        let mut labelled = |net: &mut Fixture| {
            publisher.review(net.now, &mut net.mesh.writer());
            Vec::from_iter(net.mesh.gossip().own::<Pods>().map(|(_, pod)| pod.labels.contains_key("notes")))
        };
        assert_eq!(labelled(&mut net), [true, true, true, false, false]);
        net.publish::<Controllers>(peer, &(), &());
        assert_eq!(labelled(&mut net), [true; 5]);
    }
}
