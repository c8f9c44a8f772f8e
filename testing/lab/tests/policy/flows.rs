//! `meshctl flows` reports real connections and drops across nodes, and leaves the hosts as it found them.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Instant;

use meshwork_api::flows::{LEASE, MapQuery, NodeMap, Outcome};
use meshwork_api::model::{PathKind, Paths};
use meshwork_api::service::Services;
use meshwork_lab::{Host, Lab, Pod, Progress, Running, eventually};
use serde_json::{Value, json};

use super::manifests::{DB_FROM_WEB, Manifests};
use super::support::{wait_for_ping, wait_until};
use super::{CONNECT_TIMEOUT, DEADLINE, PORT, connect, enforces, listen, wait_for_connections};

const NAME: &str = "flows";
const SECRET_B: &str = "2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b";
const ACCOUNTING: &str = "/proc/sys/net/netfilter/nf_conntrack_acct";
const PAYLOAD_BYTES: u64 = 300_000;

/// h1 and h2 are in cluster a, run mesh-npc and use VXLAN. h3 and h4 have only cluster b's secret, and encrypt.
struct Scene<'a> {
    hosts: [&'a Host; 4],
    /// On h1. Only `web` may reach `db`.
    web: Pod,
    other: Pod,
    /// On h2.
    db: Pod,
    /// On h3.
    far: Pod,
}

fn mesh() -> Lab {
    let secret = format!("/run/meshlab/{NAME}/of-b");
    let mut lab = Lab::build(NAME).unwrap().hosts(4);
    for (of_a, of_b) in [(1, 3), (2, 4)] {
        lab = lab.flags(of_a, &["--cluster", "a", "--encryption", "off", "--cluster-secret", &format!("b={secret}")]);
        lab = lab.flags(of_b, &["--cluster", "b"]).secret(of_b, SECRET_B);
    }
    let lab = (1..=4).fold(lab, |lab, host| lab.environment(host, "MESHD_REMOTE_DIAGNOSTICS", "mesh"));
    let lab = lab.without_daemons().unwrap();
    fs::write(secret, SECRET_B).unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    lab.wait_until_ready(DEADLINE * 3).unwrap();
    lab
}

