//! Coexistence with the host's own networking: VPN clients, unrelated devices, and settings that change at run time.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::model::{PathKind, Peers, Status};
use meshwork_lab::{Host, Lab, Nat, Pod, Progress, eventually, switching};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A VPN device that discards everything. The network between the hosts stays reachable, like a LAN.
const VPN: &str = "
    ip tuntap add vpn0 mode tun
    ip link set vpn0 mtu 1280 up
    ip address add 100.64.0.1/32 dev vpn0
    ip route add 198.18.0.0/15 via $(ip route show default | cut -d' ' -f3)";

#[test]
fn split_default_routes_are_no_overlap() {
    let mut lab = Lab::build("splitdef").unwrap().hosts(2).without_daemons().unwrap();
    sh(lab.host(1), VPN);
    sh(lab.host(1), "for net in 0.0.0.0/1 128.0.0.0/1 ::/1 8000::/1 fc00::/7; do ip route add $net dev vpn0; done");
    lab.start().unwrap();
    wait_for_traffic(&pods(&lab));
    let host = lab.host(1);
    wait_until(host, "health", || status(host).healthy);
    assert_eq!(status(host).mtu, 1400);

    sh(host, "ip route add 10.0.0.0/8 dev vpn0");
    wait_until(host, "a real overlap", || status(host).reasons.iter().any(|reason| reason.contains("10.0.0.0/8")));
}

#[test]
fn overlay_traffic_bypasses_a_default_route_ahead_of_main() {
    let lab = Lab::build("exitnode").unwrap().hosts(2).up().unwrap();
    let (host, pods) = (lab.host(1), pods(&lab));
    assert_eq!(our_priorities(host), [0; 0], "an ordinary host needs no rules");
    sh(host, VPN);
    // The rules of a Tailscale exit node client that allows LAN access.
    sh(
        host,
        "ip route add throw 198.18.0.0/15 table 52
        for family in -4 -6; do
            ip $family route add default dev vpn0 table 52
            ip $family rule add priority 5210 fwmark 0x80000/0xff0000 lookup main
            ip $family rule add priority 5230 fwmark 0x80000/0xff0000 lookup default
            ip $family rule add priority 5250 fwmark 0x80000/0xff0000 unreachable
            ip $family rule add priority 5270 lookup 52
        done",
    );
    wait_for_traffic(&pods);
    assert!(sh(host, "ip route get 203.0.113.1").contains("vpn0"), "other traffic stays in the VPN");

    // Without a priority these go ahead of all rules, at 5209.
    wait_until(host, "our rules", || our_priorities(host) == [5249]);
    sh(host, "ip -4 rule add not fwmark 7 lookup 52; ip -6 rule add not fwmark 7 lookup 52");
    wait_until(host, "our rules to move ahead", || our_priorities(host) == [5208]);
    wait_for_traffic(&pods);
    sh(host, "ip -4 rule flush protocol 83; ip -6 rule flush protocol 83");
    wait_for_traffic(&pods);

    host.stop().unwrap();
    assert_eq!(our_priorities(host), [5208]);
    let foreign = sh(host, "(ip -4 rule; ip -6 rule) | grep -v 'proto 83'");
    host.exec(host.daemon_line().into_iter().chain(["--purge".into()])).unwrap();
    assert_eq!(sh(host, "ip -4 rule; ip -6 rule"), foreign);
}

#[test]
fn wg_quick_starts_and_stops_beside_the_mesh() {
    let lab = Lab::build("wgquick").unwrap().hosts(2).up().unwrap();
    let (host, pods) = (lab.host(1), pods(&lab));
    sh(host, VPN);
    let before = sh(host, "ip -4 rule; ip -6 rule");
    // The control sockets of wireguard-go are shared by all namespaces.
    let device = format!("wg{}", std::process::id());
    let file = host.directory().join(format!("{device}.conf"));
    let interface = format!("[Interface]\nAddress = 100.65.0.1/32\nMTU = 1280\nPrivateKey = {}", sh(host, "wg genkey"));
    let peer = format!("[Peer]\nAllowedIPs = 0.0.0.0/0, ::/0\nPublicKey = {}", sh(host, "wg genkey | wg pubkey"));
    fs::write(&file, interface + &peer).unwrap();

    host.exec(["wg-quick", "up", file.to_str().unwrap()]).unwrap();
    wait_until(host, "our rules", || !our_priorities(host).is_empty());
    wait_for_traffic(&pods);
    assert!(sh(host, "ip route get 203.0.113.1").contains(&device), "other traffic stays in the VPN");
    host.exec(["wg-quick", "down", file.to_str().unwrap()]).unwrap();
    wait_until(host, "the original rules", || sh(host, "ip -4 rule; ip -6 rule") == before);
    wait_for_traffic(&pods);
}

