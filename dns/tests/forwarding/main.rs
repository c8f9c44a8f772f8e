//! Forwarding, compared with glibc's resolver. Needs root.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

mod network;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, thread};

use hickory_server::proto::op::Message;
use hickory_server::proto::op::ResponseCode::{self, FormErr, NXDomain, NoError, NotImp, Refused, ServFail};
use hickory_server::proto::rr::rdata::{A, SOA};
use hickory_server::proto::rr::{Name, RData, Record};
use meshwork_dns::{Cluster, Upstream, WireName};
use meshwork_kubernetes::Server;

use crate::network::{FORWARDER, Network, wait_until};

const TWO_SERVERS: &str = "nameserver 127.0.0.10\nnameserver 127.0.0.20\n";
const FIRST: &str = "127.0.0.10:53";
const SECOND: &str = "127.0.0.20:53";

/// A response with addresses in 192.0.2.0/24, or a cacheable negative one. It echoes the AD and CD bits.
fn respond(query: Message, code: ResponseCode, hosts: &[u8]) -> Option<Vec<u8>> {
    let (name, mut response) = (query.queries[0].name().clone(), query.into_response());
    response.metadata.response_code = code;
    response.metadata.recursion_available = true;
    response.add_answers(
        hosts.iter().map(|host| Record::from_rdata(name.clone(), 300, RData::A(A::new(192, 0, 2, *host)))),
    );
    if hosts.is_empty() {
        let soa = SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, 300);
        response.add_authority(Record::from_rdata(Name::root(), 300, RData::SOA(soa)));
    }
    response.to_vec().ok()
}

fn private(query: Message) -> Option<Vec<u8>> {
    respond(query, NoError, &[10])
}

fn public(query: Message) -> Option<Vec<u8>> {
    respond(query, NoError, &[20])
}

fn after(milliseconds: u64, query: Message) -> Message {
    thread::sleep(Duration::from_millis(milliseconds));
    query
}

fn addresses(hosts: &[u8]) -> BTreeSet<String> {
    hosts.iter().map(|host| format!("192.0.2.{host}")).collect()
}

fn rejects_edns(query: Message, code: ResponseCode) -> Option<Vec<u8>> {
    match query.edns {
        Some(_) => Message::error_msg(query.metadata.id, query.metadata.op_code, code).to_vec().ok(),
        None => private(query),
    }
}

fn truncates(query: Message, is_tcp: bool) -> Option<Vec<u8>> {
    let mut bytes = respond(query, NoError, &[10, 11, 12])?;
    if !is_tcp {
        bytes.truncate(bytes.len() - 20);
        bytes[2] |= 2;
    }
    Some(bytes)
}

