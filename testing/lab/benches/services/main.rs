//! The service proxy with many Services: its connection rate against a node with ten, and how soon an endpoint change is in
//! force against kube-proxy's nftables mode. Clients and backends are pods of one node, so the tunnel plays no part.

#![allow(clippy::unwrap_used, reason = "a benchmark should panic at the failing line")]

#[allow(dead_code, reason = "only tests stop the server")]
#[path = "../../tests/fixtures/server.rs"]
mod server;
#[path = "../../tests/fixtures/services.rs"]
mod services;
#[allow(dead_code, reason = "only tests use the other Go tools")]
#[path = "../../tests/fixtures/tools.rs"]
mod tools;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use meshwork_api::model::StatusReport;
use meshwork_lab::{Host, Lab, Pod, Progress, Running, eventually, process};
use serde_json::{Value, json};

use server::ApiServer;
use services::{TARGET_PORT, endpoint, service, slice, start_api};

const FEW: u32 = 10;

/// Service N has 1 + N % 5 endpoints.
const BACKENDS: usize = 5;

const RATE_ROUNDS: usize = 31;
const CONNECTIONS_PER_ROUND: usize = 10_000;

const CHANGES: usize = 15;
/// A proxy that is this slow gets fewer changes, but at least three.
const CHANGES_TIME: Duration = Duration::from_secs(120);
/// Longer than kube-proxy's default `minSyncPeriod`, so that no change waits for the previous one.
const PAUSE: Duration = Duration::from_millis(1500);

const TIMEOUT: Duration = Duration::from_secs(1800);

fn main() {
    let count = env::var("MESHWORK_BENCH_SERVICES").map_or(10_000, |text| text.parse().expect("a number of Services"));
    assert!((FEW..=60_000).contains(&count), "use {FEW} to 60000 Services");
    let lab = Lab::build("benchsvc").unwrap().hosts(3).without_daemons().unwrap();
    let api = start_api(lab.host(3), &lab.hosts()[..2]);
    let [small, large] = [1, 2].map(|number| Node::start(lab.host(number), &api));

    api.create_all(&objects(0..FEW, &small));
    small.wait_for_services(FEW);
    // Its rules stay as they are.
    small.host.pause().unwrap();
    large.host.stop().unwrap();
    (0..FEW).for_each(|number| api.apply(&slice_of(number, &large)).unwrap());
    eprintln!("creating {count} Services");
    api.create_all(&objects(FEW..count, &large));
    let started = Instant::now();
    start_daemon(large.host, &api, true);
    large.wait_for_services(count);
    let loaded_in = started.elapsed();
    let memory = process::memory(large.host.daemon_id().unwrap()).unwrap();

    api.freeze();
    large.host.pause().unwrap();
    let rounds = Vec::from_iter((0..RATE_ROUNDS).map(|_| (small.connection_rate(FEW), large.connection_rate(count))));
    large.host.resume().unwrap();
    api.thaw();
    let of_rounds = |value: fn(&(f64, f64)) -> f64| quartiles(rounds.iter().map(value));
    let [low, ratio, high] = of_rounds(|(few, many)| many / few);
    println!("| Connections per second, {FEW} Services | {count} Services | Ratio (quartiles) |\n|---|---|---|");
    let (few, many) = (of_rounds(|round| round.0)[1], of_rounds(|round| round.1)[1]);
    println!("| {few:.0} | {many:.0} | {ratio:.2} ({low:.2} to {high:.2}) |\n");
    println!("Resident memory of meshd with {count} Services: {} MB\n", memory.now / 1_000_000);

    let writer = Writer::start(lab.host(3), &api);
    println!("| Proxy | Start until in force, s | Change in force, ms (quartiles) | Of that, the write, ms | Ratio |");
    println!("|---|---|---|---|---|");
    let mut ours = None;
    let mut row = |name: &str, loaded_in: Duration| {
        let samples = large.change_times(&writer);
        let ([low, time, high], [_, write, _]) =
            (quartiles(samples.iter().map(|sample| sample.0)), quartiles(samples.iter().map(|sample| sample.1)));
        let (start, ratio) = (loaded_in.as_secs_f64(), time / *ours.get_or_insert(time));
        println!("| {name} | {start:.1} | {time:.1} ({low:.1} to {high:.1}) | {write:.1} | {ratio:.1} |");
    };
    row("Meshwork", loaded_in);
    large.host.stop().unwrap();
    start_daemon(large.host, &api, false);
    wait("the service proxy's table to go", || !large.host.exec(["nft", "list", "tables"]).unwrap().contains("-proxy"));
    // The configuration file treats 0 as unset.
    for (name, period) in
        [("kube-proxy, `minSyncPeriod` 1 s (default)", "1s"), ("kube-proxy, `minSyncPeriod` 1 ns", "1ns")]
    {
        let started = Instant::now();
        let kube_proxy = start_kube_proxy(large.host, &api, period);
        wait("kube-proxy", || large.client.namespace().run(|| large.connect(count - 1)).unwrap().is_some());
        row(name, started.elapsed());
        drop(kube_proxy);
        large.host.exec(["nft", "delete table ip kube-proxy"]).unwrap();
    }
}

