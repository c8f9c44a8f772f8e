//! Wall clock jumps do not affect links, leases or paths, and a suspended daemon recovers within a second.
//!
//! libfaketime changes only the wall clock. The timestamps in the daemon's log show that it takes effect.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::model::{Connections, Leases, Paths, PeerState, Peers};
use meshwork_lab::{Builder, Host, Lab, Ping, Pod, Progress, Running, eventually, figure, took_within};
use meshwork_sys::process::Signal;

const DEADLINE: Duration = Duration::from_secs(20);
/// Long enough for peers to drop their links.
const SLEEP: Duration = Duration::from_secs(20);
const TARGET: Duration = Duration::from_secs(1);

#[test]
fn a_wall_clock_that_jumps_by_a_year_changes_no_link_lease_or_path() {
    let clock = Clock::new("bljump");
    // With one address per host, only the clock could change a path.
    let ipv4_only = |lab: Builder, host| lab.flags(host, &["--listen", "0.0.0.0:6783"]);
    let lab = clock.of(2, (1..=2).fold(Lab::build("bljump").unwrap().hosts(2), ipv4_only)).up().unwrap();
    let (other, node) = (lab.host(1), lab.host(2));
    let pods = [other.pod("one").unwrap(), node.pod("two").unwrap()];
    let before = [State::of(other), State::of(node)];
    let mut traffic = Traffic::between(&pods, other, 200);

    for days in [400, -400, 0] {
        clock.jump(days);
        shows_in_the_log(node, days);
        before.iter().zip(lab.hosts()).for_each(|(before, host)| before.still_holds(host));
    }
    traffic.assert_replies(200);
    before.iter().zip(lab.hosts()).for_each(|(before, host)| before.still_holds(host));
    let next = node.pod("next").unwrap();
    assert_eq!(pods[0].ping(next.ipv4().unwrap()).unwrap().received, 1, "addresses are given as before");
}

#[test]
fn a_suspended_daemon_recovers_with_the_same_incarnation() {
    let lab = Lab::build("blsleep").unwrap().hosts(2).up().unwrap();
    let (other, node) = (lab.host(1), lab.host(2));
    let pods = [other.pod("one").unwrap(), node.pod("two").unwrap()];
    let (run, held) = (incarnation(node), leases(node));
    let asleep = Instant::now();
    node.pause().unwrap();
    let _traffic = Traffic::between(&pods, other, 2000);
    eventually(SLEEP, "a peer that misses the sleeper", || {
        let peers: Peers = other.get("/v1/peers")?;
        let missed = peers.peers.iter().any(|peer| peer.state != PeerState::Alive);
        Ok(if missed { Progress::Done(()) } else { Progress::Missing(format!("{peers:?}")) })
    })
    .unwrap();
    thread::sleep(SLEEP.saturating_sub(asleep.elapsed()));

    node.resume().unwrap();
    let awake = Instant::now();
    let answers = |from: &Pod, to: &Pod| Ping::to(to.ipv4().unwrap()).run(from.namespace()).unwrap().received == 1;
    eventually(DEADLINE, "pods that reach each other", || {
        let reached = answers(&pods[0], &pods[1]) && answers(&pods[1], &pods[0]);
        Ok(if reached { Progress::Done(()) } else { Progress::Missing("an answer".into()) })
    })
    .unwrap();
    let took = awake.elapsed();
    took_within("pods reach each other after a sleep of 20 s", took, TARGET);
    lab.wait_until_ready(DEADLINE).unwrap();
    assert_eq!((incarnation(node), leases(node)), (run, held), "the same incarnation and leases");
}

/// A fake wall clock, in a file that libfaketime rereads on every call.
struct Clock {
    file: PathBuf,
    library: String,
}

impl Clock {
    fn new(name: &str) -> Self {
        let file = std::env::temp_dir().join(format!("meshlab-{name}.clock"));
        let shown = Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output();
        let library = String::from_utf8(shown.expect("`make setup` installs faketime").stdout).unwrap();
        assert!(library.contains("libfaketime"), "faketime has failed");
        let clock = Self { file, library: library.trim().to_owned() };
        clock.jump(0);
        clock
    }

