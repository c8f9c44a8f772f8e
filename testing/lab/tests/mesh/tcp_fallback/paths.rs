//! Joining without UDP, losing it, losing a relay and returning to UDP.

use std::env;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use meshwork_identity::Invitation;
use meshwork_lab::{Host, Lab, Pod, Stream, took, took_within};

use super::{TIMEOUT, address, fallback, links_over_tcp, peers_over_tcp, wait_on};
use crate::support::{can_ping, wait_until_healthy};

const TARGET: Duration = Duration::from_secs(10);

#[track_caller]
fn wait_for_pings(host: &Host, from: &Pod, to: &[&Pod]) {
    wait_on(host, "replies from all pods", || to.iter().all(|to| can_ping(from, to)));
}

/// h1 listens, h2 does not (and is the release in `MESHWORK_EARLIER`, if that is set), h3 and h4 have no UDP.
#[test]
fn sites_without_udp_join_reach_everyone_and_survive_takeovers() {
    let mut builder = Lab::build("tcpjoin").unwrap().hosts(4).flags(1, &["--tcp-listen", "443"]).begins(3, &[]);
    if let Some(earlier) = env::var_os("MESHWORK_EARLIER") {
        builder = builder.daemon(2, &PathBuf::from(earlier).join("meshd"));
    }
    let lab = builder.flags(4, &["--listen", "0.0.0.0:6783"]).without_daemons().unwrap();
    let [relay, plain, invited, configured] = [1, 2, 3, 4].map(|number| lab.host(number));
    let deny = "iptables -P INPUT DROP; iptables -A INPUT -p udp -j ACCEPT; iptables -A INPUT -i lo -j ACCEPT";
    relay.exec(["sh", "-ec", deny]).unwrap();
    [3, 4].into_iter().for_each(|number| lab.set_udp_blocked(number, true).unwrap());
    [relay, plain].into_iter().for_each(|host| host.start().unwrap());
    wait_until_healthy(plain);
    wait_on(relay, "the listener", || !fallback(relay).listeners.is_empty());

    let invitation = relay.meshctl(&["invite", "--secret-file", relay.secret().to_str().unwrap()]).unwrap();
    let members = Invitation::parse(&invitation).unwrap().members;
    assert!(members.contains(&address(1, 443)), "{members:?}");
    let (peers, started) = (["--peer", &members.join(",")], Instant::now());
    invited.start_with(&peers).unwrap();
    configured.start().unwrap();
    lab.wait_until_ready(TIMEOUT).unwrap();
    took_within("two nodes without UDP joined", started.elapsed(), TARGET);

    let pods = [relay, plain, invited, configured].map(|host| host.pod("pod").unwrap());
    wait_for_pings(invited, &pods[2], &[&pods[0], &pods[1], &pods[3]]);
    wait_for_pings(configured, &pods[3], &[&pods[0], &pods[1]]);
    wait_until_healthy(invited);
    wait_on(invited, "three paths over TCP", || peers_over_tcp(invited).len() == 3);
    wait_on(plain, "paths over UDP only", || peers_over_tcp(plain).is_empty());
    let listens = |host: &Host| !host.exec(["ss", "-Hltn", "sport", "443"]).unwrap().is_empty();
    assert_eq!([relay, plain, invited].map(listens), [true, false, false]);
    for (command, expected) in [
        ("paths", format!("direct {} over tcp", address(1, 443))),
        ("paths", "(h1) over tcp".to_owned()),
        ("connections", format!("tcp://{}", address(1, 443))),
        ("status", "TCPFallback: connected to".to_owned()),
    ] {
        wait_on(invited, &format!("{expected:?} in {command}"), || {
            let text = invited.meshctl(&[command]).unwrap_or_default();
            assert!(!text.contains("[100::"), "{text}");
            text.contains(&expected)
        });
    }
    wait_on(relay, "two connections in the metrics", || {
        let metrics = relay.exec(["curl", "-sS", "http://127.0.0.1:6782/metrics"]).unwrap();
        metrics.contains("meshwork_tcp_fallback_connections{direction=\"inbound\"} 2")
    });

    let stream = Stream::begin(&pods[2], &pods[3], pods[3].ipv4().unwrap()).unwrap();
    for (host, flags) in [(relay, &[][..]), (invited, &peers)] {
        let started = Instant::now();
        host.take_over_with(flags).unwrap();
        wait_on(host, "links over TCP", || links_over_tcp(host) > 0);
        wait_for_pings(invited, &pods[2], &[&pods[0], &pods[1], &pods[3]]);
        took(&format!("traffic flowed after a takeover on {}", host.number()), started.elapsed());
        stream.goes_on(10).unwrap();
    }
    took("the longest gap in a TCP stream ended", stream.longest_gap());
    stream.end().unwrap();
}

/// h1 and h2 listen. h4 loses UDP while it talks to h3.
#[test]
fn traffic_moves_to_tcp_between_relays_and_back_to_udp() {
    let builder = Lab::build("tcpmove").unwrap().hosts(4).flags(1, &["--tcp-listen", "8443"]);
    let lab = builder.flags(2, &["--tcp-listen", "8443"]).flags(3, &["--relay-limit", "0"]).up().unwrap();
    let (host, near, far) = (lab.host(4), lab.host(4).pod("pod").unwrap(), lab.host(3).pod("pod").unwrap());
    let recovers = |what: &str| {
        let started = Instant::now();
        wait_for_pings(host, &near, &[&far]);
        took_within(what, started.elapsed(), TARGET);
    };
    wait_for_pings(host, &near, &[&far]);
    wait_on(host, "paths over UDP only", || peers_over_tcp(host).is_empty());
    wait_on(host, "both listeners", || fallback(host).listeners.len() == 2);

    lab.set_udp_blocked(4, true).unwrap();
    recovers("traffic moved to TCP");
    wait_on(host, "links to both relays", || links_over_tcp(host) == 2);
    wait_on(host, "a path to h3 over TCP", || peers_over_tcp(host).contains(&"h3".to_owned()));

    let connections = || fallback(host).connections.len();
    let ports = || host.exec(["ss", "-Htn", "state", "established", "dport", "8443"]).unwrap().lines().count();
    let reset = "add table inet breaker; add chain inet breaker out { type filter hook output priority 0; }; \
                 add rule inet breaker out tcp dport 8443 reject with tcp reset";
    host.exec(["nft", reset]).unwrap();
    wait_on(host, "the loss of both connections", || connections() == 0);
    host.exec(["nft", "delete table inet breaker"]).unwrap();
    recovers("lost connections were replaced");
    wait_on(host, "two connections", || connections() == 2 && ports() == 2);

    lab.partition(&[&[1], &[2, 3, 4]]).unwrap();
    recovers("traffic flowed without the first relay");

    // Its only configured peer is unreachable, so it depends on the listeners that it has saved.
    host.restart().unwrap();
    recovers("a restarted node reconnected");

    lab.set_udp_blocked(4, false).unwrap();
    let started = Instant::now();
    wait_on(host, "paths and links over UDP", || {
        can_ping(&near, &far) && peers_over_tcp(host).is_empty() && links_over_tcp(host) == 0
    });
    took_within("traffic returned to UDP", started.elapsed(), TARGET);
    wait_on(host, "the end of the connections", || connections() == 0);
    wait_for_pings(host, &near, &[&far]);
}
