//! External names: forwarding, caching and access control.

use std::fs;
use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Progress, Running, eventually, figure};

use super::{DEADLINE, SERVER, dig, dig_full, set, wait_for_records};
use crate::support::wait_until;
use crate::tools;

/// An upstream server with a few records, one of them with a TTL of 1 s.
fn core_dns(host: &Host, port: u16) -> Running {
    let directory = host.directory();
    let [zone, config] = ["example.zone", "Corefile"].map(|name| directory.join(name));
    let records = "example. 300 IN SOA ns.example. host.example. 1 2 3 4 5\n\
                   www.example. 1 IN A 192.0.2.80\ncorp.example. 300 IN A 192.0.2.81\n";
    fs::write(&zone, records).unwrap();
    fs::write(&config, format!("example:{port} {{\n log\n file {}\n}}\n", zone.display())).unwrap();
    let program = tools::bin("coredns").join("coredns");
    let line = [program.as_path(), "-conf".as_ref(), &config];
    let mut server = host.namespace().spawn(line, &directory.join("coredns.log")).unwrap();
    server.wait_for("CoreDNS-", DEADLINE).unwrap();
    server
}

fn wait_for_reason(host: &Host, words: &str) {
    eventually(DEADLINE * 2, words, || {
        let reasons = host.get::<Status>("/v1/status")?.reasons.join("; ");
        Ok(if reasons.contains(words) { Progress::Done(()) } else { Progress::Missing(reasons) })
    })
    .unwrap();
}

#[test]
fn dns_over_tls_verifies_the_certificate_and_reconnects() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| directory.path().join(name).display().to_string());
    let flags = ["--dns-upstream", "127.0.0.1#dns.example, corp.example=127.0.0.1#wrong.example"];
    let lab = Lab::build("namestls").unwrap().hosts(1).flags(1, &flags);
    let lab = lab.environment(1, "SSL_CERT_FILE", &certificate).without_daemons().unwrap();
    let host = lab.host(1);
    let request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=DNS:dns.example \
                   -addext basicConstraints=critical,CA:FALSE";
    host.exec(request.split(' ').chain(["-out", &certificate, "-keyout", &key])).unwrap();
    let listen = format!("OPENSSL-LISTEN:853,fork,verify=0,cert={certificate},key={key}");
    let line = ["socat", "-d", "-d", "-t0", &listen, "TCP:127.0.0.1:5300"];
    let mut proxy = host.namespace().spawn(line, &host.directory().join("socat.log")).unwrap();
    proxy.wait_for("listening on", DEADLINE).unwrap();
    let server = core_dns(host, 5300);
    host.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();

    wait_for_records(&[host.namespace()], "www.example", &set(&["192.0.2.80"]));
    let refused = dig_full(host.namespace(), SERVER, &["corp.example"]);
    assert!(refused.contains("SERVFAIL"), "{refused}");
    wait_for_reason(host, "certificate");

    drop(server);
    let _server = core_dns(host, 5300);
    assert!(dig_full(host.namespace(), SERVER, &["none.example"]).contains("NXDOMAIN"));
}

#[test]
fn responses_are_cached_and_served_stale_when_the_upstream_is_down() {
    let [upstream, dead] = ["198.18.0.10", "198.18.0.66"];
    let flags = ["--dns-upstream", upstream, "--dns-upstream", dead, "--dns-upstream", "lost.example=198.18.0.66"];
    let lab = Lab::build("namesothers").unwrap().hosts(2).flags(1, &flags).up().unwrap();
    let (host, other) = (lab.host(1), lab.host(2));
    assert_eq!(other.underlay()[0].to_string(), upstream);
    let server = core_dns(other, 53);
    let pod = host.pod("client").unwrap();
    let ask = |name: &str| dig(pod.namespace(), SERVER, &[name]);
    assert_eq!(ask("www.example"), set(&["192.0.2.80"]), "one of two servers is dead");
    assert_eq!(ask("corp.example"), set(&["192.0.2.81"]));
    let missing = dig_full(pod.namespace(), SERVER, &["none.example"]);
    assert!(missing.contains("NXDOMAIN") && missing.contains("SOA"), "{missing}");

    let asked = |name: &str| server.printed().matches(&format!("\"A IN {name}. ")).count();
    wait_until("the query in the upstream's log", || asked("corp.example") > 0);
    let before = asked("corp.example");
    (0..20).for_each(|_| drop(ask("corp.example")));
    assert_eq!(asked("corp.example"), before, "the response is cached");

    // Once a server is known to be down rather than slow, queries fail before the client times out.
    wait_for_reason(host, "no name server responds for lost.example");
    let started_at = Instant::now();
    let failed = dig_full(pod.namespace(), SERVER, &["www.lost.example"]);
    assert!(
        failed.contains("SERVFAIL") && started_at.elapsed() < Duration::from_secs(4),
        "{:?}: {failed}",
        started_at.elapsed()
    );

    drop(server);
    std::thread::sleep(Duration::from_millis(1100));
    let started_at = Instant::now();
    assert_eq!(ask("www.example"), set(&["192.0.2.80"]), "the stale record is served");
    figure(format_args!("a stale response took {:.2?}, and the next one {:.2?}", started_at.elapsed(), {
        let again = Instant::now();
        assert_eq!(ask("www.example"), set(&["192.0.2.80"]));
        again.elapsed()
    }));
}

#[test]
fn unlisted_clients_are_refused_and_a_forwarding_loop_is_detected() {
    let at = |number: u8| format!("198.18.0.{}", 2 + 4 * number);
    let (one, two, three) = (at(1), at(2), at(3));
    let listen = |address: &str| format!("{address}:53,{SERVER}:53");
    let (listens, allowed) = ([listen(&one), listen(&two)], format!("{three}/32"));
    let flags = |number: usize, next: &str, friend: &str| {
        ["--dns-listen", &listens[number], "--dns-upstream", next, "--dns-allow", friend].map(str::to_owned)
    };
    let first = flags(0, &two, &format!("{two}/32,{allowed}"));
    let second = flags(1, &one, &format!("{one}/32"));
    let lab = Lab::build("namescircle").unwrap().hosts(3);
    let lab = lab.flags(1, &first.each_ref().map(String::as_str)).flags(2, &second.each_ref().map(String::as_str));
    let lab = lab.up().unwrap();
    // The first node to detect the loop breaks it.
    eventually(DEADLINE, "the detection of the loop", || {
        let status = |number: u16| lab.host(number).get::<Status>("/v1/status").map(|status| status.reasons);
        let response = [status(1)?, status(2)?].concat().join("; ");
        Ok(if response.contains("forwards queries back to this node") {
            Progress::Done(())
        } else {
            Progress::Missing(response)
        })
    })
    .unwrap();
    // h1 allows h3 as a client, and h2 does not.
    let client = lab.host(3).namespace();
    let name = "h1.node.mesh.local";
    let refused = dig_full(client, &two, &[name]);
    assert!(refused.contains("status: REFUSED") && refused.contains("ANSWER: 0"), "{refused}");
    assert_eq!(dig(client, &one, &[name]).len(), 1, "an allowed client gets a response");
}