#[test]
fn pods_and_all_their_resolvers_work_after_the_host_disables_ipv6() {
    for (encryption, path) in [("required", PathKind::Direct), ("off", PathKind::Vxlan)] {
        let flags = ["--encryption", encryption];
        let lab = Lab::build("latenov6").unwrap().hosts(2).flags(1, &flags).flags(2, &flags).up().unwrap();
        let (host, mut pods) = (lab.host(1), pods(&lab));
        switching::wait_for(host, lab.host(2), &pods[1], path).unwrap();
        for (interface, disabled) in [("meshwork0", 1), ("all", 1), ("all", 0)] {
            sh(host, &format!("sysctl net.ipv6.conf.{interface}.disable_ipv6={disabled}"));
            pods.push(host.pod(&format!("pod{}", pods.len())).unwrap());
            wait_for_traffic(&pods);
            wait_until(host, "both resolvers", || resolvers(host, pods.last().unwrap()).len() == 2);
            let resolvers = resolvers(host, pods.last().unwrap());
            assert_eq!(resolvers.len(), 2, "{resolvers:?}");
            for resolver in resolvers {
                let answer = pods[0].exec(["dig", &format!("@{resolver}"), "+short", "pod0.lab.mesh.local"]).unwrap();
                assert_eq!(answer.trim(), pods[0].ipv4().unwrap().to_string());
            }
            let uplink_disabled = sh(host, "sysctl -n net.ipv6.conf.eth0.disable_ipv6").trim() == "1";
            assert_eq!(uplink_disabled, (interface, disabled) == ("all", 1), "the host keeps its own setting");
            wait_until(host, "health", || status(host).healthy);
        }
    }
}

#[test]
fn a_resolver_address_that_the_host_lost_is_not_handed_out() {
    let flags = ["--dns-listen", "169.254.67.53:53", "--dns-listen", "[2001:db8:53::1]:53"];
    let mut lab = Lab::build("lostdns").unwrap().flags(1, &flags).without_daemons().unwrap();
    sh(lab.host(1), "ip address add 2001:db8:53::1/128 dev eth0 nodad");
    lab.start().unwrap();
    let host = lab.host(1);
    let before = host.pod("before").unwrap();
    wait_until(host, "both resolvers", || resolvers(host, &before).len() == 2);
    sh(host, "sysctl net.ipv6.conf.all.disable_ipv6=1");
    assert_eq!(resolvers(host, &host.pod("after").unwrap()), [IpAddr::from([169, 254, 67, 53])]);
}

#[test]
fn a_pod_stays_reachable_when_a_mac_address_changes_at_either_end() {
    let lab = Lab::build("newmac").unwrap().hosts(2).up().unwrap();
    let (host, pods) = (lab.host(1), pods(&lab));
    // As kube-proxy sets it for `strictARP`.
    sh(host, "sysctl net.ipv4.conf.all.arp_ignore=1");
    let link = sh(host, &format!("ip route show {} | cut -d' ' -f3", pods[0].ipv4().unwrap()));
    for mac in ["02:00:00:00:00:01", "02:00:00:00:00:02"] {
        sh(host, &format!("ip link set {} address 02:00:00:00:00:ff", link.trim()));
        wait_for_traffic(&pods);
        pods[0].exec(["ip", "link", "set", "eth0", "address", mac]).unwrap();
        wait_for_traffic(&pods);
        assert!(pods[0].exec(["ip", "link", "show", "eth0"]).unwrap().contains(mac));
    }
    host.stop().unwrap();
    pods[0].exec(["ip", "link", "set", "eth0", "address", "02:00:00:00:00:03"]).unwrap();
    host.start().unwrap();
    wait_for_traffic(&pods);
}

