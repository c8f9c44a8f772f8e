//! The service proxy together with kube-proxy, BGP and each datapath, in two racks.
//!
//! The client pod is on h1 and the backend on h2. The outside machine runs the API server. Its router, BIRD, prefers h1's routes.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::{fs, thread};

use meshwork_api::model::{Bgp, Status};
use meshwork_lab::topology::is_overlay;
use meshwork_lab::{Host, Lab, Pod, Running, native};
use serde_json::{Value, json};

use super::peers::{Server, ask, expect, expect_status, wait_for};
use super::{TIMEOUT, at, cluster_ips, flags, numbered};
use crate::bgp_services::kube_proxy;
use crate::racks::{CLIENT, PORT, Racks, STRANGER, host_addresses, outside_addresses, sh, wait_for_text, words};
use crate::server::{ApiServer, WITHOUT_ACCOUNTS};
use crate::services::{endpoint, node, slice};
use crate::support::wait_until;
use crate::tools;

/// The number of the only Service.
const WEB: u16 = 20;
const NODE_PORT: u16 = 30_000 + WEB;
const BALANCER: [&str; 2] = ["203.0.113.5", "2001:db8:1::5"];

/// A port of the Service and of the backend, for connections that stay open.
const HELD_PORT: u16 = 81;

const PROXY: &[&str] = &["--service-proxy"];
const VXLAN: &[&str] = &["--encryption", "off"];

#[test]
fn the_proxy_replaces_kube_proxy_and_works_with_bgp_and_every_datapath() {
    let mut racks = Racks::build(Lab::build("svccombined").unwrap(), &[1, 2]);
    racks.start_routers("", "");
    let cluster = Cluster::start(&racks);
    each_kind_is_watched_and_saved_once(&cluster);
    let monitor = RouteMonitor::start(&racks);
    let held = switch_from_kube_proxy(&cluster);
    outside_access(&cluster);
    switch_to_kube_proxy(&cluster, &held);
    assert_eq!(monitor.diversions(), [""; 0], "neither switch withdraws a route");
    a_proxy_without_rules_attracts_no_traffic(&cluster);
    assert!(!monitor.diversions().is_empty(), "the monitor sees withdrawals");
    datapaths(&cluster);
}

struct Cluster<'a> {
    racks: &'a Racks,
    api: ApiServer,
    /// The API server's own watches.
    idle_watches: [u32; 4],
    client: Pod,
    backend: Pod,
    _server: Server,
}

impl<'a> Cluster<'a> {
    /// Only h2 starts with the service proxy.
    fn start(racks: &'a Racks) -> Self {
        let [h1, h2] = [1, 2].map(|number| racks.lab.host(number));
        let address = outside_addresses(CLIENT)[0].to_string();
        let api = ApiServer::start_at(&racks.outside, &h1.directory(), &address, &[WITHOUT_ACCOUNTS.to_owned()], "");
        let idle_watches = open_watches(racks, &api);
        for (host, more) in [(h1, &[][..]), (h2, PROXY)] {
            let mut object = node(host);
            let listed = addresses(host).map(|address| json!({ "type": "InternalIP", "address": address }));
            object["status"]["addresses"] = json!(listed);
            api.apply(&object).unwrap();
            host.start_with(&words(&daemon_flags(racks, &api, host, more))).unwrap();
        }
        racks.lab.wait_until_ready(TIMEOUT).unwrap();
        let (client, backend) = (h1.pod("client").unwrap(), h2.pod("c").unwrap());

        // UDP uses the port of `Racks::exchange`, and the held port replaces SCTP.
        let ports = [("udp", "UDP", PORT), ("held", "TCP", HELD_PORT)]
            .map(|(name, protocol, port)| json!({ "name": name, "protocol": protocol, "port": port }));
        let mut service = numbered("web", WEB, json!({ "type": "LoadBalancer" }));
        service["spec"]["ports"].as_array_mut().unwrap()[1..].clone_from_slice(&ports);
        let ingress = BALANCER.map(|address| json!({ "ip": address }));
        service["status"] = json!({ "loadBalancer": { "ingress": ingress } });
        api.apply(&service).unwrap();
        for (family, address) in [("IPv4", backend.ipv4().unwrap()), ("IPv6", backend.ipv6().unwrap())] {
            let mut object = slice("web", family, &[endpoint(address, h2)]);
            object["ports"].as_array_mut().unwrap()[1..].clone_from_slice(&ports);
            api.apply(&object).unwrap();
        }
        let cluster =
            Self { racks, api, idle_watches, client, _server: Server::start(backend.namespace(), "c"), backend };
        cluster.wait_for_announcement();
        cluster
    }

