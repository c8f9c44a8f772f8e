//! Tests of dial scheduling, backoff and redirects.

use super::*;

const PEER: PeerId = PeerId([7; 16]);

type Dialer = super::Dialer<String>;
type TargetKey = super::TargetKey<String>;

fn target(text: &str) -> String {
    text.to_owned()
}

fn named(text: &str) -> TargetKey {
    TargetKey::Named(target(text))
}

fn endpoint() -> SocketAddr {
    "192.0.2.1:6783".parse().expect("an address")
}

fn no_links(_: PeerId) -> bool {
    false
}

fn due(dialer: &mut Dialer, now: Instant, linked: impl Fn(PeerId) -> bool) -> Vec<TargetKey> {
    dialer.due(now, linked).into_iter().map(|due| due.key).collect()
}

#[test]
fn a_new_target_is_dialled_once_immediately() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.connect(now, target("a"));
    assert_eq!(due(&mut dialer, now, no_links), [named("a")]);
    assert_eq!(due(&mut dialer, now, no_links), []);
}

#[test]
fn backoff_grows_to_the_maximum() {
    let (mut now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.connect(now, target("a"));
    let mut waits = Vec::new();
    for _ in 0..12 {
        assert_eq!(due(&mut dialer, now, no_links), [named("a")]);
        dialer.failed(now, &named("a"), "no answer", false, 0.5);
        let next = dialer.poll_timeout().expect("another attempt");
        waits.push(next - now);
        now = next;
    }
    assert_eq!(waits.first(), Some(&INITIAL_BACKOFF));
    assert_eq!(waits.last(), Some(&MAX_BACKOFF));
    assert!(waits.is_sorted());
}

#[test]
fn an_isolated_node_uses_a_shorter_backoff() {
    let (mut now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.connect(now, target("a"));
    for _ in 0..12 {
        assert_eq!(due(&mut dialer, now, no_links), [named("a")]);
        dialer.failed(now, &named("a"), "no answer", true, 1.0);
        let next = dialer.poll_timeout().expect("another attempt");
        assert!(next - now <= MAX_BACKOFF_ISOLATED.mul_f64(1.5));
        now = next;
    }
}

#[test]
fn a_linked_target_is_not_dialled_until_the_link_drops() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.connect(now, target("a"));
    due(&mut dialer, now, no_links);
    dialer.linked(now, Some(&named("a")), PEER);
    assert_eq!(dialer.poll_timeout(), None);
    let later = now + MIN_LINK_LIFETIME;
    dialer.unlinked(later, PEER, "reset", 0.5);
    assert_eq!(due(&mut dialer, later, no_links), [named("a")]);
}

#[test]
fn a_short_lived_link_counts_as_a_failure() {
    let (mut now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.connect(now, target("a"));
    let mut waits = Vec::new();
    for _ in 0..12 {
        assert_eq!(due(&mut dialer, now, no_links), [named("a")]);
        dialer.linked(now, Some(&named("a")), PEER);
        dialer.unlinked(now, PEER, "closed by the other side", 0.5);
        let next = dialer.poll_timeout().expect("another attempt");
        waits.push(next - now);
        now = next;
    }
    assert_eq!((waits.first(), waits.last()), (Some(&INITIAL_BACKOFF), Some(&MAX_BACKOFF)));
}

#[test]
fn a_spoofed_endpoint_does_not_block_its_real_owner() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    let liar = PeerId([0xff; 16]);
    let advertised = (now, vec![endpoint()]);
    dialer.discover(&BTreeMap::from([(PEER, advertised.clone()), (liar, advertised)]));
    dialer.linked(now, None, liar);
    assert_eq!(due(&mut dialer, now, |peer| peer == liar), [TargetKey::Endpoint(PEER, endpoint())]);
}

#[test]
fn members_are_dialled_only_while_wanted_and_without_a_link() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    let wanted = BTreeMap::from([(PEER, (now, vec![endpoint()]))]);
    dialer.discover(&wanted);
    assert_eq!(due(&mut dialer, now, |peer| peer == PEER), []);
    let later = now + MIN_LINK_LIFETIME;
    dialer.unlinked(later, PEER, "gone", 0.5);
    assert_eq!(due(&mut dialer, later, no_links), [TargetKey::Endpoint(PEER, endpoint())]);
    dialer.discover(&BTreeMap::new());
    assert_eq!(dialer.status().count(), 0);
}

#[test]
fn concurrent_dials_are_limited() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    let crowd = (0..200).map(|number| (PeerId([number; 16]), (now, vec![endpoint()])));
    dialer.discover(&crowd.collect());
    let first = due(&mut dialer, now, no_links);
    assert_eq!((first.len(), dialer.poll_timeout()), (MAX_CONCURRENT_DIALS, None));
    let later = now + MAX_BACKOFF;
    dialer.failed(now, &first[0], "no answer", false, 0.5);
    let next = due(&mut dialer, later, no_links);
    assert!(next.len() == 1 && !first.contains(&next[0]), "the failed target goes to the back of the queue");
}

