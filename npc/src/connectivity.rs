//! The built-in policies of the endpoints of `meshctl connectivity test`.
//!
//! They replace all other policies for those endpoints and apply to no other pod, so a test neither depends on the users'
//! policies nor changes them. As a peer in a user's rule, an endpoint is an ordinary pod.

use std::sync::LazyLock;

use meshwork_api::connectivity::{ECHO_PORT, EGRESS_DENIED_PORT, TEST_NAMESPACE};

use crate::labels::{LabelSelector, Requirement};
use crate::order::Named;
use crate::policy::{Action, Namespaces, Peer, PodSelector, Policy, PolicyName, Ports, Protocol, Rule, Tier};
use crate::world::{CLUSTER_LABEL, NAME_LABEL, PodName};

static POLICIES: LazyLock<[(PolicyName, Policy); 2]> = LazyLock::new(|| {
    let tcp = |port| Ports::Numbered { protocol: Protocol::Tcp, first: port, last: port };
    let in_any_cluster = LabelSelector::of([(NAME_LABEL.to_owned(), TEST_NAMESPACE.to_owned())])
        .and(vec![Requirement::Exists(CLUSTER_LABEL.to_owned())]);
    let endpoints = PodSelector { namespaces: Namespaces::Labelled(in_any_cluster), pods: LabelSelector::default() };
    let rule = |action, peers, ports| Some(vec![Rule { name: "1".to_owned(), action, peers, ports: Some(ports) }]);
    // The reply to a multicast packet is a new connection to the client's ephemeral port.
    let allowed = vec![tcp(ECHO_PORT), tcp(EGRESS_DENIED_PORT), Ports::all_of(Protocol::Udp)];
    let ingress = rule(Action::Accept, Some(vec![Peer::Pods(endpoints.clone())]), allowed);
    let egress = rule(Action::Deny, None, vec![tcp(EGRESS_DENIED_PORT)]);
    [("ingress", Tier::Namespaced, ingress, None), ("egress", Tier::Admin(0), None, egress)].map(
        |(name, tier, ingress, egress)| {
            let name = PolicyName { namespace: Some(TEST_NAMESPACE.to_owned()), name: name.to_owned() };
            (name, Policy { tier, subject: endpoints.clone(), ingress, egress, faults: Vec::new(), staged: false })
        },
    )
});

impl PodName {
    /// Whether this is an endpoint of a connectivity test, to which only built-in policies apply.
    #[must_use]
    pub fn is_test_endpoint(&self) -> bool {
        self.namespace == TEST_NAMESPACE
    }
}

/// The policies that apply to a pod, given those that select it.
pub(crate) fn policies_for<'a>(pod: &PodName, selecting: impl IntoIterator<Item = Named<'a>>) -> Vec<Named<'a>> {
    match pod.is_test_endpoint() {
        true => POLICIES.iter().map(|(name, policy)| (name, policy)).collect(),
        false => selecting.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use meshwork_api::connectivity::INGRESS_DENIED_PORT;

    use super::*;
    use crate::policy::Direction;
    use crate::{Connection, EvaluationMode, Pod, World, compile, decide};

    #[test]
    fn only_the_built_in_policies_apply_to_endpoints_and_only_to_them() {
        let (mut world, address) = (World::default(), |last| IpAddr::from([10, 32, 0, last]));
        let link = |last: u8| format!("mw{last}");
        let pods = [(1, TEST_NAMESPACE), (2, TEST_NAMESPACE), (3, "shop"), (4, "shop")].map(|(last, namespace)| {
            let name = PodName { cluster: None, namespace: namespace.to_owned(), name: format!("pod{last}") };
            world.pods.insert(name.clone(), Pod { addresses: [address(last)].into(), ..Pod::default() });
            (link(last), name)
        });
        let allows = |world: &World, from, to, port| {
            let connection = Connection { from: address(from), to: address(to), service: Some((Protocol::Tcp, port)) };
            let rules = compile(world, &pods.clone().into());
            let allowed = rules.allows(&link(from), Direction::Egress, &connection)
                && rules.allows(&link(to), Direction::Ingress, &connection);
            assert_eq!(decide(world, &connection, EvaluationMode::InForce).allows(), allowed);
            allowed
        };
        let ports = [ECHO_PORT, INGRESS_DENIED_PORT, EGRESS_DENIED_PORT];
        assert_eq!(ports.map(|port| allows(&world, 1, 2, port)), [true, false, false]);
        assert_eq!(ports.map(|port| allows(&world, 3, 4, port)), [true; 3]);
        assert!(!allows(&world, 3, 2, ECHO_PORT), "other pods cannot reach an endpoint");

        let deny = Some(vec![Rule { name: "1".to_owned(), action: Action::Deny, peers: None, ports: None }]);
        let (tier, subject) = (Tier::Admin(0), PodSelector::default());
        let deny_all = Policy { tier, subject, ingress: deny.clone(), egress: deny, faults: Vec::new(), staged: false };
        world.policies.insert(PolicyName { namespace: None, name: "deny-all".to_owned() }, deny_all);
        assert_eq!(ports.map(|port| allows(&world, 1, 2, port)), [true, false, false]);
        assert!(!allows(&world, 3, 4, ECHO_PORT) && !allows(&world, 1, 4, ECHO_PORT));
    }
}
