//! A host without an offload is slower but otherwise works. An `LD_PRELOAD` library disables the feature, and `tcpdump`
//! shows that only the other host uses it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use meshwork_lab::{Lab, Ping, Pod, Progress, eventually, figure};

const DEADLINE: Duration = Duration::from_secs(20);
/// Only GSO batches exceed the MTU.
const GSO_FILTER: &str = "udp port 6783 and greater 2000";

#[test]
fn without_udp_gso_datagrams_are_sent_singly() {
    for (lab, feature) in [("nogso", "segmentation"), ("nogsoold", "segmentation-unknown")] {
        let (lab, pods) = mesh_without(lab, feature);
        let capture = lab.capture("stretches", GSO_FILTER).unwrap();
        assert_bulk_traffic(&pods);
        let gso_sources = || -> BTreeSet<IpAddr> {
            let packets = capture.packets().unwrap();
            packets.iter().filter_map(|packet| packet.ip).map(|ip| ip.source).collect()
        };
        // h2 sent first, so its packets are captured once h1's batches are.
        eventually(DEADLINE, "GSO batches from h1", || {
            let seen = lab.host(1).underlay().iter().any(|address| gso_sources().contains(address));
            Ok(if seen { Progress::Done(()) } else { Progress::Missing(format!("{:?}", gso_sources())) })
        })
        .unwrap();
        assert!(lab.host(2).underlay().iter().all(|address| !gso_sources().contains(address)), "{feature}");
    }
}

#[test]
fn without_udp_gro_datagrams_are_received_singly() {
    let (lab, pods) = mesh_without("nogro", "coalescing");
    assert_bulk_traffic(&pods);
    assert!(log(&lab).contains("does not support UDP GRO"), "{}", log(&lab));
}

#[test]
fn without_uso_on_the_tun_device_pods_still_send_batches() {
    let (lab, pods) = mesh_without("nouso", "tun-segmentation");
    assert_bulk_traffic(&pods);
    assert!(log(&lab).contains("lacks UDP segmentation offload"), "{}", log(&lab));
}

/// Two hosts, of which the second lacks `feature`, with a pod each.
fn mesh_without(name: &str, feature: &str) -> (Lab, [Pod; 2]) {
    let library = library(name);
    let lab = Lab::build(name).unwrap().hosts(2);
    let lab = lab.environment(2, "LD_PRELOAD", library.to_str().unwrap()).environment(2, "REFUSED_FEATURE", feature);
    let lab = lab.up().unwrap();
    let pods = [lab.host(1).pod("pod").unwrap(), lab.host(2).pod("pod").unwrap()];
    (lab, pods)
}

/// Builds the `LD_PRELOAD` library.
fn library(name: &str) -> PathBuf {
    let library = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.so"));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/refuse.c");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&source).output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    library
}

/// Sends TCP, a UDP batch and pings: first from the second pod over IPv4, then back over IPv6.
fn assert_bulk_traffic(pods: &[Pod; 2]) {
    let [first, second] = pods;
    for (from, to, address) in [(second, first, first.ipv4().unwrap()), (first, second, second.ipv6().unwrap())] {
        assert_tcp_transfer(from, to, address);
        assert_eq!(send_udp_batch(from, to, address), 30, "{address}");
        assert_eq!(Ping::to(address).count(20).run(from.namespace()).unwrap().received, 20, "{address}");
        figure(format_args!("to {}: TCP intact, 30 of 30 datagrams, 20 of 20 echoes", to.namespace().name()));
    }
}

/// Sends 8 MB, which is enough for TCP to use its largest segments.
fn assert_tcp_transfer(from: &Pod, to: &Pod, address: IpAddr) {
    let listener = to.namespace().run(|| TcpListener::bind((address, 0))).unwrap().unwrap();
    let mut client = from.namespace().run(|| TcpStream::connect(listener.local_addr()?)).unwrap().unwrap();
    let (sent, mut received) = (Vec::from_iter(0..251_u8).repeat(32_000), Vec::new());
    let (mut server, _) = listener.accept().unwrap();
    client.set_write_timeout(Some(DEADLINE)).unwrap();
    server.set_read_timeout(Some(DEADLINE)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| server.read_to_end(&mut received).unwrap());
        client.write_all(&sent).unwrap();
        drop(client);
    });
    assert!(received == sent, "{address}: received {} of {} bytes, or different ones", received.len(), sent.len());
}

/// Sends 30 datagrams as one GSO batch, and returns how many arrived with the right length.
fn send_udp_batch(from: &Pod, to: &Pod, address: IpAddr) -> usize {
    let log = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{}.datagrams", to.namespace().name()));
    let mut receiver = to.namespace().spawn(["python3", "-c", RECEIVE], &log).unwrap();
    receiver.wait_for("listening", DEADLINE).unwrap();
    from.exec(["python3", "-c", SEND, &address.to_string()]).unwrap();
    receiver.wait_for("thirty", DEADLINE).unwrap();
    let received = receiver.printed().lines().filter(|line| *line == "1000").count();
    fs::remove_file(&log).unwrap();
    received
}

const RECEIVE: &str = "
import socket
s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
s.bind(('::', 4000))
print('listening', flush=True)
for _ in range(30):
    print(len(s.recv(65535)), flush=True)
print('thirty', flush=True)
";

const SEND: &str = "
import socket, sys
to = sys.argv[1]
s = socket.socket(socket.AF_INET6 if ':' in to else socket.AF_INET, socket.SOCK_DGRAM)
s.setsockopt(socket.IPPROTO_UDP, 103, 1000)
s.sendto(bytes(30000), (to, 4000))
";

fn log(lab: &Lab) -> String {
    fs::read_to_string(lab.host(2).log()).unwrap()
}
