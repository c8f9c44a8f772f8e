//! Differential tests of the reference evaluator, [`meshwork_npc::decide`] and the compiled ruleset.

#![allow(clippy::unwrap_used, reason = "a test ends at the first surprise")]

mod installed;
mod packets;
pub mod specification;

use std::collections::BTreeMap;
use std::net::IpAddr;

use meshwork_npc::policy::{Direction, Protocol};
use meshwork_npc::{Connection, EvaluationMode, PodName, World, compile, decide, manifest};
use serde_json::Value;
use specification::cases::{cases, random_policies, world};
use specification::evaluator::{self, End};

/// The number of random cases. A normal run uses a tenth.
const RANDOM: u64 = 500;

const PROTOCOLS: [(Protocol, evaluator::Protocol); 3] = [
    (Protocol::Tcp, evaluator::Protocol::Tcp),
    (Protocol::Udp, evaluator::Protocol::Udp),
    (Protocol::Sctp, evaluator::Protocol::Sctp),
];
const PORTS: [u16; 2] = [80, 81];

/// Unspecified cases where Meshwork differs from the evaluator: an unreadable subject does not isolate the whole cluster.
const OUR_OWN: [&str; 3] = ["a subject of no form", "a subject of an unknown form", "a subject with a bad selector"];

/// Manifests as parsed and compiled by Meshwork.
struct Judged {
    world: World,
    links: BTreeMap<PodName, String>,
    ruleset: meshwork_npc::ruleset::Ruleset,
}

impl Judged {
    fn new(manifests: &[Value]) -> Self {
        let mut world = World::default();
        // Unreadable objects are reported and have no effect.
        manifests.iter().cloned().flat_map(manifest::read).flatten().for_each(|object| world.put(object));
        let link = |(number, name): (usize, &PodName)| (format!("mw{number:011x}"), name.clone());
        let links: BTreeMap<String, PodName> = world.pods.keys().enumerate().map(link).collect();
        let ruleset = compile(&world, &links);
        Self { world, links: links.into_iter().map(|(link, name)| (name, link)).collect(), ruleset }
    }

    /// Whether the ruleset allows the first packet between two links. A pod always reaches itself.
    fn passes(&self, from: &str, to: &str, connection: &Connection) -> bool {
        let sides = [(from, Direction::Egress), (to, Direction::Ingress)];
        from == to || sides.into_iter().all(|(link, way)| self.ruleset.allows(link, way, connection))
    }

    fn address(&self, name: &PodName, v6: bool) -> IpAddr {
        *self.world.pods[name].addresses.iter().find(|address| address.is_ipv6() == v6).unwrap()
    }
}

/// Compares all pairs of pods. Returns the number of connections and the mismatches.
fn compare(name: &str, policies: Vec<Value>) -> (usize, Vec<String>) {
    let manifests = [world(), policies].concat();
    let (text, judged) = (evaluator::World::new(&manifests), Judged::new(&manifests));
    let (mut count, mut differences) = (0, Vec::new());
    for (from, from_link) in &judged.links {
        for (to, to_link) in &judged.links {
            for v6 in [false, true] {
                let [source, destination] = [from, to].map(|name| judged.address(name, v6));
                for ((protocol, of_text), port) in PROTOCOLS.into_iter().flat_map(|two| PORTS.map(|port| (two, port))) {
                    let asked = evaluator::Connection {
                        from: End::pod(&from.namespace, &from.name),
                        to: End::pod(&to.namespace, &to.name),
                        protocol: of_text,
                        port,
                        v6,
                    };
                    let expected = text.allows(&asked);
                    let connection = Connection { from: source, to: destination, service: Some((protocol, port)) };
                    let decision = decide(&judged.world, &connection, EvaluationMode::InForce);
                    let passes = judged.passes(from_link, to_link, &connection);
                    count += 1;
                    if (decision.allows(), passes) != (expected, expected) {
                        differences.push(format!(
                            "{name}: {from} to {to} {protocol:?} {port} v6 {v6}: text {expected}, told {} ({}; {}), rules {passes}",
                            decision.allows(), decision.egress, decision.ingress
                        ));
                    }
                }
            }
        }
    }
    (count, differences)
}

/// Reports the first mismatch of each case.
fn judge(situations: impl Iterator<Item = (String, Vec<Value>)>) {
    let (mut count, mut wrong, mut number) = (0, Vec::new(), 0);
    for (name, policies) in situations {
        let shown = serde_json::to_string(&policies).unwrap();
        let (compared, differences) = compare(&name, policies);
        count += compared;
        number += 1;
        wrong.extend(differences.into_iter().next().map(|difference| format!("{difference}\n  {shown}")));
    }
    println!("figure: {count} connections in {number} situations, {} situations judged in different ways", wrong.len());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_case_matches_the_specification() {
    let is_ours = |name: &str| name.starts_with("open: ") && OUR_OWN.iter().any(|own| name.ends_with(own));
    let (ours, common): (Vec<_>, Vec<_>) = cases().into_iter().partition(|case| is_ours(&case.name));
    assert_eq!(ours.len(), OUR_OWN.len());
    judge(common.into_iter().map(|case| (case.name, case.policies)));
}

#[test]
fn random_policies_match_the_specification() {
    let count = std::env::var("MESHWORK_SCHEDULES").ok().and_then(|count| count.parse().ok()).unwrap_or(RANDOM);
    judge(generator(count).map(|(name, mut next)| (name, random_policies(&mut next))));
}

/// Creates `count` named random generators from the test seed.
fn generator(count: u64) -> impl Iterator<Item = (String, impl FnMut(u32) -> u32)> {
    let seed: u64 = std::env::var("MESHWORK_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("MESHWORK_SEED={seed}");
    let mut seeds = fastrand::Rng::with_seed(seed);
    (0..count).map(move |number| {
        let mut rng = seeds.fork();
        let next = move |below: u32| rng.u32(..below);
        (format!("random {number}"), next)
    })
}