#[test]
fn flows_are_collected_on_request_across_nodes() {
    let lab = mesh();
    let hosts @ [h1, h2, h3, h4] = [1, 2, 3, 4].map(|number| lab.host(number));
    let _controllers = [h1, h2].map(|host| {
        let manifests = Manifests::new(&host.directory());
        manifests.put("db", DB_FROM_WEB);
        let controller = host.start_policy_controller(&manifests.flags()).unwrap();
        enforces(host, &["lab/db"]);
        controller
    });
    let [web, other, db, far] =
        [(h1, "web"), (h1, "other"), (h2, "db"), (h3, "far")].map(|(on, pod)| on.pod(pod).unwrap());
    let scene = Scene { hosts, web, other, db, far };
    // An early packet of `web` would otherwise be dropped, and listed as such.
    for (host, rule) in [(h1, "egress of lab/web: pass"), (h2, "ingress of lab/db: pass")] {
        wait_until(rule, || {
            let explained = host.meshctl(&["policy", "explain", "lab/web", "lab/db", &PORT.to_string()]);
            explained.is_ok_and(|text| text.contains(rule))
        });
    }
    wait_for_ping(&scene.web, &scene.far);
    wait_until("a VXLAN path to h2 and an encrypted one to h3", || {
        let paths = h1.get::<Paths>("/v1/paths").unwrap().paths;
        let has = |node: &str, is_vxlan| {
            paths.iter().any(|to| to.nickname == node && (to.kind == PathKind::Vxlan) == is_vxlan)
        };
        has("h2", true) && has("h3", false)
    });
    let listeners = [&scene.db, &scene.far].map(|pod| listen(pod.namespace()));
    let earlier = wait_for_connections(scene.web.namespace(), &scene.db);
    h4.exec(["sh", "-c", &format!("echo 1 >{ACCOUNTING}")]).unwrap();

    scene.a_cluster_with_its_own_secret_reads_only_itself();
    let follower = h1.meshctl_line(&["flows", "--all", "--follow", "-o", "json"]);
    let follower = h1.namespace().spawn(follower, &h1.directory().join("flows.log")).unwrap();
    // Conntrack keeps a ping for only 30 s, and only the follower's reads keep the nodes collecting from here on.
    wait_until("the follower to read h1, h2 and h3", || {
        wait_for_ping(&scene.web, &scene.far);
        let lines = parse(&follower.printed());
        let has_read =
            |node, protocol| lines.iter().any(|line| contains(line, &json!({"nodes": [node], "protocol": protocol})));
        has_read("h1", "icmpv6") && has_read("h2", "tcp") && has_read("h3", "icmpv6")
    });
    assert!(hosts.into_iter().all(counts_bytes));
    let old = scene.listed(earlier[0].local_addr().unwrap().port(), &json!({"nodes": ["h1", "h2"], "state": "open"}));
    assert!(old["sent_bytes"].is_null(), "{old}");
    scene.allowed_connections_have_names_policies_and_bytes(&listeners[0], &follower);
    scene.services_are_translated_without_a_controller(&listeners[1]);
    scene.a_denied_service_is_found_by_its_address();
    scene.drops_name_the_policy_and_unlogged_ones_are_counted(&follower);
    scene.filters_select_flows();
    scene.the_map_sums_by_workload();
    drop(follower);
    for stream in ["flows --follow", "policy drops", "events --watch"] {
        let line = format!("{stream} --timeout 1");
        // It fails if the first response takes longer than the timeout.
        wait_until(&line, || h1.meshctl(&line.split(' ').collect::<Vec<_>>()).is_ok());
    }
    scene.a_lost_node_is_reported_and_restores_accounting_when_it_starts();
    scene.overload_is_counted();

    for host in [h1, h2, h4] {
        wait_until("the end of collection", || {
            let log = fs::read_to_string(host.log()).unwrap();
            log.rfind("flow collection stopped") > log.rfind("flow collection started")
        });
    }
    wait_until("accounting to be off", || !counts_bytes(h1) && !counts_bytes(h2));
    assert!(counts_bytes(h4), "it was enabled before");
    scene.a_first_listing_warns_of_omitted_drops();
    wait_until("collection on h3", || flows(h3, "--port 1").0 == 0 && counts_bytes(h3));
    h3.stop().unwrap();
    assert!(!counts_bytes(h3), "a daemon that stops during collection restores it too");
}

