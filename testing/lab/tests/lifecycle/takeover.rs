//! A successor takes over from the running daemon under traffic, or fails without disturbing it.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ipnet::{Ipv4Net, Ipv6Net};
use meshwork_api::client::{Client, ClientError};
use meshwork_api::event::{Event, EventKind, Events};
use meshwork_api::model::{Leases, PathKind, Paths, Status};
use meshwork_lab::sequenced::{Flow, flow_while};
use meshwork_lab::{Host, Lab, Ping, Pod, Progress, Takeover, eventually, figure, switching, took_within};
use meshwork_sys::handover;

use crate::support::wait_until;
use meshwork_wire::frame;

const DEADLINE: Duration = Duration::from_secs(20);
/// Datagrams per second.
const RATE: u64 = 12_000;
const TAKEOVERS: u32 = 4;
const ECHOES: u32 = 150;
/// The extra share of reordered datagrams allowed for a busy machine. A faulty takeover would reorder hundreds.
const MAX_REORDERED: f64 = 0.001;
/// The target for the longest interruption.
const STALL: Duration = Duration::from_secs(1);

#[test]
fn nothing_is_lost_when_daemons_take_over_from_each_other_under_traffic() {
    let lab = Lab::build("takeover").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let [one, other] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    for host in lab.hosts() {
        // On a busy machine the default queue overflows with or without a takeover.
        host.exec(["ip", "link", "set", "meshwork0", "txqueuelen", "20000"]).unwrap();
    }
    // A baseline without takeovers.
    let nothing = || {
        thread::sleep(Duration::from_secs(3));
        Ok(())
    };
    let (baseline, ..) = flow_while((&one, &other), RATE, nothing).unwrap();
    let before = Before::of(host);

    let (there, back) = (flows(&lab, (&one, &other)), flows(&lab, (&other, &one)));
    let drops = [1, 2].map(|number| lab.host(number).get::<Status>("/v1/status").unwrap().drops);
    for (name, (datagrams, bytes, echoes)) in [("out of", there), ("into", back)] {
        figure(format!(
            "{TAKEOVERS} takeovers, {} datagrams {name} the host: {} lost, {} doubled, {} overtaken ({} without); longest pause {:.1?} ({:.1?} without), of TCP {:.1?}",
            datagrams.sent,
            datagrams.lost,
            datagrams.doubled,
            datagrams.overtaken,
            baseline.overtaken,
            datagrams.pause,
            baseline.pause,
            bytes.pause
        ));
        assert_eq!(
            (datagrams.lost, datagrams.doubled, bytes.lost),
            (0, 0, 0),
            "{name}: {datagrams:?} {bytes:?} {drops:?}"
        );
        assert_eq!(echoes, ECHOES, "every echo is answered: {drops:?}");
        let share = |flow: &Flow| flow.overtaken as f64 / flow.sent as f64;
        assert!(
            share(&datagrams) <= share(&baseline) + MAX_REORDERED,
            "{name}: {datagrams:?}, and without {baseline:?}"
        );
    }
    before.assert_carried_over(host);
    assert!(host.pod("next").unwrap().addresses().iter().all(|address| !one.addresses().contains(address)));
}

/// Measures UDP, TCP and pings across several takeovers.
fn flows(lab: &Lab, (from, to): (&Pod, &Pod)) -> (Flow, Flow, u32) {
    thread::scope(|scope| {
        let ping = scope.spawn(|| Ping::to(to.ipv4().unwrap()).count(ECHOES).run(from.namespace()).unwrap());
        let (datagrams, bytes, ()) = flow_while((from, to), RATE, || {
            for _ in 0..TAKEOVERS {
                lab.host(1).take_over()?;
                lab.wait_until_ready(DEADLINE)?;
            }
            Ok(())
        })
        .unwrap();
        (datagrams, bytes, ping.join().unwrap().received)
    })
}

/// State that must carry over to successors.
struct Before {
    status: Status,
    leases: Leases,
    events: Vec<Event>,
    carried: u64,
}

impl Before {
    fn of(host: &Host) -> Self {
        Self {
            status: host.get("/v1/status").unwrap(),
            leases: host.get("/v1/pods").unwrap(),
            events: host.get::<Events>("/v1/events").unwrap().events,
            carried: carried(host),
        }
    }

