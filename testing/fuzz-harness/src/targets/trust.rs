//! The documents, file and messages of a locked mesh. A fuzzer cannot find a signature or a checksum, so the targets also supply them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE64_NOPAD;
use meshwork_api::trust::{Role, SignedDocument, TokenLimits, TrustChange};
use meshwork_credentials::grant::JoinSettings;
use meshwork_credentials::token::{Token, TokenId};
use meshwork_credentials::trust::{
    Digest, JoinRequest, Planner, Registry, Replication, Source, Welcome, request_certificate, sign,
};
use meshwork_identity::{Identity, Secret};
use meshwork_wire::{PeerId, frame};
use serde_json::{Value, json};

use crate::input::{Input, of_kind, parts};

/// Indexes into [`KEYS`].
const ADMINISTRATOR: u8 = 0;
const ISSUER: u8 = 1;
const NODE: u8 = 2;
const JOINER: u8 = 3;
/// In place of a signer, this precedes a whole document.
const VERBATIM: u8 = 4;

const TOKEN_KEY: [u8; 32] = [5; 32];
const CHECKSUM_BYTES: usize = 16;
const MAX_GOSSIP_MESSAGE: usize = 16 << 10;

static KEYS: LazyLock<[Identity; 4]> = LazyLock::new(|| [1, 2, 3, 4].map(|byte| Identity::from_seed([byte; 32])));

/// An enforcing mesh, in which the administrator has certified the issuer, and the issuer the node.
static MESH: LazyLock<Registry> = LazyLock::new(|| {
    let issuer =
        json!({ "name": "issuer", "cluster": "east", "ranges": ["10.0.0.0/8"], "roles": ["issue", "inspect"] });
    let mut registry = Registry::default();
    for (signer, change) in [
        (ADMINISTRATOR, json!({ "enable": { "administrators": [] } })),
        (ADMINISTRATOR, json!({ "enforce": {} })),
        (ADMINISTRATOR, json!({ "certify": { "peer": id(ISSUER), "claims": issuer } })),
        (ISSUER, certify(NODE)),
    ] {
        apply(&mut registry, signer, change);
    }
    registry
});

fn key(index: u8) -> &'static Identity {
    &KEYS[usize::from(index)]
}

fn id(index: u8) -> PeerId {
    key(index).peer_id()
}

fn planner(registry: &Registry, signer: u8) -> Planner<'_> {
    Planner::new(registry, id(signer), BTreeMap::new())
}

/// Makes a change, and returns its statements as parts for [`documents`].
fn apply(registry: &mut Registry, signer: u8, change: Value) -> Vec<u8> {
    let change = serde_json::from_value(change).expect("a change");
    let statements = planner(registry, signer).change(change, &[0; 16]).expect("a permitted change");
    for text in &statements {
        registry.insert(sign(key(signer), text), Source::Operator).expect("a planned statement");
    }
    parts(statements.iter().map(|text| of_kind(signer, text.as_bytes())))
}

fn certify(subject: u8) -> Value {
    let (mut claims, request) = (limits().claims, request_certificate(key(subject), id(ISSUER)));
    claims.name = format!("node-{subject}");
    json!({ "certify": { "peer": id(subject), "claims": claims, "request": request } })
}

pub(super) fn limits() -> TokenLimits {
    let claims = json!({
        "cluster": "east", "ranges": ["10.32.0.0/12"], "namespaces": ["shop"], "labels": { "site": "7" }, "roles": ["inspect"],
    });
    serde_json::from_value(json!({ "prefix_length": 24, "claims": claims })).expect("valid limits")
}

/// What a node concludes from its documents.
fn conclusions(registry: &Registry) -> impl Debug + PartialEq + use<> {
    let certified = Vec::from_iter(registry.certified().map(|(subject, claims)| (subject, claims.clone())));
    (registry.root_id(), certified, registry.revoked().clone(), registry.keyrings())
}

fn check(registry: &Registry) {
    let restored = Registry::restore(&registry.to_saved()).expect("what a node saves, it can load");
    assert_eq!(conclusions(&restored), conclusions(registry), "a restart changes nothing");
    for (subject, claims) in registry.certified() {
        assert!(!registry.revoked().contains(&subject));
        let (_, signer) = registry.certificate(subject).expect("it is certified");
        if !registry.is_administrator(signer) {
            let issuer = registry.claims(signer).expect("an issuer has a certificate");
            assert!(issuer.roles.contains(&Role::Issue) && !claims.roles.contains(&Role::Issue));
            assert!(claims.cluster == issuer.cluster && claims.roles.is_subset(&issuer.roles));
            assert!(claims.ranges.iter().all(|range| issuer.has_range(*range)));
            assert!(claims.routes.iter().all(|route| issuer.has_route(*route)));
        }
        let _ = (registry.introduction(subject), registry.own_range(claims));
    }
    let _ = planner(registry, JOINER).change(TrustChange::Recover(Vec::new()), &[0; 16]);
}