    fn hosts(&self) -> [&Host; 2] {
        [1, 2].map(|number| self.racks.lab.host(number))
    }

    fn flags(&self, host: &Host, more: &[&str]) -> Vec<String> {
        daemon_flags(self.racks, &self.api, host, more)
    }

    /// Replaces h1's daemon while the client keeps connecting.
    fn take_over_under_traffic(&self, more: &[&str]) {
        let h1 = self.racks.lab.host(1);
        let flags = self.flags(h1, more);
        thread::scope(|scope| {
            let takeover = scope.spawn(|| h1.take_over_with(&words(&flags)).unwrap());
            while !takeover.is_finished() {
                assert_eq!(ask(self.client.namespace(), cluster_ips(WEB)[0]).0, "c");
            }
        });
        self.wait_for_announcement();
    }

    /// Waits until BIRD has the load balancer from h1's current daemon, and no stale route.
    #[track_caller]
    fn wait_for_announcement(&self) {
        let h1 = self.racks.lab.host(1);
        wait_until("all of h1's prefixes to be sent", || {
            let bgp = h1.get::<Bgp>("/v1/bgp").unwrap_or_default();
            bgp.prefixes.iter().any(|it| it.prefix.addr().to_string() == BALANCER[0])
                && bgp.sessions.iter().any(|it| it.announced == bgp.prefixes.len())
        });
        wait_until("the End-of-RIB markers", || !self.session().contains("graceful restart active"));
        BALANCER.iter().for_each(|address| self.racks.wait_for_route(address.parse().unwrap(), 1));
    }

    /// BIRD's view of its session with h1.
    fn session(&self) -> String {
        self.racks.birdc("show protocols all h1")
    }

    /// The cluster IP and h1's node port, in both families.
    #[track_caller]
    fn expect_service(&self) {
        let h1 = self.racks.lab.host(1);
        for from in [self.client.namespace(), h1.namespace()] {
            expect(from, cluster_ips(WEB), "c");
        }
        expect(&self.racks.outside, at(addresses(h1), NODE_PORT), "c");
    }

    /// Both ends of a connection through the cluster IP.
    fn hold_connection(&self) -> [TcpStream; 2] {
        let listener = self.backend.namespace().run(|| TcpListener::bind(("::", HELD_PORT))).unwrap().unwrap();
        let to = SocketAddr::new(cluster_ips(WEB)[0].ip(), HELD_PORT);
        let client = self.client.namespace().run(|| TcpStream::connect_timeout(&to, TIMEOUT)).unwrap().unwrap();
        [client, listener.accept().unwrap().0]
    }
}

/// Host N is in rack N.
fn addresses(host: &Host) -> [IpAddr; 2] {
    let number = host.number().get();
    host_addresses(number.into(), number)
}

/// The proxy is off unless `more` turns it on.
fn daemon_flags(racks: &Racks, api: &ApiServer, host: &Host, more: &[&str]) -> Vec<String> {
    let bgp = [
        "--bgp-cluster-ips=10.96.0.0/24,fd00:96::/112",
        "--bgp-load-balancer-ips=203.0.113.0/24,2001:db8:1::/64",
        // Far longer than any wait here, so that no route simply expires.
        "--bgp-restart-time=1h",
    ];
    let mut all = racks.bgp_flags(&racks.password_file());
    all.extend(flags(api, host).into_iter().filter(|flag| flag != PROXY[0]));
    all.extend(bgp.iter().chain(more).map(ToString::to_string));
    all
}

fn reasons(host: &Host) -> String {
    host.get::<Status>("/v1/status").map_or_else(|error| error.to_string(), |status| status.reasons.join("\n"))
}

#[track_caller]
fn assert_open([one, other]: &[TcpStream; 2]) {
    for (mut from, mut to) in [(one, other), (other, one)] {
        to.set_read_timeout(Some(TIMEOUT)).unwrap();
        from.write_all(b"?").unwrap();
        to.read_exact(&mut [0]).unwrap();
    }
}

/// The watches of Services, EndpointSlices, Namespaces and Nodes in the API server's metrics.
fn open_watches(racks: &Racks, api: &ApiServer) -> [u32; 4] {
    let config: Value = serde_json::from_slice(&fs::read(api.kubeconfig()).unwrap()).unwrap();
    let url = format!("{}/metrics", config["clusters"][0]["cluster"]["server"].as_str().unwrap());
    let (token, certificate) = (config["users"][0]["user"]["token"].as_str().unwrap(), api.certificate());
    let line = ["curl", "-sf", "--cacert", certificate.to_str().unwrap(), "--oauth2-bearer", token, &url];
    let metrics = racks.outside.exec(line).unwrap();
    ["services", "endpointslices", "namespaces", "nodes"].map(|kind| {
        let parts = ["apiserver_longrunning_requests{", "verb=\"WATCH\"", &format!(",resource=\"{kind}\"")];
        let series = metrics.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap()).sum()
    })
}

