//! `meshctl flows` reports real connections and drops across nodes, and leaves the hosts as it found them.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;

use meshwork_api::flows::{MapQuery, NodeMap, Outcome};
use meshwork_api::model::{PathKind, Paths};
use meshwork_api::service::Services;
use meshwork_lab::{Host, Lab, Pod, Progress, Running, eventually};
use serde_json::{Value, json};

use super::manifests::{DB_FROM_WEB, Manifests};
use super::support::{wait_for_ping, wait_until};
use super::{DEADLINE, PORT, connect, enforces, listen, wait_for_connections};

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
    wait_for_ping(&scene.web, &scene.far);
    wait_until("a VXLAN path to h2 and an encrypted one to h3", || {
        let paths = h1.get::<Paths>("/v1/paths").unwrap().paths;
        let has = |node: &str, is_vxlan| {
            paths.iter().any(|to| to.nickname == node && (to.kind == PathKind::Vxlan) == is_vxlan)
        };
        has("h2", true) && has("h3", false)
    });
    let listeners = [&scene.db, &scene.far].map(|pod| listen(pod.namespace()));
    // An early packet of `web` would otherwise be dropped, and listed as such.
    wait_until("h2's rules to allow web", || {
        let explained = h2.meshctl(&["policy", "explain", "lab/web", "lab/db", &PORT.to_string()]);
        explained.is_ok_and(|text| text.contains("ingress of lab/db: pass"))
    });
    let earlier = wait_for_connections(scene.web.namespace(), &scene.db);
    h4.exec(["sh", "-c", &format!("echo 1 >{ACCOUNTING}")]).unwrap();

    scene.a_cluster_with_its_own_secret_reads_only_itself();
    let follower = h1.meshctl_line(&["flows", "--all", "--follow", "-o", "json"]);
    let follower = h1.namespace().spawn(follower, &h1.directory().join("flows.log")).unwrap();
    wait_until("collection on all nodes", || hosts.iter().all(|host| counts_bytes(host)));
    let old = scene.listed(earlier[0].local_addr().unwrap().port(), &json!({"nodes": ["h1", "h2"], "state": "open"}));
    assert!(old["sent_bytes"].is_null(), "{old}");
    scene.allowed_connections_have_names_policies_and_bytes(&listeners[0], &follower);
    scene.services_are_translated_without_a_controller(&listeners[1]);
    scene.drops_name_the_policy_and_unlogged_ones_are_counted(&follower);
    scene.filters_select_flows();
    scene.the_map_sums_by_workload();
    drop(follower);
    for stream in ["flows --follow", "policy drops", "events --watch"] {
        let line = format!("{stream} --timeout 1");
        h1.meshctl(&line.split(' ').collect::<Vec<_>>()).unwrap();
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
    assert!(flows(h3, "--port 1").0 == 0 && counts_bytes(h3));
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
        assert!(map("h4").is_ok() && map("h1").unwrap_err().to_string().contains("(forbidden)"));
        assert!(counts_bytes(h3) && !counts_bytes(h1) && !counts_bytes(h2), "a refused request starts nothing");
        let (code, lines) = flows(h1, "--node h3 --node h2");
        assert!(
            code == 0 && ["db", "far"].iter().all(|pod| lines.iter().any(|line| line["destination"]["pod"] == *pod))
        );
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
        let [h1, _, h3, _] = self.hosts;
        let [v4, v6] = [self.far.ipv4(), self.far.ipv6()].map(|address| address.unwrap().to_string());
        h3.meshctl(&["service", "export", "far.lab", &format!("80:{PORT}"), "--address", &v4, "--address", &v6])
            .unwrap();
        let addresses = || -> Vec<IpAddr> {
            h1.get::<Services>("/v1/services").unwrap().services.into_iter().flat_map(|one| one.addresses).collect()
        };
        wait_until("the Service on h1", || addresses().len() == 2);
        for service in addresses().into_iter().map(|address| SocketAddr::new(address, 80)) {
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
        let socket = self.other.namespace().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        (0..200).for_each(|_| drop(socket.send_to(b"flood", (self.db.ipv4().unwrap(), 9))));
        let loss = wait_for_line(&json!({"type": "loss", "node": "h2"}), || parse(&follower.printed()));
        assert!((1..=200).contains(&loss["lost"]["dropped_packets"].as_u64().unwrap()), "{loss}");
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
            (&format!("--address {db}"), "other>db web>db"),
            ("--namespace none", ""),
        ] {
            let (_, lines) = flows(self.hosts[0], &format!("--all {filter}"));
            let pods =
                lines.iter().filter_map(|line| line["source"]["pod"].as_str().zip(line["destination"]["pod"].as_str()));
            let pairs: std::collections::BTreeSet<_> = pods.map(|(from, to)| format!("{from}>{to}")).collect();
            assert_eq!(Vec::from_iter(pairs).join(" "), expected, "{filter}");
        }
        let table = self.hosts[0].meshctl(&["flows", "--all"]).unwrap();
        println!("{table}");
        assert!(table.contains("b/lab/far@h3") && table.contains("ingress lab/db"));
    }

    fn the_map_sums_by_workload(&self) {
        let map: Value = serde_json::from_str(&self.hosts[0].meshctl(&["flows", "--service-map"]).unwrap()).unwrap();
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
        assert_eq!(flows(h1, "--node h3").0, 0);
        h3.kill().unwrap();
        let (code, lines) = flows(h1, "--all --timeout 3");
        assert!(
            code == 1 && lines.iter().any(|line| contains(line, &json!({"type": "error", "node": "h3"}))),
            "{lines:?}"
        );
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
        assert_eq!(flows(h3, "--port 1"), (0, Vec::new()));
        let flood = || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            for port in 10_000..19_000 {
                TcpStream::connect((to, port)).unwrap_err();
                socket.send_to(b"", (to, port)).unwrap();
            }
        };
        near.namespace().run(flood).unwrap();
        wait_until("both kinds of loss", || {
            let has = |line: &Value, kind: &str| line["lost"][kind].as_u64() > Some(0);
            flows(h3, "--port 1").1.iter().any(|line| has(line, "flows") && has(line, "events"))
        });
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
