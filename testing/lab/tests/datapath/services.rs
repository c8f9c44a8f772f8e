//! Services exported by clusters and hosts. Checked with `dig`, `curl` and clients that keep one connection.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use meshwork_api::model::Done;
use meshwork_api::service::{HostExported, ServiceExports, Services};
use meshwork_lab::{Host, Lab, Namespace, Pod, Progress, Running, eventually, took_within};
use meshwork_wire::service::{ServiceEndpoint, ServiceKey, ServicePort, ServiceRecord};
use serde_json::json;

use crate::support::wait_until;

const DEADLINE: Duration = Duration::from_secs(20);

/// The target for endpoint changes to take effect.
const PROPAGATION_TARGET: Duration = Duration::from_secs(2);

/// Replies over HTTP and UDP with its name and the client's address.
const SERVER: &str = r#"
import asyncio, sys
name, port = sys.argv[1], int(sys.argv[2])
say = lambda peer: f"{name} {peer[0].removeprefix('::ffff:')}".encode()
async def tcp(reader, writer):
    while line := await reader.readline():
        if not line.strip():
            said = say(writer.get_extra_info("peername"))
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(said), said))
class Udp(asyncio.DatagramProtocol):
    def connection_made(self, transport): self.transport = transport
    def datagram_received(self, data, peer): self.transport.sendto(say(peer), peer)
async def main():
    server = await asyncio.start_server(tcp, None, port)
    await asyncio.get_running_loop().create_datagram_endpoint(Udp, local_addr=("::", port))
    print("serving", flush=True)
    await server.serve_forever()
asyncio.run(main())
"#;

/// Sends requests on one connection or socket, and prints each reply.
const CLIENT: &str = r#"
import socket, sys, time
kind, to, port = sys.argv[1], sys.argv[2], int(sys.argv[3])
peer = socket.socket(socket.AF_INET, socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM)
peer.settimeout(0.5)
peer.connect((to, port))
while True:
    try:
        peer.send(b"\r\n")
        print(peer.recv(999).split(b"\r\n")[-1].decode(), flush=True)
    except OSError as error:
        print("nobody", error, flush=True)
    time.sleep(0.1)
"#;

fn serve(host: &Host, place: &Namespace, name: &str, port: &str) -> Running {
    let log = host.directory().join(format!("{name}-{port}.server"));
    let mut server = place.spawn(["python3", "-c", SERVER, name, port], &log).unwrap();
    server.wait_for("serving", DEADLINE).unwrap();
    server
}

fn start_client(host: &Host, place: &Namespace, kind: &str, to: IpAddr, port: &str) -> Running {
    let log = host.directory().join(format!("{kind}-{port}.client"));
    place.spawn(["python3", "-c", CLIENT, kind, &to.to_string(), port], &log).unwrap()
}

/// The server that replied last. Timeouts are skipped.
fn latest(client: &Running) -> String {
    let printed = client.printed();
    let mut servers = printed.lines().filter_map(|line| line.split(' ').next());
    servers.rfind(|server| *server != "nobody").unwrap_or_default().to_owned()
}

/// Resolves a name.
fn dig(place: &Namespace, words: &[&str]) -> BTreeSet<String> {
    let line = ["dig", "@169.254.67.53", "+short", "+tries=1", "+time=5"].into_iter().chain(words.iter().copied());
    let reported = String::from_utf8(place.output(line).unwrap().stdout).unwrap();
    reported.lines().filter(|line| !line.starts_with(';')).map(str::to_owned).collect()
}

/// Waits for the one address of a name.
fn address(place: &Namespace, name: &str, kind: &str) -> IpAddr {
    let poll = || match dig(place, &[name, kind]).first().and_then(|reported| reported.parse().ok()) {
        Some(address) => Ok(Progress::Done(address)),
        None => Ok(Progress::Missing(format!("an address at {}", place.name()))),
    };
    eventually(DEADLINE, name, poll).unwrap()
}