/// Both daemons run DNS and BGP, and h2 also the proxy.
fn each_kind_is_watched_and_saved_once(cluster: &Cluster<'_>) {
    let expected = format!("{:?}", cluster.idle_watches.map(|count| count + 2));
    let state = cluster.racks.lab.host(2).state();
    wait_until("one file for all caches", || {
        let links = |cache| fs::metadata(state.join(cache).join("snapshot.json")).map_or(0, |file| file.nlink());
        ["dns-cache", "proxy-cache", "bgp-cache"].map(links) == [3; 3]
    });
    wait_for("one watch per kind and daemon", &expected, || format!("{:?}", open_watches(cluster.racks, &cluster.api)));
}

/// Starts kube-proxy on h1, and waits for its rules.
fn start_kube_proxy(cluster: &Cluster<'_>) -> Running {
    let [h1, _] = cluster.hosts();
    let running = kube_proxy(h1, &cluster.api.kubeconfig());
    for (family, address) in ["ip", "ip6"].into_iter().zip(cluster.backend.addresses()) {
        let table = || h1.exec(["nft", "list", "table", family, "kube-proxy"]).unwrap_or_default();
        wait_for_text(&[address.to_string().as_str()], table);
    }
    running
}

fn remove_kube_proxy(host: &Host, running: Running) {
    drop(running);
    host.exec([tools::bin("kubernetes").join("kube-proxy").to_str().unwrap(), "--cleanup"]).unwrap();
    assert!(!sh(host.namespace(), "nft list tables").contains("kube-proxy"));
}

/// Follows the guide. Returns a connection that each of the proxies has translated.
fn switch_from_kube_proxy(cluster: &Cluster<'_>) -> [[TcpStream; 2]; 2] {
    let [h1, _] = cluster.hosts();
    let (running, health) = (start_kube_proxy(cluster), at(addresses(h1), 10_256)[0]);
    cluster.expect_service();
    expect_status(&cluster.racks.outside, health, "/healthz", "200");
    let earlier = cluster.hold_connection();

    cluster.take_over_under_traffic(PROXY);
    wait_for_text(&["kube-proxy is running", "cannot answer health checks on TCP port 10256"], || reasons(h1));
    cluster.expect_service();

    remove_kube_proxy(h1, running);
    cluster.expect_service();
    expect_status(&cluster.racks.outside, health, "/healthz", "200");
    wait_for("the proxy's faults", "", || reasons(h1).lines().filter(|line| line.contains("service proxy")).collect());
    assert_open(&earlier);
    [earlier, cluster.hold_connection()]
}

fn switch_to_kube_proxy(cluster: &Cluster<'_>, held: &[[TcpStream; 2]; 2]) {
    let [h1, _] = cluster.hosts();
    let running = start_kube_proxy(cluster);
    cluster.take_over_under_traffic(&[]);
    assert!(!sh(h1.namespace(), "nft list tables").contains("meshwork-proxy"));
    cluster.expect_service();
    expect_status(&cluster.racks.outside, at(addresses(h1), 10_256)[0], "/healthz", "200");
    held.iter().for_each(assert_open);
    drop(running);
}

/// Through BIRD and h1 to the backend on h2.
fn outside_access(cluster: &Cluster<'_>) {
    let (racks, backend) = (cluster.racks, cluster.backend.namespace());
    let balancer = BALANCER.map(|address| address.parse::<IpAddr>().unwrap());
    for address in balancer.into_iter().chain(cluster_ips(WEB).map(|address| address.ip())) {
        racks.wait_for_route(address, 1);
        wait_until(&format!("a reply from {address}"), || {
            racks.exchange(CLIENT, address, backend).is_some_and(|(_, has_replied)| has_replied)
        });
        assert_eq!(racks.exchange(STRANGER, address, backend), None, "{address}");
    }
}