fn wait(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(TIMEOUT, what, || Ok(if condition() { Progress::Done(()) } else { Progress::Missing(String::new()) }))
        .unwrap();
}

fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[values.len() * quarter / 4])
}

fn cluster_ip(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 96, 1, 0).to_bits() + number)
}

fn objects(numbers: std::ops::Range<u32>, node: &Node<'_>) -> Vec<Value> {
    let of = |number| {
        let spec = json!({ "clusterIP": cluster_ip(number), "ports": [{ "name": "tcp", "port": 80 }] });
        [service(&format!("s{number}"), &spec), slice_of(number, node)]
    };
    numbers.flat_map(of).collect()
}

fn slice_of(number: u32, node: &Node<'_>) -> Value {
    node.slice(number, 0..1 + number as usize % BACKENDS)
}

fn start_daemon(host: &Host, api: &ApiServer, has_proxy: bool) {
    let kubeconfig = format!("--kubeconfig={}", api.kubeconfig_in(&host.directory(), "lab").display());
    host.start_with(&["--no-dns", &kubeconfig, "--service-proxy"][..2 + usize::from(has_proxy)]).unwrap();
}

fn start_kube_proxy(host: &Host, api: &ApiServer, min_sync_period: &str) -> Running {
    let config = json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "nftables",
        "nftables": { "minSyncPeriod": min_sync_period },
        "clientConnection": { "kubeconfig": api.kubeconfig_in(&host.directory(), "lab") },
        "hostnameOverride": host.number().to_string(),
        // These limits are global to the machine.
        "conntrack": { "maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s" },
    });
    let file = host.directory().join("kube-proxy.json");
    fs::write(&file, config.to_string()).unwrap();
    let line = [tools::bin("kubernetes").join("kube-proxy"), "--config".into(), file.clone()];
    host.namespace().spawn(line, &file.with_extension("log")).unwrap()
}

struct Node<'a> {
    host: &'a Host,
    client: Pod,
    backends: Vec<(Pod, TcpListener)>,
}

impl<'a> Node<'a> {
    fn start(host: &'a Host, api: &ApiServer) -> Self {
        start_daemon(host, api, true);
        wait("a ready node", || host.get::<StatusReport>("/v1/status").is_ok_and(|report| report.status.ready));
        let backend = |number| {
            let pod = host.pod(&format!("backend{number}")).unwrap();
            let listener = pod.namespace().run(|| TcpListener::bind(("0.0.0.0", TARGET_PORT))).unwrap().unwrap();
            listener.set_nonblocking(true).unwrap();
            (pod, listener)
        };
        Self { host, client: host.pod("client").unwrap(), backends: (0..BACKENDS).map(backend).collect() }
    }

    fn slice(&self, number: u32, backends: std::ops::Range<usize>) -> Value {
        let endpoints = self.backends[backends].iter().map(|(pod, _)| endpoint(pod.ipv4().unwrap(), self.host));
        slice(&format!("s{number}"), "IPv4", &Vec::from_iter(endpoints))
    }