/// The exit code of `curl`, with the server's name and the client address that it saw.
fn fetch(place: &Namespace, to: IpAddr, port: u16, connect_timeout_s: &str) -> (Option<i32>, Option<(String, IpAddr)>) {
    let url = format!("http://{}/", SocketAddr::new(to, port));
    let output = place.output(["curl", "-s", "--max-time", "5", "--connect-timeout", connect_timeout_s, &url]).unwrap();
    let reported = String::from_utf8(output.stdout).unwrap();
    let answer = reported.split_once(' ').map(|(name, seen)| (name.to_owned(), seen.parse().unwrap()));
    (output.status.code(), answer)
}

/// Like `fetch`, but the request must succeed or be refused (`None`).
fn request(place: &Namespace, to: IpAddr, port: u16) -> Option<(String, IpAddr)> {
    let (code, answer) = fetch(place, to, port, "5");
    assert!(matches!(code, Some(0 | 7)), "answered or refused, and never left waiting: {code:?} from {}", place.name());
    answer
}

/// Waits until exactly these servers reply to a whole series of requests. One that goes to a removed endpoint is given up
/// early, or its timeout would be measured instead of the removal.
fn wait_for_backends(place: &Namespace, to: IpAddr, names: &[&str]) -> Duration {
    let started_at = Instant::now();
    let wanted: BTreeSet<String> = names.iter().map(|name| (*name).to_owned()).collect();
    eventually(DEADLINE * 2, &format!("{wanted:?} to answer {}", place.name()), || {
        let answered = Vec::from_iter((0..6).filter_map(|_| fetch(place, to, 80, "0.5").1).map(|(name, _)| name));
        let is_whole = answered.len() == 6 || names.is_empty();
        Ok(if is_whole && BTreeSet::from_iter(answered.clone()) == wanted {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{answered:?}"))
        })
    })
    .unwrap();
    started_at.elapsed()
}

fn export(host: &Host, name: &str, port: &str, pod: &Pod) {
    let [v4, v6] = [pod.ipv4().unwrap(), pod.ipv6().unwrap()].map(|address| address.to_string());
    let reported = host.meshctl(&["service", "offer", name, port, "--address", &v4, "--address", &v6]).unwrap();
    assert!(reported.trim_end().ends_with(".svc.clusterset.local"), "{reported}");
}

fn clusters(name: &str, clusters: &[&str]) -> Lab {
    let build = Lab::build(name).unwrap().hosts(clusters.len() as u16);
    let build =
        (1..).zip(clusters).fold(build, |build, (number, cluster)| build.flags(number, &["--cluster", cluster]));
    build.up().unwrap()
}

/// Replaces the table with the maps of release 0.1.0 and the rules that use them.
fn released_table() -> String {
    let table = "inet meshwork-services";
    let mut commands = vec![format!("delete table {table}; add table {table}")];
    for (ip, family) in [("ip", 4), ("ip6", 6)] {
        commands.push(format!("add chain {table} to{family}"));
        for size in 1..=16 {
            let key = format!("{ip} daddr . meta l4proto . th dport . numgen random mod {size}");
            commands.push(format!("add map {table} to{family}_{size} {{ typeof {key} : {ip} daddr . th dport; }}"));
            commands.push(format!("add rule {table} to{family} dnat {ip} to {key} map @to{family}_{size}"));
        }
    }
    commands.join("; ")
}