fn a_proxy_without_rules_attracts_no_traffic(cluster: &Cluster<'_>) {
    let [h1, _] = cluster.hosts();
    let routes = || cluster.racks.birdc("show route protocol h1");
    assert!(cluster.session().contains("AF preserved: ipv4 ipv6"), "{}", cluster.session());
    h1.stop().unwrap();
    wait_for_text(&["graceful restart active"], || cluster.session());
    assert!(routes().contains(BALANCER[0]));

    // A set of the wrong type makes the kernel refuse the proxy's table.
    let conflict = "add table inet meshwork-proxy; add set inet meshwork-proxy frontends4 { type inet_service; }";
    h1.exec(["nft", "flush ruleset"]).unwrap();
    h1.exec(["nft", conflict]).unwrap();
    h1.start_with(&words(&cluster.flags(h1, PROXY))).unwrap();
    wait_for_text(&["changes of Services are not applied", "BGP announces no Service addresses"], || reasons(h1));
    wait_for_text(&["Established", "AF supported: ipv4 ipv6"], || cluster.session());
    assert!(!cluster.session().contains("AF preserved: ipv4"), "{}", cluster.session());
    wait_until("routes to the pods only", || {
        let routes = routes();
        routes.contains("fd4d:6573:6877") && BALANCER.iter().all(|address| !routes.contains(address))
    });
    wait_until("the route through h2", || {
        cluster.racks.route(1, BALANCER[0].parse().unwrap()).is_some_and(|route| route.contains("dev core"))
    });

    h1.exec(["nft", "delete table inet meshwork-proxy"]).unwrap();
    cluster.wait_for_announcement();
    cluster.expect_service();
}

fn datapaths(cluster: &Cluster<'_>) {
    let ([h1, h2], client) = (cluster.hosts(), cluster.client.namespace());
    // Masquerading on a device without an address would choose this one, which h2 does not accept.
    sh(h1.namespace(), "ip address add 198.51.100.77/32 dev lo");
    kube_proxy_over_vxlan(cluster);
    let paths: [(&[&str], &str); 3] =
        [(VXLAN, "meshwork-vx"), (native::FLAGS, "eth0"), (&["--node-encryption"], "meshwork0")];
    for (more, interface) in paths {
        for host in [h1, h2] {
            host.take_over_with(&words(&cluster.flags(host, &[PROXY, more].concat()))).unwrap();
        }
        native::wait_for((h1, &cluster.client), (h2, &cluster.backend), interface).unwrap();
        if more.contains(&"--node-encryption") {
            for (from, to) in [(h1, h2), (h2, h1)] {
                for address in addresses(to) {
                    let route = || from.exec(["ip", "route", "get", &address.to_string()]).unwrap_or_default();
                    wait_for_text(&["dev meshwork0"], route);
                }
            }
        }
        cluster.expect_service();
        for (from, sources) in [(client, cluster.client.addresses()), (h1.namespace(), &addresses(h1)[..])] {
            for to in cluster_ips(WEB) {
                wait_until(&format!("the client's own address over {interface}"), || {
                    sources.contains(&ask(from, to).1)
                });
            }
        }
        let [on_h1, on_h2] = [h1, h2].map(|host| at(addresses(host), NODE_PORT));
        assert!(on_h1.iter().all(|to| is_overlay(ask(&cluster.racks.outside, *to).1)), "{interface}");
        expect(h2.namespace(), on_h1, "c");
        expect(client, on_h2, "c");
    }
}

fn kube_proxy_over_vxlan(cluster: &Cluster<'_>) {
    let [h1, h2] = cluster.hosts();
    h1.take_over_with(&words(&cluster.flags(h1, VXLAN))).unwrap();
    h2.take_over_with(&words(&cluster.flags(h2, &[PROXY, VXLAN].concat()))).unwrap();
    let running = start_kube_proxy(cluster);
    native::wait_for((h1, &cluster.client), (h2, &cluster.backend), "meshwork-vx").unwrap();
    cluster.expect_service();
    assert!(at(addresses(h1), NODE_PORT).iter().all(|to| is_overlay(ask(&cluster.racks.outside, *to).1)));
    remove_kube_proxy(h1, running);
}

/// The changes of the routes in the kernel of h1's router.
struct RouteMonitor<'a>(&'a Racks, Running);

impl<'a> RouteMonitor<'a> {
    fn start(racks: &'a Racks) -> Self {
        let log = racks.lab.host(1).directory().join("route-monitor");
        let monitor = Self(racks, racks.routers[0].spawn(["ip", "monitor", "route"], &log).unwrap());
        monitor.diversions();
        monitor
    }

    /// Where the load balancer's route was deleted or moved to the other rack. A marker route shows that the monitor is up to date.
    fn diversions(&self) -> Vec<String> {
        let markers = || self.1.printed().matches("Deleted blackhole").count();
        let before = markers();
        wait_until("the marker route", || {
            sh(&self.0.routers[0], "ip route add blackhole 203.0.113.255; ip route delete blackhole 203.0.113.255");
            markers() > before
        });
        let is_diversion =
            |line: &&str| line.contains(BALANCER[0]) && (line.starts_with("Deleted") || line.contains("dev core"));
        self.1.printed().lines().filter(is_diversion).map(str::to_owned).collect()
    }
}
