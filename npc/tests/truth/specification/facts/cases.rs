//! Checks that the cases have unique names, affect traffic, and do not depend on pod addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::Value;

use super::super::cases::{Addresses, Case, STRANGERS, cases, cases_at, random_policies, world, world_at};
use super::super::evaluator::{Connection, End, Protocol, World};

/// Connections between all pods, two nodes and an external host.
fn connections() -> Vec<Connection> {
    let pods = ["x", "y", "z"].into_iter().flat_map(|namespace| ["a", "b", "c"].map(|name| End::pod(namespace, name)));
    let inside: Vec<_> = pods.chain(["h1", "h2"].map(|name| End::Node(name.to_owned()))).collect();
    let mut connections = Vec::new();
    for (stranger, v6) in STRANGERS.into_iter().zip([false, true]) {
        let ends = [inside.clone(), vec![End::Outside(stranger)]].concat();
        for (from, to) in ends.iter().flat_map(|from| ends.iter().map(move |to| (from, to))) {
            for (protocol, port) in [(Protocol::Tcp, 80), (Protocol::Udp, 81)] {
                connections.push(Connection { from: from.clone(), to: to.clone(), protocol, port, v6 });
            }
        }
    }
    connections
}

/// The verdict for each connection.
fn answers(world: &[Value], policies: &[Value], connections: &[Connection]) -> Vec<bool> {
    let world = World::new(&[world, policies].concat());
    connections.iter().map(|connection| world.allows(connection)).collect()
}

#[test]
fn case_names_are_unique() {
    let cases = cases();
    let names: BTreeSet<_> = cases.iter().map(|case| &case.name).collect();
    assert_eq!(names.len(), cases.len());
}

#[test]
fn case_outcomes_are_varied_and_consistent() {
    let pod = |namespace: &str, name: &str| {
        let [namespace, name] = [namespace, name].map(|name| name.as_bytes()[0]);
        let v6 = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, namespace.into(), name.into());
        [IpAddr::from([172, 20, namespace, name]), v6.into()]
    };
    let node = |name: &str| {
        let number = name.as_bytes()[1];
        [Ipv4Addr::new(10, 0, 0, number).into(), Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, number.into()).into()]
    };
    let elsewhere = Addresses { pod: &pod, node: &node };
    let (here, there, connections) = (world(), world_at(&elsewhere), connections());
    let mut outcomes = BTreeSet::new();
    for (Case { name, policies }, moved) in cases().into_iter().zip(cases_at(&elsewhere)) {
        let outcome = answers(&here, &policies, &connections);
        assert_eq!(outcome, answers(&there, &moved.policies, &connections), "{name}");
        outcomes.insert(outcome);
    }
    assert!(outcomes.len() > 200, "{} outcomes", outcomes.len());
}

#[test]
fn random_policies_are_mostly_effective_and_distinct() {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut next = |below: u32| rng.u32(..below);
    let (world, connections) = (world(), connections());
    let outcomes: BTreeSet<_> = (0..100).map(|_| answers(&world, &random_policies(&mut next), &connections)).collect();
    assert!(outcomes.len() > 75, "{} outcomes", outcomes.len());
}
