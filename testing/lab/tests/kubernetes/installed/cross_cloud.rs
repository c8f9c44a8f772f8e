//! Tokens, the TCP fallback, a subnet route, rotation and revocation in one mesh: two clusters and a host behind NAT.

use std::time::{Duration, Instant};
use std::{fs, thread};

use meshwork_api::model::{AdvertiserState, PathsReport, PeerState, Peers, Status, StatusReport, SubnetRoutes};
use meshwork_api::rotation::Rotation;
use meshwork_lab::{Host, Lab, Nat, Progress, eventually, took, took_within};
use meshwork_sys::netns;

use super::cluster::Cluster;
use super::two_clusters::{EAST, WEST, WEST_NETWORKS, pod_on, reach_each_other, rotate_the_secret};
use super::{TIMEOUT, web};
use crate::joiner::join_with_token;
use crate::proxy::start_proxy;

/// The host behind NAT.
const EDGE: u16 = 4;
/// Runs the proxy, and later a copy of that host's disk.
const SPARE: u16 = 5;

/// A network that only the first cluster's nodes are attached to, and its server.
const LAN: &str = "172.30.1.0/24";
const SERVER: &str = "172.30.1.99";

#[test]
#[ignore = "takes minutes: make test-long"]
fn two_clusters_and_a_host_without_udp_join_route_rotate_and_revoke() {
    let lab = Lab::build("crosscloud").unwrap().hosts(5).nat(EDGE, Nat::PortRestricted).without_daemons().unwrap();
    let (east, west) = thread::scope(|scope| {
        let west = scope.spawn(|| Cluster::start_on(&lab, WEST..=WEST, WEST_NETWORKS));
        (Cluster::start(&lab, 2), west.join().unwrap())
    });
    connect_lan(&lab);
    install(&east, &format!("--set tcpFallback.port=443 --set 'advertiseRoutes={{{LAN}}}'"));
    east.apply(&web());
    east.wait_for_answers("app=web", 2);
    a_cluster_joins_through_a_proxy(&east, &west, &lab);

    let edge = lab.host(EDGE);
    lab.set_udp_blocked(EDGE, true).unwrap();
    let (token, started) = (create_token(&west, "edge"), Instant::now());
    let service = join_with_token(edge, &token, "", &["--accept-route", LAN]).unwrap();
    took_within("a host behind NAT joined by token without UDP", started.elapsed(), Duration::from_secs(10));
    let pods = [pod_on(&east, EAST[0]), pod_on(&west, WEST)];
    let targets = [pods[0].1[0].as_str(), &pods[1].1[0], SERVER];
    reach(edge, &targets);
    wait_for_transport(edge, &targets, true);
    assert!(edge.meshctl(&["paths"]).unwrap().contains("over tcp"));
    reach_the_server(&west);

    rotate_the_secret(&east, &west);
    wait_on(edge, "the new secret", || secret_of(edge) == stored_secret(&east));
    reach(edge, &targets);

    lab.set_udp_blocked(EDGE, false).unwrap();
    let started = Instant::now();
    wait_for_transport(edge, &targets, false);
    took("the host returned to UDP", started.elapsed());

    revoke_the_host(&east, &west, &lab, &targets);
    drop(service);
    a_copy_of_its_disk_cannot_rejoin(&east, &lab, &targets);
    reach_each_other(&east, &west);
    the_route_fails_over(&west, &lab);
}

/// The server has no route to the mesh or the underlay.
fn connect_lan(lab: &Lab) {
    // Named like a pod, so that the lab deletes it.
    let spare = lab.host(SPARE);
    netns::create(spare.sandbox("lan").netns.file_name().unwrap().to_str().unwrap()).unwrap();
    let server = spare.pod_namespace("lan").unwrap();
    let up = |address: &str| format!("ip link set lan up; ip address add {address}/24 dev lan");
    server
        .exec(["sh", "-ec", &format!("ip link add lan address 02:00:00:00:00:99 type bridge; {}", up(SERVER))])
        .unwrap();
    for number in EAST {
        let link = format!("ip link add lan type veth peer h{number} netns {}", server.name());
        lab.host(number).exec(["sh", "-ec", &format!("{link}; {}", up(&format!("172.30.1.{number}")))]).unwrap();
        server.exec(["ip", "link", "set", &format!("h{number}"), "up", "master", "lan"]).unwrap();
    }
}

