use super::*;

const FULL: usize = 1400;

fn endpoint(number: u8, label: Option<u64>) -> Endpoint {
    Endpoint { address: ([192, 0, 2, number], 1).into(), source: None, label: label.map(Label) }
}

fn on(endpoint: Option<Endpoint>) -> ActivePath {
    ActivePath { endpoint, silence: None, loss: 0.0, moved: None, repeat: Duration::from_millis(100), is_idle: false }
}

/// Simulates `count` replies with this RTT and returns their arrival time.
fn answer(candidates: &mut PathSelector, endpoint: Endpoint, count: u64, rtt: Duration, now: Instant) -> Instant {
    let candidate = candidates.get_mut(endpoint).unwrap();
    candidate.end_trial();
    candidate.start_trial(count as u32, now);
    for token in 0..count {
        assert!(candidate.is_due(now + Duration::from_secs(token)));
        candidate.probes.record_sent(token, 0, now);
        let open = candidate.probes.handle_probe_reply(token, now + rtt).unwrap();
        candidate.answered(open, now + rtt);
    }
    now + rtt
}

#[test]
fn a_slow_udp_path_is_preferred_to_a_fast_stream() {
    let (mut candidates, now, udp) = (PathSelector::default(), Instant::now(), endpoint(1, None));
    let stream = Endpoint { address: crate::stream_address(PeerId([1; 16])), ..udp };
    candidates.update(&[stream.address, udp.address], None, FULL, now);
    answer(&mut candidates, stream, 3, Duration::from_millis(1), now);
    let now = answer(&mut candidates, udp, 3, Duration::from_millis(90), now);
    assert_eq!(candidates.choose(on(Some(udp)), now), Choice::Stay);
    for active in [None, Some(stream)] {
        assert!(matches!(candidates.choose(on(active), now), Choice::Take(taken, _) if taken == udp));
    }
    assert_eq!(candidates.direct(), Some(udp));
}

#[test]
fn bounds_learnt_candidates_and_keeps_advertised_ones() {
    let (mut candidates, now) = (PathSelector::default(), Instant::now());
    let advertised: Vec<SocketAddr> = (0..17).map(|number| endpoint(number, None).address).collect();
    candidates.update(&advertised, None, FULL, now);
    for number in 0..100 {
        candidates.learn(endpoint(number + 100, None), Vec::new(), FULL, now + Duration::from_millis(number.into()));
    }
    assert_eq!(candidates.iter().count(), 17 + MAX_LEARNT);
    assert!(candidates.get(endpoint(199, None)).is_some() && candidates.get(endpoint(100, None)).is_none());
    candidates.update(&advertised[..1], Some(endpoint(5, None)), FULL, now);
    let left: Vec<_> = candidates.iter().map(|candidate| candidate.endpoint.address).collect();
    assert_eq!(left, [advertised[0], advertised[5]], "unvalidated inactive candidates are removed");
    candidates.take(endpoint(5, None), on(None), now);
    for number in 0..100 {
        candidates.learn(endpoint(number, Some(1)), Vec::new(), FULL, now + Duration::from_secs(number.into()));
    }
    assert!(candidates.get(endpoint(5, None)).is_some(), "the active path is never evicted");
}

#[test]
fn fails_over_to_responsive_path_after_three_probes() {
    let (mut candidates, now, rtt) = (PathSelector::default(), Instant::now(), Duration::from_millis(5));
    let (old, new) = (endpoint(1, None), endpoint(2, None));
    candidates.update(&[old.address, new.address], None, FULL, now);
    let silent = |waited| ActivePath { silence: Some((now, Duration::from_millis(waited))), ..on(Some(old)) };
    assert_eq!(candidates.choose(silent(900), now), Choice::Stay);
    let answered = answer(&mut candidates, new, 1, rtt, now);
    assert_eq!(candidates.choose(silent(100), answered), Choice::Wait(answered + Duration::from_millis(200)));
    assert_eq!(
        candidates.choose(silent(300), answered),
        Choice::Wait(answered + GRACE),
        "the old one may have answered as well"
    );
    let answered = answered + GRACE;
    let Choice::Take(taken, reason) = candidates.choose(silent(300), answered) else { panic!("it stays") };
    assert!(taken == new && reason == "192.0.2.1:1 stopped responding; switched to 192.0.2.2:1", "{reason}");
    assert!(matches!(candidates.choose(on(None), answered), Choice::Take(..)), "no delay without an active path");
    // Failover is faster if the peer already sends on the new path.
    let moved = ActivePath { moved: Some(new), ..silent(10) };
    assert!(matches!(candidates.choose(moved, answered), Choice::Take(..)));
}

