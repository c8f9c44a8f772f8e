//! Sends real packets between nine pods through the compiled rules, for every pair, protocol and family, and compares the
//! result with the reference evaluator. Needs root.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use meshwork_npc::packet::connection;
use meshwork_npc::policy::Protocol;
use meshwork_npc::script::{difference, whole};
use meshwork_npc::{Connection, PodName};
use meshwork_sys::netlink::{InterfaceAddress, Netlink, Route, Scope, Veth};
use meshwork_sys::netns::{self, NetNs};
use meshwork_sys::packet::{ETHERNET_HEADER, PacketSocket};
use meshwork_sys::sysctl;

use super::installed::Host;
use super::specification::cases::{cases, random_policies, world};
use super::specification::evaluator::{self, End};
use super::{Judged, OUR_OWN, PORTS, PROTOCOLS, generator};

/// A normal run probes every Nth case; a long run probes all.
const STEP: usize = 3;

/// The number of additional random cases.
const RANDOM: u64 = 30;

/// `ETH_P_IP` and `ETH_P_IPV6`.
const ETHERTYPES: [u16; 2] = [0x0800, 0x86dd];

/// Probes of the first round come from this port; each round has its own, so that every probe is a new connection.
const FIRST_PORT: u16 = 10_000;

/// A round ends after this much silence. A veth delivers packets during the send call.
const QUIET: Duration = Duration::from_millis(2);

/// Ethernet addresses of all host ends and of all pod ends: each pair is a network of its own.
const HOST_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const POD_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];

struct Prober {
    name: PodName,
    addresses: [IpAddr; 2],
    /// The pod's end of its link, and a socket for each family.
    link: u32,
    sockets: [PacketSocket; 2],
    netns: String,
}

impl Prober {
    fn new(host: &Host, link: &str, name: &PodName, addresses: [IpAddr; 2]) -> Self {
        let netns = format!("{}-{}-{}", host.0, name.namespace, name.name);
        netns::remove(&netns).unwrap();
        let pod = netns::create(&netns).unwrap();
        let on_host = NetNs::open(netns::path(host.0)).unwrap();
        let mut outside = Netlink::connect_in(&on_host).unwrap();
        let veth =
            Veth { mac: Some(HOST_MAC), peer_netns: Some(&pod), peer_mac: Some(POD_MAC), ..Veth::new(link, "eth0") };
        outside.create_veth(&veth).unwrap();
        let index = outside.link(link).unwrap().unwrap().index;
        outside.set_up(index).unwrap();
        let mut inside = Netlink::connect_in(&pod).unwrap();
        let eth0 = inside.link("eth0").unwrap().unwrap().index;
        inside.set_up(eth0).unwrap();
        for address in addresses {
            let own = InterfaceAddress { net: address.into(), scope: Scope::Global, nodad: true };
            inside.add_address(eth0, &own).unwrap();
            let scope = if address.is_ipv4() { Scope::Link } else { Scope::Global };
            outside.add_route(&Route { output: Some(index), scope, ..Route::new(address.into()) }).unwrap();
            outside.replace_neighbour(index, address, POD_MAC).unwrap();
        }
        let sockets = pod.run(|| ETHERTYPES.map(|kind| PacketSocket::open(kind).unwrap())).unwrap();
        Self { name: name.clone(), addresses, link: eth0, sockets, netns }
    }

    fn send(&self, to: &Self, family: usize, protocol: Protocol, ports: [u16; 2]) {
        let packet = packet(self.addresses[family], to.addresses[family], protocol, ports);
        self.sockets[family].send(self.link, POD_MAC, HOST_MAC, &packet).unwrap();
    }

    /// Collects the received probes with this source port.
    fn arrived(&self, from_port: u16, seen: &mut BTreeSet<Probe>) -> bool {
        let (mut buffer, mut any) = ([0; 256], false);
        for socket in &self.sockets {
            while let Ok((_, length)) = socket.receive(&mut buffer) {
                let packet = &buffer[ETHERNET_HEADER..length];
                let Some(Connection { from, to, service: Some((protocol, port)) }) = connection(packet) else {
                    continue;
                };
                let header = if from.is_ipv4() { 20 } else { 40 };
                if packet[header..header + 2] == from_port.to_be_bytes() {
                    any |= seen.insert((from, to, protocol, port));
                }
            }
        }
        any
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        let _ = netns::remove(&self.netns);
    }
}

type Probe = (IpAddr, IpAddr, Protocol, u16);

/// The first packet of a connection.
fn packet(from: IpAddr, to: IpAddr, protocol: Protocol, ports: [u16; 2]) -> Vec<u8> {
    let ports = ports.map(u16::to_be_bytes).concat();
    let (number, mut payload, checksum) = match protocol {
        // SYN; a header without data; INIT, whose checksum is not verified in transit.
        Protocol::Tcp => (6, [&ports[..], &[0; 8], &[0x50, 2, 0xff, 0xff, 0, 0, 0, 0]].concat(), Some(16)),
        Protocol::Udp => (17, [&ports[..], &[0, 8, 0, 0]].concat(), Some(6)),
        Protocol::Sctp => {
            (132, [&ports[..], &[0; 8], &[1, 0, 0, 20, 0, 0, 0, 1], &[0, 1, 0, 0, 0, 1, 0, 1], &[0; 4]].concat(), None)
        }
    };
    let addresses = match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => [from.octets(), to.octets()].concat(),
        (IpAddr::V6(from), IpAddr::V6(to)) => [from.octets(), to.octets()].concat(),
        _ => panic!("both of one family"),
    };
    let length = payload.len() as u16;
    if let Some(place) = checksum {
        let sum = sum(&[&addresses[..], &[0, number], &length.to_be_bytes(), &payload].concat());
        payload[place..place + 2].copy_from_slice(&sum.to_be_bytes());
    }
    let header = if from.is_ipv4() {
        let total = (20 + length).to_be_bytes();
        let mut header = [&[0x45, 0, total[0], total[1], 0, 0, 0x40, 0, 64, number, 0, 0], &addresses[..]].concat();
        let sum = sum(&header);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        header
    } else {
        let length = length.to_be_bytes();
        [&[0x60, 0, 0, 0, length[0], length[1], number, 64], &addresses[..]].concat()
    };
    [header, payload].concat()
}

