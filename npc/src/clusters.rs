//! Evaluates policies across clusters offline, by simulating the exchange of pod labels.

use std::collections::{BTreeMap, BTreeSet};

use meshwork_api::policy::Explanation;

use crate::decide::EvaluationMode;
use crate::explain::{Answer, PolicyQuery, PolicyQueryError};
use crate::labels::{Labels, PartlyKnown};
use crate::remote::RemotePod;
use crate::world::{PodName, World};

/// Clusters that know each other's pods.
#[derive(Debug)]
pub struct Clusters {
    /// The local cluster, whose pod names have no cluster prefix.
    own: World,
    others: Vec<World>,
}

impl Clusters {
    /// Adds the pods of all other clusters to each world. Each world must have its cluster name set.
    #[must_use]
    pub fn joined(mut own: World, mut others: Vec<World>) -> Self {
        let alone: Vec<World> = [&own].into_iter().chain(&others).cloned().collect();
        for world in [&mut own].into_iter().chain(&mut others) {
            let asked = world.asked_labels();
            let foreign = alone.iter().filter(|other| other.cluster != world.cluster);
            world.remote = foreign
                .map(|other| {
                    let pods = other.pods.keys().filter_map(|name| {
                        Some((name.to_string(), other.as_remote(name, [&asked.pods, &asked.namespaces])?))
                    });
                    (other.cluster.clone(), pods.collect())
                })
                .collect();
        }
        Self { own, others }
    }

    /// Evaluates a connection against the policies of both clusters.
    ///
    /// # Errors
    /// A pod is unknown, has no address, or shares its address with another pod.
    pub fn answer(&self, query: PolicyQuery, mode: EvaluationMode) -> Result<Explanation, PolicyQueryError> {
        self.answer_by_family(query, mode).map(|answer| answer.explanation)
    }

    /// [`Self::answer`] with a verdict for each address family.
    ///
    /// # Errors
    /// As for [`Self::answer`].
    pub fn answer_by_family(&self, query: PolicyQuery, mode: EvaluationMode) -> Result<Answer, PolicyQueryError> {
        let query = query.within(&self.own.cluster);
        let [from, to] = [self.end(&query.from)?, self.end(&query.to)?];
        for (world, name) in [&from, &to] {
            [&from, &to].iter().try_for_each(|(judge, _)| check_unambiguous(judge, world, name))?;
        }
        Ok(query.evaluate([(from.0, &from.1), (to.0, &to.1)], mode)?.1)
    }

    /// The world of a pod's cluster, and the pod's name in it.
    fn end(&self, name: &PodName) -> Result<(&World, PodName), PolicyQueryError> {
        let is_own = |world: &&World| name.cluster.as_ref().is_some_and(|cluster| *cluster == world.cluster);
        let world = if name.cluster.is_none() { Some(&self.own) } else { self.others.iter().find(is_own) };
        let world = world.ok_or_else(|| PolicyQueryError::Unknown(name.clone()))?;
        Ok((world, PodName { cluster: None, ..name.clone() }))
    }
}

/// Checks that the evaluating cluster does not map the pod's addresses to a different pod.
fn check_unambiguous(judge: &World, world: &World, name: &PodName) -> Result<(), PolicyQueryError> {
    let full = |cluster: &str, name: &PodName| {
        let cluster = name.cluster.clone().unwrap_or_else(|| cluster.to_owned());
        PodName { cluster: Some(cluster), ..name.clone() }
    };
    let meant = full(&world.cluster, name);
    let addresses = world.pods.get(name).filter(|pod| !pod.host_network).map(|pod| &pod.addresses);
    for address in addresses.into_iter().flatten() {
        let taken_for = judge.name_at(*address).map(|found| full(&judge.cluster, found));
        if let Some(other) = taken_for.filter(|found| *found != meant) {
            return Err(PolicyQueryError::Shared(Box::new([meant, other]), *address));
        }
    }
    Ok(())
}

impl World {
    /// A local pod as seen by a cluster that requests these pod and namespace labels.
    fn as_remote(&self, name: &PodName, [pods, namespaces]: [&BTreeSet<String>; 2]) -> Option<RemotePod> {
        let pod = self.pods.get(name).filter(|pod| !pod.host_network)?;
        Some(RemotePod {
            name: PodName { cluster: Some(self.cluster.clone()), ..name.clone() },
            node: pod.node.clone().unwrap_or_default(),
            addresses: pod.addresses.clone(),
            labels: known(pod.labels.clone(), pods),
            namespace: known(self.namespace_labels(&name.namespace), namespaces),
        })
    }
}

