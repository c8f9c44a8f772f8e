//! Forged VXLAN packets from non-members, pods and hosts reach no pod, whatever their outer destination. Each spoofs
//! the address of another pod, and the target pod counts what arrives.

use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::model::PathKind;
use meshwork_lab::{Host, Lab, Namespace, Ping, Pod, Progress, eventually, figure, switching};

const DEADLINE: Duration = Duration::from_secs(20);
const OFF: &[&str] = &["--encryption", "off"];

/// Two hosts that use VXLAN, a third that requires encryption, and their pods.
struct Topology {
    lab: Lab,
    victim: Pod,
    claimed: Pod,
    neighbour: Pod,
    far: Pod,
}

impl Topology {
    fn set(name: &str) -> Self {
        let lab = Lab::build(name).unwrap().hosts(3).flags(1, OFF).flags(2, OFF).up().unwrap();
        let [victim, claimed, neighbour, far] = [(1, "victim"), (3, "claimed"), (1, "neighbour"), (2, "far")]
            .map(|(host, pod)| lab.host(host).pod(pod).unwrap());
        switching::wait_for(lab.host(1), lab.host(2), &far, PathKind::Vxlan).unwrap();
        switching::wait_for(lab.host(2), lab.host(1), &victim, PathKind::Vxlan).unwrap();
        Self { lab, victim, claimed, neighbour, far }
    }

    /// Sends a VXLAN packet to `outer`, with an inner packet from the `claimed` pod to the victim.
    fn forge(&self, from: &Namespace, outer: impl ToString) {
        self.send(from, outer, &self.claimed, "");
    }

    /// Like `forge`, with another pod as the inner source.
    fn forge_as(&self, from: &Namespace, outer: impl ToString, claimed: &Pod) {
        self.send(from, outer, claimed, "");
    }

    /// Like `forge`, nested in a second VXLAN packet from the `far` pod to `own`.
    fn forge_nested(&self, from: &Namespace, outer: impl ToString, own: &str) {
        self.send(from, outer, &self.claimed, own);
    }

    fn send(&self, from: &Namespace, outer: impl ToString, claimed: &Pod, own: &str) {
        let [claimed, victim, far] = [claimed, &self.victim, &self.far].map(|pod| pod.ipv4().unwrap().to_string());
        let device = self.lab.host(1).exec(["ip", "-o", "link", "show", "meshwork-vx"]).unwrap();
        let mac = device.split_whitespace().skip_while(|word| *word != "link/ether").nth(1).unwrap();
        from.exec(["python3", "-c", FORGE, mac, &claimed, &victim, &outer.to_string(), &far, own]).unwrap();
    }

    /// Datagrams that reached the victim. Nothing listens on their port.
    fn received(&self) -> u64 {
        self.victim.namespace().udp_counter("NoPorts").unwrap()
    }

    /// A barrier: these pings follow the forged packets on the same paths.
    fn settle(&self) {
        for pod in [&self.neighbour, &self.far, &self.claimed] {
            assert_eq!(Ping::to(self.victim.ipv4().unwrap()).count(3).run(pod.namespace()).unwrap().received, 3);
        }
    }

    fn underlay(&self, host: u16) -> [IpAddr; 2] {
        self.lab.host(host).underlay()
    }
}

#[test]
fn packets_from_non_members_are_dropped_at_every_kind_of_address() {
    let topology = Topology::set("forgestranger");
    let (host, fabric) = (topology.lab.host(1), topology.lab.fabric().namespace());
    let before = topology.received();
    let [own4, own6] = topology.underlay(1);
    // The fabric shares a link with every host.
    let addresses = host.exec(["ip", "-4", "-brief", "address", "show", "eth0"]).unwrap();
    let broadcast = broadcast(&addresses);
    let interface = interface_towards(fabric, own4);
    let to = [
        own4.to_string(),
        own6.to_string(),
        broadcast,
        format!("224.0.0.1%{interface}"),
        format!("ff02::1%{interface}"),
    ];
    for outer in &to {
        topology.forge(fabric, outer);
    }
    topology.forge(topology.lab.host(3).namespace(), own4);
    refused_at_least(host, to.len() as u64 + 1);
    topology.settle();
    assert_eq!(topology.received(), before, "no forged packet reached the pod");
    figure(format_args!("{} forged packets from non-members dropped and counted, 0 reached a pod", to.len() + 1));
}

