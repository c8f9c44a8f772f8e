//! Parses and answers `meshctl policy explain` queries.

use std::collections::BTreeMap;
use std::net::IpAddr;

use meshwork_api::policy::Explanation;
use serde::{Deserialize, Serialize};

use crate::decide::{Connection, Decision, DirectionVerdict, EvaluationMode, decide};
use crate::directory::Diagnostic;
use crate::policy::Protocol;
use crate::world::{PodName, World};

const MAYBE_A_SERVICE: &str = "no known pod or node. If it is a Service address, this verdict does not apply: policies see \
    only the address of the endpoint, so give that, or use `meshctl trace`";

/// An invalid policy query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyQueryError {
    /// The pod name is malformed.
    #[error("invalid pod `{0}`: expected NAMESPACE/POD, CLUSTER/NAMESPACE/POD or an IP address")]
    Pod(String),
    /// The port is malformed.
    #[error("invalid port `{0}`: expected PORT or PORT/PROTOCOL, with a port from 1 to 65535 and tcp, udp or sctp")]
    Port(String),
    /// The multicast group is invalid.
    #[error("`{0}` is not a multicast group address")]
    Group(String),
    /// The pod is unknown.
    #[error("pod {0} not found")]
    Unknown(PodName),
    /// The pods have no address family in common.
    #[error("{} and {} have no address family in common; for pods in manifests, set `status.podIPs`", .0[0], .0[1])]
    Apart(Box<[PodName; 2]>),
    /// Two clusters whose ranges overlap.
    #[error("{} and {} both have {}; clusters in one mesh must not use overlapping pod addresses", .0[0], .0[1], .1)]
    Shared(Box<[PodName; 2]>, IpAddr),
}

/// The full response of `GET /v1/policy/explain`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Answer {
    /// The overall verdict, which is `deny` if any address family is denied.
    #[serde(flatten)]
    pub explanation: Explanation,
    /// The verdicts for `ipv4` and `ipv6`, where both pods have such an address.
    #[serde(default)]
    pub families: BTreeMap<String, FamilyVerdict>,
    /// Unreadable files that could change the verdict.
    #[serde(default)]
    pub unreadable: Vec<String>,
}

impl Answer {
    /// Records the files whose problems could change the verdict.
    pub fn note_unreadable(&mut self, query: &PolicyQuery, diagnostics: &[Diagnostic]) {
        let relevant = diagnostics.iter().filter(|diagnostic| diagnostic.could_change(query));
        self.unreadable.extend(relevant.map(|diagnostic| diagnostic.file.clone()));
        self.unreadable.dedup();
    }
}

/// The verdict for one address family.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FamilyVerdict {
    /// `allow` or `deny`.
    pub verdict: String,
    /// The reason for the source's egress verdict.
    pub egress: String,
    /// The reason for the destination's ingress verdict.
    pub ingress: String,
}

impl FamilyVerdict {
    fn of(decision: &Decision) -> Self {
        let verdict = if decision.allows() { "allow" } else { "deny" }.to_owned();
        Self { verdict, egress: decision.egress.to_string(), ingress: decision.ingress.to_string() }
    }
}

/// A query whether one pod may connect to another. An end may be an IP address instead, as a name without a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyQuery {
    /// The source pod.
    pub from: PodName,
    /// The destination pod.
    pub to: PodName,
    /// The protocol and destination port.
    pub service: (Protocol, u16),
    /// The multicast group that the source sends to and the destination has joined.
    pub group: Option<IpAddr>,
}

impl PolicyQuery {
    /// Parses two `[CLUSTER/]NAMESPACE/POD` names or IP addresses, and `PORT[/PROTOCOL]`.
    ///
    /// # Errors
    /// An argument is malformed.
    pub fn parse(from: &str, to: &str, port: &str) -> Result<Self, PolicyQueryError> {
        Ok(Self { from: pod(from)?, to: pod(to)?, service: service(port)?, group: None })
    }

    /// Sets the multicast group, if given. TCP has no multicast, so it is replaced by UDP.
    ///
    /// # Errors
    /// The group is not a multicast address.
    pub fn by_group(mut self, group: Option<&str>) -> Result<Self, PolicyQueryError> {
        let Some(group) = group else { return Ok(self) };
        let address = group.parse().ok().filter(IpAddr::is_multicast);
        self.group = Some(address.ok_or_else(|| PolicyQueryError::Group(group.to_owned()))?);
        if self.service.0 == Protocol::Tcp {
            self.service.0 = Protocol::Udp;
        }
        Ok(self)
    }

