//! Exchanges the pod labels that network policies select across clusters.
//!
//! Each node publishes the label keys that its policies need ([`LabelRequests`]). Nodes of other clusters answer with the
//! values for their own pods ([`PodLabels`]). A missing label means "absent" only if the node lists the key as answered,
//! so a key is listed after all pod entries have it and unlisted before the first one loses it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use meshwork_api::fault::{Fault, code};
use meshwork_api::model::API_VERSION;
use meshwork_api::policy::{KnownLabels, LabelExchange, NodeLabels, SharedLabels};
use meshwork_api::quota::{Overflow, divide};
use meshwork_gossip::limits::MAX_STORE;
use meshwork_ipam::{Lease, Leases};
use meshwork_wire::PeerId;
use meshwork_wire::labels::{LabelKeys, LabelRecord, LabelRequest, LabelRequests, PodLabels};
use meshwork_wire::record::PodKey;

use crate::ipam::pods::{Controllers, entry_size};
use crate::membership::{Mesh, OwnedStore, StoreWriter};
use crate::observe::counted;
use crate::support::throttle::Throttle;

/// Bytes of requested labels that namespaces share: 20 long ones for each of 1,000 pods.
const LABEL_QUOTA: usize = MAX_STORE / 4 * 3;

impl OwnedStore for Controllers {
    type Writer = Labels;
}

pub(crate) struct Labels {
    /// The latest input from the local policy controller.
    local: LabelExchange,
    /// The labels of another CNI's pods, in add-on mode.
    external: BTreeMap<PodKey, LabelRecord>,
    /// Cache of the keys that each peer requests.
    requests: BTreeMap<PeerId, LabelKeys>,
    /// Their union over the other clusters.
    requested: LabelKeys,
    requests_dirty: bool,
    pods_dirty: bool,
    is_testing: bool,
    throttle: Throttle,
    /// The number of pods without a namespace whose labels do not fit, and those with one.
    unpublished: usize,
    overflows: Vec<Overflow>,
}

impl OwnedStore for LabelRequests {
    type Writer = Labels;
}

impl OwnedStore for PodLabels {
    type Writer = Labels;
}

impl Labels {
    pub(crate) fn new(now: Instant) -> Self {
        let ((local, requests, requested, overflows), throttle) = (Default::default(), Throttle::new(now));
        Self {
            local,
            external: BTreeMap::new(),
            requests,
            requested,
            requests_dirty: true,
            pods_dirty: true,
            is_testing: false,
            throttle,
            unpublished: 0,
            overflows,
        }
    }

    /// A peer's request, cluster or state changed.
    pub(crate) fn peer_changed(&mut self, mesh: &Mesh, peer: PeerId) {
        let request = mesh.gossip().get::<LabelRequests>(peer, &()).map(|request| (peer, request.asked));
        self.requests_dirty |= self.requests.remove(&peer).is_some() || request.is_some();
        self.requests.extend(request);
    }

    pub(crate) fn set_external(&mut self, labels: BTreeMap<PodKey, LabelRecord>) {
        self.pods_dirty |= std::mem::replace(&mut self.external, labels) != self.external;
    }

    /// Returns whether a connectivity test has started or ended here.
    pub(crate) fn set_testing(&mut self, leases: &Leases) -> bool {
        std::mem::replace(&mut self.is_testing, super::mesh_pods::is_testing(leases)) != self.is_testing
    }

    pub(crate) fn pods_changed(&mut self) {
        self.pods_dirty = true;
    }

