//! Subnet routes. h1 accepts them, and the advertisers share a LAN that has no route to the mesh or the underlay.

mod access;
mod failover;
mod outages;
mod overlaps;
mod sites;
mod trace;

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use meshwork_api::model::{AdvertiserState, RouteState, Status, SubnetRoutes};
use meshwork_lab::{Builder, Host, Lab, Namespace};

use crate::support::{new_namespace, wait_until};

/// The advertised prefixes, and wider ranges around them.
const LAN: &str = "172.30.1.0/24,fd99:1::/64";
const AROUND_LAN: &str = "172.30.0.0/16,fd99::/16";

/// The host number of the LAN's server.
const SERVER: u16 = 99;

const TIMEOUT: Duration = Duration::from_millis(400);
const SECRET: &[u8] = b"must-be-encrypted";

/// The addresses of a machine on the LAN.
fn on_lan(number: u16) -> [IpAddr; 2] {
    [format!("172.30.1.{number}"), format!("fd99:1::{number}")].map(|address| address.parse().unwrap())
}

#[track_caller]
fn sh(namespace: &Namespace, script: &str) -> String {
    namespace.exec(["sh", "-ec", script]).unwrap()
}

/// Connects `members` to the LAN, starts the daemons and returns the LAN's server.
fn start(builder: Builder, members: &[u16]) -> (Lab, Namespace) {
    let mut lab = builder.without_daemons().unwrap();
    let server = connect_lan(&lab, members);
    lab.start().unwrap();
    (lab, server)
}

fn connect_lan(lab: &Lab, members: &[u16]) -> Namespace {
    let server = new_namespace(lab.host(members[0]), "lan");
    let configure = |number| {
        let [v4, v6] = on_lan(number);
        format!("ip link set lan up; ip address add {v4}/24 dev lan; ip address add {v6}/64 dev lan nodad")
    };
    sh(
        &server,
        &format!("ip link set lo up; ip link add lan address 02:00:00:00:00:99 type bridge; {}", configure(SERVER)),
    );
    for &number in members {
        let link = format!("ip link add lan type veth peer h{number} netns {}", server.name());
        sh(lab.host(number).namespace(), &format!("{link}; {}", configure(number)));
        sh(&server, &format!("ip link set h{number} up master lan"));
    }
    server
}

/// Gives the server a route to the pods through a member.
fn route_pods_through(server: &Namespace, number: u16) {
    let [v4, v6] = on_lan(number);
    sh(server, &format!("ip route replace 10.32.0.0/12 via {v4}; ip route replace fd4d:6573:6877::/48 via {v6}"));
}

/// A UDP flow whose two ends the test drives.
struct Flow {
    client: UdpSocket,
    server: UdpSocket,
}

impl Flow {
    fn new(client: &Namespace, server: &Namespace, address: IpAddr, timeout: Duration) -> Self {
        let any = if address.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
        let [client, server] = [(client, any), (server, address)].map(|(place, address)| {
            let socket = place.run(|| UdpSocket::bind((address, 0))).unwrap().unwrap();
            socket.set_read_timeout(Some(timeout)).unwrap();
            socket
        });
        Self { client, server }
    }

    /// Echoes a datagram. Returns the source that the server saw.
    fn echo(&self) -> Option<IpAddr> {
        self.client.send_to(SECRET, self.server.local_addr().unwrap()).ok()?;
        let (_, source) = self.server.recv_from(&mut [0; 64]).ok()?;
        self.server.send_to(SECRET, source).ok()?;
        self.client.recv(&mut [0; 64]).ok().map(|_| source.ip())
    }
}

/// Waits until the server sees the client with `sources`, in both families.
#[track_caller]
fn wait_for_echo(client: &Namespace, (server, addresses): (&Namespace, &[IpAddr]), sources: &[IpAddr]) {
    for (address, source) in addresses.iter().zip(sources) {
        let what = format!("an echo from {address} to {} as {source}", client.name());
        wait_until(&what, || Flow::new(client, server, *address, TIMEOUT).echo() == Some(*source));
    }
}

/// Whether a datagram from the client's address arrives at the server's address and port.
fn arrives((client, source): (&Namespace, IpAddr), (server, address): (&Namespace, IpAddr), port: u16) -> bool {
    let sender = client.run(|| UdpSocket::bind((source, 0))).unwrap().unwrap();
    let receiver = server.run(|| UdpSocket::bind((address, port))).unwrap().unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    sender.send_to(SECRET, receiver.local_addr().unwrap()).unwrap();
    receiver.recv(&mut [0; 64]).is_ok()
}

/// Asserts that the server receives nothing, in either family.
#[track_caller]
fn assert_blocked(client: &Namespace, (server, addresses): (&Namespace, &[IpAddr])) {
    for address in addresses {
        let flow = Flow::new(client, server, *address, TIMEOUT);
        let is_sent = flow.client.send_to(SECRET, flow.server.local_addr().unwrap()).is_ok();
        assert!(!is_sent || flow.server.recv(&mut [0; 64]).is_err(), "{} reached {address}", client.name());
    }
}

fn routes(host: &Host) -> SubnetRoutes {
    host.get("/v1/routes").unwrap()
}

/// Waits until both routes are up through one advertiser and have `standbys`. Returns its host number.
#[track_caller]
fn wait_for_active(host: &Host, standbys: usize) -> u16 {
    let mut active = Vec::new();
    wait_until("routes with their standbys", || {
        let Ok(SubnetRoutes { routes, .. }) = host.get("/v1/routes") else { return false };
        let ready = routes.into_iter().filter(|route| {
            let count = route.advertisers.iter().filter(|it| it.state == AdvertiserState::Standby).count();
            route.state == RouteState::Up && count == standbys
        });
        active = ready.map(|route| route.active.unwrap().nickname).collect();
        matches!(&active[..], [v4, v6] if v4 == v6 && !v4.is_empty())
    });
    active[0][1..].parse().unwrap()
}

#[track_caller]
fn wait_for_reason(host: &Host, words: &str) {
    let reasons = || host.get::<Status>("/v1/status").map(|status| status.reasons).unwrap_or_default();
    wait_until(&format!("the reason {words:?}"), || reasons().iter().any(|reason| reason.contains(words)));
}

fn dropped(host: &Host, reason: &str) -> u64 {
    host.get::<Status>("/v1/status").unwrap().drops[reason]
}

/// The host's routing rules, routes and firewall rules for subnets.
fn kernel_objects(host: &Host) -> String {
    let listing = "for f in -4 -6; do ip $f rule; ip $f route show table all; done; nft list ruleset";
    let is_ours =
        |line: &&str| ["6785", "6786", "goto 3", "nop", "172.30.0.0", "fd99::/16"].iter().any(|it| line.contains(it));
    sh(host.namespace(), listing).lines().filter(is_ours).collect::<Vec<_>>().join("\n")
}
