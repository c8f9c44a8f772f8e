use super::*;

const STEP: Duration = Duration::from_millis(10);
const LOCAL: [&str; 2] = ["10.32.0.0/24", "10.33.0.0/24"];
const REMOTE: [&str; 3] = ["10.40.0.0/24", "10.41.0.0/24", "10.42.0.7/32"];

struct Simulation {
    now: Instant,
    path: Path,
    tokens: u64,
    failures: u64,
    may_leave: bool,
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn link(interface: u32) -> Link {
    let remote = IpAddr::from([192, 0, interface as u8, 2]);
    Link { remote, interface, gateway: remote, inputs: vec![interface], mac: None }
}

fn blocks(remote: &[&str]) -> Vec<(Side, Block)> {
    let all = LOCAL.iter().map(|text| (Side::Local, text)).chain(remote.iter().map(|text| (Side::Remote, text)));
    all.map(|(side, text)| (side, Block::new(net(text), &[]).unwrap())).collect()
}

impl Simulation {
    fn new() -> Self {
        let (now, mut path) = (Instant::now(), Path::default());
        path.configure(now, vec![link(2)], blocks(&REMOTE), &[]);
        Self { now, path, tokens: 0, failures: 0, may_leave: true }
    }

    /// Answers the probes that `passes`. Returns the number of probes.
    fn run_with(&mut self, milliseconds: u64, passes: impl Fn(&Request, &Link) -> bool) -> usize {
        let (end, mut sent) = (self.now + Duration::from_millis(milliseconds), 0);
        while self.now < end {
            self.now += STEP;
            let token = || {
                self.tokens += 1;
                self.tokens
            };
            let tick = self.path.handle_timeout(self.now, token, |_| self.may_leave);
            (self.failures, sent) = (self.failures + tick.failures, sent + tick.requests.len());
            let link = self.path.link().unwrap().clone();
            for request in tick.requests.iter().filter(|request| passes(request, &link)) {
                self.path.handle_reply(self.now, request.token);
            }
        }
        sent
    }

    /// The underlay drops packets from and to `unrouted`.
    fn run(&mut self, milliseconds: u64, unrouted: &[&str]) -> usize {
        let is_routed = |address: &IpAddr| !unrouted.iter().any(|text| net(text).contains(address));
        self.run_with(milliseconds, |request, _| is_routed(&request.source) && is_routed(&request.destination))
    }

    fn down(&self) -> Vec<String> {
        let down = [Side::Local, Side::Remote].into_iter().flat_map(|side| self.path.blocks(side, false));
        down.map(|block| block.prefix.to_string()).collect()
    }
}

#[test]
fn exactly_the_routed_blocks_come_up() {
    let all = [&LOCAL[..], &REMOTE].concat();
    for mask in 0..1 << all.len() {
        let unrouted: Vec<&str> = (0..all.len()).filter(|bit| mask >> bit & 1 == 1).map(|bit| all[bit]).collect();
        let mut simulation = Simulation::new();
        simulation.run(20_000, &unrouted);
        let has_pair = [&LOCAL[..], &REMOTE].iter().all(|side| side.iter().any(|block| !unrouted.contains(block)));
        assert_eq!(simulation.down(), if has_pair { unrouted } else { all.clone() });
        assert_eq!((simulation.path.is_up(), simulation.failures), (has_pair, 0));
    }
}

#[test]
fn a_block_fails_alone_within_the_target_and_returns() {
    for (broken, phase) in LOCAL.iter().chain(&REMOTE).flat_map(|block| (0..8).map(move |phase| (*block, phase))) {
        let mut simulation = Simulation::new();
        simulation.run(5000 + phase * 100, &[]);
        simulation.run(1550, &[broken]);
        assert_eq!(simulation.down(), [broken]);
        simulation.run(30_000, &[broken]);
        assert_eq!((simulation.failures, simulation.path.is_failing()), (1, true));
        simulation.run(7000, &[]);
        assert!(simulation.down().is_empty());
    }
}

#[test]
fn a_block_that_is_routed_only_in_part_stays_down() {
    for (part, failures) in [("10.40.0.0/25", 0), ("10.40.0.128/25", 0), ("10.40.0.64/26", 0), ("10.40.0.48/28", 1)] {
        let mut simulation = Simulation::new();
        simulation.run(60_000, &[part]);
        assert_eq!((simulation.down(), simulation.failures), (vec!["10.40.0.0/24".to_owned()], failures));
    }
}

#[test]
fn a_gained_block_starts_down_and_the_rest_of_a_divided_one_stays_up() {
    let mut simulation = Simulation::new();
    simulation.run(1000, &[]);
    simulation.path.configure(simulation.now, vec![link(2)], blocks(&["10.40.0.0/25", "10.50.0.0/24"]), &[]);
    assert_eq!(simulation.down(), ["10.50.0.0/24"]);
    simulation.path.configure(simulation.now, vec![link(3)], blocks(&REMOTE), &[]);
    assert!(!simulation.path.is_up(), "another next hop is validated first");
}

#[test]
fn a_silent_peer_keeps_its_path_if_there_is_no_better_one() {
    let mut simulation = Simulation::new();
    simulation.run(1000, &[]);
    simulation.may_leave = false;
    simulation.run_with(10_000, |_, _| false);
    assert!(simulation.down().is_empty() && simulation.path.is_silent());
    simulation.may_leave = true;
    simulation.run_with(1300, |_, _| false);
    assert!(!simulation.path.is_up());
}

#[test]
fn the_next_link_is_tried_and_then_kept() {
    let mut simulation = Simulation::new();
    for _ in 0..2 {
        simulation.path.configure(simulation.now, vec![link(2), link(3)], blocks(&REMOTE), &[]);
        simulation.run_with(5000, |_, link| link.interface == 3);
        assert_eq!((simulation.down().len(), simulation.failures), (0, 0));
    }
}

#[test]
fn a_working_path_needs_at_most_one_probe_per_block_and_interval() {
    let mut simulation = Simulation::new();
    simulation.run(5000, &[]);
    let sent = simulation.run(7500, &[]);
    assert!((30..50).contains(&sent), "{sent}");
}

#[test]
fn probes_visit_every_address_of_a_block_except_its_holes() {
    let block =
        Block::new(net("10.32.0.0/29"), &[net("10.32.0.0/32"), net("10.32.0.4/32"), net("10.32.0.7/32")]).unwrap();
    let visited = std::collections::BTreeSet::from_iter((0..9).map(|step| block.address(step)));
    assert_eq!(Vec::from_iter(visited), [1, 2, 3, 5, 6].map(|last| IpAddr::from([10, 32, 0, last])));
}