    /// Returns whether local policies need other keys than before.
    pub(crate) fn set_local(&mut self, local: LabelExchange) -> bool {
        self.pods_dirty = true;
        std::mem::replace(&mut self.local, local).asked != self.local.asked
    }

    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        (self.requests_dirty || self.pods_dirty).then(|| self.throttle.ready_at().max(now))
    }

    /// Charges the time spent on an update to the CPU throttle.
    pub(crate) fn charge(&mut self, start: Instant, end: Instant) {
        self.throttle.charge(start, end);
    }

    /// Publishes what changed. Returns whether other clusters request other keys than before.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        leases: &Leases,
        has_controller: bool,
    ) -> bool {
        if !has_controller {
            mesh.remove::<Controllers>(now, &());
        } else if let Err(error) = mesh.put::<Controllers>(now, &(), &()) {
            tracing::error!(%error, "failed to announce the policy controller");
        }
        let mut changed = false;
        if std::mem::take(&mut self.requests_dirty) {
            let before = std::mem::take(&mut self.requested);
            // Unreachable peers count too, so that the answer is there when they return.
            for (_, keys) in
                self.requests.iter().filter(|(peer, _)| mesh.is_in_other_cluster(**peer) && !mesh.is_gone(**peer))
            {
                self.requested.add(keys.clone());
            }
            changed = before != self.requested;
        }
        if std::mem::take(&mut self.pods_dirty) || changed {
            self.publish(now, mesh, leases, self.answers(leases, has_controller));
        }
        changed
    }

    fn publish(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        leases: &Leases,
        answers: BTreeMap<PodKey, LabelRecord>,
    ) {
        let before = mesh.gossip().own::<LabelRequests>().next().map(|((), request)| request).unwrap_or_default();
        self.publish_keys(now, mesh, before.told.common(&self.requested));
        let gone = mesh.gossip().own::<PodLabels>().map(|(pod, _)| pod).filter(|pod| !answers.contains_key(pod));
        for pod in gone.collect::<Vec<_>>() {
            mesh.remove::<PodLabels>(now, &pod);
        }
        let mut room = LABEL_QUOTA;
        let answers = answers.iter().filter_map(|(key, labels)| Some((leases.get(key)?, labels)));
        let (granted, mut refused) = divide(&mut room, answers, |(lease, labels)| {
            (lease.pod.namespace.as_str(), entry_size(&lease.name, labels))
        });
        refused.iter().for_each(|(lease, _)| mesh.remove::<PodLabels>(now, &lease.name));
        for (lease, labels) in granted {
            if mesh.put::<PodLabels>(now, &lease.name, labels).is_err() {
                mesh.remove::<PodLabels>(now, &lease.name);
                refused.push((lease, labels));
            }
        }
        let pods = refused.iter().map(|(lease, _)| (lease.pod.namespace.as_str(), lease.pod.name.as_str()));
        let message = "policies in other clusters do not match its labels, because its namespace has used up its share of the \
                       node's gossip quota; run fewer pods there";
        self.unpublished = pods.clone().filter(|(namespace, _)| namespace.is_empty()).count();
        self.overflows = Overflow::of_node("Pod", pods, message);
        self.publish_keys(now, mesh, self.requested.clone());
    }

    fn publish_keys(&self, now: Instant, mesh: &mut StoreWriter<'_, Self>, answered: LabelKeys) {
        let request = LabelRequest { asked: self.local.asked.clone(), told: answered };
        if request == LabelRequest::default() {
            mesh.remove::<LabelRequests>(now, &());
        } else if let Err(error) = mesh.put::<LabelRequests>(now, &(), &request) {
            tracing::error!(%error, "failed to publish the label keys that local policies need");
        }
    }

    /// The requested labels of the local pods whose labels are known.
    fn answers(&self, leases: &Leases, has_controller: bool) -> BTreeMap<PodKey, LabelRecord> {
        if self.requested.is_empty() {
            return BTreeMap::new();
        }
        let reported: BTreeMap<_, _> =
            self.local.pods.iter().map(|(pod, labels)| (pod, labels)).chain(&self.external).collect();
        let answer = |lease: &Lease| match reported.get(&lease.name) {
            Some(labels) => Some(labels.answer(&self.requested)),
            // A container runtime passes no labels, although the pod may have some.
            None if has_controller || lease.origin.network.is_some() && lease.pod.labels.is_empty() => None,
            None => {
                Some(LabelRecord { pod: lease.pod.labels.clone(), ..LabelRecord::default() }.answer(&self.requested))
            }
        };
        let pods = leases.values().filter(|lease| !lease.is_node());
        pods.filter_map(|lease| Some((lease.name.clone(), answer(lease)?))).collect()
    }

    pub(super) fn asked(&self) -> &LabelKeys {
        &self.local.asked
    }

    pub(super) fn requested(&self) -> &LabelKeys {
        &self.requested
    }

    /// The labels that local policies need of the pods on a node of another cluster.
    pub(super) fn of_node(&self, mesh: &Mesh, node: PeerId) -> BTreeMap<PodKey, KnownLabels> {
        let keys = mesh.gossip().get::<LabelRequests>(node, &()).map(|request| request.told.common(&self.local.asked));
        let Some(keys) = keys.filter(|keys| !keys.is_empty() && mesh.is_in_other_cluster(node)) else {
            return BTreeMap::new();
        };
        let select = |labels: &BTreeMap<String, String>, keys: &BTreeSet<String>| {
            keys.iter().map(|key| (key.clone(), labels.get(key).cloned())).collect()
        };
        let known = |labels: LabelRecord| KnownLabels {
            pod: select(&labels.pod, &keys.pods),
            namespace: select(&labels.namespace, &keys.namespaces),
        };
        mesh.gossip().entries_of::<PodLabels>(node).map(|(pod, labels)| (pod, known(labels))).collect()
    }

    pub(crate) fn overflows(&self) -> Vec<Overflow> {
        self.overflows.clone()
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        (self.unpublished > 0).then(|| {
            let cause = format!(
                "cannot publish the labels of {}, so policies in other clusters do not match them: this node's gossip \
                 quota is full",
                counted(self.unpublished, "pod")
            );
            Fault::new(code::GOSSIP_QUOTA_FULL, cause).with_remedy("run fewer pods here")
        })
    }
}

