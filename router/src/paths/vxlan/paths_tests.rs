use super::*;

const PEER: PeerId = PeerId([1; 16]);

/// A simulated peer and clock.
struct Simulation {
    paths: VxlanPaths,
    now: Instant,
    began: Instant,
    alive: Vec<IpAddr>,
    /// Whether the peer's daemon is running and replies on other paths.
    daemon: bool,
    heard: Option<Instant>,
    probes_sent: u64,
    /// The path MTU.
    carries: u32,
    /// Every nth probe is lost; 0 disables loss.
    loses_each: u64,
    rtt: Duration,
    /// Arrival time and token of the replies in flight.
    replies: VecDeque<(Instant, u64)>,
}

fn address(last: u8) -> IpAddr {
    [192, 0, 2, last].into()
}

impl Simulation {
    fn new(candidates: &[u8], inherited: Option<u8>) -> Self {
        let now = Instant::now();
        let mut sim = Self {
            paths: VxlanPaths::default(),
            now,
            began: now,
            alive: Vec::new(),
            daemon: true,
            heard: None,
            probes_sent: 0,
            carries: 1500,
            loses_each: 0,
            rtt: Duration::from_millis(2),
            replies: VecDeque::new(),
        };
        sim.configure(candidates, inherited);
        sim
    }

    fn configure(&mut self, candidates: &[u8], inherited: Option<u8>) {
        let wanted = BTreeMap::from([(PEER, candidates.iter().map(|last| address(*last)).collect())]);
        self.paths.configure(wanted, 1400, |_| inherited.map(address), self.now);
    }

    /// Advances from timer to timer, and delivers the replies in between.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        let next =
            |sim: &Self| sim.paths.poll_timeout().into_iter().chain(sim.replies.front().map(|(at, _)| *at)).min();
        while let Some(due) = next(self).filter(|due| *due <= end) {
            self.now = self.now.max(due);
            if let Some((_, token)) = self.replies.pop_front_if(|(at, _)| *at <= due) {
                self.paths.handle_answer(PEER, token, self.now);
                continue;
            }
            let mut token = self.probes_sent;
            let witness = PeerLiveness { heard: self.heard, alive: false, has_detour: true };
            let random = || {
                token += 1;
                token
            };
            self.paths.handle_timeout(self.now, random, |_| witness);
            while self.paths.poll_doubt().is_some() {
                self.heard = if self.daemon { Some(self.now + Duration::from_millis(3)) } else { self.heard };
            }
            while let Some(probe) = self.paths.poll_question() {
                self.probes_sent += 1;
                let remote = self.paths.standing(PEER).expect("a path").remote;
                let lost = self.loses_each > 0 && self.probes_sent.is_multiple_of(self.loses_each);
                if self.alive.contains(&remote) && probe.size <= self.carries && !lost {
                    self.replies.push_back((self.now + self.rtt, probe.token));
                }
            }
        }
        self.now = self.now.max(end);
    }

    fn proven(&self) -> Option<IpAddr> {
        self.paths.standing(PEER).filter(|standing| standing.proven).map(|standing| standing.remote)
    }

    /// Runs until the path's validation state equals `wanted`.
    fn until_validated(&mut self, wanted: bool) -> Duration {
        let start = self.now;
        while self.proven().is_some() != wanted {
            self.run(Duration::from_millis(10));
            assert!(self.now - start < Duration::from_secs(300), "never {wanted}");
        }
        self.now - start
    }
}

#[test]
fn a_slow_path_validates_and_stays_up_while_a_queue_grows_and_drains() {
    for rtt_ms in [300, 1000, 2500] {
        let mut sim = Simulation::new(&[1], None);
        (sim.alive, sim.rtt) = (vec![address(1)], Duration::from_millis(rtt_ms));
        assert!(sim.until_validated(true) < Duration::from_secs(60), "{rtt_ms} ms");
        for step in 0..1000 {
            sim.rtt = Duration::from_millis(rtt_ms + step % 200 * 15);
            sim.run(Duration::from_millis(100));
            assert!(sim.proven().is_some(), "{rtt_ms} ms, step {step}");
        }
        sim.alive.clear();
        assert!(sim.until_validated(false) < Duration::from_secs(40), "{rtt_ms} ms");
    }
}

