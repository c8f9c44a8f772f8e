//! Kubernetes cluster DNS against a real API server, compared with the kubernetes plugin of CoreDNS.

mod connectivity;
mod objects;
mod queries;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Namespace, Progress, Running, eventually, figure};
use serde_json::json;

use crate::server::ApiServer;
use crate::tools;
use objects::{NAME_SERVER, endpoints, name_server, objects, service};
use queries::{Answer, queries, query, query_all};

/// The node's own name server, and CoreDNS.
const SERVER: (&str, u16) = ("169.254.67.53", 53);
const COREDNS: (&str, u16) = ("127.0.0.1", 5353);

const DEADLINE: Duration = Duration::from_secs(30);

#[test]
fn the_cluster_zone_follows_the_kubernetes_dns_specification() {
    let lab = Lab::build("clusternames").unwrap().hosts(1).without_daemons().unwrap();
    let host = lab.host(1);
    host.exec(["ip", "link", "set", "lo", "up"]).unwrap();
    let mut api = ApiServer::start(host.namespace(), &host.directory());
    objects().iter().for_each(|object| api.apply(object).unwrap());
    let kubeconfig = api.kubeconfig();
    let coredns = core_dns(host, &kubeconfig);
    let upstream = format!("{}:{}", COREDNS.0, COREDNS.1);
    host.start_with(&["--kubeconfig", kubeconfig.to_str().unwrap(), "--dns-upstream", &upstream]).unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    for server in [SERVER, COREDNS] {
        eventually(DEADLINE, "the cluster's names", || {
            let response = query(host.namespace(), server, "web.shop.svc.cluster.local", "A");
            Ok(if response.code == "NOERROR" {
                Progress::Done(())
            } else {
                Progress::Missing(format!("{response:?}, {}", coredns.printed()))
            })
        })
        .unwrap();
    }

    compare(host.namespace());
    endpoint_changes_are_served(host, &api);
    the_cluster_dns_address_is_served_while_it_has_no_endpoints(host, &api);
    connectivity::the_connectivity_test_checks_cluster_dns_and_a_cluster_ip(host);

    api.stop();
    let response = query(host.namespace(), SERVER, "web.shop.svc.cluster.local", "A");
    assert_eq!(response.code, "NOERROR", "the last known records are served while the API server is down");
}

/// CoreDNS with kubeadm's settings and one external name.
fn core_dns(host: &Host, kubeconfig: &Path) -> Running {
    let program = tools::bin("coredns").join("coredns");
    let config = host.directory().join("Corefile");
    let words = format!(
        ".:{} {{\n errors\n kubernetes cluster.local in-addr.arpa ip6.arpa {{\n  kubeconfig {} lab\n  pods insecure\n  ttl 5\n }}\n hosts /dev/null example.com {{\n  192.0.2.80 www.example.com\n }}\n}}\n",
        COREDNS.1,
        kubeconfig.display()
    );
    fs::write(&config, words).unwrap();
    let line = [program.to_str().unwrap(), "-conf", config.to_str().unwrap()];
    let mut coredns = host.namespace().spawn(line, &host.directory().join("coredns.log")).unwrap();
    coredns.wait_for("CoreDNS-", DEADLINE).unwrap();
    coredns
}

fn compare(place: &Namespace) {
    let queries = queries();
    let (mut differences, mut explained) = (Vec::new(), BTreeMap::new());
    let [ours, theirs] = [SERVER, COREDNS].map(|server| query_all(place, server, &queries));
    for ((name, kind), (ours, theirs)) in queries.iter().zip(ours.into_iter().zip(theirs)) {
        if ours == theirs {
            continue;
        }
        match reason(name, kind, &ours, &theirs) {
            Some(reason) => *explained.entry(reason).or_insert(0) += 1,
            None => differences.push(format!("{name} {kind}:\n  ours   {ours:?}\n  theirs {theirs:?}")),
        }
    }
    assert!(queries.len() >= 300, "{} questions", queries.len());
    assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
    figure(format_args!(
        "{} queries answered like CoreDNS, except where the specification differs: {explained:?}",
        queries.len()
    ));
}