    fn of(&self, host: u16, builder: Builder) -> Builder {
        builder
            .environment(host, "LD_PRELOAD", &self.library)
            .environment(host, "FAKETIME_TIMESTAMP_FILE", self.file.to_str().unwrap())
            .environment(host, "FAKETIME_NO_CACHE", "1")
            .environment(host, "FAKETIME_DONT_FAKE_MONOTONIC", "1")
    }

    /// Sets the offset from the real clock.
    fn jump(&self, days: i32) {
        let whole = self.file.with_extension("new");
        fs::write(&whole, format!("{days:+}d\n")).unwrap();
        fs::rename(whole, &self.file).unwrap();
    }
}

impl Drop for Clock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.file);
    }
}

/// Makes the daemon log a line, and checks its year.
fn shows_in_the_log(host: &Host, days: i32) {
    let date = Command::new("date").args(["-u", "-d", &format!("{days:+} days"), "+%Y-"]).output().unwrap();
    let year = String::from_utf8(date.stdout).unwrap().trim().to_owned();
    let reported = |log: &Path| fs::read_to_string(log).unwrap().lines().count();
    let before = reported(&host.log());
    host.signal(Signal::Hangup).unwrap();
    eventually(DEADLINE, "a line with the date of the jump", || {
        let log = fs::read_to_string(host.log()).unwrap();
        let new: Vec<&str> = log.lines().skip(before).collect();
        let dated = new.iter().any(|line| line.starts_with(&year) && line.contains("secret"));
        Ok(if dated { Progress::Done(()) } else { Progress::Missing(format!("{year} in {new:?}")) })
    })
    .unwrap();
}

/// Links, leases and paths of a daemon at one moment.
struct State {
    /// The daemon was queried between these two instants.
    taken: [Instant; 2],
    links: Connections,
    leases: Leases,
    paths: Paths,
}

impl State {
    fn of(host: &Host) -> Self {
        let before = Instant::now();
        let (links, paths) = (host.get("/v1/connections").unwrap(), host.get("/v1/paths").unwrap());
        Self { taken: [before, Instant::now()], links, leases: leases(host), paths }
    }

    /// Asserts that nothing changed, except that the links aged by the elapsed time.
    fn still_holds(&self, host: &Host) {
        let now = Self::of(host);
        let [min, max] = [now.taken[0] - self.taken[1], now.taken[1] - self.taken[0]].map(|time| time.as_secs_f64());
        assert_eq!(now.leases, self.leases);
        assert_eq!(now.links.connections.len(), self.links.connections.len(), "{:?}", now.links);
        for (link, before) in now.links.connections.iter().zip(&self.links.connections) {
            assert_eq!((link.peer, link.state, link.direction), (before.peer, before.state, before.direction));
            let aged = link.age_s - before.age_s;
            assert!(min - 1.0 < aged && aged < max + 1.0, "{aged} s older after {min} to {max} s: {link:?}");
        }
        let ends = |paths: &Paths| -> Vec<_> {
            paths.paths.iter().map(|path| (path.peer, path.up, path.kind, path.endpoint)).collect()
        };
        assert_eq!(ends(&now.paths), ends(&self.paths));
    }
}

/// Echo requests from the first pod to the second.
struct Traffic(Running);

impl Traffic {
    fn between(pods: &[Pod; 2], host: &Host, count: u32) -> Self {
        let ping = Ping::to(pods[1].ipv4().unwrap()).count(count).every(Duration::from_millis(10));
        Self(pods[0].namespace().spawn(ping.line(), &host.directory().join("traffic.log")).unwrap())
    }

    /// Ignores ping's own statistics, which count the extra requests that it sends while it waits for the last reply.
    fn assert_replies(&mut self, count: u32) {
        self.0.wait_for_end(DEADLINE).unwrap();
        let printed = self.0.printed();
        assert!((1..=count).all(|number| printed.contains(&format!("icmp_seq={number} ttl="))), "{printed}");
        figure(format_args!("0 of {count} echo requests lost over 3 clock jumps"));
    }
}

fn leases(host: &Host) -> Leases {
    host.get("/v1/pods").unwrap()
}

fn incarnation(host: &Host) -> u64 {
    let peers: Peers = host.get("/v1/peers").unwrap();
    peers.peers.iter().find(|peer| peer.is_self).unwrap().incarnation
}
