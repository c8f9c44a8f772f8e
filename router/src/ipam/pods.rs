//! Publishes this node's pods, and decides whether there is room for another.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use meshwork_api::fault::{Fault, code};
use meshwork_gossip::limits::{ENTRY_OVERHEAD, MAX_ORIGIN, MAX_STORE};
use meshwork_wire::frame;
use meshwork_wire::record::{Layout, PodKey, PodRecord, Pods, Store, StoreId};

use crate::membership::{Mesh, OwnedStore, StoreWriter};
use crate::observe::counted;

/// Leases are granted up to this size of all pods' entries. The rest of the store covers concurrent requests.
const QUOTA: usize = MAX_STORE / 4 * 3;

/// What earlier releases publish of their pods. Up to this size, pods have their labels even if no policy can need them.
pub(crate) const RELEASED_QUOTA: usize = MAX_ORIGIN / 4 * 3;

/// The only label of a pod whose labels are not published. It is not a valid key, so no policy selects it.
pub(crate) const LABELS_WITHHELD: &str = "(withheld)";

/// Published by the nodes that have a policy controller.
pub(crate) struct Controllers;

impl Store for Controllers {
    const ID: StoreId = StoreId(49);
    const NAME: &'static str = "policy controllers";
    type Key = ();
    type Value = ();
}

/// Published by the nodes that withhold labels. It is extensible so that it arrives together with their pods.
pub(crate) struct WithheldLabels;

impl Store for WithheldLabels {
    const ID: StoreId = StoreId(50);
    const NAME: &'static str = "withheld labels";
    type Key = ();
    type Value = ();
    const LAYOUT: Layout = Layout::SeparateItems;
}

impl OwnedStore for WithheldLabels {
    type Writer = PodPublisher;
}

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
    /// Pods whose leases were restored from peers that did not have their labels.
    unlabelled: BTreeSet<PodKey>,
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
        self.unlabelled.remove(&key);
        let Some(pod) = pod else {
            mesh.remove::<Pods>(now, &key);
            return self.review(now, mesh);
        };
        self.unlabelled.extend(pod.labels.contains_key(LABELS_WITHHELD).then(|| key.clone()));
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
        if self.withheld.is_empty() {
            mesh.remove::<WithheldLabels>(now, &());
        }
    }

    fn publish(&mut self, now: Instant, mesh: &mut StoreWriter<'_, Self>, key: PodKey, pod: PodRecord) {
        // Until it has synchronised, a node does not know of its peers' controllers.
        let withholds = self.used > RELEASED_QUOTA && !pod.labels.is_empty() && !needs_labels(mesh) && mesh.is_synced();
        let withholds = withholds && mesh.put::<WithheldLabels>(now, &(), &()).is_ok();
        let labels = [(LABELS_WITHHELD.to_owned(), String::new())];
        let bare = withholds.then(|| PodRecord { labels: labels.into(), ..pod.clone() });
        if mesh.put::<Pods>(now, &key, bare.as_ref().unwrap_or(&pod)).is_err() {
            self.unpublished.insert(key, pod);
        } else if withholds {
            self.withheld.insert(key, pod);
        }
    }

    /// Reports the pods that a policy cannot select by label.
    pub(crate) fn label_faults(&self, mesh: &Mesh) -> impl Iterator<Item = Fault> + use<> {
        let lost = self.unlabelled.first().filter(|_| needs_labels(mesh)).map(|key| {
            let pods = counted(self.unlabelled.len(), "pod");
            let cause =
                format!("the labels of {pods}, such as {}, were lost in a rollback of this node's disk", key.sandbox);
            Fault::new(code::POLICY_NOT_ENFORCED, cause)
                .with_remedy("restart them; `meshctl ps` shows their labels as (withheld)")
        });
        let withholding =
            || mesh.gossip().entries::<WithheldLabels>().find(|(peer, ..)| !mesh.is_dead_or_unknown(*peer));
        let awaited =
            mesh.gossip().get::<Controllers>(mesh.me(), &()).and_then(|()| withholding()).map(|(peer, ..)| {
                let cause = format!(
                    "{} has not sent the labels of its pods yet, so policies here do not select them",
                    mesh.label(peer)
                );
                Fault::new(code::POLICY_NOT_ENFORCED, cause).with_remedy("if this lasts, check meshd on that node")
            });
        lost.into_iter().chain(awaited)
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
        assert_eq!(net.mesh.gossip().own::<WithheldLabels>().count(), 0);
    }

    #[test]
    fn lost_and_awaited_labels_are_faults_once_there_is_a_controller() {
        let (mut net, mut publisher) = (Fixture::new(&[]), PodPublisher::default());
        let peer = net.join(2, &[]);
        net.publish::<WithheldLabels>(peer, &(), &());
        let restored = PodRecord { labels: [(LABELS_WITHHELD.to_owned(), String::new())].into(), ..pod(0).1 };
        publisher.set(net.now, &mut net.mesh.writer(), pod(0).0, Some(restored));
        assert_eq!(publisher.label_faults(&net.mesh).count(), 0);
        net.mesh.gossip_mut().put::<Controllers>(net.now, &(), &()).unwrap();
        assert_eq!(publisher.label_faults(&net.mesh).count(), 2);
        add(&mut net, &mut publisher, 0);
        assert_eq!(publisher.label_faults(&net.mesh).count(), 1);
    }
}
