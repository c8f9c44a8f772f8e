//! Faults on the source and destination nodes. The pods are on h1 and h2, and the command runs on h3.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::{PermissionsExt, symlink};

use meshwork_api::model::Done;
use meshwork_api::service::ServiceExports;
use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage};
use meshwork_lab::topology::HostNumber;
use meshwork_lab::{Host, Lab, Namespace, Pod};
use meshwork_wire::service::{ServiceEndpoint, ServiceKey, ServicePort, ServiceRecord};

use super::{NFT_UNDO, converges, demonstrate, finds, finds_nothing, listen, nft_rule, run, shell, step};
use crate::support::{wait_for_direct_paths, wait_until};

const WEB_TO_DB: &str = "web db:80";

/// The capabilities that the Helm chart grants.
const DAEMON_CAPABILITIES: &str = "-all,+net_admin,+net_raw,+net_broadcast,+net_bind_service";

#[test]
fn names_the_cause_and_node_of_faults_on_either_node() {
    // The fabric's end of h1's link stands for the world outside the mesh.
    let outside = HostNumber::new(1).unwrap().gateway4();
    let lab = Lab::build("tracenodes").unwrap().hosts(3).flags(1, &["--dns-upstream", &outside.to_string()]);
    let mut lab = lab.without_daemons().unwrap();
    serve_dns(lab.fabric().namespace(), outside);
    lab.start().unwrap();
    let _daemons = [1, 2].map(|number| restart_as_in_a_container(lab.host(number)));
    lab.hosts().iter().for_each(wait_for_direct_paths);
    let [web, local, db] = [(1, "web"), (1, "local"), (2, "db")].map(|(host, name)| lab.host(host).pod(name).unwrap());
    let _listeners = [local.namespace(), db.namespace(), lab.host(2).namespace(), lab.fabric().namespace()].map(listen);

    healthy(&lab, &db, outside);
    firewalls(&lab, &db);
    routes_and_pods(&lab, &web, &db);
    names_and_services(&lab, &db, outside);
    policies(&lab);
    rejects_bad_input(lab.host(3));
    for host in lab.hosts() {
        wait_until("the removal of the traces' tables and devices", || {
            !host.exec(["sh", "-c", "nft list tables; ip link"]).unwrap().contains("meshwork-t")
        });
    }
}

pub(super) fn restart_as_in_a_container(host: &Host) -> meshwork_lab::Running {
    host.stop().unwrap();
    let line = ["setpriv", "--inh-caps=-all", "--bounding-set", DAEMON_CAPABILITIES].map(Into::into);
    let daemon = host.namespace().spawn(line.into_iter().chain(host.daemon_line()), &host.log()).unwrap();
    crate::support::wait_until_healthy(host);
    daemon
}

/// Answers every query with an A record for `address`.
fn serve_dns(place: &Namespace, address: Ipv4Addr) {
    let socket = place.run(|| UdpSocket::bind((address, 53))).unwrap().unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 1500];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let Some(name) = query[12..length.max(12)].iter().position(|byte| *byte == 0) else { continue };
            let (header, record) = ([0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0], [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
            let _ = socket
                .send_to(&[&query[..2], &header, &query[12..17 + name], &record, &address.octets()].concat(), client);
        }
    });
}