#[test]
fn a_service_is_reachable_from_all_clusters_and_prefers_local_endpoints() {
    let lab = clusters("services", &["a", "a", "b"]);
    let [one, two, three] = [1, 2, 3].map(|number| lab.host(number));
    let (client, here, there) = (one.pod("client").unwrap(), two.pod("here").unwrap(), three.pod("there").unwrap());
    let _servers = [serve(two, here.namespace(), "here", "8080"), serve(three, there.namespace(), "there", "8080")];

    export(three, "web.shop", "80:8080", &there);
    let (pod, name) = (client.namespace(), "web.shop.svc.clusterset.local");
    let [v4, v6] = ["a", "aaaa"].map(|kind| address(pod, name, kind));
    assert_eq!(address(three.namespace(), name, "a"), v4, "it is the same everywhere");
    wait_for_backends(pod, v4, &["there"]);
    for (to, own) in [(v4, client.ipv4().unwrap()), (v6, client.ipv6().unwrap())] {
        assert_eq!(request(pod, to, 80), Some(("there".to_owned(), own)), "the server sees the pod");
        let (answering, seen) = request(one.namespace(), to, 80).unwrap();
        assert_eq!((answering.as_str(), own_addresses(one).contains(&seen)), ("there", true), "hosts are clients, too");
        assert_eq!(request(pod, to, 81), None, "no other port is offered");
    }
    wait_for_backends(there.namespace(), v4, &["there"]);
    assert_eq!(request(there.namespace(), v4, 80).unwrap().0, "there", "a pod reaches itself");

    let mut established = start_client(one, pod, "tcp", v4, "80");
    established.wait_for("there", DEADLINE).unwrap();
    export(two, "web.shop", "80:8080", &here);
    took_within("a new endpoint to be used by its cluster", wait_for_backends(pod, v4, &["here"]), PROPAGATION_TARGET);
    assert_eq!(request(there.namespace(), v4, 80).unwrap().0, "there", "each cluster prefers its own endpoints");
    let in_b = address(pod, "web.shop.svc.b.mesh.local", "a");
    // The name of one cluster selects that cluster's endpoints.
    wait_for_backends(pod, in_b, &["there"]);
    let replies = || established.printed().matches("there").count();
    let before = replies();
    wait_until("another reply on the established connection", || replies() > before);
    let listed = one.meshctl(&["services"]).unwrap();
    assert!(listed.contains("web.shop") && listed.contains("h2") && listed.contains("h3"), "{listed}");

    here.detach().unwrap();
    took_within("endpoint removed with its pod", wait_for_backends(pod, v4, &["there"]), PROPAGATION_TARGET);
    three.kill().unwrap();
    three.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    wait_for_backends(pod, v4, &["there"]);
    one.exec(["nft", "delete", "table", "inet", "meshwork-services"]).unwrap();
    wait_for_backends(pod, v4, &["there"]);

    one.stop().unwrap();
    one.exec(["nft", &released_table()]).unwrap();
    let table = || one.exec(["nft", "list table inet meshwork-services"]).unwrap();
    assert!(table().contains("to6_16") && fetch(pod, v4, 80, "5").1.is_none());
    one.start().unwrap();
    wait_for_backends(pod, v4, &["there"]);
    assert!(!table().contains("to6_16"), "the released maps are removed");

    three.meshctl(&["service", "withdraw", "web.shop"]).unwrap();
    eventually(DEADLINE, "the name to go", || {
        let reported = dig(pod, &[name]);
        Ok(if reported.is_empty() { Progress::Done(()) } else { Progress::Missing(format!("{reported:?}")) })
    })
    .unwrap();
    wait_for_backends(pod, v4, &[]);
    assert_eq!((request(pod, v4, 80), request(one.namespace(), v4, 80)), (None, None), "refused at once");
}

#[test]
fn plain_hosts_export_services_and_a_dead_hosts_endpoints_are_not_used() {
    let lab = clusters("servicesgone", &["a", "b", "c"]);
    let [one, two, three] = [1, 2, 3].map(|number| lab.host(number));
    let _servers = [two, three].map(|host| serve(host, host.namespace(), &host.number().to_string(), "5353"));
    let client = one.pod("client").unwrap();
    for host in [two, three] {
        host.meshctl(&["service", "offer", "clock", "80:5353", "53:5353/udp"]).unwrap();
    }
    let v4 = address(client.namespace(), "clock.default.svc.clusterset.local", "a");
    wait_for_backends(client.namespace(), v4, &[]);
    for host in [two, three] {
        host.meshctl(&["expose"]).unwrap();
    }
    eventually(DEADLINE, "an exposed host to answer", || {
        let answer = request(client.namespace(), v4, 80);
        Ok(if answer.is_some() { Progress::Done(()) } else { Progress::Missing("an answer".to_owned()) })
    })
    .unwrap();

    let mut datagrams = start_client(one, client.namespace(), "udp", v4, "53");
    datagrams.wait_for(&client.ipv4().unwrap().to_string(), DEADLINE).unwrap();
    let (used, other) = if latest(&datagrams) == "h2" { (two, "h3") } else { (three, "h2") };
    used.kill().unwrap();
    let killed = Instant::now();
    eventually(DEADLINE, "a reply from the other host", || {
        let latest = latest(&datagrams);
        Ok(if latest == other { Progress::Done(()) } else { Progress::Missing(latest) })
    })
    .unwrap();
    took_within(
        "UDP flow moved to another backend after its host was killed",
        killed.elapsed(),
        Duration::from_secs(5),
    );
    wait_for_backends(client.namespace(), v4, &[other]);
}

