use std::sync::Arc;

use meshwork_identity::Secret;
use meshwork_wire::PeerId;

use super::*;
use crate::crypto::macs::{INITIATION_LEN, MAC_LEN, RESPONSE_LEN, SecretKeys};
use crate::header::HEADER_LEN;

const LOCAL: PeerId = PeerId([2; 16]);

/// A sender that knows the secret.
struct Member {
    secret: SecretKeys,
    sent: u64,
}

/// A message and its first MAC.
struct Sent {
    header: Header,
    bytes: Vec<u8>,
    mac: Mac,
}

impl Member {
    fn new(secret: u8) -> Self {
        Self { secret: SecretKeys::new(&Secret::generate([secret; 32])), sent: 0 }
    }

    /// Builds a unique message, as a new ephemeral key would.
    fn send(&mut self, kind: PacketType, cookie: Option<Cookie>) -> Sent {
        self.sent += 1;
        let counter = u64::from(u32::from_be_bytes(self.secret.key_id)) << 32;
        let header = Header { kind, flags: 1, index: 5, counter };
        let mut bytes = [&header.to_bytes()[..], &self.sent.to_be_bytes()].concat();
        let length = if kind == PacketType::Initiation { INITIATION_LEN } else { RESPONSE_LEN };
        bytes.resize(length - 2 * MAC_LEN, 0);
        let mac = self.secret.append_macs(LOCAL, cookie, &mut bytes);
        Sent { header, bytes, mac }
    }
}

struct Host {
    filter: HandshakeFilter,
    table: Table,
}

impl Host {
    fn new(handshakes: &[u32]) -> Self {
        let secrets: Arc<[SecretKeys]> = [Member::new(7).secret].into();
        let (handshakes, routes) = (handshakes.iter().map(|index| (*index, LOCAL)).collect(), Arc::default());
        let table = Table {
            routes,
            sessions: Default::default(),
            handshakes,
            labels: Default::default(),
            groups: Default::default(),
            local: LOCAL,
            secrets,
        };
        Self { filter: HandshakeFilter::new([9; 32]), table }
    }

    fn receive(&self, sent: &Sent, from: &str, now: u64) -> Result<Verdict, Drop> {
        self.filter.check(&self.table, sent.header, &sent.bytes, from.parse().unwrap(), now)
    }

    /// Sends initiations until a cookie is required, and returns how many passed.
    fn flood(&self, member: &mut Member, now: u64) -> u64 {
        let mut passed = 0;
        while self.receive(&member.send(PacketType::Initiation, None), &format!("198.51.100.7:{}", passed + 1), now)
            == Ok(Verdict::Pass)
        {
            passed += 1;
        }
        passed
    }

    /// Obtains the cookie for `from` under load.
    fn cookie(&self, member: &mut Member, from: &str, now: u64) -> Cookie {
        let asked = member.send(PacketType::Initiation, None);
        let Ok(Verdict::SendCookie(reply)) = self.receive(&asked, from, now) else { panic!("expected a cookie reply") };
        member.secret.read_cookie_reply(asked.mac, &reply).unwrap()
    }
}

const HERE: &str = "192.0.2.1:6783";

#[test]
fn unauthenticated_sender_gets_no_reply_under_load() {
    let (host, mut member, mut stranger) = (Host::new(&[]), Member::new(7), Member::new(8));
    host.flood(&mut member, 0);
    assert_eq!(host.receive(&stranger.send(PacketType::Initiation, None), HERE, 0), Err(Drop::BadSecret));
    let mut guessed = member.send(PacketType::Initiation, None);
    guessed.bytes[HEADER_LEN] ^= 1;
    assert_eq!(host.receive(&guessed, HERE, 0), Err(Drop::Forged));
}

#[test]
fn cookie_bypasses_global_rate_limit() {
    let (host, mut member) = (Host::new(&[]), Member::new(7));
    assert_eq!(host.flood(&mut member, 0), GLOBAL_RATE_LIMIT.burst);
    let second: u64 = (1..=1000).map(|now| host.flood(&mut member, now)).sum();
    assert_eq!(second, 1000 / GLOBAL_RATE_LIMIT.interval);
    let cookie = host.cookie(&mut member, HERE, 1000);
    assert_eq!(host.receive(&member.send(PacketType::Initiation, Some(cookie)), HERE, 1000), Ok(Verdict::Pass));
}

#[test]
fn cookie_is_bound_to_source_and_expires() {
    let (host, mut member) = (Host::new(&[]), Member::new(7));
    host.flood(&mut member, 0);
    let cookie = host.cookie(&mut member, HERE, 0);
    for (from, now, passes) in [
        (HERE, COOKIE_AGE, true),
        ("192.0.2.1:6784", COOKIE_AGE, false),
        ("192.0.2.2:6783", COOKIE_AGE, false),
        (HERE, 2 * COOKIE_AGE, false),
    ] {
        host.flood(&mut member, now);
        let verdict = host.receive(&member.send(PacketType::Initiation, Some(cookie)), from, now);
        assert_eq!(verdict == Ok(Verdict::Pass), passes, "{from} at {now}: {verdict:?}");
        assert!(passes || matches!(verdict, Ok(Verdict::SendCookie(_))), "expected a new cookie");
    }
}

#[test]
fn drops_replays_from_any_source() {
    let (host, mut member) = (Host::new(&[]), Member::new(7));
    let recorded = member.send(PacketType::Initiation, None);
    assert_eq!(host.receive(&recorded, HERE, 0), Ok(Verdict::Pass));
    for port in 1..1000 {
        let from = format!("203.0.113.5:{port}");
        assert_eq!(host.receive(&recorded, &from, COPY_WINDOW - 1), Ok(Verdict::Duplicate));
        assert_eq!(host.receive(&recorded, &from, COPY_WINDOW), Err(Drop::Replay));
    }
    assert_eq!(host.flood(&mut member, 0), GLOBAL_RATE_LIMIT.burst - 1, "replays do not count against the rate limit");
}

#[test]
fn rate_limit_is_per_address() {
    let (host, mut member) = (Host::new(&[]), Member::new(7));
    host.flood(&mut member, 0);
    let [greedy, modest] = [HERE, "192.0.2.2:6783"].map(|from| (host.cookie(&mut member, from, 0), from));
    let mut call = |(cookie, from): (Cookie, &str), now| {
        host.receive(&member.send(PacketType::Initiation, Some(cookie)), from, now)
    };
    let verdicts: Vec<_> = (0..100).map(|_| call(greedy, 0)).collect();
    assert_eq!(
        verdicts.iter().filter(|verdict| **verdict == Ok(Verdict::Pass)).count() as u64,
        ADDRESS_RATE_LIMIT.burst
    );
    assert_eq!(verdicts.last(), Some(&Err(Drop::RateLimited)));
    assert_eq!(call(modest, 0), Ok(Verdict::Pass));
    assert_eq!(call(greedy, ADDRESS_RATE_LIMIT.interval), Ok(Verdict::Pass));
}

#[test]
fn response_requires_pending_handshake() {
    let mut member = Member::new(7);
    let response = member.send(PacketType::Response, None);
    assert_eq!(Host::new(&[4, 6]).receive(&response, HERE, 0), Err(Drop::UnknownSession));
    let host = Host::new(&[5]);
    assert_eq!(host.receive(&response, HERE, 0), Ok(Verdict::Pass));
    assert_eq!(host.receive(&response, HERE, 0), Err(Drop::Replay));
}
