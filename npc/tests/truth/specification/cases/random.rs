//! Generates random policies, avoiding unspecified behaviour.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};

use super::numbered;
use super::objects::{
    DIRECTIONS, Direction, all, around, block_without, cluster_policy_of, every_pod_of, expression, labelled, name,
    namespaces, network_policy, networks, number, pods, pods_in, port, port_range, range, some_pods_of,
};
use super::world::{Addresses, PLANNED, STRANGERS};

/// One to four policies of either kind. `next` draws a number below the one it is given.
pub fn random_policies(next: &mut dyn FnMut(u32) -> u32) -> Vec<Value> {
    random_policies_at(&PLANNED, next)
}

/// The same, with blocks around the addresses that pods and nodes have.
pub fn random_policies_at(addresses: &Addresses<'_>, next: &mut dyn FnMut(u32) -> u32) -> Vec<Value> {
    let mut dice = Dice { next, addresses };
    let count = 1 + (dice.next)(4);
    numbered((0..count).map(|number| if dice.happens(2) { dice.network_policy() } else { dice.cluster_policy(number) }))
}

struct Dice<'a> {
    next: &'a mut dyn FnMut(u32) -> u32,
    addresses: &'a Addresses<'a>,
}

impl Dice<'_> {
    /// True with probability 1 / `times`.
    fn happens(&mut self, times: u32) -> bool {
        (self.next)(times) == 0
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        let count = u32::try_from(choices.len()).expect("choices are few");
        choices[(self.next)(count) as usize]
    }

    fn list(&mut self, least: u32, most: u32, item: fn(&mut Self) -> Value) -> Vec<Value> {
        let count = least + (self.next)(most - least + 1);
        (0..count).map(|_| item(self)).collect()
    }

    /// One direction or both.
    fn directions(&mut self) -> Vec<Direction> {
        match (self.next)(3) {
            0 => DIRECTIONS.into(),
            1 => vec![Direction::In],
            _ => vec![Direction::Out],
        }
    }

    fn network_policy(&mut self) -> Value {
        let directions = self.directions();
        let types: Vec<_> = directions.iter().map(|direction| direction.name()).collect();
        let mut spec = json!({ "podSelector": self.selector("pod"), "policyTypes": types });
        for direction in directions {
            spec[direction.rules()] = match direction {
                Direction::In => self.list(0, 3, |dice| dice.rule(Direction::In)).into(),
                Direction::Out => self.list(0, 3, |dice| dice.rule(Direction::Out)).into(),
            };
        }
        network_policy(self.one_of(&["x", "y", "z"]), spec)
    }

    fn rule(&mut self, direction: Direction) -> Value {
        json!({ direction.peers(): self.list(0, 3, Self::peer), "ports": self.list(0, 2, Self::port) })
    }

    fn peer(&mut self) -> Value {
        match (self.next)(24) {
            0 => json!({}),
            1..=8 => pods(self.selector("pod")),
            9..=13 => namespaces(self.selector("ns")),
            14..=18 => pods_in(self.selector("ns"), self.selector("pod")),
            _ => self.block(),
        }
    }

    fn block(&mut self) -> Value {
        let within = self.network();
        let inside = within.addr();
        let longer = within.prefix_len() + (within.max_prefix_len() - within.prefix_len()) / 2;
        let except = if self.happens(2) { vec![around(inside, longer)] } else { Vec::new() };
        block_without(within, &except)
    }

    fn port(&mut self) -> Value {
        let protocol = self.one_of(&["TCP", "UDP", "SCTP"]);
        match (self.next)(8) {
            0 => json!({ "protocol": protocol }),
            1 => json!({ "port": 80 }),
            2 => port(protocol, "web"),
            3 => port(protocol, format!("serve-81-{}", protocol.to_lowercase())),
            4 => port_range(protocol, 1, self.one_of(&[79, 80, 81])),
            _ => port(protocol, self.one_of(&[80, 81])),
        }
    }

    /// `number` keeps the priorities of policies apart.
    fn cluster_policy(&mut self, number: u32) -> Value {
        let tier = self.one_of(&["Admin", "Baseline"]);
        let priority = (self.next)(250) * 4 + number;
        let mut spec = json!({ "tier": tier, "priority": priority, "subject": self.cluster_pods() });
        for direction in self.directions() {
            spec[direction.rules()] = match direction {
                Direction::In => self.list(1, 4, |dice| dice.cluster_rule(Direction::In)).into(),
                Direction::Out => self.list(1, 4, |dice| dice.cluster_rule(Direction::Out)).into(),
            };
        }
        cluster_policy_of(spec)
    }

    fn cluster_rule(&mut self, direction: Direction) -> Value {
        let to_pods = direction == Direction::In || self.happens(2);
        let peers = self.list(1, 3, if to_pods { Self::cluster_pods } else { Self::cluster_peer });
        let mut rule = json!({ "action": self.one_of(&["Accept", "Deny", "Pass"]), direction.peers(): peers });
        if self.happens(2) {
            // Only pods have names for their ports.
            let protocol = if to_pods { Self::protocol } else { Self::numbered_protocol };
            rule["protocols"] = self.list(1, 3, protocol).into();
        }
        rule
    }

    fn cluster_pods(&mut self) -> Value {
        if self.happens(2) {
            every_pod_of(self.selector("ns"))
        } else {
            some_pods_of(self.selector("ns"), self.selector("pod"))
        }
    }

    fn cluster_peer(&mut self) -> Value {
        match (self.next)(16) {
            0 => json!({}),
            1 => json!({ "domainNames": ["example.org"] }),
            2..=5 => json!({ "nodes": self.selector("node") }),
            6..=12 => networks(&[self.network()]),
            _ => self.cluster_pods(),
        }
    }

    fn protocol(&mut self) -> Value {
        if self.happens(4) {
            name(self.one_of(&["web", "serve-80-tcp", "serve-81-udp"]))
        } else {
            self.numbered_protocol()
        }
    }

    fn numbered_protocol(&mut self) -> Value {
        let protocol = self.one_of(&["tcp", "udp", "sctp"]);
        if self.happens(3) {
            range(protocol, 1, self.one_of(&[79, 80, 81]))
        } else {
            number(protocol, self.one_of(&[80, 81]))
        }
    }

    /// Selects by a label that has one of three values.
    fn selector(&mut self, key: &str) -> Value {
        let values = match key {
            "ns" => ["x", "y", "z"],
            "pod" => ["a", "b", "c"],
            _ => ["h1", "h2", "h3"],
        };
        let some = [self.one_of(&values), self.one_of(&values)];
        match (self.next)(12) {
            0..=3 => all(),
            4..=6 => labelled(key, some[0]),
            7..=8 => expression(key, "In", &some),
            9..=10 => expression(key, "NotIn", &some),
            _ => expression(key, self.one_of(&["Exists", "DoesNotExist"]), &[]),
        }
    }

    /// A network of random size around a known address.
    fn network(&mut self) -> IpNet {
        let (namespace, pod) = (self.one_of(&["x", "y", "z"]), self.one_of(&["a", "b", "c"]));
        let of_both_families: [IpAddr; 2] = match (self.next)(6) {
            0 => (self.addresses.node)(self.one_of(&["h1", "h2", "h3"])),
            1 => STRANGERS,
            _ => (self.addresses.pod)(namespace, pod),
        };
        let address = self.one_of(&of_both_families);
        let shorter = self.one_of(&[0, 1, 8, 16, 32]);
        let longest = IpNet::from(address).prefix_len();
        around(address, if self.happens(5) { 0 } else { longest - shorter })
    }
}