#[test]
fn unrelated_devices_set_neither_the_mtu_nor_the_first_endpoints() {
    let mut lab = Lab::build("bridges").unwrap().hosts(3).nat(3, Nat::PortRestricted).without_daemons().unwrap();
    // The uplink becomes the newest interface, and is itself a bridge.
    sh(
        lab.host(3),
        "add_bridge() { ip link add $1 up mtu $2 type bridge; ip address add $3 dev $1; }
        add_bridge docker0 1500 172.17.0.1/16
        for n in $(seq 16); do add_bridge other$n 1280 172.20.$n.1/24; done
        address=$(ip -4 -brief address show eth0 | awk '{print $3}')
        gateway=$(ip route show default | cut -d' ' -f3)
        ip address flush eth0
        ip -6 route flush default
        add_bridge uplink 1500 $address
        ip link set eth0 master uplink
        ip route add default via $gateway",
    );
    lab.start().unwrap();
    let host = lab.host(3);
    assert!(host.pod("pod").unwrap().exec(["ip", "link", "show", "eth0"]).unwrap().contains("mtu 1400"));
    let advertised = || -> Vec<IpAddr> {
        let peers = lab.host(1).get::<Peers>("/v1/peers").unwrap().peers;
        peers.iter().filter(|peer| peer.nickname == "h3").flat_map(|peer| &peer.endpoints).map(|at| at.ip()).collect()
    };
    wait_until(host, "the observed address", || advertised().get(1) == Some(&host.number().address4().into()));
    let advertised = advertised();
    assert!(sh(host, "ip address show uplink").contains(&format!(" {}/", advertised[0])), "{advertised:?}");
    assert!(advertised.contains(&[172, 20, 1, 1].into()), "{advertised:?}");
    assert!(!advertised.contains(&[172, 17, 0, 1].into()), "{advertised:?}");
}

fn sh(host: &Host, script: &str) -> String {
    host.exec(["sh", "-ec", script]).unwrap()
}

fn status(host: &Host) -> Status {
    host.get("/v1/status").unwrap()
}

/// One pod on each host.
fn pods(lab: &Lab) -> Vec<Pod> {
    lab.hosts().iter().enumerate().map(|(index, host)| host.pod(&format!("pod{index}")).unwrap()).collect()
}

fn our_priorities(host: &Host) -> Vec<u32> {
    let listed = sh(host, "(ip -4 rule; ip -6 rule) | grep 'proto 83' | cut -d: -f1 | sort -u");
    listed.lines().map(|priority| priority.parse().unwrap()).collect()
}

/// The name servers in the result of CNI ADD, which can be repeated.
fn resolvers(host: &Host, pod: &Pod) -> Vec<IpAddr> {
    let output = host.cni().call("ADD", pod.sandbox()).unwrap();
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    serde_json::from_value(result["dns"]["nameservers"].clone()).unwrap()
}

#[track_caller]
fn wait_until(host: &Host, what: &str, holds: impl Fn() -> bool) {
    let details = || format!("{:?}\n{}", status(host).reasons, host.log_tail());
    eventually(TIMEOUT, what, || Ok(if holds() { Progress::Done(()) } else { Progress::Missing(details()) })).unwrap();
}

/// Waits until the pod of the second host reaches every pod in both families.
#[track_caller]
fn wait_for_traffic(pods: &[Pod]) {
    for address in pods.iter().flat_map(|pod| [pod.ipv4().unwrap(), pod.ipv6().unwrap()]) {
        eventually(TIMEOUT, "a reply", || {
            let reply = pods[1].exec(["ping", "-n", "-c", "1", "-W", "0.3", &address.to_string()]);
            Ok(reply.map_or_else(|error| Progress::Missing(error.to_string()), Progress::Done))
        })
        .unwrap();
    }
}