/// The internet checksum (RFC 1071).
fn sum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|word| u32::from(word[0]) << 8 | word.get(1).copied().map_or(0, u32::from));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

struct Cluster {
    probers: Vec<Prober>,
    host: Host,
    installed: meshwork_npc::ruleset::Ruleset,
    round: u16,
}

impl Cluster {
    fn new() -> Self {
        let host = Host::new("mwt-npc");
        let on_host = NetNs::open(netns::path(host.0)).unwrap();
        for key in ["net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"] {
            on_host.run(|| sysctl::write(key, "1")).unwrap().unwrap();
        }
        let judged = Judged::new(&world());
        let address = |name: &PodName| [false, true].map(|v6| judged.address(name, v6));
        let probers = judged.links.iter().map(|(name, link)| Prober::new(&host, link, name, address(name))).collect();
        host.apply(&whole(&judged.ruleset));
        Self { probers, host, installed: judged.ruleset, round: 0 }
    }

    /// Which connections can be made under these policies.
    fn probe(&mut self, judged: Judged) -> BTreeSet<Probe> {
        let script = difference(&self.installed, &judged.ruleset);
        if !script.is_empty() {
            self.host.apply(&script);
        }
        self.installed = judged.ruleset;
        self.round += 1;
        let from_port = FIRST_PORT + self.round;
        let mut seen = BTreeSet::new();
        for from in &self.probers {
            for to in self.probers.iter().filter(|to| to.name != from.name) {
                for ((protocol, _), port) in PROTOCOLS.into_iter().flat_map(|two| PORTS.map(|port| (two, port))) {
                    [0, 1].into_iter().for_each(|family| from.send(to, family, protocol, [from_port, port]));
                }
            }
            for prober in &self.probers {
                prober.arrived(from_port, &mut seen);
            }
        }
        loop {
            thread::sleep(QUIET);
            let more = self.probers.iter().filter(|prober| prober.arrived(from_port, &mut seen)).count();
            if more == 0 {
                return seen;
            }
        }
    }

    /// Returns the probe count and the mismatches with the specification.
    fn compare(&mut self, name: &str, policies: Vec<serde_json::Value>) -> (usize, Vec<String>) {
        let manifests = [world(), policies].concat();
        let (text, seen) = (evaluator::World::new(&manifests), self.probe(Judged::new(&manifests)));
        let (mut count, mut wrong) = (0, Vec::new());
        for from in &self.probers {
            for to in self.probers.iter().filter(|to| to.name != from.name) {
                for ((protocol, of_text), port) in PROTOCOLS.into_iter().flat_map(|two| PORTS.map(|port| (two, port))) {
                    for (family, v6) in [(0, false), (1, true)] {
                        let ends = [from, to].map(|prober| End::pod(&prober.name.namespace, &prober.name.name));
                        let [begins, answers] = ends;
                        let asked = evaluator::Connection { from: begins, to: answers, protocol: of_text, port, v6 };
                        let passed = seen.contains(&(from.addresses[family], to.addresses[family], protocol, port));
                        count += 1;
                        if text.allows(&asked) != passed {
                            wrong.push(format!(
                                "{name}: {} to {} {protocol:?} {port} v6 {v6}: passed {passed}",
                                from.name, to.name
                            ));
                        }
                    }
                }
            }
        }
        (count, wrong)
    }
}

#[test]
fn packet_verdicts_match_the_specification() {
    let mut cluster = Cluster::new();
    let is_ours = |name: &str| name.starts_with("open: ") && OUR_OWN.iter().any(|own| name.ends_with(own));
    let step = if std::env::var_os("MESHWORK_SCHEDULES").is_some() { 1 } else { STEP };
    let known = cases().into_iter().filter(|case| !is_ours(&case.name)).step_by(step);
    let random = generator(RANDOM).map(|(name, mut next)| (name, random_policies(&mut next)));
    let situations: Vec<_> = known.map(|case| (case.name, case.policies)).chain(random).collect();
    let (mut probes, mut wrong, number) = (0, Vec::new(), situations.len());
    for (name, policies) in situations {
        let (count, differences) = cluster.compare(&name, policies);
        probes += count;
        wrong.extend(differences.into_iter().next());
    }
    println!("figure: {probes} packets in {number} situations, {} situations went otherwise", wrong.len());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    // What was denied passes once no policy is left.
    let (count, denied) = cluster.compare("no policy", Vec::new());
    assert!(denied.is_empty(), "{}", denied.join("\n"));
    println!("figure: {count} of {count} packets pass without policies");
}
