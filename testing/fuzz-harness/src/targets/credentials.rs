//! Join tokens, and the messages and files of credential exchanges.

use meshwork_api::credentials::SharedSecret;
use meshwork_credentials::address::remedy_for_silence;
use meshwork_credentials::grant::{Grant, JoinSettings, MAX_GRANT_BYTES, Tenure};
use meshwork_credentials::keychain::{Keychain, MAX_KEYRINGS_BYTES};
use meshwork_credentials::ledger::{Ledger, TokenRecord};
use meshwork_credentials::message::{Hello, JoinReply, MAX_HELLO};
use meshwork_credentials::status::{Peer, Presence};
use meshwork_credentials::token::{Token, TokenId};
use meshwork_identity::{Secret, Secrets};
use meshwork_wire::{PeerId, frame};

const ID: TokenId = TokenId([3; 8]);
const RECEIVER: PeerId = PeerId([1; 16]);
const ISSUER: PeerId = PeerId([2; 16]);

pub(super) fn run(bytes: &[u8]) {
    rotate(bytes);
    meshwork_router::read_connection_input(bytes);
    let text = String::from_utf8_lossy(bytes);
    if let Ok(token) = Token::parse(&text) {
        assert_eq!(Token::parse(&token.to_text()), Ok(token.clone()));
        let _ = (remedy_for_silence(token.addresses()), token.with_addresses(&["192.0.2.9".to_owned()]));
    }
    if let Ok(id) = text.parse::<TokenId>() {
        assert_eq!(id.to_string(), text.to_ascii_lowercase());
    }
    if let Ok(hello) = frame::decode::<Hello>(bytes, MAX_HELLO) {
        assert_eq!(frame::decode(&frame::encode(&hello), MAX_HELLO), Ok(hello));
    }
    let granted = match frame::decode(bytes, MAX_GRANT_BYTES) {
        Ok(JoinReply::Granted(json)) => Grant::parse_any(&json),
        _ => Grant::parse_any(bytes),
    };
    if let Ok((Grant { secret, settings, .. }, _)) = granted.map(Tenure::into_parts) {
        assert!(Secret::parse_hex(&secret.secret).is_ok());
        let own = settings.other_ranges.clone();
        assert!(settings.with_ranges(&own).other_ranges.iter().all(|range| !own.contains(range)));
    }
    let _ = frame::decode::<TokenRecord>(bytes, bytes.len());
    if let Ok(mut ledger) = Ledger::from_saved(bytes, bytes.len()) {
        assert_eq!(Ledger::from_saved(&ledger.to_saved(), usize::MAX).as_ref(), Ok(&ledger));
        let _ = ledger.redeem(0, [1; 4], ID, [9; 16]);
    }
}

fn files() -> Secrets {
    let secrets = Secrets::new(vec![Secret::generate([1; 32])]);
    secrets
        .and_then(|secrets| secrets.with_limited(vec![("b".into(), Secret::generate([2; 32]))]))
        .expect("they differ")
}

/// A node that shares its secrets with `other`.
fn keychain(me: PeerId, other: PeerId) -> Keychain {
    let mut keychain = Keychain::restore(me, &files(), None).expect("nothing is saved");
    keychain.observe(&[Peer { id: other, state: Presence::Alive, statuses: None }], |_, _| true);
    keychain
}

/// Treats the input as a member's keyrings, as its status, and as the saved state.
fn rotate(bytes: &[u8]) {
    let mut node = Keychain::restore(RECEIVER, &files(), Some(bytes)).unwrap_or_else(|_| keychain(RECEIVER, ISSUER));
    let _ = node.restore_holders(bytes);
    let statuses = frame::decode(bytes, bytes.len()).ok();
    let _ = node.is_behind(&Peer { id: ISSUER, state: Presence::Alive, statuses });
    node.rotate(&[Peer { id: RECEIVER, state: Presence::Alive, statuses: None }], &[], &mut || [7; 32]);
    node.receive(ISSUER, frame::decode(bytes, MAX_KEYRINGS_BYTES).unwrap_or_default(), &mut || [8; 32]);
    let saved = node.to_saved();
    let restored = Keychain::restore(RECEIVER, &files(), saved.as_deref().map(Vec::as_slice));
    assert!(restored.is_ok(), "what a node saves, it can load");
    let _ = (node.secrets(), node.enrollment());
}

fn profile(name: &str) -> meshwork_api::connection::Profile {
    let mut profile = meshwork_api::connection::Profile::default();
    (profile.mesh, profile.cluster) = (name.to_owned(), name.to_owned());
    profile.ranges.extend(["10.244.0.0/16", "fd00:10:244::/56"].into_iter().flat_map(str::parse::<ipnet::IpNet>));
    profile.networks.extend("10.96.0.0/12".parse::<ipnet::IpNet>());
    profile
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let secret = Secret::generate([1; 32]);
    let token = Token::new(&secret, ISSUER, ID, vec!["192.0.2.1".into(), "[2001:db8::1]:7000".into()]);
    let token = token.expect("valid addresses");
    let record =
        TokenRecord { key_id: [1; 4], expires_s: 9, max_uses: Some(1), uses: 0, cluster: None, cluster_key_id: None };
    let mut ledger = Ledger::default();
    ledger.issue(0, ID, record.clone()).expect("an empty ledger");
    let ranges = |text: &str| vec![text.parse().expect("a prefix")];
    let grant = Grant {
        secret: SharedSecret { cluster: None, secret: secret.to_hex().to_string(), replaces: vec![[4; 4]] },
        cluster_secrets: Vec::new(),
        settings: JoinSettings {
            ranges: ranges("10.32.0.0/12"),
            other_ranges: ranges("10.64.0.0/12"),
            ..JoinSettings::default()
        },
    };
    let ephemeral_grant = serde_json::to_vec(&Tenure::new(&grant, true)).expect("valid JSON");
    let mut ephemeral_ledger = ledger.clone();
    ephemeral_ledger.mark_ephemeral(ID);
    let mut certifying_ledger = ephemeral_ledger.clone();
    certifying_ledger.set_limits(ID, [5; 32], super::trust::limits());
    let grant = serde_json::to_vec(&grant).expect("valid JSON");
    let (mut sender, mut byte) = (keychain(ISSUER, RECEIVER), 2);
    sender.rotate(&[Peer { id: RECEIVER, state: Presence::Alive, statuses: None }], &[PeerId([9; 16])], &mut || {
        byte += 1;
        [byte; 32]
    });
    vec![
        frame::encode(&sender.offer(RECEIVER).expect("a member")),
        frame::encode(&sender.statuses()),
        sender.to_saved().expect("a rotated secret").to_vec(),
        token.to_text().as_bytes().to_vec(),
        ID.to_string().into_bytes(),
        frame::encode(&Hello::Join { issuer: ISSUER, id: ID, opening: vec![1; 39] }),
        frame::encode(&JoinReply::Granted(grant.clone())),
        grant,
        frame::encode(&record),
        frame::encode(&ledger),
        ephemeral_grant,
        ephemeral_ledger.to_saved(),
        serde_json::json!([profile("east"), profile("west")]).to_string().into_bytes(),
        token.with_issuer_key(&[5; 32]).to_text().as_bytes().to_vec(),
        certifying_ledger.to_saved(),
    ]
}
