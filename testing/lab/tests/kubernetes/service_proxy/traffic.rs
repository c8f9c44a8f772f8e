//! Where connections go, and with which source address.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use meshwork_api::service::Services;
use serde_json::json;

use super::peers::{Server, UdpFlow, ask, expect, expect_status, wait_for};
use super::{Cluster, at, cluster_ips as ips, numbered};
use crate::services::{endpoint, node, slice};
use crate::support::wait_until;

pub(super) fn cluster_ips(cluster: &Cluster<'_>) {
    let (client, h1, h2) = (cluster.client.namespace(), cluster.lab.host(1), cluster.lab.host(2));
    let mut foreign = numbered("foreign", 19, json!({}));
    foreign["metadata"]["labels"] = json!({ "service.kubernetes.io/service-proxy-name": "another" });
    cluster.api.apply(&foreign).unwrap();
    cluster.api.apply(&numbered("web", 20, json!({}))).unwrap();
    for from in [client, h1.namespace()] {
        expect(from, ips(20), "refused");
    }
    expect(client, [ips(19)[0]], "dropped");
    cluster.set_endpoints("web", "abc");
    expect(client, ips(20), "abc");
    expect(client, at(ips(20).map(|address| address.ip()), 81), "refused");
    let hairpin = cluster.backends[0].pod.namespace();
    expect(hairpin, ips(20), "abc");

    cluster.set_endpoints("web", "c");
    for (from, sources) in [(client, cluster.client.addresses()), (h1.namespace(), &h1.underlay()[..])] {
        expect(from, ips(20), "c");
        for to in ips(20) {
            wait_until("the client's own address", || sources.contains(&ask(from, to).1));
        }
    }

    let _server = Server::start(h2.namespace(), "host");
    for (family, address) in ["IPv4", "IPv6"].into_iter().zip(h2.underlay()) {
        cluster.api.apply(&slice("web", family, &[endpoint(address, h2)])).unwrap();
    }
    for from in [client, h1.namespace(), h2.namespace(), cluster.backends[2].pod.namespace()] {
        expect(from, ips(20), "host");
    }

    let draining = || json!({ "ready": false, "serving": true, "terminating": true });
    cluster.set_endpoints_with("web", "ab", |name| if name == "a" { draining() } else { json!({}) });
    expect(client, ips(20), "b");
    cluster.set_endpoints_with("web", "ab", |_| draining());
    expect(client, ips(20), "ab");
    cluster.set_endpoints("web", "abc");
    assert_eq!(cluster.summary().reloads, 1, "every change was incremental");
}

/// The endpoints do not exist; conntrack shows where each datagram went.
pub(super) fn many_endpoints_get_equal_shares(cluster: &Cluster<'_>) {
    let (h1, to) = (cluster.lab.host(1), ips(21)[0]);
    let endpoints = Vec::from_iter((1..=50).map(|last| json!({ "addresses": [format!("203.0.113.{last}")] })));
    cluster.api.apply(&slice("many", "IPv4", &endpoints)).unwrap();
    cluster.api.apply(&numbered("many", 21, json!({}))).unwrap();
    wait_until("all backends", || h1.meshctl(&["services"]).unwrap().contains("and 46 more"));
    // By default, the first flows expire after 30 s, before they are counted and reset.
    h1.namespace().sysctl("net.netfilter.nf_conntrack_udp_timeout", "600").unwrap();
    let mut shares = BTreeMap::<String, usize>::new();
    let mut ports = 10_000..;
    wait_until("5,000 flows", || {
        let send = |port| UdpSocket::bind(("0.0.0.0", port)).unwrap().send_to(b"?", to).map(drop).unwrap();
        cluster.client.namespace().run(|| ports.by_ref().take(500).for_each(send)).unwrap();
        let flows = h1.exec(["conntrack", "-L", "-p", "udp", "-d", &to.ip().to_string()]).unwrap();
        shares.clear();
        for backend in flows.split(' ').filter(|word| word.starts_with("src=203.0.113.")) {
            *shares.entry(backend.to_owned()).or_default() += 1;
        }
        shares.values().sum::<usize>() >= 5000
    });
    // Six standard deviations.
    assert!(shares.len() == 50 && shares.values().all(|share| (40..=175).contains(share)), "{shares:?}");
    cluster.api.delete(&numbered("many", 21, json!({})));
    wait_until("the flows to be reset", || cluster.summary().removed_flows >= 5000);
}