/// The servers that answer 30 requests. Of two with equal shares, one is missed once in 500 million series.
fn answering(place: &Namespace, to: IpAddr) -> Vec<String> {
    Vec::from_iter(BTreeSet::from_iter((0..30).map(|_| request(place, to, 80).unwrap().0)))
}

#[test]
fn a_spread_service_uses_all_clusters_that_answer() {
    let lab = clusters("servicesspread", &["a", "b"]);
    let [one, two] = [1, 2].map(|number| lab.host(number));
    let (client, here, there) = (one.pod("client").unwrap(), one.pod("here").unwrap(), two.pod("there").unwrap());
    let _servers = [serve(one, here.namespace(), "here", "8080"), serve(two, there.namespace(), "there", "8080")];
    let spread = |host: &Host, pod: &Pod| {
        let addresses = format!("--address={},{}", pod.ipv4().unwrap(), pod.ipv6().unwrap());
        host.meshctl(&["service", "export", "web", "80:8080", &addresses, "--spread"]).unwrap();
    };
    spread(one, &here);
    spread(two, &there);
    let pod = client.namespace();
    let [v4, v6] = ["a", "aaaa"].map(|kind| address(pod, "web.default.svc.clusterset.local", kind));
    for (place, to) in [(pod, v4), (pod, v6), (two.namespace(), v4)] {
        wait_for_backends(place, to, &["here", "there"]);
    }
    assert_eq!(answering(pod, address(pod, "web.default.svc.b.mesh.local", "a")), ["there"]);

    // The other cluster's choice does not override this one's.
    export(one, "web", "80:8080", &here);
    wait_until("local-first balancing", || answering(pod, v4) == ["here"]);
    let listed = one.meshctl(&["service", "list"]).unwrap();
    assert!(listed.contains("cluster b: differs from cluster a in Spread"), "{listed}");

    spread(one, &here);
    one.kill().unwrap();
    one.exec(["nft", "delete table inet meshwork-services"]).unwrap();
    one.start().unwrap();
    wait_for_backends(pod, v4, &["here", "there"]);
    two.kill().unwrap();
    wait_until("only the live endpoint to be used", || (0..30).all(|_| fetch(pod, v4, 80, "0.5").1.is_some()));
}

