use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_api::trust::{Claims, SignedDocument, TokenLimits, TrustChange, TrustMode};
use meshwork_identity::{Identity, Secret};
use meshwork_wire::PeerId;
use serde_json::{Value, json};

use super::*;
use crate::token::{Token, TokenId};

const ADMIN: u8 = 1;
const SECOND: u8 = 2;
const ISSUER: u8 = 3;
const TOKEN_KEY: [u8; 32] = [7; 32];

fn key(number: u8) -> Identity {
    Identity::from_seed([number; 32])
}

fn id(number: u8) -> PeerId {
    key(number).peer_id()
}

fn names(number: u8) -> Vec<String> {
    vec![id(number).to_string()]
}

fn claims(mut changes: Value) -> Claims {
    let mut all = json!({ "name": "host", "cluster": "a", "ranges": ["10.32.0.0/12"], "namespaces": ["shop"], "labels": { "region": "west" } });
    all.as_object_mut().unwrap().append(changes.as_object_mut().unwrap());
    serde_json::from_value(all).unwrap()
}

fn change(registry: &mut Registry, signer: u8, change: TrustChange) -> Result<Vec<SignedDocument>, TrustError> {
    let statements = Planner::new(registry, id(signer), BTreeMap::new()).change(change, &[signer; 16])?;
    let documents = Vec::from_iter(statements.iter().map(|text| sign(&key(signer), text)));
    documents.iter().try_for_each(|it| registry.insert(it.clone(), Source::Operator)).map(|()| documents)
}

fn certify(registry: &mut Registry, signer: u8, subject: u8, changes: Value) -> Vec<SignedDocument> {
    let (peer, request) = (id(subject).to_string(), Some(request_certificate(&key(subject), id(signer))));
    change(
        registry,
        signer,
        TrustChange::Certify { peer, claims: Box::new(claims(changes)), node_uid: String::new(), request },
    )
    .unwrap()
}

fn remove(administrator: u8, discard: bool) -> TrustChange {
    TrustChange::RemoveAdministrators { administrators: names(administrator), discard }
}

/// Two administrators, an issuer with the subject 4, and the nodes 5 to 7.
fn locked() -> Registry {
    let (mut registry, edge_range) = (Registry::default(), "10.200.0.0/22".parse().ok());
    change(
        &mut registry,
        ADMIN,
        TrustChange::Enable { administrators: names(SECOND), edge_range, without_members: false },
    )
    .unwrap();
    certify(&mut registry, ADMIN, ISSUER, json!({ "roles": ["issue"] }));
    certify(&mut registry, ISSUER, 4, json!({}));
    for node in [ADMIN, SECOND, 5, 6, 7] {
        certify(&mut registry, ADMIN, node, json!({}));
    }
    change(&mut registry, ADMIN, TrustChange::Enforce { force: false }).unwrap();
    registry
}

/// Submits a statement that no planner has checked.
fn forge(registry: &mut Registry, signer: u8, statement: Statement) -> Result<(), TrustError> {
    registry.insert(sign(&key(signer), &statement.into_text(registry.mesh().unwrap())), Source::Member)
}

fn certificate(subject: u8, requester: Option<(u8, u8)>, changes: Value) -> Statement {
    let request = requester.map(|(from, to)| request_certificate(&key(from), id(to)));
    Statement::Certificate(Box::new(Certificate {
        subject: id(subject),
        serial: u64::MAX,
        claims: claims(changes),
        node_uid: String::new(),
        request,
    }))
}

fn outcome(registry: &Registry) -> impl PartialEq + std::fmt::Debug + use<> {
    (registry.authority_digest(), Vec::from_iter(registry.certified().map(|(id, claims)| (id, claims.clone()))))
}

/// Replicates along a line of nodes, losing a fifth of the messages at first. Fails if the exchange does not end.
fn replicate(nodes: &mut [Registry], random: &mut fastrand::Rng) {
    let (mut now, mut sides) = (Instant::now(), Vec::from_iter(nodes.iter().map(|it| Replication::new(it, 0))));
    let ids = [ADMIN, SECOND, 6, 7].map(id);
    let peer = |index: usize| ids[index];
    for step in 0..1000 {
        now += Duration::from_millis(50);
        for from in 0..nodes.len() {
            if nodes[from].take_changes().is_some() || step == 0 || step == 100 {
                (0..nodes.len()).filter(|to| to.abs_diff(from) == 1).for_each(|to| sides[from].notify(peer(to)));
            }
            for (to, message) in sides[from].poll(now, &nodes[from]) {
                assert!(step < 900, "the exchange does not end");
                if step >= 100 || random.u8(..5) > 0 {
                    let to = ids.iter().position(|id| *id == to).unwrap();
                    sides[to].receive(now, &mut nodes[to], (peer(from), Source::Member), &message);
                }
            }
        }
    }
}