impl Scene<'_> {
    fn a_cluster_with_its_own_secret_reads_only_itself(&self) {
        let [h1, h2, h3, _] = self.hosts;
        assert!(![h1, h2, h3].into_iter().any(counts_bytes), "off until requested");
        wait_until("h3 to read h4 and be refused by cluster a", || {
            let (code, lines) = flows(h3, "--all");
            let errors = lines.iter().filter(|line| line["type"] == "error");
            let mut errors: Vec<_> =
                errors.map(|line| (line["node"].to_string(), line["message"].to_string())).collect();
            errors.sort();
            assert!(lines.iter().all(|line| line["destination"]["pod"] != "db"), "{lines:?}");
            code == 1
                && errors.iter().map(|(node, _)| node).eq(["\"h1\"", "\"h2\""])
                && errors.iter().all(|(_, message)| message.contains("refused the request"))
        });
        let map = |node: &str| h3.api().post::<_, NodeMap>("/v1/flows/map", &MapQuery { node: Some(node.to_owned()) });
        wait_until("h3 to read the map of h4", || map("h4").is_ok());
        wait_until("h1 to refuse its map", || map("h1").is_err_and(|error| error.to_string().contains("(forbidden)")));
        wait_until("collection on h3", || flows(h3, "").0 == 0 && counts_bytes(h3));
        assert!(!counts_bytes(h1) && !counts_bytes(h2), "a refused request starts nothing");
        wait_until("h1 to read both clusters", || {
            wait_for_ping(&self.web, &self.far);
            let (code, lines) = flows(h1, "--node h3 --node h2");
            code == 0 && ["db", "far"].iter().all(|pod| lines.iter().any(|line| line["destination"]["pod"] == *pod))
        });
    }

    fn allowed_connections_have_names_policies_and_bytes(&self, listener: &TcpListener, follower: &Running) {
        for address in self.db.addresses() {
            let port = transfer(&self.web, SocketAddr::new(*address, PORT), listener);
            let expected = json!({
                "verdict": "allowed", "state": "closed", "protocol": "tcp", "nodes": ["h1", "h2"], "service": null,
                "source": {"pod": "web", "namespace": "lab", "node": "h1", "cluster": "a"},
                "destination": {"pod": "db", "node": "h2", "address": address, "port": PORT},
                "egress": {"policies": []}, "ingress": {"policies": ["lab/db"]},
            });
            assert_payload(&self.listed(port, &expected));
            let followed =
                json!({"nodes": ["h2"], "state": "closed", "source": {"port": port}, "ingress": expected["ingress"]});
            assert_payload(&wait_for_line(&followed, || parse(&follower.printed())));
        }
    }

    fn services_are_translated_without_a_controller(&self, listener: &TcpListener) {
        for service in self.export(self.hosts[2], &self.far, "far.lab", 80) {
            let port = transfer(&self.web, service, listener);
            let expected = json!({
                "state": "closed", "service": service, "nodes": ["h1", "h3"], "ingress": null,
                "destination": {"pod": "far", "cluster": "b", "port": PORT},
            });
            assert_payload(&self.listed(port, &expected));
        }
        let closed = SocketAddr::new(self.far.ipv4().unwrap(), 81);
        self.web.namespace().run(|| TcpStream::connect(closed)).unwrap().unwrap_err();
        self.listed(81, &json!({"verdict": "allowed", "state": "refused"}));
    }

    /// Only h1 knows the Service, and only h2 the drop.
    fn a_denied_service_is_found_by_its_address(&self) {
        for service in self.export(self.hosts[1], &self.db, "db.lab", 8080) {
            let expected = json!({
                "verdict": "dropped", "nodes": ["h1", "h2"], "service": service, "ingress": {"policies": ["lab/db"]},
            });
            wait_for_line(&expected, || {
                self.other
                    .namespace()
                    .run(|| TcpStream::connect_timeout(&service, CONNECT_TIMEOUT))
                    .unwrap()
                    .unwrap_err();
                flows(self.hosts[0], &format!("--all --verdict dropped --address {}", service.ip())).1
            });
        }
    }

    fn drops_name_the_policy_and_unlogged_ones_are_counted(&self, follower: &Running) {
        for address in self.db.addresses() {
            assert!(connect(self.other.namespace(), *address).is_none());
            let expected = json!({
                "verdict": "dropped", "nodes": ["h1", "h2"], "source": {"pod": "other"},
                "destination": {"pod": "db", "address": address}, "ingress": {"policies": ["lab/db"]},
            });
            let dropped = self.listed(PORT, &expected);
            assert!(dropped["sent_bytes"].as_u64() >= Some(60), "{dropped}");
        }
        self.exceed_the_drop_log();
        let loss = wait_for_line(&json!({"type": "loss", "node": "h2"}), || parse(&follower.printed()));
        assert!((1..=200).contains(&loss["lost"]["dropped_packets"].as_u64().unwrap()), "{loss}");
    }

    fn a_first_listing_warns_of_omitted_drops(&self) {
        self.exceed_the_drop_log();
        // This lasts longer than the kernel batches the log.
        assert!(connect(self.other.namespace(), self.db.ipv4().unwrap()).is_none());
        let warning = wait_for_line(&json!({"type": "warning", "node": "h2"}), || flows(self.hosts[1], "").1);
        assert!(warning["message"].as_str().unwrap().contains("dropped before collection started"), "{warning}");
    }

    fn filters_select_flows(&self) {
        let db = self.db.ipv6().unwrap();
        for (filter, expected) in [
            ("", "other>db web>db web>far"),
            ("--pod a/lab/oth*", "other>db"),
            ("--verdict allowed --port 5432 -n lab", "web>db web>far"),
            ("--verdict dropped", "other>db"),
            ("--protocol icmpv6", "web>far"),
            ("--port 80", "web>far"),
            ("--port 8080", "other>db"),
            ("--port 8080 --verdict allowed", ""),
            (&format!("--address {db}"), "other>db web>db"),
            ("--namespace none", ""),
        ] {
            wait_for_line(&json!({"filter": filter, "code": 0, "pairs": expected}), || {
                let (code, lines) = flows(self.hosts[0], &format!("--all {filter}"));
                let pods = lines
                    .iter()
                    .filter_map(|line| line["source"]["pod"].as_str().zip(line["destination"]["pod"].as_str()));
                let pairs: std::collections::BTreeSet<_> = pods.map(|(from, to)| format!("{from}>{to}")).collect();
                vec![json!({"filter": filter, "code": code, "pairs": Vec::from_iter(pairs).join(" ")})]
            });
        }
        let table = self.hosts[0].meshctl(&["flows", "--all"]).unwrap();
        println!("{table}");
        assert!(table.contains("b/lab/far@h3") && table.contains("ingress lab/db"));
    }

    fn the_map_sums_by_workload(&self) {
        let read = || serde_json::from_str(&self.hosts[0].meshctl(&["flows", "--service-map"]).unwrap()).unwrap();
        let map = wait_for_line(&json!({"nodes_read": 4}), || vec![read()]);
        let edges = map["edges"].as_array().unwrap();
        let between = |from: &str, outcome: Outcome| {
            let wanted =
                json!({"source": {"name": from}, "destination": {"name": "db"}, "port": PORT, "outcome": outcome});
            edges.iter().find(|edge| contains(edge, &wanted))
        };
        let bytes = between("web", Outcome::Allowed).unwrap()["bytes"].as_u64().unwrap();
        assert!((2 * PAYLOAD_BYTES..3 * PAYLOAD_BYTES).contains(&bytes), "two transfers, each counted once: {map}");
        assert!(between("other", Outcome::Dropped).is_some() && between("other", Outcome::NoReply).is_none(), "{map}");
    }

    fn a_lost_node_is_reported_and_restores_accounting_when_it_starts(&self) {
        let [h1, _, h3, _] = self.hosts;
        wait_until("collection on h3", || flows(h1, "--node h3").0 == 0);
        h3.kill().unwrap();
        wait_for_line(&json!({"type": "error", "node": "h3"}), || {
            let (code, lines) = flows(h1, "--all --timeout 3");
            assert_ne!(code, 0, "{lines:?}");
            lines
        });
        assert!(counts_bytes(h3));
        h3.start().unwrap();
        wait_until("h3 to undo its change", || !counts_bytes(h3));
    }

    /// More refused connections than the event queue holds, and more flows than the table holds.
    fn overload_is_counted(&self) {
        let h3 = self.hosts[2];
        wait_until("h3 to be ready", || h3.get::<meshwork_api::model::Status>("/v1/status").is_ok_and(|up| up.ready));
        let (near, to) = (h3.pod("near").unwrap(), self.far.ipv4().unwrap());
        wait_for_ping(&near, &self.far);
        // A read during the flood would empty the queue, so each flood must end within the lease of the read before it.
        let flood = || {
            let (socket, started) = (UdpSocket::bind("0.0.0.0:0").unwrap(), Instant::now());
            for port in (10_000..19_000).take_while(|_| started.elapsed() < LEASE / 2) {
                TcpStream::connect_timeout(&SocketAddr::new(to, port), CONNECT_TIMEOUT).unwrap_err();
                socket.send_to(b"", (to, port)).unwrap();
            }
        };
        eventually(DEADLINE * 4, "both kinds of loss", || {
            let (_, lines) = flows(h3, "--port 1");
            let has = |line: &Value, kind: &str| line["lost"][kind].as_u64() > Some(0);
            if lines.iter().any(|line| has(line, "flows") && has(line, "events")) {
                return Ok(Progress::Done(()));
            }
            near.namespace().run(flood)?;
            Ok(Progress::Missing(json!(lines).to_string()))
        })
        .unwrap();
    }

    fn exceed_the_drop_log(&self) {
        let socket = self.other.namespace().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        (0..200).for_each(|_| drop(socket.send_to(b"flood", (self.db.ipv4().unwrap(), 9))));
    }

    /// Exports a pod as a Service, and waits until h1 has its address in both families.
    fn export(&self, host: &Host, pod: &Pod, name: &str, port: u16) -> Vec<SocketAddr> {
        let addresses = || -> Vec<IpAddr> {
            let services = self.hosts[0].get::<Services>("/v1/services").unwrap().services;
            services.into_iter().flat_map(|one| one.addresses).collect()
        };
        let before = addresses();
        let [v4, v6] = [pod.ipv4(), pod.ipv6()].map(|address| address.unwrap().to_string());
        host.meshctl(&["service", "export", name, &format!("{port}:{PORT}"), "--address", &v4, "--address", &v6])
            .unwrap();
        wait_until("the Service on h1", || addresses().len() == before.len() + 2);
        let new = addresses().into_iter().filter(|address| !before.contains(address));
        new.map(|address| SocketAddr::new(address, port)).collect()
    }

    /// Waits until a listing of the whole mesh has such a flow with this port.
    #[track_caller]
    fn listed(&self, port: u16, expected: &Value) -> Value {
        wait_for_line(expected, || flows(self.hosts[0], &format!("--all --port {port}")).1)
    }
}

