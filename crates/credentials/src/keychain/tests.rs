//! Secret files, cluster secrets and limits. [`super::model_tests`] covers convergence.

use std::time::Duration;

use super::*;

pub(super) const fn id(number: usize) -> PeerId {
    PeerId([number as u8; 16])
}

pub(super) fn secret(byte: u8) -> Secret {
    Secret::generate([byte; 32])
}

pub(super) fn files(own: &[u8], clusters: &[u8]) -> Secrets {
    let limited = clusters.iter().map(|byte| (format!("c{byte}"), secret(*byte))).collect();
    Secrets::new(own.iter().copied().map(secret).collect()).unwrap().with_limited(limited).unwrap()
}

fn peer(number: usize) -> Peer {
    Peer { id: id(number), state: Presence::Alive, statuses: Some(Vec::new()) }
}

/// Nodes 0 and 1 have the mesh secret 1 and the cluster secret 2. Nodes 2 and 3 have only the latter.
fn two_clusters() -> [Keychain; 4] {
    [0, 1, 2, 3].map(|number| {
        let files = if number < 2 { files(&[1], &[2]) } else { files(&[2], &[]) };
        let mut keychain = Keychain::restore(id(number), &files, None).unwrap();
        keychain.observe(&[0, 1, 2, 3].map(peer), |peer, proved| peer < id(2) || *proved == secret(2));
        keychain
    })
}

fn rotate(keychain: &mut Keychain, revoked: &[PeerId], mut byte: u8) {
    keychain.rotate(&[0, 1, 2, 3].map(peer), revoked, &mut || {
        byte += 1;
        [byte; 32]
    });
}

fn send(nodes: &mut [Keychain], from: usize, to: usize) {
    let keyrings = nodes[from].offer(id(to)).unwrap();
    nodes[to].receive(id(from), keyrings, &mut || [0xee; 32]);
}

/// Completes the rotations although the peers never confirm.
fn time_out(keychain: &mut Keychain) {
    let start = Instant::now();
    (0..3).for_each(|step| keychain.advance(start + Duration::from_secs(30) * step, &[peer(1)]));
}

#[test]
fn a_phase_waits_for_live_members_but_not_forever() {
    let ([mut node, ..], start) = (two_clusters(), Instant::now());
    rotate(&mut node, &[], 9);
    [0, 29].into_iter().for_each(|seconds| node.advance(start + Duration::from_secs(seconds), &[peer(1)]));
    assert_eq!(node.secrets(), files(&[1, 10], &[2]));
    assert_eq!(node.progress(&[peer(1)]).pending, [id(1)].into());
    node.advance(start + Duration::from_secs(30), &[peer(1)]);
    assert_eq!(node.secrets(), files(&[10, 1], &[2]));
    node.advance(start + Duration::from_secs(60), &[peer(1)]);
    assert_eq!(node.secrets(), files(&[10], &[2]));
}

#[test]
fn an_outdated_file_stands_for_its_successor_and_an_unrelated_one_does_not() {
    let [mut node, ..] = two_clusters();
    assert!(node.to_saved().is_none());
    rotate(&mut node, &[], 9);
    time_out(&mut node);
    let saved = node.to_saved().unwrap();
    let restored = |own: &[u8]| Keychain::restore(id(0), &files(own, &[]), Some(&saved)).unwrap().secrets();
    assert_eq!([restored(&[1]), restored(&[10]), restored(&[1, 10])], [(); 3].map(|()| files(&[10], &[])));
    assert_eq!([restored(&[7, 1]), restored(&[7])], [files(&[7, 10], &[]), files(&[7], &[])], "a manual rotation");
    assert_eq!([node.successor(&secret(1)), node.successor(&secret(10))], [Some(secret(10)), None]);
    assert!(Keychain::restore(id(0), &files(&[1], &[]), Some(&saved[..saved.len() - 1])).is_err());
}

#[test]
fn revoking_a_holder_of_the_mesh_secret_replaces_the_cluster_secrets_too() {
    let mut nodes = two_clusters();
    rotate(&mut nodes[0], &[id(1)], 9);
    assert_eq!(nodes[0].offer(id(1)).err(), Some(Denied::Revoked));
    send(&mut nodes, 0, 2);
    time_out(&mut nodes[2]);
    assert_eq!(nodes[2].secrets(), files(&[11], &[]), "the cluster gets only its own secret");
    assert_eq!(nodes[2].enrollment().revoked, [id(1)].into());
}

