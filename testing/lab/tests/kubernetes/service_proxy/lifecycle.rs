//! Diagnostics, other firewalls, and what survives a flush, a takeover, a restart and a reboot.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::thread;

use meshwork_api::model::Status;
use meshwork_lab::Host;
use serde_json::json;

use super::peers::{Server, ask, expect, expect_status};
use super::{Cluster, at, cluster_ips as ips, flags, numbered};
use crate::racks::wait_for_text;
use crate::services::{endpoint, service, slice};
use crate::support::{wait_until, wait_until_healthy};

#[track_caller]
fn wait_for_reason(host: &Host, text: &str) {
    wait_until(text, || host.get::<Status>("/v1/status").is_ok_and(|status| status.reasons.concat().contains(text)));
}

pub(super) fn diagnostics(cluster: &Cluster<'_>) {
    let h1 = cluster.lab.host(1);
    let listing = h1.meshctl(&["services"]).unwrap();
    let web = listing.lines().find(|line| line.contains("10.96.0.20:80/tcp")).unwrap();
    let backend = format!("{}:8080", cluster.backends[2].pod.ipv4().unwrap());
    assert!(web.starts_with("web.default") && web.contains("ClusterIP") && web.contains(&backend), "{listing}");
    let trace =
        |to| String::from_utf8(h1.namespace().output(h1.meshctl_line(&["trace", "client", to])).unwrap().stdout);
    for (to, step) in [
        ("10.96.0.23:80", "Service default/balanced is translated to"),
        ("10.96.0.22:80", "Service default/port has no ready endpoint"),
        ("10.96.0.99:80", "no Service has the address"),
    ] {
        wait_for_text(&[step], || trace(to).unwrap());
    }
    // The metrics show the same periodic summary.
    wait_until("a current summary", || cluster.summary().services == 6);
    let metrics = expect_status(h1.namespace(), SocketAddr::from(([127, 0, 0, 1], 6782)), "/metrics", "200");
    assert!(
        metrics.contains("meshwork_proxy_services 6\n") && metrics.contains("proxy_failures_total 0\n"),
        "{metrics}"
    );

    h1.exec("nft add table ip kube-proxy".split(' ')).unwrap();
    wait_for_reason(h1, "kube-proxy is running or has left rules (nftables table ip kube-proxy)");
    h1.exec("nft delete table ip kube-proxy".split(' ')).unwrap();
    h1.exec("ip6tables-nft -t nat -N KUBE-SERVICES".split(' ')).unwrap();
    wait_for_reason(h1, "ip6tables chain KUBE-SERVICES");
}

/// The first node denies input and forwarding by default, and sends a node port's traffic to the second node's address.
pub(super) fn host_firewall(cluster: &Cluster<'_>) {
    let [h1, h2, h3] = [1, 2, 3].map(|number| cluster.lab.host(number));
    let _servers = [Server::start(h1.namespace(), "h1"), Server::start(h2.namespace(), "h2")];
    let (outside, port) = (h3.namespace(), [at(h1.underlay(), 30_022)[0]]);
    let point_at =
        |host: &Host| cluster.api.apply(&slice("port", "IPv4", &[endpoint(host.underlay()[0], host)])).unwrap();
    cluster
        .api
        .apply(&numbered("port", 22, json!({ "type": "NodePort", "externalTrafficPolicy": "Cluster" })))
        .unwrap();
    point_at(h1);
    expect(outside, port, "h1");
    let established = "-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT";
    for rule in [established, "-A INPUT ! -p tcp -j ACCEPT", "-P INPUT DROP", "-P FORWARD DROP"] {
        h1.exec(["iptables-nft"].into_iter().chain(rule.split(' '))).unwrap();
    }
    expect_status(outside, at(h1.underlay(), 10_256)[0], "/healthz", "200");
    expect_status(outside, at(h1.underlay(), 31_000)[0], "/", "200");
    expect(outside, port, "dropped");
    let disguised = json!({ "clusterIP": "10.96.0.30", "ports": [{ "name": "tcp", "port": 10_256 }] });
    cluster.api.apply(&slice("disguised", "IPv4", &[endpoint(h1.underlay()[0], h1)])).unwrap();
    cluster.api.apply(&service("disguised", &disguised)).unwrap();
    let to = [SocketAddr::from(([10, 96, 0, 30], 10_256))];
    wait_until("the Service", || cluster.summary().services == 7);
    expect(cluster.client.namespace(), to, "dropped");
    point_at(h2);
    expect(outside, port, "h2");
}