fn healthy(lab: &Lab, db: &Pod, outside: Ipv4Addr) {
    use Stage::{Delivery, EgressPolicy, IngressPolicy, Mtu, Path, Reply, Route, Source};
    for host in lab.hosts() {
        let report = finds_nothing(host, WEB_TO_DB);
        let steps: Vec<_> = report.steps.iter().map(|step| (step.stage, step.node.as_str())).collect();
        let (sent, back) =
            ([Source, EgressPolicy, Route, Path].map(|stage| (stage, "h1")), [(Reply, "h1"), (Mtu, "h1")]);
        assert_eq!(steps, [&sent[..], &[(IngressPolicy, "h2"), (Delivery, "h2")], &back].concat());
    }
    let socket = db.namespace().run(|| UdpSocket::bind(("::", 80))).unwrap().unwrap();
    let (by_address, to_outside) = (format!("lab/web [{}]:80", db.ipv6().unwrap()), format!("web {outside}:80"));
    for arguments in [
        "web db",
        "web db -6",
        "web local:80",
        "web h1",
        "web h2",
        "h1 db:80",
        "h1 db -6",
        "h1 local:80",
        "h1 h2",
        "h1 h1",
        "web db:80 --udp --size 100",
        &by_address,
        &to_outside,
    ] {
        finds_nothing(lab.host(3), arguments);
    }
    socket.set_nonblocking(true).unwrap();
    assert_eq!(socket.recv(&mut [0; 200]).unwrap(), 100 - 28, "the application received a real datagram");

    let table = through_kubectl(lab.host(3), WEB_TO_DB);
    assert!(table.contains("direct and encrypted") && table.ends_with("Result:  reachable\n"), "{table}");
}