#[test]
fn a_node_that_rotates_itself_out_of_the_member_list_still_loses_every_secret() {
    let mut nodes = [0, 1].map(|number| Keychain::restore(id(number), &files(&[1], &[2, 3]), None).unwrap());
    nodes.iter_mut().for_each(|node| node.observe(&[0, 1].map(peer), |_, _| true));
    for slot in [0, 2] {
        nodes[1].slots[slot].keyring.forget(id(1));
        nodes[1].slots[slot].keyring.rotate(&[], [50 + slot as u8; 32]);
    }
    send(&mut nodes, 1, 0);
    let stolen = nodes[1].newest();
    assert_eq!(nodes[0].newest(), stolen);
    rotate(&mut nodes[0], &[id(1)], 9);
    assert!(nodes[0].newest().iter().zip(&stolen).all(|(new, old)| new.secret != old.secret));
}

#[test]
fn the_operator_can_limit_a_revocation_to_the_secrets_that_list_the_peer() {
    let replaced = |scope, revoked| {
        let ([mut node, ..], mut bytes) = (two_clusters(), 9..);
        node.rotate_in(scope, &[1, 2, 3].map(peer), &[id(revoked)], &mut || [bytes.next().unwrap(); 32]);
        Vec::from_iter(node.newest().iter().map(|shared| !shared.replaces.is_empty()))
    };
    assert_eq!(replaced(Scope::Listed, 3), [false, true]);
    assert_eq!([replaced(Scope::Listed, 1), replaced(Scope::All, 3)], [[true, true]; 2]);
}

#[test]
fn a_cluster_revokes_its_own_nodes_but_no_others() {
    let mut nodes = two_clusters();
    rotate(&mut nodes[2], &[id(1), id(3)], 9);
    send(&mut nodes, 2, 0);
    time_out(&mut nodes[0]);
    assert_eq!(nodes[0].enrollment().revoked, [id(3)].into());
    assert_eq!(nodes[0].secrets().iter().cloned().collect::<Vec<_>>(), [secret(1), secret(10)]);
}

#[test]
fn a_node_that_was_given_the_new_secret_by_hand_does_not_readmit_the_peers_it_remembers() {
    for rotates_first in [false, true] {
        let mut nodes = two_clusters();
        rotate(&mut nodes[0], &[id(7)], 9);
        nodes[1] = Keychain::restore(id(1), &files(&[10], &[]), None).unwrap();
        nodes[1].observe(&[0, 7].map(peer), |_, _| true);
        nodes[1].observe(&[peer(8)], |_, _| !rotates_first);
        if rotates_first {
            rotate(&mut nodes[1], &[], 19);
        }
        [(0, 1), (1, 0), (0, 1)].into_iter().for_each(|(from, to)| send(&mut nodes, from, to));
        let newest = secret(if rotates_first { 0xee } else { 10 }).to_hex();
        for node in &nodes[..2] {
            assert_eq!([7, 8].map(|peer| node.offer(id(peer)).err()), [Some(Denied::Revoked), Some(Denied::Unknown)]);
            assert_eq!(node.newest()[0].secret, *newest);
        }
    }
}

#[test]
fn only_affected_members_can_be_too_old() {
    let [node, ..] = two_clusters();
    let peers = [1, 2, 3].map(|number| Peer { statuses: None, ..peer(number) });
    assert_eq!(node.too_old(&peers, &[]), [id(1)]);
    assert_eq!(node.too_old(&peers, &[id(1)]), [id(2), id(3)]);
    assert_eq!(node.too_old(&peers, &[id(2)]), [id(1), id(3)]);
    assert_eq!(node.too_old_in(Scope::Listed, &peers[1..], &[id(2)]), [id(3)]);
    assert_eq!(node.too_old(&[1, 2, 3].map(peer), &[id(1)]), []);
}

#[test]
fn the_newest_secrets_are_kept_when_the_old_ones_do_not_fit() {
    let mut node = Keychain::restore(id(0), &files(&[1, 2, 3], &Vec::from_iter(4..15)), None).unwrap();
    rotate(&mut node, &[id(1)], 100);
    let secrets = node.secrets();
    assert_eq!((secrets.iter().count(), secrets.first()), (MAX_SLOTS, &secret(1)));
    assert!((101..115).all(|byte| secrets.by_key_id(secret(byte).key_id()).is_some()));
}

#[test]
fn a_revocation_drops_planted_members_and_no_merge_restores_them() {
    for is_concurrent in [false, true] {
        let mut nodes = two_clusters();
        // Node 3 adds identity 9 to the cluster's keyring.
        nodes[3].slots[0].keyring.enroll(id(9));
        rotate(&mut nodes[3], &[], 9);
        [0, 2].into_iter().for_each(|to| send(&mut nodes, 3, to));
        assert!(nodes[0].offer(id(9)).is_ok());
        assert_eq!(nodes[0].rotate_in(Scope::Listed, &[1, 2, 3].map(peer), &[id(3)], &mut || [20; 32]), [id(9)].into());
        if is_concurrent {
            rotate(&mut nodes[2], &[], 29);
        }
        for (from, to) in [(3, 0), (2, 0), (0, 2), (2, 0)] {
            send(&mut nodes, from, to);
            assert_eq!(nodes[to].offer(id(9)).err(), Some(Denied::Unknown));
            assert!(nodes[to].offer(id(1)).is_ok());
        }
    }
}