#[test]
fn a_working_path_validates_quickly_and_is_then_probed_every_second() {
    let mut sim = Simulation::new(&[1], None);
    sim.alive = vec![address(1)];
    assert!(sim.until_validated(true) < Duration::from_millis(300));
    assert!(sim.paths.take_changed());
    sim.run(NEW_PATH_PERIOD);
    let probes_sent = sim.probes_sent;
    sim.run(Duration::from_secs(10));
    assert!((9..=11).contains(&(sim.probes_sent - probes_sent)), "{}", sim.probes_sent - probes_sent);
    assert!(!sim.paths.take_changed());
    assert_eq!(sim.paths.standing(PEER).and_then(|standing| standing.rtt), Some(Duration::from_millis(2)));
}

#[test]
fn a_busy_path_fails_over_before_the_third_tcp_retransmission() {
    let mut slowest = Duration::ZERO;
    for offset in 0..20 {
        let mut sim = Simulation::new(&[1], None);
        sim.alive = vec![address(1)];
        sim.paths.set_busy(true);
        sim.until_validated(true);
        sim.run(Duration::from_millis(3000 + offset * 20));
        sim.alive.clear();
        slowest = slowest.max(sim.until_validated(false));
    }
    println!("figure: slowest of 20 failovers from a busy VXLAN path in {} s", slowest.as_secs_f64());
    assert!(slowest < Duration::from_millis(1300), "{slowest:?}");
}

#[test]
fn a_lower_mtu_keeps_the_path_but_loss_disables_it() {
    let mut sim = Simulation::new(&[1], None);
    sim.alive = vec![address(1)];
    sim.until_validated(true);
    sim.paths.take_changed();
    sim.carries = 1350;
    sim.run(Duration::from_secs(3));
    let mtu = |sim: &Simulation| sim.paths.standing(PEER).map(|standing| (standing.proven, standing.mtu));
    assert!(mtu(&sim) == Some((true, 1280)) && sim.paths.take_changed());
    sim.carries = 1500;
    sim.run(Duration::from_secs(125));
    assert_eq!(mtu(&sim), Some((true, 1400)));

    sim.loses_each = 5;
    sim.run(Duration::from_secs(40));
    assert_eq!(sim.proven(), None);
    sim.run(Duration::from_secs(100));
    assert_eq!(sim.proven(), None, "a lossy path stays disabled");
    sim.loses_each = 0;
    assert!(sim.until_validated(true) < Duration::from_secs(70));
}

#[test]
fn a_silent_path_always_fails_over_within_two_seconds() {
    let mut slowest = Duration::ZERO;
    for offset in 0..20 {
        let mut sim = Simulation::new(&[1], None);
        sim.alive = vec![address(1)];
        sim.until_validated(true);
        sim.run(Duration::from_millis(3000 + offset * 50));
        sim.alive.clear();
        let took = sim.until_validated(false);
        assert!(took < Duration::from_secs(2), "{took:?}");
        assert!(sim.paths.take_changed());
        slowest = slowest.max(took);
    }
    println!("figure: slowest of 20 failovers from an idle VXLAN path in {} s (bar 2 s)", slowest.as_secs_f64());
}

#[test]
fn a_silent_path_is_kept_only_while_the_peers_daemon_is_down() {
    let mut sim = Simulation::new(&[1], None);
    sim.alive = vec![address(1)];
    sim.until_validated(true);
    (sim.alive, sim.daemon) = (Vec::new(), false);
    sim.run(Duration::from_secs(600));
    assert!(sim.proven().is_some(), "the kernel keeps forwarding");
    sim.daemon = true;
    assert!(sim.until_validated(false) < Duration::from_secs(2));
}

#[test]
fn a_silent_path_fails_if_gossip_keeps_reporting_the_peer_alive() {
    let mut sim = Simulation::new(&[1], None);
    sim.alive = vec![address(1)];
    sim.until_validated(true);
    let witness = PeerLiveness { heard: None, alive: true, has_detour: false };
    let silent_since = sim.now;
    while sim.proven().is_some() {
        sim.now = sim.paths.poll_timeout().expect("a timer");
        sim.paths.handle_timeout(sim.now, || 7, |_| witness);
        while sim.paths.poll_question().is_some() {}
        assert!(sim.now - silent_since < GOSSIP_DETECTION_TIME + Duration::from_secs(2));
    }
    assert!(sim.now - silent_since >= GOSSIP_DETECTION_TIME);
}