#[test]
fn applies_hysteresis_and_prefers_direct_paths() {
    let (mut candidates, now) = (PathSelector::default(), Instant::now());
    let (direct, relayed) = (endpoint(1, None), endpoint(2, Some(7)));
    candidates.update(&[direct.address], None, FULL, now);
    candidates.learn(relayed, vec![PeerId([3; 16])], FULL, now);
    let trip = Duration::from_millis;
    let mut choose = |present: Endpoint, other: Endpoint, trips: [u64; 2], loss| {
        candidates.list.iter_mut().for_each(|candidate| (candidate.probes, candidate.verdict) = Default::default());
        answer(&mut candidates, present, 1, trip(trips[0]), now);
        let answered = answer(&mut candidates, other, 3, trip(trips[1]), now);
        candidates.get_mut(present).unwrap().verdict = None;
        matches!(candidates.choose(ActivePath { loss, ..on(Some(present)) }, answered), Choice::Take(..))
    };
    assert!(choose(relayed, direct, [20, 20], 0.0), "a direct path is preferred");
    assert!(!choose(relayed, direct, [20, 60], 0.0), "unless the relay is much faster");
    assert!(!choose(direct, relayed, [20, 15], 0.0));
    assert!(choose(direct, relayed, [60, 15], 0.0));
    assert!(choose(direct, relayed, [20, 20], 0.1), "a tenth is lost");
}

#[test]
fn prefers_less_loaded_relay() {
    let (now, rtt) = (Instant::now(), Duration::from_millis(5));
    let relays = [endpoint(1, Some(1)), endpoint(2, Some(2))];
    for busy in 0..2 {
        let mut candidates = PathSelector::default();
        // The peer's own circuit through the busy relay reports no load.
        let other_way_round = Endpoint { label: Some(Label(3)), ..relays[busy] };
        for (relay, place, load) in
            [(other_way_round, busy, 0), (relays[busy], busy, 80), (relays[1 - busy], 1 - busy, 0)]
        {
            candidates.learn(relay, vec![PeerId([place as u8; 16])], FULL, now).load = load;
            answer(&mut candidates, relay, 3, rtt, now);
        }
        let Choice::Take(taken, _) = candidates.choose(on(None), now + rtt) else { panic!("it stays") };
        assert_eq!(taken, relays[1 - busy]);
    }
}

#[test]
fn a_moved_circuit_drops_the_source_address_of_its_old_hop() {
    let (mut candidates, now) = (PathSelector::default(), Instant::now());
    let old = Endpoint { source: Some([192, 0, 2, 9].into()), ..endpoint(1, Some(7)) };
    let new = Endpoint { address: "[2001:db8::1]:1".parse().unwrap(), source: None, ..old };
    candidates.learn(old, Vec::new(), FULL, now);
    candidates.move_label(Label(7), Some(new.without_label()));
    assert_eq!(candidates.iter().map(|candidate| candidate.endpoint).collect::<Vec<_>>(), [new]);
}

#[test]
fn a_comparison_samples_the_active_path_at_the_same_time() {
    let (active, other, now) = (endpoint(1, None), endpoint(2, None), Instant::now());
    for (need, probed) in [(ProbeReason::Compare, vec![active, other]), (ProbeReason::Failover, vec![other])] {
        let mut candidates = PathSelector::default();
        candidates.update(&[active.address, other.address], None, FULL, now);
        candidates.plan(need, on(Some(active)), now);
        assert_eq!(candidates.due(now), probed);
    }
}