pub(super) fn node_ports_and_traffic_policies(cluster: &Cluster<'_>) {
    let [h1, h2, h3] = [1, 2, 3].map(|number| cluster.lab.host(number));
    let (client, outside) = (cluster.client.namespace(), h3.namespace());
    let [on_h1, on_h2] = [h1, h2].map(|host| at(host.underlay(), 30_022));
    cluster.set_endpoints("port", "ac");
    cluster.api.apply(&numbered("port", 22, json!({ "type": "NodePort", "internalTrafficPolicy": "Local" }))).unwrap();
    for from in [outside, client, h1.namespace()] {
        expect(from, on_h1.into_iter().chain(on_h2), "ac");
    }
    assert!(on_h1.iter().all(|to| !h3.underlay().contains(&ask(outside, *to).1)), "the source is the node's");
    expect(client, ips(22), "a");

    cluster.set_endpoints("port", "c");
    expect(client, [ips(22)[0]], "dropped");
    cluster.api.apply(&numbered("port", 22, json!({ "type": "NodePort", "externalTrafficPolicy": "Local" }))).unwrap();
    expect(outside, [on_h1[0]], "dropped");
    for to in on_h2 {
        wait_until("the client's own address", || h3.underlay().contains(&ask(outside, to).1));
    }
    for from in [client, h1.namespace()] {
        expect(from, on_h1, "c");
    }
    cluster.set_endpoints("port", "");
    expect(outside, on_h1, "refused");
}