pub(crate) fn report(mesh: &Mesh) -> SharedLabels {
    let nodes = mesh.gossip().entries::<LabelRequests>().map(|(node, (), names)| NodeLabels {
        node: mesh.peer_name(node),
        cluster: mesh.cluster_of(node).to_owned(),
        names,
        pods: mesh.gossip().entries_of::<PodLabels>(node).collect(),
    });
    SharedLabels { api: API_VERSION, nodes: nodes.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, lease, view};

    #[test]
    fn only_the_labels_that_another_cluster_requests_are_published() {
        let (mut net, mut pod) = (Fixture::new(&["--cluster", "a"]), lease("web", 5));
        pod.pod.labels = [("app".into(), "web".into()), ("team".into(), "ops".into())].into();
        let mut labels = Labels::new(net.now);
        for (number, cluster, key) in [(2, "a", "team"), (3, "b", "app")] {
            let peer = net.join(number, &["--cluster", cluster]);
            let asked = LabelKeys { pods: [key.to_owned()].into(), ..LabelKeys::default() };
            net.publish::<LabelRequests>(peer, &(), &LabelRequest { asked, ..LabelRequest::default() });
            labels.peer_changed(&net.mesh, peer);
        }
        assert!(labels.update(net.now, &mut net.mesh.writer(), &view(&[&pod]).leases, false));
        assert!(net.mesh.gossip().get::<PodLabels>(net.mesh.me(), &pod.name).unwrap().pod.keys().eq(["app"]));
    }

    #[test]
    fn one_namespaces_labels_do_not_displace_anothers() {
        let mut net = Fixture::new(&["--cluster", "a"]);
        let (mut labels, peer) = (Labels::new(net.now), net.join(2, &["--cluster", "b"]));
        let asked = LabelKeys { pods: ["app".to_owned()].into(), ..LabelKeys::default() };
        net.publish::<LabelRequests>(peer, &(), &LabelRequest { asked, ..LabelRequest::default() });
        labels.peer_changed(&net.mesh, peer);
        let pods = Vec::from_iter((1..=250).map(|number| {
            let mut pod = lease(&number.to_string(), number);
            pod.pod.namespace = if number == 250 { "shop" } else { "greedy" }.to_owned();
            pod.pod.labels = [("app".into(), "x".repeat(15_000))].into();
            pod
        }));
        labels.update(net.now, &mut net.mesh.writer(), &view(&Vec::from_iter(&pods)).leases, false);
        assert!(net.mesh.gossip().get::<PodLabels>(net.mesh.me(), &pods[249].name).is_some());
        let overflows = labels.overflows();
        assert!(!overflows.is_empty() && overflows.iter().all(|overflow| overflow.namespace == "greedy"));
        assert_eq!(labels.fault(), None);
    }
}