#[test]
fn an_ordinary_node_signs_nothing_and_an_issuer_only_within_its_limits() {
    let mut registry = locked();
    let (before, root) = (outcome(&registry), Root { serial: 9, enforce: false, ..registry.root().unwrap().clone() });
    for signer in [ISSUER, 5] {
        let beyond = [
            json!({ "cluster": "b" }),
            json!({ "ranges": ["10.0.0.0/8"] }),
            json!({ "routes": ["192.168.0.0/24"] }),
            json!({ "namespaces": [] }),
            json!({ "namespaces": ["bank"] }),
            json!({ "labels": {} }),
            json!({ "roles": ["issue"] }),
            json!({ "roles": ["inspect"] }),
        ];
        let without_consent =
            [None, Some((signer, signer)), Some((9, ADMIN))].map(|request| certificate(9, request, json!({})));
        let others = [Statement::Root(root.clone()), Statement::Revocation(id(5)), Statement::Keyrings(1, [].into())];
        for statement in
            beyond.map(|it| certificate(9, Some((9, signer)), it)).into_iter().chain(without_consent).chain(others)
        {
            assert!(forge(&mut registry, signer, statement.clone()).is_err(), "{statement:?}");
        }
    }
    assert_eq!(forge(&mut registry, 5, certificate(9, Some((9, 5)), json!({}))), Err(TrustError::NotIssuer(id(5))));
    assert_eq!(outcome(&registry), before);
    forge(&mut registry, ISSUER, certificate(9, Some((9, ISSUER)), json!({}))).unwrap();
    forge(&mut registry, ISSUER, Statement::Revocation(id(4))).unwrap();
    assert!(registry.claims(id(9)).is_some() && registry.claims(id(4)).is_none());
    certify(&mut registry, ADMIN, 9, json!({ "name": "renamed" }));
    assert_eq!(registry.claims(id(9)).unwrap().name, "renamed", "no serial outranks an administrator");
    assert!(forge(&mut registry, ISSUER, Statement::Revocation(id(9))).is_err(), "it is no longer the issuer's node");
}

#[test]
fn altered_replayed_and_foreign_documents_change_nothing() {
    let (mut registry, mut other) = (locked(), Registry::default());
    let wide = certify(&mut registry, ADMIN, 5, json!({ "namespaces": [] }));
    certify(&mut registry, SECOND, 5, json!({}));
    let audit = change(&mut registry, ADMIN, TrustChange::Audit).unwrap();
    change(&mut registry, ADMIN, TrustChange::Enforce { force: false }).unwrap();
    let mut altered = wide.clone();
    altered[0].statement = altered[0].statement.replace("\"serial\":", "\"serial\":9");
    let root = change(
        &mut other,
        SECOND,
        TrustChange::Enable { administrators: vec![], edge_range: None, without_members: true },
    )
    .unwrap();
    let (before, foreign) = (outcome(&registry), certify(&mut other, SECOND, 9, json!({})));
    let results =
        [wide, audit, altered, root, foreign].map(|it| registry.insert(it[0].clone(), Source::Operator).is_ok());
    assert_eq!((results, outcome(&registry)), ([true, true, false, false, false], before));
}

#[test]
fn documents_end_with_their_signer_unless_they_are_signed_again() {
    let certified = |change_made| {
        let mut registry = locked();
        change(&mut registry, ADMIN, TrustChange::Revoke(names(8))).unwrap();
        change(&mut registry, SECOND, change_made).unwrap();
        ([ISSUER, 4, 5].map(|node| registry.claims(id(node)).is_some()), registry.revoked().contains(&id(8)))
    };
    assert_eq!(certified(TrustChange::Revoke(names(ISSUER))), ([false, false, true], true));
    assert_eq!(certified(remove(ADMIN, false)), ([true; 3], true));
    assert_eq!(certified(remove(ADMIN, true)), ([false; 3], false));
}