    fn wait_for_services(&self, count: u32) {
        // The Service `kubernetes` adds one.
        let backends = 1 + (0..count as usize).map(|number| 1 + number % BACKENDS).sum::<usize>();
        wait("all Services", || {
            let summary = self.host.get::<StatusReport>("/v1/status").ok().and_then(|report| report.service_proxy);
            summary.is_some_and(|summary| summary.backends == backends)
        });
    }

    /// Connects from the calling thread's namespace, and returns the backend that accepts.
    fn connect(&self, service: u32) -> Option<usize> {
        let to = SocketAddr::from((cluster_ip(service), 80));
        let client = TcpStream::connect_timeout(&to, Duration::from_millis(500)).ok()?;
        loop {
            for (index, (_, listener)) in self.backends.iter().enumerate() {
                if let Ok((mut accepted, _)) = listener.accept() {
                    // The client closes with this byte unread, which resets the connection and avoids TIME-WAIT.
                    let _ = accepted.write_all(b"!");
                    drop(client);
                    return Some(index);
                }
            }
        }
    }

    /// Sequential connections per second to random Services.
    fn connection_rate(&self, count: u32) -> f64 {
        let round = || {
            let (mut random, started) = (fastrand::Rng::new(), Instant::now());
            for _ in 0..CONNECTIONS_PER_ROUND {
                self.connect(random.u32(..count)).expect("every Service answers");
            }
            CONNECTIONS_PER_ROUND as f64 / started.elapsed().as_secs_f64()
        };
        let rate = self.client.namespace().run(round).unwrap();
        // All namespaces share one conntrack table.
        self.host.exec(["conntrack", "-F"]).unwrap();
        rate
    }

    /// Replaces the only endpoint of Service 0. Returns the milliseconds from sending each request until the new backend
    /// accepts a connection, and until the API server's response.
    fn change_times(&self, writer: &Writer<'_>) -> Vec<(f64, f64)> {
        let change = |_| {
            thread::sleep(PAUSE);
            let next = (self.connect(0).unwrap() + 1) % BACKENDS;
            let (stream, slice) = (writer.connect(), self.slice(0, next..next + 1));
            let started = Instant::now();
            let milliseconds = || started.elapsed().as_secs_f64() * 1e3;
            thread::scope(|scope| {
                let written = scope.spawn(|| {
                    Writer::replace(stream, &slice);
                    milliseconds()
                });
                while self.connect(0) != Some(next) {
                    assert!(started.elapsed() < TIMEOUT, "the change did not take effect");
                    // Polls within 2% of the result, without taking a core from the proxy.
                    thread::sleep((started.elapsed() / 50).max(Duration::from_micros(200)));
                }
                (milliseconds(), written.join().unwrap())
            })
        };
        let deadline = Instant::now() + CHANGES_TIME;
        let numbers = (0..CHANGES).take_while(|number| *number < 3 || Instant::now() < deadline);
        self.client.namespace().run(|| numbers.map(change).collect()).unwrap()
    }
}

/// Writes through `kubectl proxy`, which keeps a process start and a TLS handshake out of the measurement.
struct Writer<'a> {
    host: &'a Host,
    _proxy: Running,
}

impl<'a> Writer<'a> {
    fn start(host: &'a Host, api: &ApiServer) -> Self {
        let line = [tools::bin("kubernetes").join("kubectl"), "proxy".into(), "--kubeconfig".into(), api.kubeconfig()];
        let mut proxy = host.namespace().spawn(line, &host.directory().join("kubectl.log")).unwrap();
        proxy.wait_for("Starting to serve", TIMEOUT).unwrap();
        Self { host, _proxy: proxy }
    }

    fn connect(&self) -> TcpStream {
        self.host.namespace().run(|| TcpStream::connect("127.0.0.1:8001")).unwrap().unwrap()
    }

    fn replace(mut stream: TcpStream, slice: &Value) {
        let (name, body) = (slice["metadata"]["name"].as_str().unwrap(), slice.to_string());
        let request = format!(
            "PUT /apis/discovery.k8s.io/v1/namespaces/default/endpointslices/{name} HTTP/1.1\r\nHost: localhost\r\n\
             Connection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut response = String::new();
        stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut response)).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}
