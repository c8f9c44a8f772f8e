//! The IPv4 ranges to which restricted clusters are bound. IPv6 prefixes derive from peer IDs, so their range can be shared.
//!
//! A peer declares its own range, so the declaration alone confines nobody. The first of these sources that exists decides:
//! 1. `--cluster-range`.
//! 2. The part of `--other-range` in which this node first saw the cluster. It is stored.
//! 3. What holders of the mesh secret publish from their first two sources. This protects a new node from a cluster that
//!    turned hostile before it joined. It is never stored or republished, so revoking its writer undoes it.
//!
//! Without any, the cluster may declare every range, which keeps clusters that share this node's range working.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::fault::{Fault, code};
use meshwork_wire::PeerId;
use meshwork_wire::record::{Store, StoreId};

use super::Mesh;
use crate::config::{ClusterRanges, Config, MAX_CLUSTER_RANGES};

/// A node's own bindings, by cluster. Older releases relay it unread.
pub(crate) struct BoundRanges;

impl Store for BoundRanges {
    const ID: StoreId = StoreId(47);
    const NAME: &'static str = "cluster ranges";
    type Key = String;
    type Value = Vec<Ipv4Net>;
}

/// The three sources.
#[derive(Default)]
pub(super) struct Bindings {
    configured: ClusterRanges,
    observed: BTreeMap<String, Ipv4Net>,
    reported: BTreeMap<String, BTreeSet<Ipv4Net>>,
}

impl Bindings {
    /// Whether a cluster may declare a range.
    pub(super) fn permits(&self, cluster: &str, range: IpNet) -> bool {
        let is_within = |range: Ipv4Net| {
            let bound = self.of(cluster);
            bound.is_empty() || bound.iter().any(|bound| bound.contains(&range))
        };
        match range {
            IpNet::V4(range) => is_within(range),
            IpNet::V6(_) => self.configured.permits(cluster, range),
        }
    }

    /// Whether a cluster is kept out of the `others`' ranges, or this node's operator has chosen its own.
    fn is_settled(&self, cluster: &str, mut others: impl Iterator<Item = Ipv4Net>) -> bool {
        let bound = self.of(cluster);
        let overlaps = |other: Ipv4Net| bound.iter().any(|range| range.contains(&other) || other.contains(range));
        !self.configured.ipv4_of(cluster).is_empty() || !bound.is_empty() && !others.any(overlaps)
    }

    /// The ranges of both families, for messages.
    pub(super) fn describe(&self, cluster: &str) -> String {
        let ipv6 = self.configured.of(cluster).filter(|range| range.addr().is_ipv6());
        list(self.of(cluster).into_iter().map(IpNet::V4).chain(ipv6))
    }

    fn of(&self, cluster: &str) -> Vec<Ipv4Net> {
        let own = self.own(cluster);
        if own.is_empty() { self.reported.get(cluster).into_iter().flatten().copied().collect() } else { own }
    }

    /// The ranges from the first two sources.
    fn own(&self, cluster: &str) -> Vec<Ipv4Net> {
        let configured = self.configured.ipv4_of(cluster);
        if configured.is_empty() { Vec::from_iter(self.observed.get(cluster).copied()) } else { configured }
    }
}

impl Mesh {
    /// Must precede all links. An `observed` range lapses once the operator stops routing it.
    pub(crate) fn confine_clusters(&mut self, configured: ClusterRanges, mut observed: BTreeMap<String, Ipv4Net>) {
        observed.retain(|cluster, range| self.trust().has_secret_for(cluster) && is_other(self.config(), *range));
        self.replica.trust.bindings = Bindings { configured, observed, reported: BTreeMap::new() };
    }

    /// Binds the clusters that have appeared in a range of their own. Returns all observed ranges if they have to be stored.
    pub(crate) fn observe_ranges(&mut self) -> Option<BTreeMap<String, Ipv4Net>> {
        let range_of = |cluster: &str| {
            let (range, reported) = (self.sole_range_of(cluster)?, self.reported_for(cluster));
            let is_confirmed = reported.is_empty() || reported.iter().eq([&range]);
            (is_confirmed && is_other(self.config(), range) && self.is_synced()).then(|| (cluster.to_owned(), range))
        };
        let new = Vec::from_iter(self.without_own_binding().filter_map(range_of));
        for (cluster, range) in &new {
            tracing::info!(cluster, %range, "confined a cluster to the range in which it was first seen");
            self.replica.trust.bindings.observed.insert(cluster.clone(), *range);
        }
        (!new.is_empty()).then(|| self.replica.trust.bindings.observed.clone())
    }

