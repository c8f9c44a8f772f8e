//! Adding, staging and removing policies, and the persistence of their rules.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::policy::PolicyList;
use meshwork_lab::faults::seed;
use meshwork_lab::random::Random;
use meshwork_lab::{Host, Lab, Progress, eventually, figure, took, took_within};

use super::manifests::{DB_FROM_WEB, DENY_ALL, Manifests};
use super::{CONNECT_TIMEOUT, DEADLINE, PORT, connect, enforces, listen, reaches, wait_for_connections};
use crate::support::wait_until;

/// The target for restoring enforcement after a flush.
const REPAIR_TARGET: Duration = Duration::from_secs(1);

/// How often the controller is killed while it changes rules.
const KILLS: u64 = 12;

#[test]
fn policies_are_enforced_explained_and_staged_on_plain_hosts() {
    let lab = Lab::build("policy").unwrap().hosts(2).up().unwrap();
    let [here, there] = [1, 2].map(|number| lab.host(number));
    let manifests = Manifests::new(&here.directory());
    let _controllers = [here, there].map(|host| host.start_policy_controller(&manifests.flags()).unwrap());
    [here, there].into_iter().for_each(|host| enforces(host, &[]));
    let (db, web, other) = (here.pod("db").unwrap(), there.pod("web").unwrap(), there.pod("other").unwrap());
    let listener = listen(db.namespace());
    // A policy that h1 applied before it learned the addresses of h2's pods would block web too, and reset its connection.
    for pod in ["lab/web", "lab/other"] {
        wait_until("h2's pods in the controller of h1", || {
            here.meshctl(&["policy", "explain", pod, "lab/db", "5432"]).is_ok()
        });
    }
    let [mut kept, mut cut] = [&web, &other].map(|pod| {
        let [ipv4, _] = wait_for_connections(pod.namespace(), &db);
        established(&listener, ipv4)
    });

    let drops =
        here.namespace().spawn(here.meshctl_line(&["policy", "drops"]), &here.directory().join("drops")).unwrap();
    // Drops from before the subscription are not replayed, so each poll causes another.
    let wait_for_drop = |text: &str| {
        wait_until(text, || {
            connect(other.namespace(), db.ipv4().unwrap());
            drops.printed().contains(text)
        });
    };
    let changed = Instant::now();
    manifests.put("db", DB_FROM_WEB);
    enforces(here, &["lab/db"]);
    took("a policy in a file is in force", changed.elapsed());
    wait_for_connections(web.namespace(), &db);
    assert!(!reaches(other.namespace(), &db), "only web reaches db");
    assert!(reaches(here.namespace(), &db), "nothing keeps a pod from its own host");
    assert_reset(&mut cut);
    assert!(exchange(&mut kept, DEADLINE), "a connection that is still allowed continues");
    explained(here);
    wait_for_drop("lab/other -> lab/db 5432/tcp");

    manifests
        .put("db", &DB_FROM_WEB.replace("namespace: lab}", "namespace: lab, annotations: {meshwork/staged: 'true'}}"));
    eventually(DEADLINE, "the policy to be staged", || {
        let list = list(here);
        Ok(if list.enforced && list.policies.iter().any(|policy| policy.staged) {
            Progress::Done(())
        } else {
            Progress::Missing("staged".to_owned())
        })
    })
    .unwrap();
    // A staged policy drops nothing.
    wait_for_connections(other.namespace(), &db);
    let would = list(here).policies[0].dropped;
    assert!(would >= 2, "it counts what it would drop: {would}");
    wait_for_drop("would drop ingress lab/other -> lab/db");

    manifests.remove("db");
    enforces(here, &[]);
    wait_for_connections(other.namespace(), &db);
}

#[test]
fn rules_outlive_their_controller_the_daemon_and_a_flush() {
    let lab = Lab::build("policylife").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let manifests = Manifests::new(&host.directory());
    manifests.put("db", DB_FROM_WEB);
    let controller = host.start_policy_controller(&manifests.flags()).unwrap();
    enforces(host, &["lab/db"]);
    let (db, web, other) = (host.pod("db").unwrap(), host.pod("web").unwrap(), host.pod("other").unwrap());
    let _listener = listen(db.namespace());
    let holds = |when: &str| {
        assert!(reaches(web.namespace(), &db) && !reaches(other.namespace(), &db), "only web reaches db {when}");
    };
    holds("at first");

    let receiver = db.namespace().run(|| UdpSocket::bind(("0.0.0.0", PORT))).unwrap().unwrap();
    let sender = other.namespace().run(|| UdpSocket::bind(("0.0.0.0", 0))).unwrap().unwrap();
    sender.connect((db.ipv4().unwrap(), PORT)).unwrap();
    let open = open_after_a_flush(host, &sender, &receiver);
    took_within("packets of a forbidden flow got through after `nft flush ruleset`", open, REPAIR_TARGET);
    super::flush::wait_for_rules(host, &["chain deny_ingress"]);
    wait_for_connections(web.namespace(), &db);
    holds("after a flush");

    drop(controller);
    holds("without a controller");
    let refused = host.pod("late").unwrap_err().to_string();
    assert!(refused.contains("network policy rules were not installed"), "{refused}");
    host.restart().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    holds("after a restart of the daemon");

    let _controller = host.start_policy_controller(&manifests.flags()).unwrap();
    enforces(host, &["lab/db"]);
    let late = host.pod("late").unwrap();
    assert!(!reaches(late.namespace(), &db));
    holds("with the next controller");
    manifests.remove("db");
    enforces(host, &[]);
    assert!(reaches(late.namespace(), &db), "gone with its policy");
}