fn known(labels: Labels, asked: &BTreeSet<String>) -> PartlyKnown {
    let lacking: BTreeMap<String, Option<String>> = asked.iter().map(|name| (name.clone(), None)).collect();
    lacking.into_iter().chain(labels.into_iter().map(|(name, value)| (name, Some(value)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest;

    /// A cluster with one pod, which `policy` selects.
    fn cluster(name: &str, pod: &str, address: &str, policy: &str) -> World {
        let mut world = World { cluster: name.to_owned(), ..World::default() };
        let pod = format!(
            r#"{{"apiVersion": "v1", "kind": "Pod", "metadata": {{"name": "{pod}", "namespace": "shop", "labels": {{"app": "{pod}"}}}},
               "status": {{"podIPs": [{{"ip": "{address}"}}]}}}}"#
        );
        let policy = format!(
            r#"{{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {{"name": "p", "namespace": "shop"}},
               "spec": {{"podSelector": {{}}{}{policy}}}}}"#,
            if policy.is_empty() { "" } else { ", " }
        );
        for text in [pod, policy] {
            let objects = manifest::read(serde_json::from_str(&text).expect("JSON"));
            objects.into_iter().for_each(|object| world.put(object.expect("an object")));
        }
        world
    }

    fn from(cluster: &str, app: &str) -> String {
        let namespaces = format!(r#"{{"matchLabels": {{"meshwork/cluster": "{cluster}"}}}}"#);
        let pods = format!(r#"{{"matchLabels": {{"app": "{app}"}}}}"#);
        format!(r#""ingress": [{{"from": [{{"namespaceSelector": {namespaces}, "podSelector": {pods}}}]}}]"#)
    }

    fn asked(west: &str, east: &str, query: [&str; 2]) -> Explanation {
        let (west, east) = (cluster("west", "db", "10.1.0.1", west), cluster("east", "web", "10.2.0.1", east));
        let query = PolicyQuery::parse(query[0], query[1], "5432").expect("a question");
        Clusters::joined(west, vec![east]).answer(query, EvaluationMode::InForce).expect("an answer")
    }

    #[test]
    fn policies_of_both_clusters_are_evaluated() {
        let ask = ["east/shop/web", "shop/db"];
        assert_eq!(asked(&from("east", "web"), r#""ingress": []"#, ask).verdict, "allow");
        assert_eq!(asked(&from("east", "other"), r#""ingress": []"#, ask).verdict, "deny");
        assert_eq!(asked(&from("north", "web"), r#""ingress": []"#, ask).verdict, "deny");
        let closed = asked(&from("east", "web"), r#""policyTypes": ["Egress"]"#, ask);
        assert!(closed.verdict == "deny" && closed.egress.starts_with("isolated by shop/p"), "{closed:?}");
        assert_eq!(
            asked(&from("east", "web"), &from("west", "db"), ["west/shop/db", "east/shop/web"]).verdict,
            "allow"
        );
    }

    #[test]
    fn a_namespace_that_needs_too_many_label_keys_is_reported_only_beside_another_cluster() {
        let selecting = |count: usize| {
            let labels = Vec::from_iter((0..count).map(|number| format!(r#""key-{number}": "x""#))).join(", ");
            cluster("west", "db", "10.1.0.1", &from("east", "web").replace(r#""app": "web""#, &labels))
        };
        let joined = |count| Clusters::joined(selecting(count), vec![cluster("east", "web", "10.2.0.1", "")]).own;
        assert_eq!((joined(64).label_overflows(), selecting(65).label_overflows()), (Vec::new(), Vec::new()));
        assert!(joined(65).label_overflows().iter().map(|overflow| &overflow.name).eq(["shop"]));
    }

    #[test]
    fn ambiguous_pods_are_reported() {
        let worlds = ["west", "east"].map(|name| cluster(name, "db", "10.1.0.1", r#""ingress": []"#));
        let [west, mut east] = worlds;
        east.pods.extend(cluster("east", "web", "10.2.0.1", "").pods);
        let clusters = Clusters::joined(west, vec![east]);
        let ask = |from, to| clusters.answer(PolicyQuery::parse(from, to, "80").unwrap(), EvaluationMode::InForce);
        for (from, to) in [("east/shop/db", "shop/db"), ("shop/db", "east/shop/web")] {
            let refused = ask(from, to).unwrap_err();
            assert!(refused.to_string().contains("both have 10.1.0.1"), "{refused}");
        }
        assert_eq!(ask("east/shop/web", "east/shop/db").unwrap().verdict, "deny", "in one cluster all is clear");
        assert!(matches!(ask("north/shop/db", "shop/db"), Err(PolicyQueryError::Unknown(_))));
    }
}
