//! What one node's watches cost in a large cluster. This build and the one in `MESHWORK_EARLIER` each run `meshd`, `mesh-npc`
//! and `mesh-cluster` on a host of their own, against the same real API server.

#![allow(clippy::unwrap_used, reason = "a benchmark should panic at the failing line")]

#[allow(dead_code, reason = "only tests modify objects and stop the server")]
#[path = "../../tests/fixtures/server.rs"]
mod server;
#[allow(dead_code, reason = "only tests use the other Go tools")]
#[path = "../../tests/fixtures/tools.rs"]
mod tools;

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{env, fs};

use meshwork_api::policy::PolicyList;
use meshwork_lab::{Binaries, Host, Lab, Running};
use serde_json::{Value, json};

use server::{ApiServer, WITHOUT_ACCOUNTS};

const POPULATE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/watches/populate.py");
const PODS_PER_NODE: u32 = 30;

const LOAD_TIMEOUT: Duration = Duration::from_secs(900);

/// A phase has ended when each node receives fewer bytes than this in this time.
const QUIET: (f64, Duration) = (20_000.0, Duration::from_secs(5));

fn setting(name: &str, default: u32) -> u32 {
    env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

fn main() {
    let (count, idle_s) = (setting("MESHWORK_WATCH_NODES", 1000), setting("MESHWORK_WATCH_IDLE_SECONDS", 900));
    let earlier =
        PathBuf::from(env::var_os("MESHWORK_EARLIER").expect("set MESHWORK_EARLIER, or run `make bench-watches`"));
    let current = Binaries::find().unwrap().meshd.with_file_name("");
    // Each measured node dials its three successors.
    let lab = Lab::build("benchwatches").unwrap().hosts(5).daemon(1, &earlier.join("meshd")).up().unwrap();
    let api_host = lab.host(5);
    let api = start_server(&lab, api_host);
    let populate = |action: &str| {
        let kubeconfig = api.kubeconfig().display().to_string();
        api_host.exec([POPULATE, &kubeconfig, action, &count.to_string(), &PODS_PER_NODE.to_string()]).unwrap();
    };
    populate("create");

    let nodes = [Node::start(lab.host(1), &earlier, &api), Node::start(lab.host(2), &current, &api)];
    let started = Instant::now();
    while !nodes.iter().all(|node| node.has_loaded(count * PODS_PER_NODE)) {
        assert!(started.elapsed() < LOAD_TIMEOUT, "{:?}", nodes.each_ref().map(|node| node.helpers[0].printed()));
        sleep(QUIET.1);
    }
    println!("| {count} Nodes, {} Pods | Earlier | Current | Ratio |\n|---|---|---|---|", count * PODS_PER_NODE);
    let mut received = received_when_quiet(&nodes);
    row("Received at startup, MB", |index| received[index] / 1e6);
    for kind in ["Pod", "Node", "Service"] {
        populate(kind);
        let before = std::mem::replace(&mut received, received_when_quiet(&nodes));
        row(&format!("Received per {kind} update, kB"), |index| {
            (received[index] - before[index]) / f64::from(count) / 1e3
        });
    }
    for (name, field) in [("Resident", "VmRSS:"), ("Peak resident", "VmHWM:"), ("Anonymous", "RssAnon:")] {
        row(&format!("{name} memory, MB"), |index| nodes[index].megabytes(field).iter().sum());
    }
    for (process, name) in ["meshd", "mesh-npc", "mesh-cluster"].iter().enumerate() {
        row(&format!("Anonymous memory of `{name}`, MB"), |index| nodes[index].megabytes("RssAnon:")[process]);
    }

    let audit = || fs::read_to_string(api_host.directory().join("audit.log")).unwrap();
    let skipped = audit().lines().count();
    sleep(Duration::from_secs(idle_s.into()));
    let events: Vec<Value> = audit().lines().skip(skipped).flat_map(serde_json::from_str).collect();
    for (name, is_watch) in [("Watch renewals", true), ("Other requests", false)] {
        row(&format!("{name} per idle minute"), |index| {
            let own = events.iter().filter(|event| event["user"]["username"] == nodes[index].host.number().to_string());
            own.filter(|event| (event["verb"] == "watch") == is_watch).count() as f64 * 60.0 / f64::from(idle_s)
        });
    }
}

fn row(name: &str, figure: impl Fn(usize) -> f64) {
    let [earlier, current] = [0, 1].map(figure);
    let ratio = if earlier > 0.0 { format!("{:.2}", current / earlier) } else { String::new() };
    println!("| {name} | {earlier:.1} | {current:.1} | {ratio} |");
}

/// Starts an API server that has a Node for each host and logs the requests of the first two.
fn start_server(lab: &Lab, host: &Host) -> ApiServer {
    let (directory, address) = (host.directory(), host.underlay()[0].to_string());
    let rule =
        json!({ "level": "Metadata", "users": ["h1", "h2"], "omitStages": ["ResponseStarted", "ResponseComplete"] });
    let policy = json!({ "apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule] });
    fs::write(directory.join("audit.json"), policy.to_string()).unwrap();
    let flags = [
        WITHOUT_ACCOUNTS.to_owned(),
        format!("--audit-policy-file={}/audit.json", directory.display()),
        format!("--audit-log-path={}/audit.log", directory.display()),
        // Slow lists would otherwise lose their resource version and start again.
        "--etcd-compaction-interval=0".to_owned(),
    ];
    let api = ApiServer::start_at(host.namespace(), &directory, &address, &flags, "h1,h1,h1\nh2,h2,h2\n");
    for host in lab.hosts() {
        api.apply(&json!({
            "apiVersion": "v1", "kind": "Node", "metadata": { "name": host.number().to_string() },
            "status": { "addresses": [{ "type": "InternalIP", "address": host.underlay()[0] }] },
        }))
        .unwrap();
    }
    api
}

fn received_when_quiet(nodes: &[Node<'_>; 2]) -> [f64; 2] {
    loop {
        let before = nodes.each_ref().map(Node::received);
        sleep(QUIET.1);
        let now = nodes.each_ref().map(Node::received);
        if now.iter().zip(before).all(|(now, before)| now - before < QUIET.0) {
            return now;
        }
    }
}

struct Node<'a> {
    host: &'a Host,
    /// `mesh-npc` and `mesh-cluster`.
    helpers: [Running; 2],
}

impl<'a> Node<'a> {
    fn start(host: &'a Host, binaries: &Path, api: &ApiServer) -> Self {
        let chain = "chain input { type filter hook input priority 0; tcp sport 6443 counter; }";
        host.exec(["nft", &format!("table inet bench {{ {chain}; }}")]).unwrap();
        let (name, directory) = (host.number().to_string(), host.directory());
        let kubeconfig = format!("--kubeconfig={}", api.kubeconfig_in(&directory, &name).display());
        host.stop().unwrap();
        host.start_with(&[&kubeconfig]).unwrap();
        let spawn = |program: &str, arguments: &[&str]| {
            let (state, path) = (format!("MESH_NPC_STATE_DIR={}", host.state().display()), binaries.join(program));
            let socket = format!("--socket={}", host.socket().display());
            let line = [&["env", &state, path.to_str().unwrap(), &kubeconfig], arguments, &[&socket, "--node", &name]];
            host.namespace().spawn(line.concat(), &directory.join(format!("{program}.log"))).unwrap()
        };
        let cni = directory.join("cni").display().to_string();
        let sidecar = spawn("mesh-cluster", &["follow", "--plugins", &cni, "--networks", &cni]);
        Self { host, helpers: [spawn("mesh-npc", &[]), sidecar] }
    }

    fn has_loaded(&self, pods: u32) -> bool {
        let run = |line: &[&str]| self.host.exec(line).unwrap_or_default();
        self.host.get::<PolicyList>("/v1/policy").is_ok_and(|list| list.enforced)
            && run(&["curl", "-s", "http://127.0.0.1:6781/metrics"]).contains(&format!("_pods {pods}\n"))
            && run(&["dig", "+short", "@169.254.67.53", "app-0.team-0.svc.cluster.local"]).starts_with("10.96.")
    }

    /// Bytes from the API server, including TLS and IP headers.
    fn received(&self) -> f64 {
        let table = self.host.exec(["nft", "list table inet bench"]).unwrap();
        number_after(&table, "bytes")
    }

    fn megabytes(&self, field: &str) -> [f64; 3] {
        [self.host.daemon_id().unwrap(), self.helpers[0].id(), self.helpers[1].id()]
            .map(|id| number_after(&fs::read_to_string(format!("/proc/{id}/status")).unwrap(), field) * 1024.0 / 1e6)
    }
}

fn number_after(text: &str, label: &str) -> f64 {
    text.split_whitespace().skip_while(|word| *word != label).nth(1).unwrap().parse().unwrap()
}