#[test]
fn forgotten_and_local_targets_are_not_redialled() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.connect(now, target("a"));
    assert!(dialer.forget(&target("a")));
    assert!(!dialer.forget(&target("a")));
    dialer.connect(now, target("b"));
    due(&mut dialer, now, no_links);
    dialer.ourselves(now, &named("b"));
    assert_eq!(dialer.poll_timeout(), None);
}

#[test]
fn a_redirect_uses_a_long_backoff() {
    let (mut now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.connect(now, target("a"));
    let mut waits = Vec::new();
    for round in 0..8 {
        assert_eq!(dialer.due(now, no_links), [Due { key: named("a"), insists: round > 0 }]);
        dialer.elsewhere(now, &named("a"), PEER, "full", false, 0.5);
        let next = dialer.poll_timeout().expect("another attempt");
        waits.push(next - now);
        now = next;
    }
    assert_eq!((waits.first(), waits.last()), (Some(&REDIRECT_BACKOFF), Some(&MAX_REDIRECT_BACKOFF)));
    assert!(dialer.names(PEER));
    dialer.linked(now, None, PEER);
    assert_eq!(dialer.poll_timeout(), None, "an inbound link stops the retries");
}

#[test]
fn redirect_targets_are_dialled_once_and_rate_limited() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    let members = |from: u8, to: u8| (from..to).map(|number| (PeerId([number; 16]), vec![endpoint()])).collect();
    dialer.refer(now, members(0, 4));
    let named = due(&mut dialer, now, no_links);
    assert_eq!(named.len(), 4);
    assert!(!dialer.failed(now, &named[0], "no answer", false, 0.5));
    dialer.elsewhere(now, &named[1], PEER, "full", true, 0.5);
    dialer.refer(now, members(0, 4));
    assert_eq!(due(&mut dialer, now, no_links), []);
    dialer.refer(now, members(4, 200));
    assert_eq!(due(&mut dialer, now, no_links).len(), REDIRECT_BURST as usize - 4);
    let later = now + 3 * REDIRECT_INTERVAL;
    dialer.refer(later, members(100, 200));
    assert_eq!(due(&mut dialer, later, no_links).len(), 3, "the rate limit refills once a second");
    dialer.linked(now, Some(&named[2]), PeerId([2; 16]));
    assert_eq!(dialer.status().count(), 1, "a link discards the other redirect targets");
    dialer.discover(&BTreeMap::new());
}

#[test]
fn a_recovered_member_is_dialled_immediately() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.discover(&BTreeMap::from([(PEER, (now, vec![endpoint()]))]));
    for _ in 0..8 {
        let at = dialer.poll_timeout().expect("another attempt");
        due(&mut dialer, at, no_links);
        dialer.failed(at, &TargetKey::Endpoint(PEER, endpoint()), "no answer", false, 0.5);
    }
    dialer.revive(now, PEER);
    assert_eq!(due(&mut dialer, now, no_links).len(), 1);
}

#[test]
fn a_pruned_target_uses_a_long_backoff() {
    let (now, mut dialer, full) = (Instant::now(), Dialer::default(), PEER);
    dialer.connect(now, target("a"));
    assert_eq!(dialer.due(now, no_links).len(), 1);
    dialer.linked(now, Some(&named("a")), full);
    dialer.given_up(now, PeerId([8; 16]), 0.5);
    assert_eq!(dialer.poll_timeout(), None, "another peer's link");
    dialer.given_up(now, full, 0.5);
    assert_eq!(dialer.leads_to(&named("a")), Some(full));
    let again = dialer.poll_timeout().expect("it is not forgotten");
    assert!(again >= now + Duration::from_secs(60));
    assert_eq!(dialer.due(again, no_links), [Due { key: named("a"), insists: true }]);
}

#[test]
fn each_endpoint_is_dialled_once_even_if_the_selection_ends_first() {
    let (now, mut dialer) = (Instant::now(), Dialer::default());
    let endpoints = [1, 2, 3].map(|port| SocketAddr::new(endpoint().ip(), port));
    dialer.discover(&BTreeMap::from([(PEER, (now, endpoints.to_vec()))]));
    for address in endpoints {
        let key = TargetKey::Endpoint(PEER, address);
        assert_eq!(due(&mut dialer, now, no_links), std::slice::from_ref(&key));
        dialer.discover(&BTreeMap::new());
        dialer.failed(now, &key, "no answer", false, 0.5);
    }
    assert_eq!(dialer.status().count(), 0);
}

#[test]
fn a_confined_node_backs_off_further_until_it_loses_its_last_link() {
    let (mut now, mut dialer) = (Instant::now(), Dialer::default());
    dialer.set_confined(true);
    dialer.connect(now, target("a"));
    for failures in 0..OUTAGE_FAILURES + 2 {
        now = dialer.poll_timeout().expect("another attempt");
        due(&mut dialer, now, no_links);
        dialer.failed(now, &named("a"), "no answer", false, 0.5);
        assert_eq!(dialer.poll_timeout() > Some(now + MAX_BACKOFF), failures >= OUTAGE_FAILURES);
    }
    dialer.forsaken(now);
    assert_eq!(dialer.poll_timeout(), Some(now));
}