    /// Publishes this node's bindings and reads those of its peers. Returns the peers whose admission changed.
    pub(crate) fn update_bindings(&mut self, now: Instant) -> Vec<PeerId> {
        for cluster in Vec::from_iter(self.trust().restricted_clusters().map(str::to_owned)) {
            let (own, gossip) = (self.replica.trust.bindings.own(&cluster), &mut self.replica.gossip);
            if gossip.get::<BoundRanges>(gossip.peer_id(), &cluster).unwrap_or_default() != own
                && let Err(error) = gossip.put::<BoundRanges>(now, &cluster, &own)
            {
                tracing::error!(%error, cluster, "failed to publish the ranges of a cluster");
            }
        }
        let reported = self.without_own_binding().map(|cluster| (cluster.to_owned(), self.reported_for(cluster)));
        let reported = BTreeMap::from_iter(reported.filter(|(_, ranges)| !ranges.is_empty()));
        if reported == self.replica.trust.bindings.reported {
            return Vec::new();
        }
        self.replica.trust.bindings.reported = reported;
        self.reload_records()
    }

    /// Names the clusters that can use others' addresses although no setting says so, and settings without effect.
    pub(crate) fn binding_warnings(&self) -> Vec<String> {
        let (trust, config) = (self.trust(), self.config());
        let active = || self.records().iter().filter(|(peer, _)| self.is_active(**peer));
        let unconfined = |cluster: &str| {
            let others = active().filter(|(_, record)| record.cluster != cluster).map(|(_, record)| record.ranges.v4);
            let is_settled = trust.enforces() || trust.bindings.is_settled(cluster, others.chain([config.range4]));
            let sharing = active().find(|(_, record)| record.cluster == cluster && record.ranges.v4 == config.range4);
            let cause = match sharing {
                Some((peer, _)) => format!("while its node {} is a member with this node's range", self.label(*peer)),
                None => "until it joins with an IPv4 pod range of its own".to_owned(),
            };
            (cluster != config.cluster && !trust.is_revoked(cluster) && !is_settled).then(|| {
                format!(
                    "cluster {cluster} has its own secret but can claim other clusters' addresses {cause}; to bind it to a \
                     range now, even a shared one, set --cluster-range {cluster}=CIDR"
                )
            })
        };
        // One setting may serve all clusters, so it can name this node's own.
        let is_unknown = |cluster: &&str| *cluster != config.cluster && !trust.has_secret_for(cluster);
        let unknown = trust.bindings.configured.clusters().filter(is_unknown).map(|cluster| {
            format!(
                "--cluster-range has no effect for cluster {cluster}, which has no --cluster-secret; correct the name"
            )
        });
        BTreeSet::from_iter(trust.restricted_clusters().filter_map(unconfined).chain(unknown)).into_iter().collect()
    }

    /// Explains why a peer refuses this node, if that peer has bound this cluster to other ranges.
    pub(super) fn range_refusal(&self) -> Option<Fault> {
        let Config { cluster, range4, .. } = self.config();
        self.reachable().find_map(|(peer, _)| {
            let bound = self.gossip().get::<BoundRanges>(peer, cluster)?;
            (self.is_in_other_cluster(peer) && !bound.is_empty() && !bound.iter().any(|range| range.contains(range4)))
                .then(|| {
                    let cause = format!(
                        "{} refuses this node: its range {range4} is not among those of cluster {cluster} ({})",
                        self.label(peer),
                        list(bound.into_iter().map(IpNet::V4))
                    );
                    Fault::new(code::RANGE_REFUSED, cause).with_remedy("correct --ipam-range")
                })
        })
    }

    fn without_own_binding(&self) -> impl Iterator<Item = &str> {
        self.trust().restricted_clusters().filter(|cluster| self.trust().bindings.own(cluster).is_empty())
    }

    /// The range of all known members of a restricted cluster. One that is spread over several keeps working unbound.
    fn sole_range_of(&self, cluster: &str) -> Option<Ipv4Net> {
        let is_restricted = |peer: PeerId| !self.trust().cluster_keys(peer).is_empty() && self.is_active(peer);
        let members = self.records().iter().filter(|(peer, it)| it.cluster == cluster && is_restricted(**peer));
        let mut ranges = members.map(|(_, record)| record.ranges.v4);
        let first = ranges.next()?;
        let absent = self.remembered().values().filter(|known| known.cluster == cluster).map(|known| known.range4);
        ranges.chain(absent).all(|range| range == first).then_some(first)
    }

    /// Ranges that this node does not route are left out, because the entries of dead nodes outlast a renumbering.
    fn reported_for(&self, cluster: &str) -> BTreeSet<Ipv4Net> {
        let (cluster, routed) = (cluster.to_owned(), self.config().overlay_ranges());
        let is_routed = |range: &Ipv4Net| {
            let range = IpNet::V4(*range);
            routed.iter().any(|routed| routed.contains(&range) || range.contains(routed))
        };
        let peers = self.records().keys().filter(|peer| **peer != self.me());
        let entries = peers.filter_map(|peer| self.gossip().get::<BoundRanges>(*peer, &cluster));
        entries.flat_map(|ranges| ranges.into_iter().take(MAX_CLUSTER_RANGES)).filter(is_routed).collect()
    }
}

