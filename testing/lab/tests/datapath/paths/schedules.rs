//! Random path faults under traffic: no stream fails while a path remains. Each run has a new seed. `MESHWORK_SEED`
//! replays one, and `MESHWORK_SCHEDULES=2000` runs all 200 schedules.

use std::collections::BTreeSet;
use std::env;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use meshwork_api::model::{PathKind, Paths};
use meshwork_lab::random::Random;
use meshwork_lab::{Lab, Link, Nat, Ping, Pod, Progress, Stream, eventually, figure};

use super::{DEADLINE, add_fabric_rules, known_path, remove_fabric_rules};

const HOSTS: u16 = 4;
/// Hosts 1 and 2 are public, 3 and 4 behind NAT.
const NATS: [(u16, Nat); 2] = [(3, Nat::PortRestricted), (4, Nat::Symmetric)];
const STREAMS: [(u16, u16); 4] = [(1, 2), (3, 4), (4, 1), (2, 3)];
/// Divides `MESHWORK_SCHEDULES`, which is 2,000 in a full run.
const SCHEDULE_DIVISOR: u64 = 10;
/// How long the faults of a schedule last.
const HOLD: Duration = Duration::from_secs(3);
/// TCP doubles its retransmission timeout, so a few lost retransmissions after a failover add up to 25 s.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
const HOST_MARKER: &[u8] = b"said-by-a-host";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Drops everything in one direction, or with `true` in both.
    Cut(u16, u16, bool),
    /// 10% loss in both directions.
    Loss(u16, u16),
    /// An MTU black hole on a host's link.
    BlackHole(u16, u32),
    /// A NAT loses its mappings.
    Rebind(u16),
    /// A daemon is killed and started again.
    Restart(u16),
    /// A successor takes over from a daemon.
    Takeover(u16),
}

fn draw(random: &mut Random) -> Fault {
    let one = 1 + random.below(HOSTS.into()) as u16;
    let other = 1 + (one + random.below(u64::from(HOSTS) - 1) as u16) % HOSTS;
    match random.below(11) {
        0..3 => Fault::Cut(one, other, random.below(2) == 0),
        3..5 => Fault::Loss(one, other),
        5..7 => Fault::BlackHole(one, if random.below(2) == 0 { 1400 } else { 1280 }),
        7..9 => Fault::Rebind(3 + random.below(2) as u16),
        _ if random.below(2) == 0 => Fault::Restart(one),
        _ => Fault::Takeover(one),
    }
}

/// Whether every stream still has a path, over uncut links that have a public end.
fn is_possible(faults: &[Fault]) -> bool {
    let cut = |one, other| {
        let concerns = |fault: &Fault| matches!(fault, Fault::Cut(from, to, _) if [(one, other), (other, one)].contains(&(*from, *to)));
        faults.iter().any(concerns)
    };
    let linked = |one: u16, other: u16| (one < 3 || other < 3) && !cut(one, other);
    STREAMS.iter().all(|&(from, to)| {
        let mut reached = BTreeSet::from([from]);
        for _ in 0..HOSTS {
            let next = (1..=HOSTS).filter(|next| reached.iter().any(|near| linked(*near, *next)));
            reached = next.chain(reached.iter().copied()).collect();
        }
        reached.contains(&to)
    })
}

fn schedule(random: &mut Random) -> Vec<Fault> {
    loop {
        let faults: Vec<Fault> = (0..=random.below(3)).map(|_| draw(random)).collect();
        let restarts = faults.iter().filter(|fault| matches!(fault, Fault::Restart(_) | Fault::Takeover(_))).count();
        if is_possible(&faults) && restarts < 2 {
            return faults;
        }
    }
}

fn inject(lab: &Lab, schedule: &[Fault]) {
    let mut rules = Vec::new();
    for fault in schedule {
        match *fault {
            Fault::Cut(from, to, both) => {
                rules.push(format!("iifname \"h{from}\" oifname \"h{to}\" drop"));
                rules.extend(both.then(|| format!("iifname \"h{to}\" oifname \"h{from}\" drop")));
            }
            Fault::Loss(one, other) => rules
                .extend([(one, other), (other, one)].map(|(from, to)| {
                    format!("iifname \"h{from}\" oifname \"h{to}\" numgen random mod 100 < 10 drop")
                })),
            Fault::BlackHole(host, bytes) => lab.link(host, &Link::default().black_hole(bytes)).unwrap(),
            Fault::Rebind(host) => flush_nat(lab, host),
            Fault::Takeover(host) => lab.host(host).take_over().unwrap(),
            Fault::Restart(host) => {
                lab.host(host).kill().unwrap();
                lab.host(host).start().unwrap();
            }
        }
    }
    add_fabric_rules(lab, &rules);
}

/// Flushes the NAT's mappings by taking its link down.
fn flush_nat(lab: &Lab, host: u16) {
    let nat = lab.host(host).nat_gateway().unwrap();
    let route = nat.exec(["ip", "-4", "route", "show", "default"]).unwrap();
    nat.exec(["ip", "link", "set", "eth0", "down"]).unwrap();
    nat.exec(["ip", "link", "set", "eth0", "up"]).unwrap();
    let words = ["ip", "route", "replace"].into_iter().chain(route.split_whitespace());
    nat.exec(words).unwrap();
}

fn seed() -> u64 {
    let fresh = || SystemTime::UNIX_EPOCH.elapsed().unwrap().subsec_nanos().into();
    env::var("MESHWORK_SEED").map_or_else(|_| fresh(), |text| text.parse().unwrap())
}

