//! Traffic of isolated pools.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use meshwork_api::model::{Lease, PathKind, Paths};
use meshwork_api::service::Services;
use meshwork_api::trace::{TraceCause, TraceReport};
use meshwork_lab::{Host, Lab, Ping};

use super::{GROUP4, GROUP6, PORT, Pod, assert_deliveries, assert_separated, pairs, refusal};
use crate::support::{wait_until, wait_until_healthy};

fn create_isolated(host: &Host, name: &str) -> String {
    host.meshctl(&["pool", "create", name, "--isolated"]).unwrap().trim().to_owned()
}

fn has_rules(host: &Host) -> bool {
    let ruleset = host.exec(["nft", "list", "ruleset"]).unwrap_or_default();
    ruleset.contains("isolat") || ruleset.contains("members")
}

#[test]
fn isolated_pods_exchange_unicast_multicast_and_service_traffic_only_with_each_other() {
    let lab = Lab::build("poolapart").unwrap().hosts(2).up().unwrap();
    let [one, two] = [1, 2].map(|number| lab.host(number));
    for name in ["db", "ci"] {
        create_isolated(one, name);
    }
    one.meshctl(&["pool", "create", "open"]).unwrap();
    let (plain, open) = (Pod::attach(one, "plain", &[]), Pod::attach(two, "open", &["--pool", "open"]));
    assert!(!has_rules(one), "a pool without pods needs no rules");
    let [db, db2, db3] =
        [(one, "db"), (one, "db2"), (two, "db3")].map(|(host, name)| Pod::attach(host, name, &["--pool", "db"]));
    let ci = Pod::attach(two, "ci", &["--pool", "ci"]);
    let groups: [&[&Pod<'_>]; 3] = [&[&plain, &open], &[&db, &db2, &db3], &[&ci]];
    let pods = groups.concat();
    assert_separated(&groups);

    pods.iter().for_each(|pod| pod.join_groups());
    let destinations = [IpAddr::from(GROUP4), IpAddr::from(GROUP6)];
    let mut expected = BTreeSet::new();
    for (from, to) in pairs(&groups) {
        let leaves_node = from.name.starts_with("db") && from.host.number() != to.host.number();
        let reaching = destinations.into_iter().filter(|group| group.is_ipv4() || !leaves_node);
        expected.extend(reaching.map(|group| (from.name.to_owned(), to.name.to_owned(), group)));
    }
    assert_deliveries(&pods, &destinations, &expected);

    for backend in [&db3, &open] {
        let (port, address) = (format!("{PORT}/udp"), backend.addresses[0].to_string());
        two.meshctl(&["service", "export", backend.name, &port, "--address", &address]).unwrap();
    }
    let services = || one.get::<Services>("/v1/services").unwrap().services;
    wait_until("both services", || services().iter().filter(|service| !service.addresses.is_empty()).count() == 2);
    let (mut vips, mut expected) = (Vec::new(), BTreeSet::new());
    for service in services() {
        let vip = service.addresses.into_iter().find(IpAddr::is_ipv4).unwrap();
        let clients = pairs(&groups).into_iter().filter(|(_, to)| to.name == service.name);
        expected.extend(clients.map(|(from, to)| (from.name.to_owned(), to.name.to_owned(), vip)));
        vips.push(vip);
    }
    assert_deliveries(&pods, &vips, &expected);

    wait_until("the node's DNS server", || {
        let answer =
            db.namespace.exec(["dig", "+short", "+tries=1", "@169.254.67.53", "-x", &db3.addresses[0].to_string()]);
        answer.is_ok_and(|answer| answer.contains("db3"))
    });
    for outside in two.underlay().into_iter().chain(one.underlay()) {
        wait_until("a reply from outside the overlay", || Ping::to(outside).run(&db.namespace).unwrap().received == 1);
    }
    for address in &db.addresses {
        wait_until("a reply to the own host", || Ping::to(*address).run(one.namespace()).unwrap().received == 1);
    }

    for (from, to, detail) in
        [(&plain, &db3, "destination is in the isolated pool db"), (&ci, &plain, "source is in the isolated pool ci")]
    {
        let [from, to] = [from, to].map(|pod| pod.addresses[0].to_string());
        // The pool's name is missing if the rules are replaced during the trace.
        wait_until(detail, || {
            let line = one.meshctl_line(&["trace", &from, &to, "--timeout", "20", "-o", "json"]);
            let report = serde_json::from_slice::<TraceReport>(&one.namespace().output(line).unwrap().stdout);
            let last = report.ok().and_then(|mut report| report.steps.pop());
            last.is_some_and(|last| last.cause == Some(TraceCause::PoolIsolation) && last.detail.contains(detail))
        });
    }

    assert!(has_rules(one));
    [&db, &db2].into_iter().for_each(Pod::detach);
    wait_until("the rules to go with the last pod", || !has_rules(one));
    two.stop().unwrap();
    assert!(has_rules(two));
    two.exec(two.daemon_line().into_iter().chain(["--purge".into()])).unwrap();
    assert!(!has_rules(two));
}

#[test]
fn isolation_holds_on_vxlan_without_a_daemon_and_after_a_flush() {
    let off = ["--encryption", "off"];
    let lab = Lab::build("poolvxlan").unwrap().hosts(2).flags(1, &off).flags(2, &off).up().unwrap();
    let [one, two] = [1, 2].map(|number| lab.host(number));
    create_isolated(one, "db");
    let [plain, plain2] = [(one, "plain"), (two, "plain2")].map(|(host, name)| Pod::attach(host, name, &[]));
    let [db, db2] = [(one, "db"), (two, "db2")].map(|(host, name)| Pod::attach(host, name, &["--pool", "db"]));
    let check = || assert_separated(&[&[&plain, &plain2], &[&db, &db2]]);
    check();
    for host in [one, two] {
        wait_until("a VXLAN path", || {
            host.get::<Paths>("/v1/paths").unwrap().paths.iter().any(|path| path.kind == PathKind::Vxlan)
        });
    }
    check();

    // The other daemon is paused, because it would withdraw the path to a dead peer.
    two.pause().unwrap();
    one.kill().unwrap();
    check();
    two.resume().unwrap();
    one.start().unwrap();
    check();
    wait_until_healthy(one);

    wait_until("the interlock", || one.exec(["nft", "list", "tables"]).unwrap().contains("meshwork-interlock"));
    let intruder = plain.namespace.run(|| UdpSocket::bind(("0.0.0.0", 0))).unwrap().unwrap();
    let target = db.namespace.run(|| UdpSocket::bind(("0.0.0.0", PORT + 1))).unwrap().unwrap();
    target.set_nonblocking(true).unwrap();
    one.pause().unwrap();
    one.exec(["nft", "flush", "ruleset"]).unwrap();
    intruder.send_to(b"flushed", (db.addresses[0], PORT + 1)).unwrap();
    one.resume().unwrap();
    wait_until("the repair", || has_rules(one));
    check();
    assert!(target.recv(&mut [0; 16]).is_err(), "a packet passed while the rules were missing");
}

#[test]
fn a_pod_can_be_in_two_pools_and_policy_applies_within_a_pool() {
    const ONLY_PORT_80: &str = "
kind: NetworkPolicy
apiVersion: networking.k8s.io/v1
metadata: {name: open, namespace: shop}
spec: {podSelector: {}, ingress: [{ports: [{port: 80}]}]}
";
    let lab = Lab::build("poolboth").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let cidrs = ["front", "back"].map(|name| create_isolated(host, name));
    let [front, back] = ["front", "back"].map(|name| Pod::attach(host, name, &["--pool", name, "--namespace", "shop"]));
    let both = Pod::attach(host, "both", &["--pool", "front", "--interface", "front0"]);
    host.meshctl(&["attach", both.namespace.name(), "--pool", "back", "--interface", "back0"]).unwrap();
    for (cidr, interface) in cidrs.iter().zip(["front0", "back0"]) {
        both.namespace.exec(["ip", "route", "replace", cidr, "via", "169.254.1.1", "dev", interface]).unwrap();
    }
    let ports = [80, 81];
    let _listeners = [&front, &back]
        .map(|pod| ports.map(|port| pod.namespace.run(|| TcpListener::bind(("::", port))).unwrap().unwrap()));
    let connects = |from: &Pod<'_>, to: &Pod<'_>, port| {
        let connect =
            || TcpStream::connect_timeout(&SocketAddr::new(to.addresses[0], port), Duration::from_millis(500));
        from.namespace.run(connect).unwrap().is_ok()
    };
    wait_until("connections into both pools", || connects(&both, &front, 81) && connects(&both, &back, 81));
    assert!(refusal(host, &["pool", "remove", "back"]).contains("2 pods"));

    let manifests = host.directory().join("manifests");
    fs::create_dir(&manifests).unwrap();
    fs::write(manifests.join("open.yaml"), ONLY_PORT_80).unwrap();
    let _controller = host.start_policy_controller(&["--policies", manifests.to_str().unwrap()]).unwrap();
    wait_until("the policy", || !connects(&both, &back, 81) && connects(&both, &back, 80));
    assert!(!connects(&front, &back, 80), "the policy allows this, but the pool does not");

    // Another plugin would create this lease's link, so the rules must match its addresses.
    let request = serde_json::json!({
        "sandbox": "unlinked", "interface": "net1", "netns": host.sandbox("front").netns, "pool": "back", "address_only": true,
    });
    let lease: Lease = host.api().post("/v1/pods", &request).unwrap();
    wait_until("the rules for an address-only lease", || {
        let rules = host.exec(["nft", "list", "chain", "inet", "meshwork", "isolation"]).unwrap_or_default();
        ["from", "to"].iter().all(|side| rules.contains(&format!("{} : jump isolated_{side}_", lease.addresses[0])))
    });
}