/// Why an answer may differ, by the specification of Kubernetes DNS 1.1.0 and by RFC 1034.
fn reason(name: &str, kind: &str, ours: &Answer, theirs: &Answer) -> Option<&'static str> {
    let [exists, denied] = [ours, theirs].map(|answer| answer.answers.is_empty() && answer.code == "NOERROR");
    let is_port = name.starts_with('_') && ["A", "AAAA"].contains(&kind);
    let is_alias = ["out.", "alias."].iter().any(|alias| name.starts_with(alias));
    let has_other_types =
        ["dns-version.", "cluster.local"].iter().any(|begin| name.starts_with(begin)) || kind == "TXT";
    match () {
        () if exists && is_port => Some("2.3.2: a port's name has SRV records"),
        () if exists && name.contains(".pod.") && kind == "SRV" => Some("2.6: a pod's name has addresses"),
        () if denied && is_alias => Some("2.5 and RFC 1034 3.6.2: an alias is one for every type"),
        () if exists && has_other_types && theirs.code == "NXDOMAIN" => {
            Some("RFC 1034 4.3.2: names with other types, or below which there are some, exist")
        }
        () if (name, kind) == ("10.32.3.2", "PTR") => Some("2.3: only a Service's own address leads back to its name"),
        () => None,
    }
}

fn endpoint_changes_are_served(host: &Host, api: &ApiServer) {
    let until = |wanted: &[&str]| {
        let started_at = Instant::now();
        eventually(DEADLINE, "the changed record", || {
            let response = query(host.namespace(), SERVER, "late.shop.svc.cluster.local", "A");
            let is_so = response.answers.len() == wanted.len()
                && wanted.iter().all(|word| response.answers.iter().any(|answer| answer.contains(word)));
            Ok(if is_so { Progress::Done(()) } else { Progress::Missing(format!("{response:?}")) })
        })
        .unwrap();
        started_at.elapsed()
    };
    let late = service("shop", "late", json!({ "clusterIP": "None", "ports": [{ "name": "x", "port": 1 }] }));
    api.apply(&late).unwrap();
    let slice = |address: &str| endpoints("shop", "late", "late-1", "IPv4", json!([{ "addresses": [address] }]));
    api.apply(&slice("10.32.7.1")).unwrap();
    until(&["10.32.7.1"]);
    api.apply(&slice("10.32.7.2")).unwrap();
    let changed = until(&["10.32.7.2"]);
    api.delete(&slice("10.32.7.2"));
    until(&[]);
    api.delete(&late);
    figure(format_args!("a changed endpoint was answered {changed:.2?} after the API server took it"));
}

/// Rules like kube-proxy's redirect or reject the cluster DNS address. Neither may keep a pod from getting a response.
fn the_cluster_dns_address_is_served_while_it_has_no_endpoints(host: &Host, api: &ApiServer) {
    let pod = host.pod("client").unwrap();
    let asked = |kind: &[&str]| {
        let response =
            queries::dig(pod.namespace(), (NAME_SERVER, 53), &[&["web.shop.svc.cluster.local"], kind].concat());
        response.contains("10.96.0.11")
    };
    let until = |taken: bool| {
        eventually(DEADLINE, "the cluster's DNS address to change hands", || {
            let response = host.get::<Status>("/v1/status")?.dns.cluster_taken;
            let has_address = host.exec(["ip", "address", "show", "lo"])?.contains(NAME_SERVER);
            if [response, has_address] != [taken; 2] {
                return Ok(Progress::Missing(format!("in status: {response}, on lo: {has_address}")));
            }
            let seen = [asked(&["+time=1"]), asked(&["+time=1", "+tcp"])];
            Ok(if seen == [taken; 2] { Progress::Done(()) } else { Progress::Missing(format!("{seen:?}")) })
        })
        .unwrap();
    };
    let proxy = format!(
        "table ip proxy {{ chain nat {{ type nat hook prerouting priority -100; ip daddr {NAME_SERVER} dnat to 192.0.2.99; }}\n\
         chain refuse {{ type filter hook input priority 0; ct state new ip daddr {NAME_SERVER} reject; }}; }}"
    );
    host.exec(["nft", &proxy]).unwrap();
    api.apply(&name_server()).unwrap();
    until(true);
    let slice = endpoints("kube-system", "kube-dns", "kube-dns-1", "IPv4", json!([{ "addresses": ["192.0.2.99"] }]));
    api.apply(&slice).unwrap();
    until(false);
    api.delete(&slice);
    until(true);
}