/// Each part is a signer and its statement, or a whole document.
pub(super) fn documents(bytes: &[u8]) {
    let mut registry = MESH.clone();
    for (signer, rest) in Input(bytes).parts().into_iter().filter_map(<[u8]>::split_first) {
        let (before, root) = (conclusions(&registry), registry.root_id());
        let (document, may_issue, may_administer) = match signer % (VERBATIM + 1) {
            VERBATIM => (frame::decode(rest, rest.len()).unwrap_or_default(), true, true),
            signer => (
                sign(key(signer), &String::from_utf8_lossy(rest)),
                registry.has_role(id(signer), Role::Issue),
                registry.is_administrator(id(signer)),
            ),
        };
        assert!(Registry::default().insert(document.clone(), Source::Stranger).is_err(), "a stranger locks no mesh");
        if registry.insert(document, Source::Member).is_err() || !may_issue {
            assert_eq!(conclusions(&registry), before);
        }
        assert!(may_administer || registry.root_id() == root);
    }
    check(&registry);
}

pub(super) fn document_seeds() -> Vec<Vec<u8>> {
    let histories = [
        vec![(ISSUER, certify(JOINER)), (ISSUER, json!({ "revoke": [id(NODE)] }))],
        vec![(ADMINISTRATOR, certify(ISSUER))],
        vec![(ADMINISTRATOR, json!({ "revoke": [id(ISSUER)] })), (ADMINISTRATOR, json!("audit"))],
        vec![
            (ADMINISTRATOR, json!({ "add_administrators": [id(NODE)] })),
            (NODE, json!({ "remove_administrators": { "administrators": [id(ADMINISTRATOR)] } })),
        ],
    ];
    let mut seeds = Vec::from_iter(histories.map(|changes| {
        let mut registry = MESH.clone();
        changes.into_iter().flat_map(|(signer, change)| apply(&mut registry, signer, change)).collect()
    }));
    let keyrings = MESH.endorsement(id(ADMINISTRATOR), [Digest::of_statement(id(NODE), "")].into()).expect("a new set");
    seeds.push(parts([of_kind(ADMINISTRATOR, keyrings.as_bytes())]));
    seeds.push(parts([of_kind(VERBATIM, &frame::encode(&sign(key(ADMINISTRATOR), &keyrings)))]));
    seeds
}

/// Reads the input as it is, and with its checksum corrected.
pub(super) fn file(bytes: &[u8]) {
    let body = &bytes[..bytes.len().saturating_sub(CHECKSUM_BYTES)];
    let corrected = [body, &digest(&SHA256, body).as_ref()[..CHECKSUM_BYTES]].concat();
    assert!(Registry::restore(bytes).is_err() || bytes == corrected, "damage is detected");
    if let Ok(registry) = Registry::restore(&corrected) {
        check(&registry);
    }
}

pub(super) fn file_seeds() -> Vec<Vec<u8>> {
    let (mut revoked, mut reset) = (MESH.clone(), MESH.clone());
    apply(&mut revoked, ISSUER, json!({ "revoke": [id(NODE)] }));
    reset.reset();
    reset.accept(MESH.root_id().expect("a root"));
    vec![MESH.to_saved(), revoked.to_saved(), reset.to_saved()]
}

/// A node that starts with the issuer's chain receives each part from the peer in its first byte. Returns what it has and its last answers.
fn replicate(bytes: &[u8]) -> (Registry, Vec<(PeerId, Vec<u8>)>) {
    let (mut registry, mut now, mut sent) = (Registry::default(), Instant::now(), Vec::new());
    MESH.chain(id(ISSUER)).into_iter().try_for_each(|it| registry.insert(it, Source::Operator)).expect("a chain");
    let mut replication = Replication::new(&registry, 1);
    for (peer, message) in Input(bytes).parts().into_iter().filter_map(<[u8]>::split_first) {
        now += Duration::from_millis(300);
        replication.receive(now, &mut registry, (id(peer % KEYS.len() as u8), Source::Member), message);
        sent = replication.poll(now, &registry);
        assert!(sent.iter().all(|(_, message)| message.len() <= MAX_GOSSIP_MESSAGE));
        assert!(replication.poll_timeout(now).is_none_or(|next| next > now), "no peer makes the event loop spin");
    }
    (registry, sent)
}