#[test]
fn a_partition_does_not_bring_back_a_removed_administrator() {
    let mut nodes = [locked(), locked()];
    change(&mut nodes[0], ADMIN, remove(SECOND, true)).unwrap();
    for later in [TrustChange::Audit, TrustChange::AddAdministrators(names(9))] {
        change(&mut nodes[1], SECOND, later).unwrap();
    }
    replicate(&mut nodes, &mut fastrand::Rng::with_seed(0));
    assert!(
        nodes
            .iter()
            .all(|it| it.mode() == TrustMode::Enforce && it.root().unwrap().administrators == [id(ADMIN)].into())
    );
}

#[test]
fn concurrent_changes_converge_despite_loss_and_survive_a_restart() {
    for seed in 0..8 {
        let (mut nodes, mut random) =
            ([locked(), locked(), Registry::default(), locked()], fastrand::Rng::with_seed(seed));
        for step in 0..150 {
            let (node, subject, signer) =
                (&mut nodes[[0, 1, 3][random.usize(..3)]], random.u8(10..60), random.u8(ADMIN..=SECOND));
            match random.u8(..10) {
                _ if node.revoked().contains(&id(subject)) => {}
                0 => drop(change(node, signer, TrustChange::Revoke(names(subject))).unwrap()),
                1 => drop(certify(node, signer, ISSUER, json!({ "roles": ["issue"], "name": step.to_string() }))),
                2 => drop(
                    change(
                        node,
                        signer,
                        if random.bool() { TrustChange::Audit } else { TrustChange::Enforce { force: true } },
                    )
                    .unwrap(),
                ),
                3..6 => drop(certify(node, ISSUER, subject + 100, json!({ "name": step.to_string() }))),
                _ => drop(certify(node, signer, subject, json!({ "name": step.to_string() }))),
            }
        }
        let revoked = Vec::from_iter(nodes.iter().flat_map(|node| node.revoked().clone()));
        replicate(&mut nodes, &mut random);
        for node in &nodes {
            assert_eq!(outcome(&Registry::restore(&node.to_saved()).unwrap()), outcome(&nodes[0]), "seed {seed}");
            assert!(
                node.digest() == nodes[0].digest() && revoked.iter().all(|it| node.revoked().contains(it)),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn a_stray_node_does_not_lock_an_open_mesh() {
    let (mut stray, change_made) =
        (Registry::default(), TrustChange::Enable { administrators: vec![], edge_range: None, without_members: true });
    change(&mut stray, ADMIN, change_made).unwrap();
    let modes = [stray, locked()].map(|registry| {
        let (mut nodes, now) = ([registry, Registry::default()], Instant::now());
        let mut sides = nodes.each_ref().map(|it| Replication::new(it, 0));
        sides[0].notify(id(5));
        for (from, sender) in [(0, ADMIN), (1, 5), (0, ADMIN)] {
            for (_, message) in sides[from].poll(now, &nodes[from]) {
                sides[1 - from].receive(now, &mut nodes[1 - from], (id(sender), Source::Member), &message);
            }
        }
        nodes[1].mode()
    });
    assert_eq!(modes, [TrustMode::Open, TrustMode::Enforce]);
}

#[test]
fn a_stolen_administrator_cannot_use_up_the_serials() {
    let mut registry = locked();
    let root = Root { serial: u64::MAX, ..registry.root().unwrap().clone() };
    assert!(forge(&mut registry, SECOND, Statement::Root(root)).is_err());
    assert!(forge(&mut registry, SECOND, certificate(5, None, json!({ "name": "last" }))).is_ok());
    change(&mut registry, ADMIN, remove(SECOND, false)).unwrap();
    assert_eq!(registry.certificate(id(5)).map(|(it, _)| (it.serial, &*it.claims.name)), Some((2, "last")));
}

#[test]
fn a_plan_names_the_nodes_that_it_cuts_off() {
    let (registry, member) = (locked(), Candidate { claims: claims(json!({})), ..Candidate::default() });
    let planner = Planner::new(&registry, id(ADMIN), [ISSUER, 4, 5].map(|node| (id(node), member.clone())).into());
    let certify = |node, changes| TrustChange::Certify {
        peer: id(node).to_string(),
        claims: Box::new(claims(changes)),
        node_uid: String::new(),
        request: None,
    };
    let changes = [
        certify(5, json!({ "ranges": ["10.200.0.0/24"] })),
        certify(ISSUER, json!({})),
        TrustChange::Revoke(names(ISSUER)),
        certify(5, json!({})),
    ];
    assert_eq!(
        changes.map(|it| planner.cut_off(&planner.change(it, &[0; 16]).unwrap())),
        [vec![id(5)], vec![id(4)], vec![id(4)], vec![]]
    );
}

#[test]
fn a_damaged_file_is_refused() {
    let saved = locked().to_saved();
    for at in (0..saved.len()).step_by(37) {
        let mut flipped = saved.clone();
        flipped[at] ^= 1;
        assert!(Registry::restore(&flipped).is_err() && Registry::restore(&saved[..at]).is_err());
    }
}

#[test]
fn only_members_give_a_first_root_and_not_after_a_reset() {
    let (root, mut registry) = (locked().chain(id(9)).remove(0), Registry::default());
    assert_eq!(
        [Source::Stranger, Source::Member].map(|source| registry.insert(root.clone(), source).is_ok()),
        [false, true]
    );
    registry.reset();
    assert!(Registry::restore(&registry.to_saved()).unwrap().insert(root, Source::Member).is_err());
}

fn request(subject: u8, name: &str) -> JoinRequest {
    let token = Token::new(&Secret::generate([1; 32]), id(ADMIN), TokenId([1; 8]), vec!["host".to_owned()]).unwrap();
    JoinRequest::new(
        &Token::parse(&token.with_issuer_key(&TOKEN_KEY).to_text()).unwrap(),
        &key(subject),
        name.to_owned(),
        None,
    )
    .unwrap()
}

#[test]
fn a_relaying_member_can_neither_use_a_token_nor_answer_for_its_issuer() {
    let own = request(9, "store");
    assert_eq!(own.verify(id(ADMIN), &TOKEN_KEY), Ok(id(9)));
    let (mut renamed, mut stolen) = (own.clone(), own.clone());
    (renamed.name, stolen.request) = ("other".to_owned(), request(8, "store").request);
    assert!([renamed, stolen].iter().all(|it| it.verify(id(ADMIN), &TOKEN_KEY).is_err()));
    let answers = [(ADMIN, &own), (5, &own), (ADMIN, &request(8, "store"))]
        .map(|(signer, to)| Welcome::sign(&key(signer), to, Default::default(), vec![]));
    assert_eq!(answers.map(|it| Welcome::open(&it, id(ADMIN), &own).is_ok()), [true, false, false]);
}

#[test]
fn edge_hosts_get_disjoint_ranges_and_unique_names() {
    let mut registry = locked();
    let mut join = |subject, name: &str, length, alive: &[u8]| {
        let (mut limits, candidate) = (TokenLimits::default(), Candidate { is_alive: true, ..Candidate::default() });
        (limits.prefix_length, limits.claims) = (Some(length), claims(json!({ "name": "" })));
        let members = alive.iter().map(|node| (id(*node), candidate.clone())).collect();
        let (claims, statements) =
            Planner::new(&registry, id(ADMIN), members).admit(&limits, &request(subject, name))?;
        statements.iter().for_each(|text| registry.insert(sign(&key(ADMIN), text), Source::Operator).unwrap());
        Ok(claims.ranges[0])
    };
    let first = join(10, "one", 23, &[]).unwrap();
    assert_eq!(join(10, "one", 23, &[]), Ok(first), "a retry");
    assert!(matches!(join(11, "ONE", 24, &[10]), Err(TrustError::NameInUse(..))));
    assert!(matches!(join(11, "host", 24, &[]), Err(TrustError::NameInUse(..))), "an offline node with other limits");
    let all = vec![first, join(11, "two", 24, &[]).unwrap(), join(12, "two", 24, &[]).unwrap()];
    assert_eq!(ipnet::IpNet::aggregate(&all), ["10.200.0.0/22".parse().unwrap()]);
    assert!(matches!(join(13, "four", 28, &[]), Err(TrustError::NoRange(..))));
    assert_eq!(*registry.revoked(), [id(11)].into(), "the host that was replaced");
}