/// With `helm template`, because an API server built with plain Go reports no version.
fn install(cluster: &Cluster<'_>, values: &str) {
    let chart = "helm template meshwork deploy/chart --kube-version 1.34 --namespace kube-system";
    cluster.shell(&[format!("{chart} {values} | kubectl apply -f -")]);
    cluster.wait_for_nodes();
}

fn create_token(cluster: &Cluster<'_>, name: &str) -> String {
    let token = cluster.shell(&[format!("kubectl meshwork token create --uses 1 --cluster {name}")]);
    assert!(token.contains(":443"), "the token names a listener: {token}");
    token.trim().to_owned()
}

/// The second cluster has no other way to the first, until it has joined.
fn a_cluster_joins_through_a_proxy(east: &Cluster<'_>, west: &Cluster<'_>, lab: &Lab) {
    let (node, gateway) = (lab.host(WEST), lab.host(SPARE));
    let _proxy = start_proxy(gateway, 3128, "BasicAuth west correct-horse");
    let url = format!("http://west:correct-horse@{}:3128", gateway.underlay()[0]);
    west.kubectl(&["-n", "kube-system", "create", "secret", "generic", "proxy", &format!("--from-literal=url={url}")]);
    lab.partition(&[&EAST, &[WEST]]).unwrap();
    let (token, started) = (create_token(east, "west"), Instant::now());
    install(
        west,
        &format!("--set-string 'join={token}' --set tcpFallback.proxySecret=proxy --set 'acceptRoutes={{{LAN}}}'"),
    );
    took("a cluster joined by token through a proxy until its node was ready", started.elapsed());
    west.apply(&web());
    west.wait_for_answers("app=web", 1);
    reach_each_other(east, west);
    let connections = || node.get::<StatusReport>("/v1/status").unwrap().tcp_fallback.unwrap().connections;
    let proxied = connections();
    assert!(!proxied.is_empty() && proxied.iter().all(|one| one.address.port() == 3128), "{proxied:?}");
    lab.heal().unwrap();
    let pods = EAST.map(|host| pod_on(east, host).1.swap_remove(0));
    wait_for_transport(node, &[&pods[0], &pods[1]], false);
}

fn reach_the_server(west: &Cluster<'_>) {
    let (pod, _) = pod_on(west, WEST);
    eventually(TIMEOUT, "a pod to reach the other cluster's LAN", || {
        Ok(west.try_exec(&pod, &["ping", "-n", "-c1", "-w2", SERVER]).map_or_else(Progress::Missing, Progress::Done))
    })
    .unwrap();
}

/// The command runs in the first cluster, and the second follows.
fn revoke_the_host(east: &Cluster<'_>, west: &Cluster<'_>, lab: &Lab, targets: &[&str]) {
    let (edge, original) = (lab.host(EDGE), stored_secret(east));
    let nodes = [EAST[0], EAST[1], WEST].map(|number| lab.host(number));
    let has_path = |node: &Host| {
        node.get::<PathsReport>("/v1/paths").unwrap().paths.paths.iter().any(|path| path.nickname == "h4")
    };
    nodes.iter().for_each(|node| wait_on(node, "a path to the host", || has_path(node)));
    let report = thread::scope(|scope| {
        let started = Instant::now();
        let command =
            scope.spawn(|| east.shell(&["kubectl meshwork --node h2 peer revoke h4 --timeout 2m".to_owned()]));
        for node in nodes {
            wait_on(node, "the end of the host's session", || command.is_finished() || !has_path(node));
        }
        took_within("both clusters disconnected the revoked host", started.elapsed(), Duration::from_secs(10));
        command.join().unwrap()
    });
    assert!(report.contains("Revoked:  h4") && report.contains("Rotation: complete"), "{report}");
    assert!(!nodes.into_iter().any(has_path) && !targets.iter().any(|target| can_ping(edge, target)));
    wait_on(nodes[0], "the new secret in both clusters", || {
        stored_secret(east) != original && stored_secret(east) == stored_secret(west)
    });
    assert_eq!(secret_of(edge), original);
}