pub(super) fn repair_takeover_and_outage(cluster: &mut Cluster<'_>) {
    let (lab, client) = (cluster.lab, cluster.client.namespace().clone());
    let h1 = lab.host(1);
    let flags = flags(&cluster.api, h1);
    let flags = flags.each_ref().map(String::as_str);
    cluster.set_endpoints("web", "ab");
    expect(&client, ips(20), "ab");
    for damage in ["flush ruleset", "flush map inet meshwork-proxy backends4"] {
        h1.exec(["nft", damage]).unwrap();
        expect(&client, ips(20), "ab");
    }
    wait_until_healthy(h1);

    // A set of the wrong type prevents the repair.
    let (outside, health) = (lab.host(3).namespace(), at(h1.underlay(), 10_256)[0]);
    let table = "inet meshwork-proxy";
    let conflict = format!("delete table {table}; add table {table}; add set {table} frontends4 {{ type mark; }}");
    h1.exec(["nft", &conflict]).unwrap();
    wait_for_reason(h1, "changes of Services are not applied");
    expect_status(outside, health, "/livez", "503");
    assert!(cluster.summary().failures < 25, "one retry per second: the node did not wait for 30 s of failures");
    h1.exec(["nft", &format!("delete table {table}")]).unwrap();
    expect_status(outside, health, "/livez", "200");

    h1.exec("ip address add 192.0.2.77/32 dev lo".split(' ')).unwrap();
    thread::scope(|scope| {
        let takeover = scope.spawn(|| {
            h1.take_over_with(&[&flags[..], &["--node-port-address=192.0.2.0/24"]].concat()).unwrap();
            expect(&client, [SocketAddr::from(([192, 0, 2, 77], 30_023))], "ab");
        });
        while !takeover.is_finished() {
            ask(&client, ips(20)[0]);
        }
    });

    // Without the API server, a restart keeps the rules, and the cache restores them after a flush or a reboot.
    let _server = Server::start(lab.host(3).namespace(), "outside");
    cluster.api.apply(&slice("web", "IPv4", &[endpoint(lab.host(3).underlay()[0], lab.host(3))])).unwrap();
    expect(&client, [ips(20)[0]], "outside");
    let cache = h1.state().join("proxy-cache");
    wait_until("a current cache", || cache.join("snapshot.json").exists() && !cache.join("outdated").exists());
    cluster.api.stop();
    h1.kill().unwrap();
    assert_eq!(ask(&client, ips(20)[0]).0, "outside");
    h1.start_with(&flags).unwrap();
    wait_for_reason(h1, "service proxy: cannot watch");
    assert_eq!(ask(&client, ips(20)[0]).0, "outside");
    expect_status(lab.host(3).namespace(), at(h1.underlay(), 31_000)[0], "/", "200");
    h1.kill().unwrap();
    h1.exec(["nft", &format!("flush table {table}")]).unwrap();
    h1.start_with(&flags).unwrap();
    expect(&client, [ips(20)[0]], "outside");
    lab.reboot(1).unwrap();
    h1.start_with(&flags).unwrap();
    expect(h1.namespace(), [ips(20)[0]], "outside");

    let has_table = |host: &Host| host.exec(["nft", "list", "tables"]).unwrap().contains("meshwork-proxy");
    assert!(has_table(h1) && has_table(lab.host(2)));
    h1.stop().unwrap();
    h1.exec(h1.daemon_line().into_iter().chain([OsString::from("--purge")])).unwrap();
    assert!(!has_table(h1) && !cache.exists());
    lab.host(2).take_over().unwrap();
    wait_until("a proxy that is off to remove its table", || !has_table(lab.host(2)));
}