#[test]
fn one_lost_answer_changes_nothing() {
    let mut sim = Simulation::new(&[1], None);
    sim.alive = vec![address(1)];
    sim.until_validated(true);
    sim.paths.take_changed();
    sim.run(NEW_PATH_PERIOD + Duration::from_millis(900));
    sim.alive.clear();
    sim.run(Duration::from_millis(300));
    sim.alive = vec![address(1)];
    sim.run(Duration::from_secs(5));
    assert!(sim.proven().is_some() && !sim.paths.take_changed());
    assert!(sim.paths.standing(PEER).is_some_and(|standing| standing.loss > 0.0));
}

#[test]
fn candidates_are_tried_in_order_with_exponential_backoff() {
    let mut sim = Simulation::new(&[1, 2, 3], None);
    sim.alive = vec![address(3)];
    assert!(sim.until_validated(true) < Duration::from_secs(4));
    assert_eq!(sim.proven(), Some(address(3)));

    let mut dead = Simulation::new(&[1, 2], None);
    dead.run(Duration::from_secs(600));
    let probes_sent = dead.probes_sent;
    dead.run(Duration::from_secs(600));
    assert!(dead.probes_sent - probes_sent < 200, "{} probes in ten minutes", dead.probes_sent - probes_sent);
    dead.alive = vec![address(2)];
    assert!(dead.until_validated(true) < MAX_BACKOFF + Duration::from_secs(4));
}

#[test]
fn a_flapping_path_takes_longer_to_validate() {
    let mut sim = Simulation::new(&[1], None);
    let mut took = Vec::new();
    for _ in 0..4 {
        sim.alive = vec![address(1)];
        took.push(sim.until_validated(true));
        sim.alive.clear();
        sim.until_validated(false);
    }
    assert!(took.windows(2).all(|pair| pair[0] < pair[1]), "{took:?}");
    sim.alive = vec![address(1)];
    sim.until_validated(true);
    sim.run(STABLE_AFTER + Duration::from_secs(2));
    sim.alive.clear();
    sim.until_validated(false);
    sim.alive = vec![address(1)];
    assert!(sim.until_validated(true) < Duration::from_secs(1), "stability resets the failure count");
}

#[test]
fn an_inherited_path_stays_up_unless_probes_fail() {
    let mut sim = Simulation::new(&[1, 2], Some(2));
    sim.alive = vec![address(2)];
    assert_eq!(sim.proven(), Some(address(2)));
    sim.run(Duration::from_secs(5));
    assert_eq!(sim.proven(), Some(address(2)));

    let mut dead = Simulation::new(&[1, 2], Some(2));
    assert!(dead.until_validated(false) < Duration::from_secs(2));
    assert_eq!(Simulation::new(&[1], Some(9)).proven(), None, "an address that is no longer allowed is not inherited");
}

#[test]
fn reconfiguration_keeps_the_current_address_while_it_is_allowed() {
    let mut sim = Simulation::new(&[1], None);
    sim.alive = vec![address(1), address(2)];
    sim.until_validated(true);
    sim.configure(&[2, 1], None);
    assert_eq!(sim.proven(), Some(address(1)));
    sim.configure(&[2], None);
    assert_eq!(sim.proven(), None);
    sim.until_validated(true);
    sim.paths.take_changed();
    sim.paths.configure(BTreeMap::new(), 1400, |_| None, sim.now);
    assert!(sim.paths.take_changed() && sim.paths.standing(PEER).is_none());
    assert_eq!(sim.paths.poll_timeout(), None);
}

#[test]
fn a_reply_counts_once_and_only_for_the_outstanding_probe() {
    let mut sim = Simulation::new(&[1], None);
    sim.paths.handle_timeout(sim.now, || 7, |_| PeerLiveness::default());
    for token in [8, 7, 7, 7, 7] {
        sim.paths.handle_answer(PEER, token, sim.now);
    }
    assert_eq!(sim.proven(), None);
    assert!(sim.now >= sim.began);
}
