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
        keychain.observe(&[0, 1, 2, 3].map(peer), |peer, proved, _| peer < id(2) || *proved == secret(2));
        keychain
    })
}

fn rotate(keychain: &mut Keychain, revoked: &[PeerId], mut byte: u8) {
    keychain.rotate(revoked, &mut || {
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
        nodes[1].observe(&[0, 7].map(peer), |_, _, _| true);
        nodes[1].observe(&[peer(8)], |_, _, _| !rotates_first);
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