    fn assert_carried_over(&self, host: &Host) {
        let after = Self::of(host);
        assert_eq!((after.status.peer.id, &after.status.overlay), (self.status.peer.id, &self.status.overlay));
        assert_eq!(after.leases.leases, self.leases.leases);
        assert!(after.carried > self.carried && self.carried > 0, "byte counters carry over");
        for (reason, count) in &self.status.drops {
            assert!(after.status.drops[reason] >= *count, "the counter {reason} carries over");
        }
        assert_eq!(after.events[..self.events.len()], self.events, "no event is forgotten");
        assert!(after.events.iter().zip(0..).all(|(event, number)| event.sequence == number), "nor a number left out");
        let freed = |event: &Event| matches!(event.happening, EventKind::LeaseReleased(_));
        assert!(!after.events.iter().any(freed), "no lease was given back");
    }
}

fn carried(host: &Host) -> u64 {
    host.get::<Paths>("/v1/paths").unwrap().paths.iter().map(|path| path.sent_bytes + path.received_bytes).sum()
}

#[test]
fn vxlan_traffic_is_unaffected_by_takeovers() {
    let clear = &["--encryption", "off"];
    let lab = Lab::build("takeoverclear").unwrap().hosts(2).flags(1, clear).flags(2, clear).up().unwrap();
    let [one, other] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    let wait_for_vxlan = || switching::wait_for(lab.host(1), lab.host(2), &other, PathKind::Vxlan);
    wait_for_vxlan().unwrap();
    let (flow, ..) = flow_while((&one, &other), RATE, || {
        for _ in 0..TAKEOVERS {
            lab.host(1).take_over()?;
            wait_for_vxlan()?;
        }
        Ok(())
    })
    .unwrap();
    figure(format!("{TAKEOVERS} takeovers, {} datagrams over VXLAN: {} lost", flow.sent, flow.lost));
    assert_eq!((flow.lost, flow.doubled), (0, 0), "{flow:?}");
}

#[test]
fn cni_add_during_a_takeover_succeeds_or_is_retryable() {
    let lab = Lab::build("takeovercni").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let (mut pods, mut refused) = (Vec::new(), 0);
    let attached = AtomicUsize::new(0);
    // Takeovers without a pause could interrupt every call.
    let take_over = |_| {
        let before = attached.load(Ordering::Relaxed);
        host.take_over().unwrap();
        wait_until("an attached pod", || attached.load(Ordering::Relaxed) > before);
    };
    thread::scope(|scope| {
        let taking_over = scope.spawn(|| (0..TAKEOVERS).for_each(take_over));
        while !taking_over.is_finished() {
            match host.pod(&format!("p{}", pods.len() + refused)) {
                Ok(pod) => {
                    pods.push(pod);
                    attached.store(pods.len(), Ordering::Relaxed);
                }
                Err(error) => {
                    assert!(error.to_string().contains("meshd is not re"), "{error}");
                    refused += 1;
                }
            }
        }
    });
    lab.wait_until_ready(DEADLINE).unwrap();
    figure(format!("{TAKEOVERS} takeovers during CNI calls: {} attached, {refused} asked to retry", pods.len()));
    let leases = host.get::<Leases>("/v1/pods").unwrap().leases;
    let mut addresses: Vec<_> = pods.iter().flat_map(Pod::addresses).collect();
    addresses.sort();
    addresses.dedup();
    assert!(!pods.is_empty() && leases.len() == pods.len() && addresses.len() == 2 * pods.len(), "{leases:?}");
    wait_for_traffic(&[&pods[0], &pods[pods.len() - 1]]);
}