fn list(ranges: impl Iterator<Item = IpNet>) -> String {
    Vec::from_iter(ranges.take(MAX_CLUSTER_RANGES).map(|range| range.to_string())).join(", ")
}

fn is_other(config: &Config, range: Ipv4Net) -> bool {
    config.other_ranges.iter().any(|other| other.contains(&IpNet::V4(range)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use meshwork_credentials::keychain::Enrollment;
    use meshwork_identity::Secret;
    use meshwork_wire::record::Peers;

    use super::*;
    use crate::testing::{Fixture, node, secrets};

    const RANGE_B: &str = "10.64.0.0/12";
    const OF_B: u8 = 7;

    /// Node `h1` accepts the secret of cluster b and routes its range, but has no `--cluster-range`.
    fn outside_b(stored: BTreeMap<String, Ipv4Net>) -> Fixture {
        let mut net = Fixture::new(&["--cluster", "a", "--other-range", RANGE_B]);
        let limited = vec![("b".to_owned(), Secret::generate([OF_B; 32]))];
        net.mesh.set_secrets(net.now, secrets(1).with_limited(limited).unwrap());
        net.mesh.confine_clusters(ClusterRanges::default(), stored);
        net.mesh.neighbour_synced();
        net
    }

    fn join_b(net: &mut Fixture, number: u8, range: &str) -> PeerId {
        net.link(node(net.now, number, &["--cluster", "b", "--ipam-range", range], secrets(OF_B)))
    }

    #[test]
    fn a_cluster_stays_in_the_range_in_which_it_was_first_seen() {
        let mut net = outside_b(BTreeMap::new());
        assert_eq!((net.mesh.observe_ranges(), net.mesh.binding_warnings().len()), (None, 1));
        let first = join_b(&mut net, 2, RANGE_B);
        let stored = net.mesh.observe_ranges().unwrap();
        assert!(net.mesh.is_active(first) && net.mesh.binding_warnings().is_empty());

        let other = net.join(4, &["--cluster", "c", "--ipam-range", "10.65.0.0/16"]);
        assert!(
            net.mesh.is_active(other) && net.mesh.binding_warnings().len() == 1,
            "its range contains another cluster's"
        );

        let mut record = net.mesh.record(first).unwrap().clone();
        record.ranges.v4 = net.mesh.config().range4;
        net.publish::<Peers>(first, &(), &record);
        assert!(net.mesh.trust().refuses(first));

        for (stored, is_refused) in [(stored, true), (BTreeMap::new(), false)] {
            let mut restarted = outside_b(stored);
            let peer = join_b(&mut restarted, 3, "10.32.0.0/12");
            assert_eq!((restarted.mesh.trust().refuses(peer), restarted.mesh.observe_ranges()), (is_refused, None));
        }
    }

    #[test]
    fn warnings_name_a_node_in_the_shared_range_and_a_misspelt_cluster() {
        let mut net = outside_b(BTreeMap::new());
        join_b(&mut net, 2, "10.32.0.0/12");
        let mut warnings = |flag: &str| {
            let ranges = crate::config::Settings::parse_from(["meshd", "--cluster-range", flag]).host.cluster_ranges;
            net.mesh.confine_clusters(ranges, BTreeMap::new());
            net.mesh.binding_warnings().join("\n")
        };
        let misspelt = warnings("B=10.32.0.0/12");
        assert!(misspelt.contains("(h2)") && misspelt.contains("no effect for cluster B"), "{misspelt}");
        assert_eq!(warnings("b=10.32.0.0/12,a=10.32.0.0/12"), "");
    }

    #[test]
    fn a_new_node_follows_the_bindings_of_mesh_members_until_they_are_revoked() {
        let mut net = outside_b(BTreeMap::new());
        let (intruder, member) = (join_b(&mut net, 2, "10.32.0.0/12"), net.join(3, &["--cluster", "a"]));
        let is_refused_after = |net: &mut Fixture, writer| {
            net.publish::<BoundRanges>(writer, &"b".to_owned(), &vec![RANGE_B.parse().unwrap()]);
            net.mesh.update_bindings(net.now);
            net.mesh.trust().refuses(intruder)
        };
        assert_eq!([intruder, member].map(|writer| is_refused_after(&mut net, writer)), [false, true]);
        assert_eq!(net.mesh.gossip().own::<BoundRanges>().count(), 0, "a report is not republished");

        net.mesh.set_enrollment(Enrollment { revoked: [member].into(), ..Enrollment::default() });
        assert!(!is_refused_after(&mut net, member));
    }
}