    /// Strips the local cluster's prefix from both pod names.
    #[must_use]
    pub fn within(mut self, cluster: &str) -> Self {
        for name in [&mut self.from, &mut self.to] {
            name.cluster.take_if(|named| named.as_str() == cluster);
        }
        self
    }

    /// Evaluates the query. Also returns the deciding connection, which is of the denied family if there is one.
    ///
    /// # Errors
    /// A pod is unknown or has no address.
    pub fn answer(&self, world: &World, mode: EvaluationMode) -> Result<(Connection, Explanation), PolicyQueryError> {
        self.answer_by_family(world, mode).map(|(connection, answer)| (connection, answer.explanation))
    }

    /// [`Self::answer`] with a verdict for each address family.
    ///
    /// # Errors
    /// A pod is unknown or has no address.
    pub fn answer_by_family(
        &self,
        world: &World,
        mode: EvaluationMode,
    ) -> Result<(Connection, Answer), PolicyQueryError> {
        self.evaluate([(world, &self.from), (world, &self.to)], mode)
    }

    /// Evaluates each endpoint in its own world, under its local name.
    pub(crate) fn evaluate(
        &self,
        ends: [(&World, &PodName); 2],
        mode: EvaluationMode,
    ) -> Result<(Connection, Answer), PolicyQueryError> {
        let mut decisions = self.decisions(ends, mode)?;
        // A denied pair of addresses decides, both overall and within its family.
        decisions.sort_by_key(|(_, decision)| decision.allows());
        let (connection, decision) = decisions.first().ok_or_else(|| self.apart())?;
        let FamilyVerdict { verdict, egress, mut ingress } = FamilyVerdict::of(decision);
        let is_stranger = decision.ingress == DirectionVerdict::NoPod && ends[1].0.node_at(connection.to).is_none();
        if is_stranger && self.to.as_address().is_some() && connection.node_dns_protocol().is_none() {
            MAYBE_A_SERVICE.clone_into(&mut ingress);
        }
        let mut reason = match (decision.egress.allows(), decision.ingress.allows()) {
            (false, _) => egress.clone(),
            (true, false) => ingress.clone(),
            (true, true) => format!("{}: {egress}; {}: {ingress}", self.from, self.to),
        };
        let mut families = BTreeMap::new();
        for (family, is_ipv4) in [("IPv4", true), ("IPv6", false)] {
            let Some((_, own)) = decisions.iter().find(|(pair, _)| pair.from.is_ipv4() == is_ipv4) else { continue };
            if own.allows() && !decision.allows() {
                reason.push_str(&format!("; {family} is allowed"));
            }
            families.insert(family.to_lowercase(), FamilyVerdict::of(own));
        }
        let (path, installed, faults) = (None, None, Vec::new());
        let explanation = Explanation { verdict, reason, egress, ingress, path, installed, faults };
        Ok((connection.clone(), Answer { explanation, families, unreadable: Vec::new() }))
    }

    /// The decision for each address family that both pods have.
    fn decisions(
        &self,
        [from, to]: [(&World, &PodName); 2],
        mode: EvaluationMode,
    ) -> Result<Vec<(Connection, Decision)>, PolicyQueryError> {
        let addresses = |(world, name): (&World, &PodName), asked: &PodName| {
            if let Some(address) = name.as_address() {
                return Ok(vec![address]);
            }
            let (addresses, _) = world.place_of(name).ok_or_else(|| PolicyQueryError::Unknown(asked.clone()))?;
            Ok(addresses.iter().copied().collect::<Vec<IpAddr>>())
        };
        let (sources, targets) = (addresses(from, &self.from)?, addresses(to, &self.to)?);
        let pairs = sources.iter().flat_map(|from| targets.iter().map(move |to| (*from, *to)));
        let is_of_family = |from: &IpAddr| self.group.is_none_or(|group| group.is_ipv4() == from.is_ipv4());
        let pairs = pairs.filter(|(from, to)| from.is_ipv4() == to.is_ipv4() && is_of_family(from));
        let judged = |(source, target)| {
            let received = Connection { from: source, to: target, service: Some(self.service) };
            // For multicast, the peer is the group for egress and the sender for ingress.
            let sent = Connection { to: self.group.unwrap_or(target), ..received.clone() };
            let (egress, ingress) = (decide(from.0, &sent, mode).egress, decide(to.0, &received, mode).ingress);
            (sent, Decision { egress, ingress })
        };
        Ok(pairs.map(judged).collect())
    }