#[test]
fn pods_cannot_send_to_any_vxlan_port() {
    let topology = Topology::set("forgepod");
    let before = topology.received();
    let own = topology.lab.host(1).get::<meshwork_api::model::Status>("/v1/status").unwrap().overlay[0].to_string();
    let local = topology.underlay(1).map(|address| address.to_string());
    let to = [&local[0], &local[1], &own, "255.255.255.255", "224.0.0.1", "ff02::1%eth0"];
    for outer in to {
        topology.forge(topology.neighbour.namespace(), outer);
    }
    refused_at_least(topology.lab.host(1), to.len() as u64);
    // Masqueraded to the address of its host, from which the victim's host accepts VXLAN.
    topology.forge(topology.far.namespace(), &local[0]);
    topology.forge(topology.far.namespace(), &own);
    refused_at_least(topology.lab.host(2), 1);
    topology.settle();
    assert_eq!(topology.received(), before, "no forged packet reached the pod");
    figure(format_args!("{} forged packets of pods refused and counted, 0 reached a pod", to.len() + 2));
}

#[test]
fn a_permitted_host_cannot_nest_tunnels_or_spoof_local_pods() {
    let topology = Topology::set("forgehost");
    let [host, ally] = [topology.lab.host(1), topology.lab.host(2)];
    let own = host.get::<meshwork_api::model::Status>("/v1/status").unwrap().overlay[0].to_string();
    host.meshctl(&["expose"]).unwrap();
    let (before, [outer, _]) = (topology.received(), topology.underlay(1));
    topology.forge_nested(ally.namespace(), outer, &own);
    refused_at_least(host, 1);
    topology.forge_as(ally.namespace(), outer, &topology.neighbour);
    refused_at_least(host, 2);
    topology.settle();
    assert_eq!(topology.received(), before, "no forged packet reached the pod");
    figure("2 forged packets of an allowed host refused and counted, 0 reached a pod");
    // Positive control: from a permitted host, with a source that is not local.
    topology.forge(ally.namespace(), outer);
    eventually(DEADLINE, "the permitted packet", || {
        Ok(if topology.received() > before { Progress::Done(()) } else { Progress::Missing("a datagram".into()) })
    })
    .unwrap();
}

fn broadcast(addresses: &str) -> String {
    let net: ipnet::Ipv4Net = addresses.split_whitespace().nth(2).unwrap().parse().unwrap();
    net.broadcast().to_string()
}

/// The fabric's interface towards an address.
fn interface_towards(fabric: &Namespace, address: IpAddr) -> String {
    let route = fabric.exec(["ip", "route", "get", &address.to_string()]).unwrap();
    route.split_whitespace().skip_while(|word| *word != "dev").nth(1).unwrap().to_owned()
}

fn refused_at_least(host: &Host, count: u64) {
    eventually(DEADLINE, "the refusal to be counted", || {
        let listed = host.exec(["nft", "list", "counter", "inet", "meshwork", "clear_refused"])?;
        let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
        let refused: u64 = words.nth(1).and_then(|number| number.parse().ok()).unwrap();
        Ok(if refused >= count { Progress::Done(()) } else { Progress::Missing(listed) })
    })
    .unwrap();
}

/// Sends one UDP datagram in a VXLAN packet. Arguments: the device's MAC address, the inner source and destination, and
/// the outer destination with an optional `%interface`. If the last argument is not empty, the packet is nested in
/// another one between the last two addresses.
const FORGE: &str = "
import socket, struct, sys
mac, source, destination, outer, around, own = sys.argv[1:7]
def checksum(data):
    total = sum(struct.unpack('!%dH' % (len(data) // 2), data))
    total = (total >> 16) + (total & 0xffff)
    return ~(total + (total >> 16)) & 0xffff
def tunnelled(source, destination, port, payload):
    datagram = struct.pack('!HHHH', 4000, port, 8 + len(payload), 0) + payload
    head = struct.pack('!BBHHHBBH', 0x45, 0, 20 + len(datagram), 1, 0, 64, 17, 0)
    addresses = socket.inet_aton(source) + socket.inet_aton(destination)
    head = head[:10] + struct.pack('!H', checksum(head + addresses)) + addresses
    ethernet = bytes.fromhex(mac.replace(':', '')) + b'\\x02\\0\\0\\0\\0\\x77' + b'\\x08\\0'
    return struct.pack('!II', 0x08000000, 6783 << 8) + ethernet + head + datagram
packet = tunnelled(source, destination, 4001, b'forged')
if own:
    packet = tunnelled(around, own, 6784, packet)
address, _, device = outer.partition('%')
family = socket.AF_INET6 if ':' in address else socket.AF_INET
s = socket.socket(family, socket.SOCK_DGRAM)
s.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
if device:
    s.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
try:
    s.sendto(packet, (address, 6784))
except PermissionError:
    pass
";