#[test]
fn a_controller_that_is_killed_leaves_the_rules_before_or_after_its_change() {
    let lab = Lab::build("policykill").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let manifests = Manifests::new(&host.directory());
    let mut controller = host.start_policy_controller(&manifests.flags()).unwrap();
    enforces(host, &[]);
    let _pods = ["db", "web"].map(|name| host.pod(name).unwrap());
    let states = [("lab/db", DB_FROM_WEB), ("lab/nothing", DENY_ALL)].map(|(name, policy)| {
        manifests.put("one", policy);
        enforces(host, &[name]);
        host.namespace().policy_rules().unwrap()
    });
    assert_ne!(states[0], states[1]);
    let mut late = 0;
    let mut random = Random::new(seed().unwrap());
    for round in 0..KILLS {
        manifests.put("one", if round % 2 == 0 { DB_FROM_WEB } else { DENY_ALL });
        // The controller polls every 250 ms and reads files that are unchanged since the previous poll.
        thread::sleep(Duration::from_millis(250 + random.below(350)));
        // SIGKILL, so it cannot clean up.
        drop(controller);
        let left = host.namespace().policy_rules().unwrap();
        let which = states.iter().position(|state| *state == left);
        assert!(which.is_some(), "rules that are neither those before nor those after:\n{left:?}");
        late += u64::from(which == Some(usize::from(round % 2 != 0)));
        controller = host.start_policy_controller(&manifests.flags()).unwrap();
        enforces(host, &[if round % 2 == 0 { "lab/db" } else { "lab/nothing" }]);
    }
    figure(format_args!(
        "killed {KILLS} times around a change: {late} times the new rules were installed, otherwise the old ones"
    ));
}

fn list(host: &Host) -> PolicyList {
    host.get("/v1/policy").unwrap()
}

/// Accepts the client's connection and returns both ends.
fn established(listener: &TcpListener, client: TcpStream) -> [TcpStream; 2] {
    let own = client.local_addr().unwrap();
    loop {
        let (server, from) = listener.accept().unwrap();
        if from.port() == own.port() && from.ip().to_canonical() == own.ip() {
            let mut ends = [client, server];
            assert!(exchange(&mut ends, DEADLINE));
            return ends;
        }
    }
}

/// Whether data passes in both directions.
fn exchange(ends: &mut [TcpStream; 2], timeout: Duration) -> bool {
    ends.iter().for_each(|end| end.set_read_timeout(Some(timeout)).unwrap());
    let mut word = [0; 4];
    let [client, server] = ends;
    let there = client.write_all(b"ping").is_ok() && server.read_exact(&mut word).is_ok();
    there && server.write_all(b"pong").is_ok() && client.read_exact(&mut word).is_ok()
}

/// Asserts that no data passes, and that the server gets a reset when it sends.
fn assert_reset(ends: &mut [TcpStream; 2]) {
    // The controller resets connections after it reports the policy as enforced.
    wait_until("the end of the forbidden connection", || !exchange(ends, CONNECT_TIMEOUT));
    let [_, server] = ends;
    let reset = eventually(DEADLINE, "a reset at the server", || {
        let sent = server.write_all(b"pong").err().or_else(|| server.take_error().unwrap());
        Ok(sent.map_or_else(|| Progress::Missing("an error".to_owned()), |error| Progress::Done(error.kind())))
    });
    assert!(matches!(reset.unwrap(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe));
}

fn explained(host: &Host) {
    let denied =
        host.namespace().output(host.meshctl_line(&["policy", "explain", "lab/other", "lab/db", "5432"])).unwrap();
    let text = String::from_utf8(denied.stdout).unwrap();
    assert!(!denied.status.success() && text.starts_with("deny\n") && text.contains("isolated by lab/db"), "{text}");
    assert!(text.contains("ingress of lab/db: drop"), "the kernel's rules say the same: {text}");
    let allowed = host.meshctl(&["policy", "explain", "lab/web", "lab/db", "5432/tcp"]).unwrap();
    assert!(allowed.starts_with("allow\n") && allowed.contains("ingress of lab/db: pass"), "{allowed}");
    let listed = host.meshctl(&["policy"]).unwrap();
    assert!(listed.lines().any(|line| line.starts_with("lab/db")), "{listed}");
}

/// The time from a flush to the last forbidden packet that passed.
fn open_after_a_flush(host: &Host, sender: &UdpSocket, receiver: &UdpSocket) -> Duration {
    let mut word = [0; 8];
    receiver.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    let flowing = AtomicBool::new(true);
    thread::scope(|scope| {
        scope.spawn(|| {
            while flowing.load(Ordering::Relaxed) {
                sender.send(b"forbidden").unwrap();
                thread::sleep(Duration::from_micros(200));
            }
        });
        assert!(receiver.recv(&mut word).is_err(), "nothing comes before");
        let flushed = Instant::now();
        host.exec(["nft", "flush", "ruleset"]).unwrap();
        let mut last = flushed;
        let mut count = 0;
        while receiver.recv(&mut word).is_ok() {
            last = Instant::now();
            count += 1;
            assert!(last - flushed < DEADLINE, "closed again at some time");
        }
        flowing.store(false, Ordering::Relaxed);
        figure(format_args!("{count} packets came through after the flush"));
        last - flushed
    })
}