    fn apart(&self) -> PolicyQueryError {
        PolicyQueryError::Apart(Box::new([self.from.clone(), self.to.clone()]))
    }
}

fn pod(text: &str) -> Result<PodName, PolicyQueryError> {
    // The characters of Kubernetes names and sandbox ids.
    let known = |letter: char| letter.is_ascii_alphanumeric() || "-._:@".contains(letter);
    let words: Vec<&str> = text.split('/').collect();
    let (cluster, namespace, name) = match words.as_slice() {
        [address] if address.parse::<IpAddr>().is_ok() => (None, &"", address),
        _ if !words.iter().all(|word| word.chars().all(known)) => return Err(PolicyQueryError::Pod(text.to_owned())),
        [namespace, name] => (None, namespace, name),
        [cluster, namespace, name] => (Some((*cluster).to_owned()), namespace, name),
        _ => return Err(PolicyQueryError::Pod(text.to_owned())),
    };
    Ok(PodName { cluster, namespace: (*namespace).to_owned(), name: (*name).to_owned() })
}

/// `80`, or `53/udp`.
fn service(text: &str) -> Result<(Protocol, u16), PolicyQueryError> {
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let port = port.parse().ok().filter(|port| *port > 0);
    Protocol::parse(protocol).zip(port).ok_or_else(|| PolicyQueryError::Port(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queried_port_defaults_to_tcp() {
        assert_eq!(service("80"), Ok((Protocol::Tcp, 80)));
        assert_eq!(service("53/UDP"), Ok((Protocol::Udp, 53)));
        for wrong in ["0", "80/icmp", "web", "70000", ""] {
            assert!(service(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_group_is_a_multicast_address_and_excludes_tcp() {
        let asked = |group| PolicyQuery::parse("shop/web", "shop/db", "80").unwrap().by_group(Some(group));
        assert_eq!(asked("239.1.2.3").unwrap().service, (Protocol::Udp, 80));
        assert!(asked("ff15::7").is_ok() && asked("10.1.2.3").is_err() && asked("").is_err());
    }

    #[test]
    fn a_remote_pod_name_includes_its_cluster() {
        let query = PolicyQuery::parse("b/shop/web", "a/shop/db", "80").unwrap().within("a");
        assert_eq!([query.from.to_string(), query.to.to_string()], ["b/shop/web", "shop/db"]);
        for wrong in ["web", "a/b/c/d", "a b/c"] {
            assert!(PolicyQuery::parse(wrong, "shop/db", "80").is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_end_may_be_an_address_inside_or_outside_the_cluster() {
        let mut world = World::default();
        for text in [
            r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "namespace": "shop"},
                "status": {"podIPs": [{"ip": "10.32.0.2"}, {"ip": "fd00::2"}]}}"#,
            r#"{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "p", "namespace": "shop"},
                "spec": {"podSelector": {}, "egress": [{"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]}}"#,
        ] {
            let objects = crate::manifest::read(serde_json::from_str(text).unwrap());
            objects.into_iter().for_each(|object| world.put(object.unwrap()));
        }
        for (from, to, verdict) in [
            ("shop/web", "192.0.2.7", "allow"),
            ("shop/web", "198.51.100.7", "deny"),
            ("shop/web", "2001:db8::7", "deny"),
            ("10.32.0.2", "198.51.100.7", "deny"),
            ("192.0.2.7", "shop/web", "deny"),
        ] {
            let (_, answer) =
                PolicyQuery::parse(from, to, "443").unwrap().answer(&world, EvaluationMode::InForce).unwrap();
            assert_eq!(answer.verdict, verdict, "{from} to {to}");
            assert_eq!(answer.ingress.contains("Service address"), to != "shop/web");
            assert!(!answer.reason.contains("/192"), "{}", answer.reason);
        }
    }

    #[test]
    fn unknown_or_unreachable_endpoints_are_reported() {
        let query = PolicyQuery::parse("shop/web", "shop/db", "80").unwrap();
        let mut world = World::default();
        let error = |world: &World| query.answer(world, EvaluationMode::InForce).unwrap_err().to_string();
        assert_eq!(error(&world), "pod shop/web not found");
        world.pods.insert(query.from.clone(), crate::world::Pod::default());
        world.pods.insert(query.to.clone(), crate::world::Pod::default());
        assert!(error(&world).starts_with("shop/web and shop/db have no address family"));
    }
}