/// A name, lines that precede [`TWO_SERVERS`], the behaviour of the first server, and the expected addresses.
type Case = (&'static str, &'static str, fn(Message, bool) -> Option<Vec<u8>>, &'static [u8]);

const CASES: &[Case] = &[
    ("slower than the second", "", |query, _| private(after(100, query)), &[10]),
    ("very slow", "", |query, _| private(after(3300, query)), &[10]),
    ("slow and truncated", "", |query, is_tcp| truncates(after(3000, query), is_tcp), &[10, 11, 12]),
    ("longer timeout", "options timeout:9", |query, _| private(after(5500, query)), &[10]),
    ("shorter timeout", "options timeout:1", |query, _| private(after(4000, query)), &[20]),
    ("silent", "options timeout:1", |_, _| None, &[20]),
    ("closed port", "nameserver 127.0.0.9\noptions timeout:30", |query, _| private(query), &[10]),
    ("NXDOMAIN", "", |query, _| respond(query, NXDomain, &[]), &[]),
    ("no data", "", |query, _| respond(query, NoError, &[]), &[]),
    ("SERVFAIL", "", |query, _| respond(query, ServFail, &[]), &[20]),
    ("REFUSED", "", |query, _| respond(query, Refused, &[]), &[20]),
    ("NOTIMP", "", |query, _| respond(query, NotImp, &[]), &[20]),
    ("no recursion", "", |query, _| query.into_response().to_vec().ok(), &[20]),
    ("FORMERR to EDNS", "", |query, _| rejects_edns(query, FormErr), &[10]),
    ("NOTIMP to EDNS", "", |query, _| rejects_edns(query, NotImp), &[10]),
    ("drops EDNS", "", |query, _| Some(query).filter(|query| query.edns.is_none()).and_then(private), &[10]),
    ("truncated in a record", "", truncates, &[10, 11, 12]),
    ("TCP only", "options use-vc", |query, is_tcp| private(query).filter(|_| is_tcp), &[10]),
    ("link-local", "nameserver fe80::1%br-lan.7", |query, _| private(query), &[30]),
    ("link-local by index", "nameserver fe80::1%70", |query, _| private(query), &[30]),
    ("invalid lines", "nameserver x\n;nameserver 127.0.0.20\noptions new", |query, _| private(query), &[10]),
    ("fourth server", "nameserver 127.0.0.8\nnameserver 127.0.0.9", |query, _| respond(query, Refused, &[]), &[]),
];

fn compare_with_glibc((_, lines, first, expected): Case) {
    let network = Network::new(&format!("{lines}\n{TWO_SERVERS}"));
    network.serve(FIRST, first);
    network.serve("[fe80::1%70]:53", |query, _| respond(query, NoError, &[30]));
    let second = network.serve(SECOND, |query, _| public(query));
    let _dns = network.forwarder(|_| {});
    let observe = |client| {
        let name = format!("{client}.test.");
        (network.glibc(client, &name), second.lock().unwrap().contains(&name))
    };
    thread::scope(|scope| {
        let direct = scope.spawn(|| observe("host"));
        let (forwarded, direct) = (observe("pod"), direct.join().unwrap());
        assert_eq!(direct, (addresses(expected), expected == [20]), "glibc");
        assert_eq!(forwarded, direct);
    });
}

#[test]
fn the_answer_and_the_servers_that_see_the_name_match_glibc() {
    thread::scope(|scope| {
        for case in CASES {
            thread::Builder::new().name(case.0.to_owned()).spawn_scoped(scope, || compare_with_glibc(*case)).unwrap();
        }
    });
}

#[test]
fn a_client_with_the_timeout_of_musl_survives_a_server_that_goes_silent() {
    let network = Network::new(TWO_SERVERS);
    let silent = AtomicBool::new(false);
    network.serve(FIRST, move |query, _| {
        silent.fetch_or(query.queries[0].name().to_ascii() == "after.test.", Relaxed);
        private(query).filter(|_| !silent.load(Relaxed))
    });
    network.serve(SECOND, |query, _| public(query));
    let _dns = network.forwarder(|_| {});
    fs::write(network.file("pod"), format!("nameserver {FORWARDER}\noptions timeout:5 attempts:1\n")).unwrap();
    assert_eq!(network.glibc("pod", "before.test."), addresses(&[10]));
    assert_eq!(network.glibc("pod", "after.test."), addresses(&[20]));
}

#[test]
fn attempts_match_glibc() {
    let network = Network::new("nameserver 127.0.0.10\noptions attempts:3\n");
    let log = network.serve(FIRST, |query, _| respond(query, ServFail, &[]));
    let _dns = network.forwarder(|_| {});
    for client in ["host", "pod"] {
        assert_eq!(network.glibc(client, "a.test."), addresses(&[]));
        assert_eq!(log.lock().unwrap().drain(..).count(), 3, "{client}");
    }
}

#[test]
fn rotate_alternates_between_servers() {
    let network = Network::new(&format!("{TWO_SERVERS}options rotate\n"));
    network.serve(FIRST, |query, _| private(query));
    network.serve(SECOND, |query, _| public(query));
    let _dns = network.forwarder(|_| {});
    for client in ["host", "pod"] {
        assert_eq!(network.glibc(client, "a.test. b.test."), addresses(&[10, 20]), "{client}");
    }
}

#[test]
fn concurrent_clients_share_one_upstream_query() {
    let network = Network::new(TWO_SERVERS);
    let log = network.serve(FIRST, |query, _| private(after(500, query)));
    let _dns = network.forwarder(|_| {});
    let output = network.shell(&format!("for i in 1 2 3; do dig @{FORWARDER} +short a.test & done; wait"));
    assert_eq!((output, log.lock().unwrap().len()), ("192.0.2.10\n".repeat(3), 1));
}

#[test]
fn the_cache_does_not_hide_a_private_server_that_appears_or_recovers() {
    static IS_UP: AtomicBool = AtomicBool::new(false);
    let network = Network::new("nameserver 127.0.0.20\n");
    network.serve(FIRST, |query, _| private(query).filter(|_| IS_UP.load(Relaxed)));
    network.serve(SECOND, |query, _| respond(query, NXDomain, &[]));
    let dns = network.forwarder(|_| {});
    assert_eq!(network.glibc("pod", "a.test."), addresses(&[]));
    fs::write(network.file("host"), format!("{TWO_SERVERS}options timeout:1\n")).unwrap();
    wait_until(|| dns.status().upstream.len() == 2);
    assert_eq!(network.glibc("pod", "a.test."), addresses(&[]));
    IS_UP.store(true, Relaxed);
    assert_eq!(network.glibc("pod", "a.test."), addresses(&[10]));
}

#[test]
fn the_ad_and_cd_bits_pass_through_the_cache() {
    let network = Network::new("nameserver 127.0.0.10\n");
    network.serve(FIRST, |mut query, _| match query.queries[0].name().to_ascii().as_str() {
        "signed.test." => private(query),
        "absent.test." => respond(query, NXDomain, &[]),
        "bogus.test." if !query.metadata.checking_disabled => respond(query, ServFail, &[]),
        _ => {
            query.metadata.authentic_data = false;
            private(query)
        }
    });
    let _dns = network.forwarder(|_| {});
    for (query, status, flags) in [
        ("signed.test +noadflag", "NOERROR", ""),
        ("signed.test", "NOERROR", " ad"),
        ("signed.test +noadflag +dnssec", "NOERROR", " ad"),
        ("absent.test", "NXDOMAIN", " ad"),
        ("unsigned.test", "NOERROR", ""),
        ("bogus.test +cdflag", "NOERROR", " cd"),
        ("bogus.test", "SERVFAIL", ""),
    ] {
        let output = network.shell(&format!("dig @{FORWARDER} {query}"));
        assert!(output.contains(status) && output.contains(&format!("flags: qr rd ra{flags};")), "{output}");
    }
}

#[test]
fn status_names_a_configured_upstream_until_it_responds() {
    let network = Network::new("");
    let dns = network.forwarder(|config| config.upstreams = Upstream::parse_all(&["127.0.0.10#5353".into()]).unwrap());
    wait_until(|| dns.status().faults.concat().contains("127.0.0.10:5353: Connection refused"));
    network.serve("127.0.0.10:5353", |query, _| private(query));
    wait_until(|| dns.status().faults.is_empty());
    assert_eq!(network.glibc("pod", "a.test."), addresses(&[10]));
}

#[test]
fn status_names_an_unusable_kubeconfig() {
    let network = Network::new(TWO_SERVERS);
    fs::write(network.file("kubeconfig"), "apiVersion: v1\nkind: Config\n").unwrap();
    let (server, domain) = (Server::Kubeconfig(network.file("kubeconfig")), WireName::parse("cluster.local").unwrap());
    let dns = network.forwarder(|config| config.cluster = Some(Cluster { server, domain, takeover: false }));
    wait_until(|| !dns.status().faults.is_empty());
    let fault = dns.status().faults.concat();
    assert!(fault.contains("/kubeconfig") && fault.contains("current context"), "{fault}");
}

#[test]
fn names_in_the_overlays_reverse_zones_are_never_forwarded() {
    let network = Network::new(TWO_SERVERS);
    network.serve(FIRST, |query, _| private(query));
    let _dns = network.forwarder(|config| config.ranges = vec!["10.32.0.0/12".parse().unwrap()]);
    for (zone, status) in [("32.10", "NXDOMAIN"), ("99.10", "NOERROR")] {
        let output = network.shell(&format!("dig @{FORWARDER} lb._dns-sd._udp.0.0.{zone}.in-addr.arpa"));
        assert!(output.contains(status), "{output}");
    }
}

#[test]
fn queries_of_a_local_only_client_are_not_forwarded() {
    let network = Network::new(TWO_SERVERS);
    let queried = network.serve(FIRST, |query, _| private(query));
    let dns = network.forwarder(|_| {});
    assert_eq!(network.glibc("pod", "open.test"), addresses(&[10]));
    dns.set_local_only(["127.0.0.1", FORWARDER].map(|client| client.parse().unwrap()).into());
    assert_eq!(network.glibc("pod", "secret.test"), addresses(&[]));
    assert!(network.glibc("pod", "web.localhost").contains("127.0.0.1"));
    let names = queried.lock().unwrap().join(" ");
    assert!(names.contains("open") && !names.contains("secret"), "{names}");
}