pub(super) fn replication(bytes: &[u8]) {
    let (registry, _) = replicate(bytes);
    assert_eq!(registry.authority_digest(), MESH.authority_digest());
    assert!(
        registry.certified().all(|(subject, claims)| MESH.claims(subject) == Some(claims)),
        "nothing can be forged"
    );
}

/// Records what a node with all documents sends.
pub(super) fn replication_seeds() -> Vec<Vec<u8>> {
    let (mut registry, now) = (MESH.clone(), Instant::now());
    let mut sender = Replication::new(&registry, 2);
    sender.notify(id(NODE));
    let opening = sender.poll(now, &registry);
    let from = |peer, messages: &[(PeerId, Vec<u8>)]| parts(messages.iter().map(|(_, it)| of_kind(peer, it)));
    for (_, answer) in replicate(&from(ISSUER, &opening)).1 {
        sender.receive(now, &mut registry, (id(NODE), Source::Member), &answer);
    }
    let rest = from(ISSUER, &sender.poll(now, &registry));
    let seeds = [ISSUER..=ISSUER, ADMINISTRATOR..=JOINER]
        .map(|peers| Vec::from_iter(peers.flat_map(|peer| from(peer, &opening)).chain(rest.clone())));
    assert_eq!(conclusions(&replicate(&seeds[0]).0), conclusions(&MESH), "the seed should be a whole exchange");
    seeds.into()
}

fn request() -> JoinRequest {
    let token = Token::new(&Secret::generate([1; 32]), id(ISSUER), TokenId([3; 8]), vec!["192.0.2.1".to_owned()]);
    let token = token.expect("a valid address").with_issuer_key(&TOKEN_KEY);
    JoinRequest::new(&token, key(JOINER), "store-7".to_owned(), None).expect("the token certifies")
}

fn welcome(request: &JoinRequest) -> SignedDocument {
    Welcome::sign(key(ISSUER), request, (JoinSettings::default(), false), MESH.chain(id(NODE)))
}

/// Treats the input as a request, a token's limits, an answer, and the text of an answer that the issuer has signed.
pub(super) fn join(bytes: &[u8]) {
    let genuine = request();
    let mut answer = welcome(&genuine);
    if let Ok(request) = frame::decode::<JoinRequest>(bytes, bytes.len()) {
        assert_eq!(request.verify(id(ISSUER), &TOKEN_KEY).ok(), (request == genuine).then(|| id(JOINER)));
        // The holder of a token can prove any request.
        admit(&limits(), &request);
    }
    if let Ok(limits) = serde_json::from_slice(bytes) {
        admit(&limits, &genuine);
    }
    if let Ok(signed) = frame::decode::<SignedDocument>(bytes, bytes.len()) {
        assert_eq!(Welcome::open(&signed, id(ISSUER), &genuine).is_ok(), signed == answer);
    }
    let is_genuine = answer.statement.as_bytes() == bytes;
    answer.statement = String::from_utf8_lossy(bytes).into_owned();
    let signature = key(ISSUER).sign(format!("meshwork welcome v1\0{}", answer.statement).as_bytes());
    answer.signature = BASE64_NOPAD.encode(&signature.0);
    if let Ok(Welcome { documents, .. }) = Welcome::open(&answer, id(ISSUER), &genuine) {
        let mut registry = Registry::default();
        let _ = documents.into_iter().try_for_each(|document| registry.insert(document, Source::Operator));
        check(&registry);
    } else {
        assert!(!is_genuine, "this target should sign as the issuer does");
    }
}

fn admit(limits: &TokenLimits, request: &JoinRequest) {
    let Ok((claims, statements)) = planner(&MESH, ISSUER).admit(limits, request) else { return };
    let mut registry = MESH.clone();
    for text in statements {
        registry.insert(sign(key(ISSUER), &text), Source::Member).expect("what an issuer plans, every node accepts");
    }
    assert!(registry.certified().any(|(_, certified)| *certified == claims));
    check(&registry);
}

pub(super) fn join_seeds() -> Vec<Vec<u8>> {
    let (request, limits) = (request(), serde_json::to_vec(&limits()).expect("valid JSON"));
    vec![frame::encode(&request), limits, frame::encode(&welcome(&request)), welcome(&request).statement.into_bytes()]
}