/// Neither over UDP nor over TCP, with its identity or a new one. A new token admits the same machine.
fn a_copy_of_its_disk_cannot_rejoin(east: &Cluster<'_>, lab: &Lab, targets: &[&str]) {
    let (node, thief, disk) = (lab.host(EAST[0]), lab.host(SPARE), lab.host(EDGE).snapshot().unwrap());
    let ranges = node.get::<Status>("/v1/status").unwrap().ipam.range;
    let ranges = ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let attempt = |reason: &str| {
        for is_blocked in [false, true] {
            lab.set_udp_blocked(SPARE, is_blocked).unwrap();
            thief.start_with(&["--cluster", "edge", "--ipam-range", &ranges]).unwrap();
            wait_on(thief, reason, || {
                thief.get::<Status>("/v1/status").is_ok_and(|status| status.reasons.join("\n").contains(reason))
            });
            assert!(thief.get::<Rotation>("/v1/secret").unwrap().revoked.is_empty(), "it got no keyring");
            assert!(!targets.iter().any(|target| can_ping(thief, target)));
            thief.kill().unwrap();
        }
    };
    thief.restore(&disk).unwrap();
    fs::write(thief.secret(), secret_of(thief)).unwrap();
    attempt("this node was revoked");
    fs::remove_dir_all(thief.state()).unwrap();
    attempt("secret mismatch");
    let peers = node.get::<Peers>("/v1/peers").unwrap().peers;
    assert!(!peers.iter().any(|peer| peer.nickname == "h5" && peer.state == PeerState::Alive), "{peers:?}");

    fs::remove_dir_all(thief.state()).unwrap();
    let _service = join_with_token(thief, &create_token(east, "edge"), "", &["--accept-route", LAN]).unwrap();
    reach(thief, targets);
}

/// The active advertiser loses both of its networks, so that the other cannot relay to it.
fn the_route_fails_over(west: &Cluster<'_>, lab: &Lab) {
    let node = lab.host(WEST);
    let route = || node.get::<SubnetRoutes>("/v1/routes").unwrap().routes.swap_remove(0);
    wait_on(node, "a standby", || route().advertisers.iter().any(|one| one.state == AdvertiserState::Standby));
    reach(node, &[SERVER]);
    let active: u16 = route().active.unwrap().nickname[1..].parse().unwrap();
    let others: Vec<u16> = (1..=SPARE).filter(|number| *number != active).collect();
    lab.partition(&[&[active], &others]).unwrap();
    lab.host(active).exec(["ip", "link", "set", "lan", "down"]).unwrap();
    let started = Instant::now();
    reach(node, &[SERVER]);
    took_within("the subnet route failed over", started.elapsed(), Duration::from_secs(5));
    assert_ne!(route().active.unwrap().nickname, format!("h{active}"));
    reach_the_server(west);
}

/// Waits until the working paths all use TCP, or none does. The pings keep them in use.
#[track_caller]
fn wait_for_transport(host: &Host, targets: &[&str], is_tcp: bool) {
    wait_on(host, if is_tcp { "paths over TCP" } else { "paths over UDP" }, || {
        let is_reached = targets.iter().all(|target| can_ping(host, target));
        let PathsReport { paths, tcp, .. } = host.get("/v1/paths").unwrap();
        let mut working = paths.paths.iter().filter(|path| path.up);
        is_reached && working.all(|path| tcp.contains(&path.peer) == is_tcp)
    });
}

#[track_caller]
fn reach(host: &Host, targets: &[&str]) {
    targets.iter().for_each(|target| wait_on(host, &format!("a reply from {target}"), || can_ping(host, target)));
}

pub(super) fn can_ping(host: &Host, address: &str) -> bool {
    host.exec(["ping", "-n", "-c1", "-W0.5", address]).is_ok()
}

/// The secret of a host that ran `meshctl join`.
fn secret_of(host: &Host) -> String {
    fs::read_to_string(host.state().join("secret")).unwrap().trim().to_owned()
}

pub(super) fn stored_secret(cluster: &Cluster<'_>) -> String {
    cluster.kubectl(&["-n", "kube-system", "get", "secret", "meshwork", "-o=go-template={{.data.secret|base64decode}}"])
}

/// Shows the host's view on a timeout.
#[track_caller]
fn wait_on(host: &Host, what: &str, mut condition: impl FnMut() -> bool) {
    let poll = || Ok(if condition() { Progress::Done(()) } else { Progress::Missing(String::new()) });
    if let Err(error) = eventually(TIMEOUT, &format!("{what} on {}", host.number()), poll) {
        let show = |command| host.meshctl(&[command, "-o", "wide"]).unwrap_or_else(|error| error.to_string());
        panic!("{error}\n{}\n{}", ["status", "paths", "connections", "routes"].map(show).join("\n"), host.log_tail());
    }
}
