use meshwork_api::fault::texts;
use meshwork_identity::Secret;
use meshwork_wire::record::{RemovalRecord, Removals as RemovalsStore};

use super::clusters::{ClusterError, check_revocable};
use super::*;
use crate::testing::{Fixture, identity, kinds, node, secrets};

/// A node that accepts secret 7 for cluster `edge`, and a peer with that secret that claims `cluster`.
fn with_cluster_secret(cluster: &str) -> (Fixture, PeerId) {
    let mut net = Fixture::new(&[]);
    let limited = vec![("edge".to_owned(), Secret::generate([7; 32]))];
    net.mesh.set_secrets(net.now, secrets(1).with_limited(limited).unwrap());
    let peer = net.link(node(net.now, 2, &["--cluster", cluster], secrets(7)));
    (net, peer)
}

#[test]
fn a_cluster_secret_admits_only_to_its_cluster() {
    let (net, peer) = with_cluster_secret("edge");
    assert!(net.mesh.is_active(peer) && net.mesh.trust().cluster_keys(peer).len() == 1);

    let (net, peer) = with_cluster_secret("core");
    assert!(!net.mesh.is_active(peer) && net.mesh.record(peer).is_none());
    assert_eq!(kinds(net.mesh.events()), ["member_refused"]);
    assert_eq!(names::find_peer(&net.mesh, "h2"), Ok(peer));
}

#[test]
fn a_peer_that_proves_no_secret_is_refused() {
    type Omission = fn(&mut Gossip, Instant) -> bool;
    let cases: [(u8, Omission); 3] = [
        (1, |gossip, now| gossip.remove::<Affiliations>(now, &())),
        (1, |gossip, now| gossip.remove::<Peers>(now, &())),
        (9, |_, _| true),
    ];
    let outcomes = cases.map(|(secret, omit)| {
        let mut net = Fixture::new(&[]);
        let (member, mut stranger) = (net.join(2, &[]), node(net.now, 3, &[], secrets(secret)));
        assert!(omit(stranger.gossip_mut(), net.now));
        let stranger = net.link(stranger);
        net.publish::<RemovalsStore>(stranger, &member, &RemovalRecord { round: 1, settled: true });
        net.mesh.removals_changed(stranger);
        net.unlink(member);
        let (is_obeyed, trust) = (!net.mesh.update_removed().is_empty(), net.mesh.trust());
        assert!(net.mesh.is_trusted(member) || is_obeyed);
        [is_obeyed, !trust.refuses(stranger), trust.has_mesh_secret(stranger), net.mesh.is_trusted(stranger)]
    });
    assert_eq!(outcomes, [[false; 4]; 3], "without authenticators, without a record, and with another secret");
}

#[test]
fn a_member_that_misses_a_manual_rotation_gets_no_traffic_but_can_be_removed() {
    let mut net = Fixture::new(&[]);
    let peer = net.join(2, &[]);
    for _ in 0..2 {
        net.mesh.set_secrets(net.now, secrets(9));
        assert!(net.mesh.trust().excludes(peer) && !net.mesh.trust().refuses(peer) && !net.mesh.is_trusted(peer));
    }
}

#[test]
fn a_revoked_cluster_is_excluded_until_it_is_readmitted() {
    let (Fixture { mut mesh, now, .. }, peer) = with_cluster_secret("edge");
    assert_eq!(check_revocable(&mesh, "edge"), Ok(vec![peer]));
    for revoked in [true, false] {
        let record = mesh.trust().next_revocation("edge", revoked);
        assert!(mesh.trust().accepts_revocation("edge", &record));
        mesh.set_revocation("edge", record.clone(), "");
        assert!(!mesh.trust().accepts_revocation("edge", &record), "a replay");
        assert_eq!(mesh.set_secrets(now, mesh.trust().secrets().clone()), [peer]);
        assert_eq!(mesh.is_active(peer), !revoked);
    }
    let by_edge = Trust::new(secrets(7), BTreeMap::new()).next_revocation("core", true);
    assert!(!mesh.trust().accepts_revocation("core", &by_edge));
}

#[test]
fn no_revocation_record_prevents_a_later_one() {
    let (Fixture { mut mesh, .. }, _) = with_cluster_secret("edge");
    let adopts = |mesh: &mut Mesh, cluster: &str, revision| {
        let record = meshwork_identity::authenticator::sign_revocation(&secrets(1), cluster, revision, false);
        let is_accepted = mesh.trust().accepts_revocation(cluster, &record);
        if is_accepted {
            mesh.set_revocation(cluster, record, "");
        }
        is_accepted
    };
    let invented = (0..1000).filter(|number| adopts(&mut mesh, &format!("{number:0253}"), 1)).count();
    assert!((1..32).contains(&invented), "{invented} names must fit in every node's entries");
    assert_eq!(
        [u64::MAX, u64::MAX / 2, 1 << 32].map(|revision| adopts(&mut mesh, "edge", revision)),
        [false, false, true]
    );

    let next = mesh.trust().next_revocation("edge", true);
    assert!(!mesh.trust().accepts_revocation("edge", &next));
    mesh.set_enrollment(Enrollment { revoked: [identity(9).peer_id()].into(), ..Enrollment::default() });
    assert!(mesh.trust().accepts_revocation("edge", &next), "its author is revoked");
}