fn schedules() -> u64 {
    env::var("MESHWORK_SCHEDULES").map_or(200, |text| text.parse::<u64>().unwrap()).div_ceil(SCHEDULE_DIVISOR)
}

#[test]
fn streams_survive_random_faults_and_stay_encrypted() {
    let (seed, count) = (seed(), schedules());
    println!("MESHWORK_SEED={seed}");
    let mut random = Random::new(seed);
    let lab =
        NATS.into_iter().fold(Lab::build("chance").unwrap().hosts(HOSTS), |lab, (host, kind)| lab.nat(host, kind));
    let lab = lab.up().unwrap();
    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("pod").unwrap()).collect();
    let pod = |host: u16| &pods[usize::from(host) - 1];
    count_plaintext(&lab);
    let streams = STREAMS.map(|(from, to)| Stream::begin(pod(from), pod(to), pod(to).ipv4().unwrap()).unwrap());
    let mut pauses = Vec::new();
    for number in 0..count {
        let schedule = schedule(&mut random);
        println!("{number}: {schedule:?}");
        inject(&lab, &schedule);
        let started_at = Instant::now();
        thread::sleep(HOLD);
        let blocks = streams.each_ref().map(Stream::blocks);
        eventually(
            PROGRESS_TIMEOUT,
            &format!("all streams in schedule {number}, {schedule:?}, MESHWORK_SEED={seed}"),
            || {
                let mut all = (0..STREAMS.len()).zip(STREAMS);
                let still = all.find(|(place, _)| streams[*place].blocks() <= blocks[*place]);
                Ok(still.map_or(Progress::Done(()), |(_, (from, to))| {
                    let paths =
                        [(from, to), (to, from)].map(|(host, to)| known_path(lab.host(host), &format!("h{to}")));
                    let sockets = [from, to].map(|host| pod(host).namespace().exec(["ss", "-tinom"]).unwrap()).concat();
                    Progress::Missing(format!(
                        "a block from h{from} to h{to} after {:?}: {sockets}{paths:#?}",
                        started_at.elapsed()
                    ))
                }))
            },
        )
        .unwrap();
        pauses.push(streams.iter().map(Stream::longest_gap).max().unwrap());
        remove_fabric_rules(&lab);
        let narrow =
            schedule.iter().filter_map(|fault| if let Fault::BlackHole(host, _) = fault { Some(*host) } else { None });
        narrow.for_each(|host| lab.link(host, &Link::default()).unwrap());
    }
    let blocks: u64 = streams.map(|stream| stream.end().unwrap()).iter().sum();
    assert_no_plaintext(&lab);
    assert_paths_are_logged(&lab);
    pauses.sort_unstable();
    let [middle, longest] = [pauses.len() / 2, pauses.len() - 1].map(|place| pauses[place].as_secs_f64());
    figure(format_args!(
        "{count} schedules, {blocks} blocks of 4 streams and none lost; the longest pause of a schedule {middle:.2} s in the middle, \
         {longest:.2} s at most"
    ));
}

/// Installs counters for unencrypted overlay packets on the fabric.
fn count_plaintext(lab: &Lab) {
    let script = "table inet clear {\n chain forward {\n type filter hook forward priority -10;\n \
                  ip saddr 10.32.0.0/12 counter\n ip6 saddr fd4d:6573:6877::/48 counter\n udp dport 6784 counter\n }\n}\n";
    lab.fabric().namespace().exec(["nft", script]).unwrap();
}

fn plaintext_packets(lab: &Lab) -> u64 {
    let listed = lab.fabric().namespace().exec(["nft", "list", "table", "inet", "clear"]).unwrap();
    let counts =
        listed.split("packets ").skip(1).filter_map(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    counts.sum()
}

fn assert_no_plaintext(lab: &Lab) {
    assert_eq!(plaintext_packets(lab), 0, "a pod's packet crossed the fabric unencrypted");
    // Positive control for the counters.
    let marked = lab.host(1).namespace().run(|| {
        let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
        socket.send_to(HOST_MARKER, (lab.host(2).underlay()[0], 6784))
    });
    marked.unwrap().unwrap();
    assert_eq!(Ping::to(lab.host(2).underlay()[0]).run(lab.host(1).namespace()).unwrap().received, 1);
    assert_eq!(plaintext_packets(lab), 1);
}

/// The last event for each peer names the current path, with a reason.
fn assert_paths_are_logged(lab: &Lab) {
    for host in lab.hosts() {
        eventually(DEADLINE, &format!("every path of {} in its events", host.number()), || {
            let events = host.meshctl(&["events"])?;
            let paths = host.get::<Paths>("/v1/paths")?.paths;
            let unlogged = paths.iter().filter(|path| path.up).find(|path| {
                let description = match path.kind {
                    PathKind::Relay => "relay via ".to_owned(),
                    _ => format!("direct to {}: ", path.endpoint.unwrap()),
                };
                let subject = format!("({})", path.nickname);
                let is_about_it = |line: &&str| {
                    let rest = line.split_once("path_up").map(|(_, rest)| rest.trim_start());
                    rest.and_then(|rest| rest.split_whitespace().next()).is_some_and(|word| word.ends_with(&subject))
                };
                let reported = events.lines().rfind(is_about_it);
                !reported.is_some_and(|line| line.contains(&description))
            });
            Ok(unlogged.map_or(Progress::Done(()), |path| Progress::Missing(format!("{path:?} in\n{events}"))))
        })
        .unwrap();
    }
}