/// Runs the plugin with a kubectl that knows one node, and runs `meshctl` on `host`.
fn through_kubectl(host: &Host, arguments: &str) -> String {
    let (directory, line) = (tempfile::tempdir().unwrap(), host.meshctl_line(&[]));
    let meshctl = line.iter().map(|word| format!("'{}'", word.display())).collect::<Vec<_>>().join(" ");
    let metadata =
        r#"{"name": "p", "ownerReferences": [{"kind": "DaemonSet", "name": "meshwork", "controller": true}]}"#;
    let pods = format!(r#"{{"items": [{{"metadata": {metadata}, "status": {{"phase": "Running"}}}}]}}"#);
    let script = format!("#!/bin/sh\ncase $1 in get) echo '{pods}' ;; *) shift 8; exec {meshctl} \"$@\" ;; esac\n");
    let [kubectl, plugin] = ["kubectl", "kubectl-meshwork"].map(|name| directory.path().join(name));
    fs::write(&kubectl, script).unwrap();
    fs::set_permissions(&kubectl, fs::Permissions::from_mode(0o755)).unwrap();
    symlink(&line[0], plugin).unwrap();
    let command = format!("PATH={}:$PATH kubectl-meshwork trace {arguments}", directory.path().display());
    host.exec(["sh", "-c", &command]).unwrap()
}

fn firewalls(lab: &Lab, db: &Pod) {
    let ([h1, h2], h3) = ([1, 2].map(|number| lab.host(number).namespace()), lab.host(3));
    let firewall = |node, rule| (Stage::Firewall, node, Cause::Firewall, rule);

    let inject = nft_rule("forward", "tcp dport 80 drop");
    demonstrate("nftables on the source", h3, WEB_TO_DB, (h1, &inject, NFT_UNDO), firewall("h1", "tcp dport 80 drop"));
    let inject = nft_rule("prerouting", "tcp dport 80 reject with tcp reset");
    demonstrate(
        "nftables on the destination",
        h3,
        "web db:80 -6",
        (h2, &inject, NFT_UNDO),
        firewall("h2", "tcp reset"),
    );
    let inject = nft_rule("forward", "tcp sport 80 drop");
    let expected = (Stage::Reply, "h1", Cause::Firewall, "tcp sport 80 drop");
    demonstrate("a dropped reply", h3, WEB_TO_DB, (h1, &inject, NFT_UNDO), expected);

    // The mangle table, because meshd keeps its own accept rules in the filter table.
    for (tool, place, node) in [("iptables-nft", h1, "h1"), ("iptables-legacy", h2, "h2")] {
        let inject = format!(
            "{tool} -t mangle -A FORWARD -p tcp --dport 22 -j DROP; {tool} -t mangle -A FORWARD -p tcp --dport 80 -j DROP"
        );
        let expected = firewall(node, "-A FORWARD -p tcp -m tcp --dport 80 -j DROP");
        demonstrate(
            &format!("{tool} on {node}"),
            h3,
            WEB_TO_DB,
            (place, &inject, &format!("{tool} -t mangle -F")),
            expected,
        );
    }

    let inject = nft_rule("input", "tcp dport 80 drop");
    let expected = (Stage::Reply, "h2", Cause::NoReply, "received the packet but sent no reply");
    demonstrate("a firewall inside the pod", h3, WEB_TO_DB, (db.namespace(), &inject, NFT_UNDO), expected);
}

fn routes_and_pods(lab: &Lab, web: &Pod, db: &Pod) {
    let (h2, h3) = (lab.host(2), lab.host(3));
    finds("no TCP listener", h3, "web db:81", (Stage::Reply, "h2", Cause::NoListener, "TCP reset"));
    finds("no UDP listener", h3, "web db:81 --udp", (Stage::Reply, "h2", Cause::NoListener, "port unreachable"));

    // A foreign route, because meshd restores its own at once.
    let route = |verb| format!("ip route {verb} blackhole {}", db.ipv4().unwrap());
    let (h1, expected) = (lab.host(1).namespace(), (Stage::Route, "h1", Cause::NoRoute, "no usable route"));
    demonstrate("a blackhole route", h3, WEB_TO_DB, (h1, &route("add"), &route("del")), expected);

    finds("a hidden host", h3, "web h2:80", (Stage::Delivery, "h2", Cause::HostHidden, "does not accept"));
    h2.meshctl(&["expose"]).unwrap();
    finds_nothing(h3, "web h2:80");

    let spare = h2.pod("spare").unwrap();
    finds_nothing(h3, "web spare");
    shell(spare.namespace(), "ip link set eth0 down");
    finds("the destination's link down", h3, "web spare", (Stage::Delivery, "h2", Cause::PodLinkDown, "is down"));
    finds("the source's link down", h3, "spare web", (Stage::Source, "h2", Cause::PodLinkDown, "is down"));
    finds_nothing(h3, &format!("db {}", web.ipv4().unwrap()));
}

fn export(host: &Host, endpoints: Vec<ServiceEndpoint>) {
    let key = ServiceKey { namespace: "shop".to_owned(), name: "api".to_owned() };
    let ports = vec![ServicePort { name: String::new(), protocol: 6, port: 8080 }];
    let services = vec![(key, ServiceRecord { since_s: 1, is_headless: false, ports, endpoints })];
    let Done {} =
        host.api().post("/v1/services/offer", &ServiceExports { source: "kubernetes".to_owned(), services }).unwrap();
}

fn names_and_services(lab: &Lab, db: &Pod, outside: Ipv4Addr) {
    let (h3, fabric) = (lab.host(3), lab.fabric().namespace());
    let endpoints =
        vec![ServiceEndpoint { addresses: db.addresses().to_vec(), hostname: String::new(), ports: vec![80] }];
    export(lab.host(2), endpoints.clone());
    let report = finds_nothing(h3, "web api.shop.svc.clusterset.local.:8080");
    assert!(step(&report, Stage::Service).detail.ends_with(&format!("{}:80", db.ipv4().unwrap())), "{report:#?}");
    assert_eq!([Stage::Dns, Stage::Delivery].map(|stage| &step(&report, stage).node), ["h1", "h2"]);
    finds_nothing(h3, "h1 shop/api:8080 -6");
    export(lab.host(2), Vec::new());
    finds(
        "a Service without endpoints",
        h3,
        "web shop/api:8080",
        (Stage::Service, "h1", Cause::NoEndpoints, "shop/api"),
    );
    export(lab.host(2), endpoints);
    finds_nothing(h3, "web shop/api:8080");

    // kube-proxy's rule for a Service without endpoints.
    let inject = format!(
        "iptables-legacy -N KUBE-SERVICES; iptables-legacy -A FORWARD -j KUBE-SERVICES; iptables-legacy -A KUBE-SERVICES \
         -d {outside} -p tcp --dport 80 -m comment --comment 'shop/db has no endpoints' -j REJECT"
    );
    let fault = (lab.host(1).namespace(), &inject[..], "iptables-legacy -F KUBE-SERVICES");
    let expected = (Stage::Service, "h1", Cause::NoEndpoints, "no ready endpoint");
    demonstrate("kube-proxy with iptables-legacy", h3, &format!("web {outside}:80"), fault, expected);

    // The upstream server answers every query, including one for `typo.shop.`.
    finds("a missing Service", h3, "web shop/typo:80", (Stage::Dns, "h1", Cause::UnknownName, "typo"));
    converges(h3, "web typo.shop:80");
    finds("an unknown name", h3, "web missing:80", (Stage::Dns, "h1", Cause::UnknownName, "missing"));
    let inject = nft_rule("input", "iifname \"mw*\" udp dport 53 drop");
    let (place, expected) = (lab.host(1).namespace(), (Stage::Dns, "h1", Cause::Firewall, "udp dport 53 drop"));
    demonstrate("a firewall before the DNS server", h3, "web one.example:80", (place, &inject, NFT_UNDO), expected);
    shell(fabric, &nft_rule("input", "th dport 53 drop"));
    let expected = (Stage::Dns, "h1", Cause::DnsFailure, &outside.to_string()[..]);
    finds("a broken upstream DNS server", h3, "web two.example:80", expected);
    shell(fabric, NFT_UNDO);
    finds_nothing(h3, "web two.example:80");

    let inject = nft_rule("input", "meta length > 1000 drop");
    let expected = (Stage::Mtu, "", Cause::MtuBlackHole, "lost without an ICMP error");
    demonstrate("an MTU black hole outside", h3, &format!("web {outside}:80"), (fabric, &inject, NFT_UNDO), expected);
}

fn policies(lab: &Lab) {
    let (h3, directory) = (lab.host(3), tempfile::tempdir().unwrap());
    let flags = ["--policies", directory.path().to_str().unwrap()];
    let _controllers = [1, 2].map(|number| lab.host(number).start_policy_controller(&flags).unwrap());
    let file = directory.path().join("policy.yaml");
    let is_enforced = |report: &_| {
        [Stage::EgressPolicy, Stage::IngressPolicy]
            .iter()
            .all(|stage| step(report, *stage).detail.contains("no policy restricts"))
    };
    wait_until("both policy controllers", || is_enforced(&converges(h3, WEB_TO_DB)));
    for (direction, stage, node) in [("Ingress", Stage::IngressPolicy, "h2"), ("Egress", Stage::EgressPolicy, "h1")] {
        let name = format!("deny-{}", direction.to_lowercase());
        let policy = format!(
            "kind: NetworkPolicy\napiVersion: networking.k8s.io/v1\nmetadata: {{name: {name}, namespace: lab}}\n\
             spec: {{podSelector: {{}}, policyTypes: [{direction}]}}\n"
        );
        fs::write(directory.path().join(".new"), policy).unwrap();
        fs::rename(directory.path().join(".new"), &file).unwrap();
        finds(&format!("an {} policy", direction.to_lowercase()), h3, WEB_TO_DB, (stage, node, Cause::Policy, &name));
        fs::remove_file(&file).unwrap();
        finds_nothing(h3, WEB_TO_DB);
    }
}

fn rejects_bad_input(host: &Host) {
    for (arguments, message) in [
        ("nobody db", "not a pod or node"),
        ("web shop/api", "use shop/api:PORT"),
        ("web api.shop.svc.clusterset.local.", "without a port"),
        ("web db --udp", "needs a destination port"),
        ("web db --size 9000", "the size must be"),
        ("web db --size 1", "the size must be"),
        ("web db:0", "1 to 65535"),
        ("web 224.0.0.1", "unicast"),
        ("web db --timeout 61", "1 to 60 seconds"),
    ] {
        let output = run(host, arguments);
        assert!(
            output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(message),
            "{output:?}"
        );
    }
}