#[test]
fn a_peer_does_not_escape_its_clusters_revocation_by_withdrawing_its_proof() {
    let (mut net, peer) = with_cluster_secret("edge");
    let record = PeerRecord { cluster: "other".to_owned(), ..net.mesh.record(peer).unwrap().clone() };
    net.publish::<Peers>(peer, &(), &record);
    assert!(net.mesh.trust().refuses(peer) && !net.mesh.gossip().is_revoked(peer));
    net.mesh.set_revocation("edge", net.mesh.trust().next_revocation("edge", true), "");
    net.mesh.set_secrets(net.now, net.mesh.trust().secrets().clone());
    assert!(net.mesh.gossip().is_revoked(peer));
}

#[test]
fn a_cluster_with_the_mesh_secret_cannot_be_revoked() {
    let mut net = Fixture::new(&[]);
    net.join(2, &["--cluster", "edge"]);
    assert!(matches!(check_revocable(&net.mesh, "edge"), Err(ClusterError::Shared { .. })));
    assert!(matches!(check_revocable(&net.mesh, "other"), Err(ClusterError::Unknown(_))));
}

#[test]
fn a_removal_applies_only_while_the_peer_is_unreachable() {
    let mut net = Fixture::new(&[]);
    let [remover, peer] = [2, 3].map(|number| net.join(number, &[]));
    net.publish::<RemovalsStore>(remover, &peer, &RemovalRecord { round: 1, settled: true });
    net.mesh.removals_changed(remover);
    assert!(net.mesh.update_removed().is_empty() && net.mesh.is_active(peer));
    let away = net.unlink(peer);
    assert!(net.mesh.update_removed() == [peer] && !net.mesh.is_active(peer));
    net.link(away);
    assert!(net.mesh.update_removed() == [peer] && net.mesh.is_active(peer));
    assert_eq!(kinds(net.mesh.events()), ["member_removed"]);
}

#[test]
fn isolation_names_the_lost_peer() {
    let mut net = Fixture::new(&[]);
    let peer = net.join(2, &[]);
    assert_eq!(texts(&faults::all(net.now, &net.mesh, &[])), [""; 0]);
    net.unlink(peer);
    let later = net.mesh.gossip().member(peer).unwrap().since + Duration::from_secs(2);
    assert_eq!(
        texts(&faults::all(later, &net.mesh, &[])),
        ["no other node can be reached: lost contact with h2 2 s ago"]
    );
}

#[test]
fn a_new_peers_events_wait_for_its_nickname_or_a_timeout() {
    let mut net = Fixture::new(&[]);
    let [named, silent] = [2, 3].map(|number| identity(number).peer_id());
    for peer in [silent, named] {
        net.mesh.peer_event(peer, EventKind::MemberAlive { peer }, "");
        net.mesh.peer_event(peer, EventKind::MemberSuspect { peer }, "");
    }
    net.join(2, &[]);
    net.mesh.handle_timeout(Instant::now() + Duration::from_secs(2));
    let subjects: Vec<_> = net.mesh.events().list().into_iter().map(|event| event.subject).collect();
    let label = format!("{}(h2)", named.short());
    assert_eq!(subjects, [label.clone(), label, silent.short(), silent.short()]);
    assert_eq!(kinds(net.mesh.events()), ["member_alive", "member_suspect"].repeat(2));
}

#[test]
fn no_token_is_issued_for_a_cluster_whose_secret_is_missing_here() {
    let (mut net, _) = with_cluster_secret("edge");
    net.join(3, &["--cluster", "core"]);
    let is_issued =
        |mesh: &Mesh| ["edge", "core"].map(|name| tokens::join_settings(mesh, Some(name.to_owned())).is_ok());
    assert_eq!(is_issued(&net.mesh), [true, true]);
    net.mesh.set_secrets(net.now, secrets(1));
    assert_eq!(is_issued(&net.mesh), [false, true]);
}

#[test]
fn a_remembered_peer_proves_no_secret() {
    let mut net = Fixture::new(&[]);
    let (live, remembered) = (net.join(2, &[]), identity(3).peer_id());
    net.mesh.remember([(remembered, KnownPeer::default())].into());
    let view = keyrings::PeerView::new(&net.mesh, Vec::new());
    assert_eq!([live, remembered].map(|peer| view.proves(peer, secrets(1).first())), [true, false]);
}

#[test]
fn revoked_and_removed_peers_can_be_named_after_gossip_has_forgotten_them() {
    let mut net = Fixture::new(&[]);
    let (remover, [revoked, removed]) = (net.join(2, &[]), [7, 8].map(|byte| PeerId([byte; 16])));
    let targets =
        |mesh: &Mesh| [revoked, removed].map(|peer| names::find_removal_target(mesh, &peer.short(), false).ok());
    assert_eq!(targets(&net.mesh), [None, None]);
    net.mesh.set_enrollment(Enrollment { revoked: [revoked].into(), ..Enrollment::default() });
    net.publish::<RemovalsStore>(remover, &removed, &RemovalRecord { round: 1, settled: false });
    net.mesh.removals_changed(remover);
    net.mesh.update_removed();
    assert_eq!(targets(&net.mesh), [Some(revoked), Some(removed)]);
    assert_eq!(names::find_peer(&net.mesh, &revoked.to_string()), Ok(revoked));
}
