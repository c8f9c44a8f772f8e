//! Random schedules of rotations, revocations, joins, crashes and partitions, with revoked nodes that attack.
//!
//! `MESHWORK_SEED` replays one schedule, and `MESHWORK_SCHEDULES` sets their number.

use std::time::Duration;

use fastrand::Rng;

use super::tests::{files, id, secret};
use super::*;

const NODES: usize = 7;
const STEPS: usize = 40;

struct Node {
    keychain: Keychain,
    /// The secret file, which is never updated.
    file: Secrets,
    is_up: bool,
    side: u8,
    /// Every secret that it has ever had.
    learned: BTreeSet<Fingerprint>,
}

impl Node {
    fn mesh_secrets(&self) -> Vec<Secret> {
        let secrets = self.keychain.secrets();
        secrets.iter().filter(|secret| secrets.limit(secret.key_id()).is_none()).cloned().collect()
    }
}

struct World {
    rng: Rng,
    now: Instant,
    nodes: Vec<Node>,
    revoked: BTreeSet<usize>,
    /// The revoked node that attacks, and the identities that it has created since.
    attackers: BTreeSet<usize>,
    /// Nodes that no longer prove the mesh secret, to pass for members of the cluster with its own secret.
    hidden: BTreeSet<usize>,
}

impl World {
    fn new(seed: u64) -> Self {
        let (rng, now) = (Rng::with_seed(seed), Instant::now());
        let (nodes, revoked, attackers, hidden) = Default::default();
        let mut world = Self { rng, now, nodes, revoked, attackers, hidden };
        let cluster_secrets: &[u8] = if seed.is_multiple_of(2) { &[] } else { &[2] };
        (0..NODES).for_each(|_| world.add(files(&[1], cluster_secrets), 0));
        world.run(1);
        world
    }

    fn add(&mut self, file: Secrets, side: u8) {
        let keychain = Keychain::restore(id(self.nodes.len()), &file, None).unwrap();
        self.nodes.push(Node { keychain, learned: [Fingerprint::of(file.first())].into(), file, is_up: true, side });
    }

    fn random(&mut self) -> impl FnMut() -> [u8; 32] + use<> {
        let mut rng = self.rng.fork();
        move || std::array::from_fn(|_| rng.u8(..))
    }

    fn newest(&self, node: usize) -> Secret {
        self.nodes[node].keychain.slots[0].keyring.secret()
    }

    fn can_reach(&self, one: usize, other: usize) -> bool {
        let (near, far) = (&self.nodes[one], &self.nodes[other]);
        one != other && near.is_up && far.is_up && near.side == far.side
    }

    fn send(&mut self, from: usize, to: usize) {
        let (keyrings, mut random) = (self.nodes[from].keychain.offer(id(to)).unwrap_or_default(), self.random());
        let node = &mut self.nodes[to];
        // An attacker keeps whatever it is sent.
        node.learned.extend(keyrings.iter().map(Keyring::fingerprint));
        node.keychain.receive(id(from), keyrings, &mut random);
        node.learned.insert(node.keychain.slots[0].keyring.fingerprint());
    }

    /// One pass of a node's driver. It exchanges keyrings only when the daemon would.
    fn poll(&mut self, node: usize, accepted: &[BTreeSet<KeyId>]) {
        let reachable: Vec<usize> = (0..self.nodes.len()).filter(|other| self.can_reach(node, *other)).collect();
        let is_linked = |other: usize| !accepted[node].is_disjoint(&accepted[other]);
        let view = |other: &usize| Peer {
            id: id(*other),
            state: if is_linked(*other) { Presence::Alive } else { Presence::Offline },
            statuses: Some(self.nodes[*other].keychain.statuses()),
        };
        let (peers, now) = (reachable.iter().map(view).collect::<Vec<_>>(), self.now);
        let keychain = &mut self.nodes[node].keychain;
        keychain.observe(&peers, |peer, proved| {
            let peer = usize::from(peer.0[0]);
            let has_cluster_secret = peer < NODES && *proved == secret(2);
            has_cluster_secret || accepted[peer].contains(&proved.key_id()) && !self.hidden.contains(&peer)
        });
        keychain.advance(now, &peers);
        for (other, peer) in reachable.into_iter().zip(&peers) {
            let is_due = !is_linked(other) || self.nodes[node].keychain.is_behind(peer);
            if is_due && self.rng.bool() && self.nodes[other].keychain.offer(id(node)).is_ok() {
                self.send(other, node);
                // The connection may break halfway.
                if self.rng.u8(..4) > 0 {
                    self.send(node, other);
                }
            }
        }
    }

    fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.now += Duration::from_secs(4);
            let key_ids = |node: &Node| node.mesh_secrets().iter().map(Secret::key_id).collect();
            let accepted: Vec<BTreeSet<KeyId>> = self.nodes.iter().map(key_ids).collect();
            let mut order = Vec::from_iter((0..self.nodes.len()).filter(|node| self.nodes[*node].is_up));
            self.rng.shuffle(&mut order);
            order.into_iter().for_each(|node| self.poll(node, &accepted));
        }
    }

    fn rotate(&mut self, node: usize, revoked: &[PeerId]) {
        let mut random = self.random();
        let listed = |peer| Peer { id: id(peer), state: Presence::Alive, statuses: None };
        let peers = Vec::from_iter((0..self.nodes.len()).map(listed));
        let Node { keychain, learned, .. } = &mut self.nodes[node];
        keychain.rotate(&peers, revoked, &mut random);
        learned.insert(keychain.slots[0].keyring.fingerprint());
    }

    fn join_beside(&mut self, node: usize) {
        self.add(Secrets::new(vec![self.newest(node)]).unwrap(), self.nodes[node].side);
    }

    fn rotate_out_of_the_member_list(&mut self, attacker: usize, victim: usize) {
        self.hidden.insert(attacker);
        self.nodes[attacker].keychain.slots[0].keyring.forget(id(attacker));
        self.rotate(attacker, &[]);
        self.send(attacker, victim);
    }

    /// Nodes 0 to 3 are never revoked and take the operator's commands.
    fn step(&mut self) {
        let (operator, any) = (self.rng.usize(..4), self.rng.usize(..self.nodes.len()));
        match self.rng.u8(..12) {
            0 if self.nodes[operator].is_up => self.rotate(operator, &[]),
            1 if self.nodes[operator].is_up => {
                let target = self.rng.usize(4..NODES);
                if self.attackers.is_empty() && self.can_reach(target, operator) && self.rng.bool() {
                    self.rotate_out_of_the_member_list(target, operator);
                }
                self.rotate(operator, &[id(target)]);
                assert!(!self.nodes[target].learned.contains(&Fingerprint::of(&self.newest(operator))));
                self.revoked.insert(target);
                if self.attackers.is_empty() {
                    self.attackers.insert(target);
                }
            }
            2 => self.nodes.iter_mut().for_each(|node| node.side = self.rng.u8(..3)),
            3 => self.nodes.iter_mut().for_each(|node| node.side = 0),
            4 => {
                let Node { keychain, file, is_up, .. } = &mut self.nodes[any];
                let holders = keychain.holders();
                *keychain =
                    Keychain::restore(id(any), file, keychain.to_saved().as_deref().map(Vec::as_slice)).unwrap();
                keychain.restore_holders(&holders).unwrap();
                *is_up = !*is_up;
            }
            5 if self.nodes.len() < 10 => self.join_beside(operator),
            6 | 7 if self.attackers.contains(&any) && self.nodes.len() < 12 => {
                self.attackers.insert(self.nodes.len());
                self.join_beside(any);
            }
            8 | 9 => {
                // The attacker outbids the revocation with rotations that include all of its identities. It keeps the other nodes,
                // because dropping them is a denial of service that the design does not prevent.
                for attacker in self.attackers.clone() {
                    let keyring = &mut self.nodes[attacker].keychain.slots[0].keyring;
                    self.attackers.iter().copied().chain(0..NODES).for_each(|identity| keyring.enroll(id(identity)));
                    self.rotate(attacker, &[]);
                    if self.can_reach(attacker, any) {
                        self.send(attacker, any);
                    }
                }
            }
            _ => self.run(1),
        }
    }

    fn check(&mut self, seed: u64) {
        self.nodes.iter_mut().for_each(|node| (node.is_up, node.side) = (true, 0));
        let honest: Vec<usize> = (0..NODES).filter(|node| !self.revoked.contains(node)).collect();
        let is_settled =
            |world: &Self| honest.iter().all(|node| world.nodes[*node].mesh_secrets() == [world.newest(0)]);
        let settled = (0..100).find(|_| {
            self.run(1);
            is_settled(self)
        });
        let members = |node: &Node| node.keychain.slots[0].keyring.members().iter().map(|peer| peer.0[0]).collect();
        let members: Vec<Vec<u8>> = self.nodes.iter().map(members).collect();
        assert!(settled.is_some(), "no convergence with MESHWORK_SEED={seed}; members: {members:?}");
        let secret = Fingerprint::of(&self.newest(0));
        for node in self.revoked.union(&self.attackers) {
            assert!(!self.nodes[*node].learned.contains(&secret), "{node} has the secret with MESHWORK_SEED={seed}");
            let is_refused = |honest: &usize| self.nodes[*honest].keychain.offer(id(*node)).is_err();
            assert!(honest.iter().all(is_refused), "{node} is still a member with MESHWORK_SEED={seed}");
        }
    }
}

#[test]
fn members_converge_on_a_secret_that_no_revoked_node_has() {
    let variable = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds =
        variable("MESHWORK_SEED").map_or(0..variable("MESHWORK_SCHEDULES").unwrap_or(100), |seed| seed..seed + 1);
    for seed in seeds {
        let mut world = World::new(seed);
        (0..STEPS).for_each(|_| world.step());
        world.check(seed);
    }
}