#[test]
fn a_successor_that_cannot_run_leaves_the_running_daemon_alone() {
    let lab = Lab::build("takeoverno").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let [one, other] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    let daemon = host.daemon_id();
    let elsewhere = host.directory().join("elsewhere");
    std::fs::create_dir(&elsewhere).unwrap();
    let taken = "127.0.0.1:6782";
    let (flow, ..) = flow_while((&one, &other), 2_000, || {
        for (flag, value, code, says) in [
            ("--mtu", "5", 2, "--mtu"),
            ("--state-dir", elsewhere.to_str().unwrap(), 2, "--state-dir differs"),
            ("--listen", "127.0.0.1:7000", 2, "--listen differs"),
            ("--ipam-range", "10.64.0.0/12", 2, "--ipam-range differs"),
            // Fails only after the running daemon has released its listeners.
            ("--metrics-listen", "192.0.2.77:80", 1, "--metrics-listen"),
        ] {
            let output = host.namespace().output(host.successor_line(flag, value))?;
            let message = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(code), "{flag}: {message}");
            assert!(message.contains(says), "{flag}: {message}");
        }
        refuse_another_format(host);
        refuse_a_second(host);
        Ok(())
    })
    .unwrap();
    assert_eq!((flow.lost, flow.doubled), (0, 0), "{flow:?}");
    assert_eq!(host.daemon_id(), daemon);
    // The daemon grants leases and serves its metrics port again.
    host.pod("next").unwrap();
    assert!(host.exec(["curl", "-s", &format!("http://{taken}/readyz")]).unwrap().contains("ready"));
}

/// A second concurrent successor is refused.
fn refuse_a_second(host: &Host) {
    let _first = connect_as_successor(host);
    let second = Client::new(host.socket()).upgrade("/v1/takeover", "meshwork-takeover");
    assert!(matches!(second, Err(ClientError::Api { status: 409, .. })));
}

/// Retries until the daemon has noticed that the previous successor is gone.
fn connect_as_successor(host: &Host) -> UnixStream {
    eventually(DEADLINE, "a takeover channel", || {
        let channel = Client::new(host.socket()).upgrade("/v1/takeover", "meshwork-takeover");
        Ok(channel.map_or_else(|error| Progress::Missing(error.to_string()), Progress::Done))
    })
    .unwrap()
}

/// A successor with another takeover format is refused.
fn refuse_another_format(host: &Host) {
    let channel = connect_as_successor(host);
    // A frame with format 99 and an arbitrary body.
    handover::send(&channel, &[1, 99, 7, 7, 7], &[], Instant::now() + DEADLINE).unwrap();
    let answer = handover::receive(&channel, 4096, Instant::now() + DEADLINE).unwrap().unwrap().content;
    assert!(String::from_utf8_lossy(&answer).contains("takes over in format 99"), "{answer:?}");
}

#[test]
fn a_successor_that_stalls_delays_packets_for_a_second_and_costs_none() {
    let lab = Lab::build("takeoverstall").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let [one, other] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    let (daemon, usual) = (host.daemon_id(), queue_length(host));
    let (flow, ..) = flow_while((&one, &other), 300, || {
        let channel = prepare_to_take_over(host);
        handover::send(&channel, &frame::encode(&READY), &[], Instant::now() + DEADLINE).unwrap();
        thread::sleep(STALL * 3);
        Ok(())
    })
    .unwrap();
    figure(format!("a successor that stalls: longest pause {:.1?}", flow.pause));
    assert_eq!((flow.lost, flow.doubled), (0, 0), "{flow:?}");
    assert!(flow.pause > STALL / 2, "it was about to take over: {flow:?}");
    assert!(flow.pause < STALL * 2, "{flow:?}");
    assert_eq!(host.daemon_id(), daemon);
    host.pod("next").unwrap();
    assert_eq!(queue_length(host), usual);
    let (flow, ..) = flow_while((&one, &other), 300, || host.take_over()).unwrap();
    assert_eq!((flow.lost, flow.doubled), (0, 0), "with the usual queue: {flow:?}");
    assert_eq!(queue_length(host), usual, "to change it under traffic costs packets");
}

fn queue_length(host: &Host) -> String {
    let shown = host.exec(["ip", "link", "show", "meshwork0"]).unwrap();
    shown.split_whitespace().skip_while(|word| *word != "qlen").nth(1).unwrap().to_owned()
}

/// The version of the takeover protocol.
const FORMAT: u16 = 2;
/// The message with which a successor ends its preparation.
const READY: u8 = 0;