fn counts_bytes(host: &Host) -> bool {
    host.exec(["cat", ACCOUNTING]).unwrap().trim() == "1"
}

/// The exit code and the JSON lines of `meshctl flows`.
fn flows(host: &Host, arguments: &str) -> (i32, Vec<Value>) {
    let words: Vec<&str> = ["flows", "-o", "json"].into_iter().chain(arguments.split_whitespace()).collect();
    let output = host.namespace().output(host.meshctl_line(&words)).unwrap();
    (output.status.code().unwrap(), parse(&String::from_utf8(output.stdout).unwrap()))
}

/// Skips a last line that is still being written.
fn parse(text: &str) -> Vec<Value> {
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Whether `actual` has all keys of `expected`, at any depth. Null also matches an absent key.
fn contains(actual: &Value, expected: &Value) -> bool {
    expected
        .as_object()
        .map_or(actual == expected, |keys| keys.iter().all(|(key, value)| contains(&actual[key], value)))
}

#[track_caller]
fn wait_for_line(expected: &Value, lines: impl Fn() -> Vec<Value>) -> Value {
    eventually(DEADLINE * 2, &expected.to_string(), || {
        let lines = lines();
        let found = lines.iter().find(|line| contains(line, expected)).cloned();
        Ok(found.map_or_else(|| Progress::Missing(json!(lines).to_string()), Progress::Done))
    })
    .unwrap()
}

/// Sends the payload and closes both ends. Returns the source port.
fn transfer(from: &Pod, to: SocketAddr, listener: &TcpListener) -> u16 {
    let mut client = eventually(DEADLINE, "a connection", || {
        let connected = from.namespace().run(|| TcpStream::connect_timeout(&to, DEADLINE / 10))?;
        Ok(connected.map_or_else(|error| Progress::Missing(error.to_string()), Progress::Done))
    })
    .unwrap();
    let port = client.local_addr().unwrap().port();
    let mut server =
        listener.incoming().map(Result::unwrap).find(|one| one.peer_addr().unwrap().port() == port).unwrap();
    let sender = thread::spawn(move || client.write_all(&vec![0; PAYLOAD_BYTES as usize]).unwrap());
    assert_eq!(server.read_to_end(&mut Vec::new()).unwrap() as u64, PAYLOAD_BYTES);
    sender.join().unwrap();
    port
}

/// Allows for headers and retransmissions.
#[track_caller]
fn assert_payload(flow: &Value) {
    let [sent, received] = ["sent_bytes", "received_bytes"].map(|key| flow[key].as_u64().unwrap());
    assert!(
        (PAYLOAD_BYTES..PAYLOAD_BYTES * 3 / 2).contains(&sent) && (1..PAYLOAD_BYTES / 5).contains(&received),
        "{flow}"
    );
}