pub(super) fn load_balancers(cluster: &Cluster<'_>) {
    let [h1, h2, h3] = [1, 2, 3].map(|number| cluster.lab.host(number));
    let (client, outside) = (cluster.client.namespace(), h3.namespace());
    let pair = |last: u8| -> [IpAddr; 2] {
        [format!("198.51.100.{last}"), format!("2001:db8:100::{last}")].map(|address| address.parse().unwrap())
    };
    let [balancer, external, proxied] = [1, 2, 3].map(pair);
    for (range, via) in ["198.51.100.0/24", "2001:db8:100::/64"].into_iter().zip(h1.underlay()) {
        cluster.lab.fabric().namespace().exec(["ip", "route", "add", range, "via", &via.to_string()]).unwrap();
    }
    let apply = |ranges: Vec<String>| {
        let spec = json!({
            "type": "LoadBalancer",
            "externalTrafficPolicy": "Local",
            "healthCheckNodePort": 31_000,
            "externalIPs": external,
            "loadBalancerSourceRanges": ranges,
        });
        let mut object = numbered("balanced", 23, spec);
        let ingress = json!([{ "ip": balancer[0] }, { "ip": balancer[1] }, { "ip": proxied[0], "ipMode": "Proxy" }]);
        object["status"] = json!({ "loadBalancer": { "ingress": ingress } });
        cluster.api.apply(&object).unwrap();
    };
    apply(vec![format!("{}/32", h3.underlay()[0]), format!("{}/128", h3.underlay()[1])]);
    cluster.set_endpoints("balanced", "ab");
    expect(outside, at(balancer, 80).into_iter().chain(at(external, 80)), "ab");
    assert_eq!(ask(outside, at(balancer, 80)[0]).1, h3.underlay()[0]);
    expect(client, at(external, 80), "ab");
    expect(client, at(balancer, 80), "dropped");
    apply(vec!["0.0.0.0/0".to_owned(), "10.0.0.0/8".to_owned(), "::/0".to_owned()]);
    expect(client, at(balancer, 80), "ab");
    let listing = h1.meshctl(&["services"]).unwrap();
    assert!(listing.contains("198.51.100.1:80/tcp") && !listing.contains("198.51.100.3"), "{listing}");

    for to in at(h1.underlay(), 31_000) {
        let response = expect_status(outside, to, "/healthz", "200");
        assert!(response.contains(r#""localEndpoints":2"#), "{response}");
    }
    expect_status(outside, at(h2.underlay(), 31_000)[0], "/healthz", "503");
    let health = SocketAddr::new(h2.underlay()[0], 10_256);
    expect_status(outside, health, "/healthz", "200");
    let mut leaving = node(h2);
    leaving["spec"] = json!({ "taints": [{ "key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule" }] });
    cluster.api.apply(&leaving).unwrap();
    expect_status(outside, health, "/healthz", "503");
    expect_status(outside, health, "/livez", "200");
}

pub(super) fn affinity(cluster: &Cluster<'_>) {
    let (client, outside) = (cluster.client.namespace(), cluster.lab.host(3).namespace());
    let apply = |seconds: u32| {
        let config = json!({ "clientIP": { "timeoutSeconds": seconds } });
        let mut spec = json!({ "sessionAffinity": "ClientIP", "sessionAffinityConfig": config });
        (spec["type"], spec["externalTrafficPolicy"]) = (json!("NodePort"), json!("Local"));
        cluster.api.apply(&numbered("sticky", 24, spec)).unwrap();
    };
    apply(600);
    let node_ports = at(cluster.lab.host(1).underlay(), 30_024);
    for (first, all) in [("a", "abc"), ("b", "bc"), ("b", "abc")] {
        cluster.set_endpoints("sticky", first);
        expect(client, ips(24), first);
        expect(outside, node_ports, first);
        cluster.set_endpoints("sticky", all);
        // The summary lags behind the kernel, so it could still count the backends of the previous round.
        for (map, frontend) in ["backends4", "backends6"].into_iter().zip(ips(24)) {
            let list = || cluster.lab.host(1).exec(["nft", "list", "map", "inet", "meshwork-proxy", map]).unwrap();
            let elements = || list().matches(&format!("{} ", frontend.ip())).count();
            wait_until("the further backends of all three protocols", || elements() == 3 * all.len());
        }
        expect(client, ips(24), first);
        expect(outside, node_ports, first);
    }
    apply(1);
    let is_known = || {
        let entries = cluster.lab.host(1).exec("nft list map inet meshwork-proxy affinity4".split(' ')).unwrap();
        entries.contains("10.96.0.24")
    };
    // Each connection restarts the timeout, so the pause between connections must exceed it.
    ask(client, ips(24)[0]);
    let mut last = Instant::now();
    wait_until("the affinity to time out", || {
        if last.elapsed() > Duration::from_secs(3) {
            ask(client, ips(24)[0]);
            last = Instant::now();
        }
        !is_known()
    });
    apply(600);
    wait_until("a new affinity", || !ask(client, ips(24)[0]).0.is_empty() && is_known());
    cluster.api.apply(&numbered("sticky", 24, json!({ "sessionAffinity": "None" }))).unwrap();
    expect(client, ips(24), "abc");
}

pub(super) fn udp_and_sctp(cluster: &Cluster<'_>) {
    let (h1, outside) = (cluster.lab.host(1), cluster.lab.host(3).namespace());
    let [v4, v6] = ips(25).map(|to| UdpFlow::open(cluster.client.namespace(), to));
    let flows = [v4, v6, UdpFlow::open(outside, at(h1.underlay(), 30_025)[0])];
    // The node port's flow starts without NAT.
    assert!(flows.iter().all(|flow| flow.ask().is_empty()));
    cluster.api.apply(&numbered("datagrams", 25, json!({ "type": "NodePort" }))).unwrap();
    for backend in ["a", "c"] {
        cluster.set_endpoints("datagrams", backend);
        flows.iter().for_each(|flow| wait_for("a UDP flow", backend, || flow.ask()));
    }

    // The kernel may lack SCTP sockets, so this is a bare INIT chunk from port 5000 to port 80, without a checksum.
    h1.namespace().sysctl("net.netfilter.nf_conntrack_checksum", "0").unwrap();
    let init =
        [&[0x13, 0x88, 0, 80][..], &[0; 8], &[1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1]].concat();
    let file = h1.directory().join("sctp-init");
    fs::write(&file, init).unwrap();
    cluster.client.exec(["socat", "-u", file.to_str().unwrap(), "IP4-SENDTO:10.96.0.25:132"]).unwrap();
    let translated = format!("src={} ", cluster.backends[2].pod.ipv4().unwrap());
    let list = || h1.exec(["conntrack", "-L", "-p", "sctp"]).unwrap();
    wait_until("an association", || !list().is_empty());
    let association = list();
    assert!(association.contains(&translated) && association.contains("sport=8080"), "{association}");
}

pub(super) fn exported_services_and_policy(cluster: &Cluster<'_>) {
    let (h1, client) = (cluster.lab.host(1), cluster.client.namespace());
    let [a, _, c] = &cluster.backends;
    c.host
        .meshctl(&["service", "export", "shared", "80:8080", "--address", &c.pod.ipv4().unwrap().to_string()])
        .unwrap();
    let exported = || h1.get::<Services>("/v1/services").unwrap().services;
    wait_until("the export", || !exported().is_empty());
    expect(client, [SocketAddr::new(exported()[0].addresses[0], 80)], "c");

    let directory = c.host.directory().join("policies");
    fs::create_dir(&directory).unwrap();
    let policy = "kind: NetworkPolicy\napiVersion: networking.k8s.io/v1\nmetadata: {name: c, namespace: lab}\n\
        spec: {podSelector: {}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}], ports: [{port: 8080}]}]}\n\
        ---\nkind: Pod\napiVersion: v1\nmetadata: {name: client, namespace: lab, labels: {app: client}}\n";
    fs::write(directory.join("policy.yaml"), policy).unwrap();
    expect(a.pod.namespace(), ips(25), "c");
    let _controller = c.host.start_policy_controller(&["--policies", directory.to_str().unwrap()]).unwrap();
    expect(a.pod.namespace(), ips(25), "dropped");
    expect(client, ips(25), "c");
}
