//! Tokens, rotation and revocation on nodes that use the TCP fallback, and on one behind a symmetric NAT.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::credentials::{CreatedToken, Tokens};
use meshwork_api::model::{Status, StatusReport, TcpFallback};
use meshwork_api::rotation::Rotation;
use meshwork_lab::{Host, Lab, Nat, took_within};

use super::{DEADLINE, secret_of, wait_for_members, wait_for_rotation};
use crate::joiner::join_with_token;
use crate::proxy::start_proxy;
use crate::support::{can_ping, wait_for_ping, wait_until, wait_until_healthy};

fn fallback(host: &Host) -> TcpFallback {
    host.get::<StatusReport>("/v1/status").unwrap().tcp_fallback.unwrap()
}

/// h1 listens, and h2 issues the tokens and runs the proxy. h3 reaches h1 over TCP, and h4 only through the proxy.
#[test]
fn tokens_are_redeemed_over_tcp_and_through_a_proxy() {
    let lab = Lab::build("tokentcp").unwrap().hosts(4).flags(1, &["--tcp-listen", "443"]).without_daemons().unwrap();
    let [relay, issuer, direct, proxied] = [1, 2, 3, 4].map(|number| lab.host(number));
    [3, 4].into_iter().for_each(|number| lab.set_udp_blocked(number, true).unwrap());
    lab.cut(1, 4).unwrap();
    let _proxy = start_proxy(issuer, 3128, "BasicAuth me correct-horse");
    [relay, issuer].into_iter().for_each(|host| host.start().unwrap());
    wait_until_healthy(issuer);
    wait_until("the listener in gossip", || !fallback(issuer).listeners.is_empty());
    let create = |flags: &[&str]| {
        let created = issuer.meshctl(&[&["token", "create", "-o", "json"], flags].concat()).unwrap();
        serde_json::from_str::<CreatedToken>(&created).unwrap()
    };
    let listener = format!("{}:443", relay.underlay()[0]);
    let (valid, revoked) = (create(&["--uses", "2"]), create(&["--address", &listener]));
    assert!(valid.token.ends_with(":443"), "{}", valid.token);
    issuer.meshctl(&["token", "revoke", &revoked.info.id]).unwrap();

    let proxy = |password| format!("MESHD_TCP_PROXY=http://me:{password}@{}:3128", issuer.underlay()[0]);
    let refused = |host, token: &str, variables: &str, reason| {
        let error = join_with_token(host, token, variables, &[]).map(drop).unwrap_err();
        assert!(error.contains(reason) && !error.contains("battery-staple"), "{error}");
    };
    let join = |host: &Host, variables: &str, what| {
        let (started, service) = (Instant::now(), join_with_token(host, &valid.token, variables, &[]).unwrap());
        took_within(what, started.elapsed(), Duration::from_secs(10));
        assert_eq!(fs::read_to_string(host.state().join("secret")).unwrap().trim(), secret_of(relay));
        service
    };
    let _services = thread::scope(|scope| {
        let second = scope.spawn(|| {
            refused(proxied, &valid.token, &proxy("battery-staple"), "requires valid credentials");
            join(proxied, &proxy("correct-horse"), "joined by token through a proxy")
        });
        refused(direct, &revoked.token, "", "was revoked");
        refused(direct, &revoked.token, "MESHD_TCP_FALLBACK=off", "no answer over UDP");
        (join(direct, "", "joined by token over TCP"), second.join().unwrap())
    });
    for (host, port) in [(direct, 443), (proxied, 3128)] {
        wait_until("a TCP connection", || fallback(host).connections.iter().any(|one| one.address.port() == port));
    }
    let tokens = issuer.get::<Tokens>("/v1/tokens").unwrap().tokens;
    assert_eq!(tokens.iter().map(|token| token.uses).collect::<Vec<_>>(), [2]);
}

/// Only h1 has UDP, and it listens.
#[test]
fn nodes_without_udp_follow_a_revocation_also_after_being_offline() {
    let lab = Lab::build("revoketcp").unwrap().hosts(4).flags(1, &["--tcp-listen", "443"]).without_daemons().unwrap();
    let hosts @ [relay, online, offline, stolen] = [1, 2, 3, 4].map(|number| lab.host(number));
    (2..=4).for_each(|number| lab.set_udp_blocked(number, true).unwrap());
    hosts.iter().for_each(|host| host.start().unwrap());
    lab.wait_until_ready(DEADLINE).unwrap();
    let pods = hosts.map(|host| host.pod("pod").unwrap());
    pods[..3].iter().for_each(|pod| wait_for_ping(&pods[3], pod));
    wait_for_members(&hosts);
    let original = secret_of(relay);
    offline.stop().unwrap();

    relay.meshctl(&["peer", "revoke", "h4", "--timeout", "90"]).unwrap();
    wait_for_rotation(&[relay, online]);
    assert_eq!(secret_of(offline), original);
    offline.start().unwrap();
    wait_for_rotation(&[relay, online, offline]);
    for host in [online, offline] {
        wait_until("the new secret file", || secret_of(host) != original && secret_of(host) == secret_of(relay));
        let revoked = host.get::<Rotation>("/v1/secret").unwrap().revoked;
        assert!(revoked.iter().map(|peer| peer.id).eq([stolen.get::<Status>("/v1/status").unwrap().peer.id]));
    }
    wait_for_ping(&pods[1], &pods[2]);

    wait_until("the revoked node to be told", || {
        stolen
            .get::<Status>("/v1/status")
            .unwrap()
            .reasons
            .iter()
            .any(|reason| reason.contains("this node was revoked"))
    });
    assert!(fallback(stolen).connections.is_empty() && !can_ping(&pods[3], &pods[1]));
    assert_eq!(secret_of(stolen), original);
}

#[test]
fn nodes_without_udp_or_behind_nat_start_and_follow_rotations() {
    let lab = Lab::build("rotatetcp").unwrap().hosts(3).flags(1, &["--tcp-listen", "443"]).nat(2, Nat::Symmetric);
    let lab = lab.without_daemons().unwrap();
    let hosts @ [relay, _, blocked] = [1, 2, 3].map(|number| lab.host(number));
    lab.set_udp_blocked(3, true).unwrap();
    hosts.iter().for_each(|host| host.start().unwrap());
    lab.wait_until_ready(DEADLINE).unwrap();
    let pods = hosts.map(|host| host.pod("pod").unwrap());
    for initiator in [relay, blocked] {
        wait_for_members(&hosts);
        let before = secret_of(blocked);
        initiator.meshctl(&["secret", "rotate"]).unwrap();
        wait_for_rotation(&hosts);
        assert!(hosts.iter().all(|host| secret_of(host) != before && secret_of(host) == secret_of(relay)));
        pods[..2].iter().for_each(|pod| wait_for_ping(&pods[2], pod));
    }
}