/// Two secrets with one key id, from a birthday search.
fn colliding() -> [[u8; 32]; 2] {
    let mut seen = BTreeMap::new();
    let pair = (1..u32::MAX).find_map(|number| {
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&number.to_be_bytes());
        Some([seen.insert(Secret::generate(bytes).key_id(), bytes)?, bytes])
    });
    pair.unwrap()
}

#[test]
fn a_cluster_cannot_take_the_key_id_of_another_secret() {
    let [taken, forged] = colliding();
    // Node 0 has the mesh secret 1 and the cluster secrets 2 and 3. Each other node has the secret of its number.
    let mesh = || {
        [0, 1, 2, 3].map(|number| {
            let files = if number == 0 { files(&[1], &[2, 3]) } else { files(&[number as u8], &[]) };
            let mut node = Keychain::restore(id(number), &files, None).unwrap();
            node.observe(&[0, 1, 2, 3].map(peer), |peer, proved| peer == id(0) || *proved == secret(peer.0[0]));
            node
        })
    };
    let replace = |nodes: &mut [Keychain], from: usize, bytes: [u8; 32]| {
        nodes[from].rotate(&[], &[], &mut || bytes);
        send(nodes, from, 0);
        nodes[0].keyrings().any(|keyring| keyring.secret() == Secret::generate(bytes))
    };
    for victim in [1, 3] {
        let mut nodes = mesh();
        assert!(replace(&mut nodes, victim, taken));
        assert!(!replace(&mut nodes, 2, forged), "the key id is current");
        assert!(replace(&mut nodes, victim, [8; 32]));
        send(&mut nodes, 2, 0);
        assert_eq!(nodes[0].slots[1].keyring.secret(), secret(2), "the key id is still accepted");
        assert!(replace(&mut nodes, 2, [9; 32]));
    }

    // A cluster that comes first neither blocks the mesh secret nor gains its authority.
    let mut nodes = mesh();
    assert!(replace(&mut nodes, 2, forged) && replace(&mut nodes, 1, taken));
    let (members, secrets) = (nodes[0].enrollment().members, nodes[0].secrets());
    assert_eq!([1, 2].map(|peer| members[&id(peer)].matches(&secrets)), [true, false]);
}

#[test]
fn a_restart_restores_members_only_for_the_secrets_that_they_proved() {
    let [node, ..] = two_clusters();
    let members = |own: &[u8], clusters: &[u8]| {
        let mut restarted = Keychain::restore(id(0), &files(own, clusters), None).unwrap();
        restarted.restore_holders(&node.holders()).unwrap();
        restarted.keyrings().map(|keyring| keyring.members().len()).collect::<Vec<_>>()
    };
    assert_eq!(members(&[1], &[2]), [2, 4]);
    assert_eq!(members(&[1], &[]), [2], "the cluster secret was dropped");
    assert_eq!(members(&[7], &[]), [1], "a manual rotation");
}

#[test]
fn the_release_of_a_remembered_peer_is_unknown() {
    let [mut node, ..] = two_clusters();
    let peers = [1, 2, 3, 7].map(|number| Peer { id: id(number), state: Presence::Remembered, statuses: None });
    assert_eq!(node.too_old(&peers, &[]), [id(1), id(7)]);
    rotate(&mut node, &[id(7)], 9);
    assert_eq!(node.too_old(&peers, &[]), [id(1)]);
}

#[test]
fn a_locked_mesh_takes_only_signed_keyrings_and_only_administrators_merge_them() {
    let [mut first, mut second, ..] = two_clusters();
    rotate(&mut first, &[], 9);
    let kept = |receiver: &Keychain, signed, merges| {
        let mut keyrings = first.offer(id(1)).unwrap();
        receiver.retain_signed(&mut keyrings, &signed, merges, |_| false);
        keyrings.len()
    };
    assert_eq!([BTreeSet::new(), first.digests()].map(|signed| kept(&second, signed, false)), [0, 1]);
    let mut altered = first.offer(id(1)).unwrap();
    altered[0].forget(id(0));
    altered[0].enroll(id(9));
    second.correct_members(&mut altered, &[id(0), id(1)].into(), |_| false);
    assert_eq!(altered, first.offer(id(1)).unwrap());
    let mut relay = second.clone();
    relay.receive(id(0), first.offer(id(1)).unwrap(), &mut || [0xee; 32]);
    assert_eq!(relay.digests(), first.digests(), "any member can pass it on");
    rotate(&mut second, &[], 20);
    assert_eq!([false, true].map(|merges| kept(&second, first.digests(), merges)), [0, 1]);
}