/// Acts as a successor up to the point where the daemon waits for `READY`.
fn prepare_to_take_over(host: &Host) -> UnixStream {
    let channel = connect_as_successor(host);
    let file = |path: &Path| std::fs::metadata(path).map(|found| (found.dev(), found.ino())).unwrap();
    let network = file(&Path::new("/proc").join(host.daemon_id().unwrap().to_string()).join("ns/net"));
    let listen: Option<SocketAddr> = None;
    let ranges: (Ipv4Net, Ipv6Net) = ("10.32.0.0/12".parse().unwrap(), "fd4d:6573:6877::/48".parse().unwrap());
    let line = host.daemon_line();
    let state = line.iter().position(|word| word == "--state-dir").map(|flag| file(Path::new(&line[flag + 1])));
    let terms = (state, Some(network), listen, ranges);
    let until = Instant::now() + DEADLINE;
    handover::send(&channel, &frame::encode(&(FORMAT, terms)), &[], until).unwrap();
    let answer = handover::receive(&channel, 4096, until).unwrap().unwrap();
    assert_eq!(answer.descriptors.len(), 2, "{}", String::from_utf8_lossy(&answer.content));
    channel
}

#[test]
fn a_takeover_reports_a_missing_daemon() {
    let lab = Lab::build("takeovernone").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    host.kill().unwrap();
    let output = host.namespace().output(host.successor_line("--log", "info")).unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("nothing to take over: start meshd without --takeover"), "{message}");
    assert!(matches!(host.api().get::<Status>("/v1/status"), Err(ClientError::Unreachable { .. })));
}

#[test]
fn the_mesh_recovers_when_either_process_is_killed_during_a_takeover() {
    let lab = Lab::build("takeoverkill").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let pods = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    let (mut new, mut old, mut none) = (0, 0, 0);
    // A takeover takes a few hundred milliseconds in a debug build.
    for step in 0..12_u64 {
        let kill_successor = step % 2 == 0;
        let takeover = host.try_take_over(|former, successor| {
            thread::sleep(Duration::from_millis(step / 2 * 60));
            // It may have exited already.
            let _ = if kill_successor { successor.kill() } else { former.kill() };
        });
        let survivor = match takeover.unwrap() {
            Takeover { former: None, .. } => &mut old,
            Takeover { successor: None, .. } => &mut new,
            Takeover { .. } => &mut none,
        };
        // If the old daemon was killed before the request, the successor exits too.
        if host.daemon_id().is_some() && lab.wait_until_ready(DEADLINE).is_ok() {
            *survivor += 1;
        } else {
            none += 1;
            host.start().unwrap();
            lab.wait_until_ready(DEADLINE).unwrap();
        }
        wait_for_traffic(&[&pods[0], &pods[1]]);
    }
    figure(format!(
        "12 takeovers with one side killed: {old} times the old daemon went on, {new} times the new one, {none} times neither"
    ));
    // A successor that is killed at once has changed nothing.
    assert!(old > 0);
}

fn wait_for_traffic(&[one, other]: &[&Pod; 2]) {
    eventually(DEADLINE, "pods reach each other", || {
        let answers = [(one, other), (other, one)].map(|(from, to)| from.ping(to.ipv4()?).map(|echo| echo.received));
        Ok(match answers {
            [Ok(1), Ok(1)] => Progress::Done(()),
            silent => Progress::Missing(format!("{silent:?}")),
        })
    })
    .unwrap();
}

/// The baseline for takeovers.
#[test]
fn encrypted_flows_resume_after_a_daemon_is_killed() {
    let lab = Lab::build("takeoverkilled").unwrap().hosts(2).up().unwrap();
    let [one, other] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    for (name, pods) in [("out of", (&one, &other)), ("into", (&other, &one))] {
        let interrupted = interrupted_by_kill(&lab, pods);
        took_within(&format!("kill -9 and start: datagrams {name} the host interrupted"), interrupted, STALL);
    }
}

/// For how long datagrams are lost when the first host's daemon is killed and started again.
fn interrupted_by_kill(lab: &Lab, (from, to): (&Pod, &Pod)) -> Duration {
    let (flow, ..) = flow_while((from, to), 1000, || {
        lab.host(1).kill()?;
        lab.host(1).start()?;
        lab.wait_until_ready(DEADLINE)?;
        wait_for_traffic(&[from, to]);
        Ok(())
    })
    .unwrap();
    Duration::from_millis(flow.lost)
}