#[test]
fn a_client_keeps_its_endpoint_until_that_goes_or_the_affinity_expires() {
    let lab = clusters("servicessticky", &["a", "b"]);
    let [one, two] = [1, 2].map(|number| lab.host(number));
    let (client, here, there) = (one.pod("client").unwrap(), one.pod("here").unwrap(), two.pod("there").unwrap());
    let _servers = [serve(one, here.namespace(), "here", "8080"), serve(two, there.namespace(), "there", "8080")];
    let offer = |host: &Host, name: &str, pod: &Pod, affinity_s: u32| {
        let addresses = [pod.ipv4().unwrap(), pod.ipv6().unwrap()];
        let request = json!({
            "service": { "namespace": "default", "name": name },
            "record": {
                "since_s": 1, "is_headless": false, "ports": [{ "name": "", "protocol": 6, "port": 80 }],
                "endpoints": [{ "addresses": addresses, "hostname": "", "ports": [8080] }],
            },
            "properties": { "spread": true, "affinity_s": affinity_s },
        });
        host.api().post::<_, HostExported>("/v1/services/host", &request)
    };
    assert!(offer(two, "web", &there, 0).unwrap_err().to_string().contains("from 1 to 86400"));
    offer(two, "web", &there, 600).unwrap();
    let pod = client.namespace();
    let [v4, v6] = ["a", "aaaa"].map(|kind| address(pod, "web.default.svc.clusterset.local", kind));
    let clients = [(pod, v4), (pod, v6), (one.namespace(), v4)];
    clients.iter().for_each(|(place, to)| _ = wait_for_backends(place, *to, &["there"]));
    offer(one, "web", &here, 600).unwrap();
    one.kill().unwrap();
    one.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();

    // This also shows that the new process has written its rules.
    offer(one, "brief", &here, 1).unwrap();
    offer(two, "brief", &there, 1).unwrap();
    let (brief, mut seen) = (address(pod, "brief.default.svc.clusterset.local", "a"), BTreeSet::new());
    let has_moved = (0..30).any(|_| {
        std::thread::sleep(Duration::from_millis(1200));
        seen.extend(request(pod, brief, 80));
        seen.len() == 2
    });
    assert!(has_moved, "an idle client is balanced again: {seen:?}");

    let uptime_s = || one.get::<meshwork_api::model::Status>("/v1/status").unwrap().uptime_s;
    wait_until("the new process to have judged the entries that it inherited", || uptime_s() > 6.0);
    clients.iter().for_each(|(place, to)| assert_eq!(answering(place, *to), ["there"], "{} to {to}", place.name()));
    two.meshctl(&["service", "unexport", "web"]).unwrap();
    clients.iter().for_each(|(place, to)| _ = wait_for_backends(place, *to, &["here"]));
    assert!(one.exec(["nft", "list table inet meshwork-services"]).unwrap().contains("expires"));
}

#[test]
fn a_headless_service_resolves_to_all_its_endpoints() {
    let lab = clusters("servicesheadless", &["a", "b"]);
    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("db").unwrap()).collect();
    for (host, pod) in lab.hosts().iter().zip(&pods) {
        let key = ServiceKey { namespace: "shop".to_owned(), name: "db".to_owned() };
        let endpoint =
            ServiceEndpoint { addresses: vec![pod.ipv4().unwrap()], hostname: "db-0".to_owned(), ports: vec![5432] };
        let ports = vec![ServicePort { name: "sql".to_owned(), protocol: 6, port: 5432 }];
        let record = ServiceRecord { since_s: 1, is_headless: true, ports, endpoints: vec![endpoint] };
        let offer = ServiceExports { source: "kubernetes".to_owned(), services: vec![(key, record)] };
        let Done {} = host.api().post("/v1/services/offer", &offer).unwrap();
    }
    let place = pods[0].namespace();
    let addresses: BTreeSet<String> = pods.iter().map(|pod| pod.ipv4().unwrap().to_string()).collect();
    eventually(DEADLINE, "both endpoints", || {
        let reported = dig(place, &["db.shop.svc.clusterset.local"]);
        Ok(if reported == addresses { Progress::Done(()) } else { Progress::Missing(format!("{reported:?}")) })
    })
    .unwrap();
    let there = BTreeSet::from([pods[1].ipv4().unwrap().to_string()]);
    assert_eq!(dig(place, &["db-0.b.db.shop.svc.clusterset.local"]), there);
    assert_eq!(dig(place, &["db.shop.svc.b.mesh.local"]), there);
    let ports = dig(place, &["_sql._tcp.db.shop.svc.clusterset.local", "srv"]);
    assert!(ports.contains("0 50 5432 db-0.b.db.shop.svc.clusterset.local."), "{ports:?}");
    let services = lab.host(1).get::<Services>("/v1/services").unwrap().services;
    assert!(services[0].headless && services[0].endpoints.iter().all(|endpoint| endpoint.used), "{services:?}");
}

fn own_addresses(host: &Host) -> Vec<IpAddr> {
    host.get::<meshwork_api::model::Status>("/v1/status").unwrap().overlay
}
