//! The eBPF flow cache. A connection counts as cached when a forward chain of the test misses most of its packets.

mod lifecycle;
mod paths;
mod verdicts;

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};
use std::{fs, thread};

use meshwork_api::model::{FlowCacheSummary, StatusReport};
use meshwork_lab::{Binaries, Builder, Host, Lab, Namespace, Pod, Progress, eventually};
use tempfile::TempDir;

const PORT: u16 = 7000;
/// DNAT leads from this port of [`SERVICE`] to [`PORT`] of the server.
const SERVICE_PORT: u16 = 80;
const SERVICE: [&str; 2] = ["10.96.0.1", "fd00:96::1"];
const TIMEOUT: Duration = Duration::from_secs(10);
const BURST: u8 = 32;
const MESSAGE_BYTES: usize = 1001;
const DAEMONSET_CAPABILITIES: &str = "-all,+net_admin,+net_raw,+net_broadcast,+net_bind_service,+bpf";

/// A client on the first host, and an echo server on the last.
struct Scene {
    client: Pod,
    server: Pod,
    lab: Lab,
    directory: TempDir,
}

impl Scene {
    fn new(name: &str, hosts: u16, flags: &[&str]) -> Self {
        let lab = (1..=hosts).fold(Lab::build(name).unwrap(), |lab, host| lab.flags(host, flags));
        Self::with_capabilities(lab, hosts, DAEMONSET_CAPABILITIES)
    }

    fn with_capabilities(lab: Builder, hosts: u16, capabilities: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (wrapper, meshd) = (directory.path().join("meshd"), Binaries::find().unwrap().meshd);
        let script = format!("#!/bin/sh\nexec setpriv --bounding-set {capabilities} {} \"$@\"\n", meshd.display());
        fs::write(&wrapper, script).unwrap();
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        let lab = (1..=hosts).fold(lab.hosts(hosts), |lab, host| lab.daemon(host, &wrapper)).up().unwrap();
        let (client, server) = (lab.host(1).pod("client").unwrap(), lab.host(hosts).pod("server").unwrap());
        let ([service4, service6], to4, to6) = (SERVICE, server.ipv4().unwrap(), server.ipv6().unwrap());
        // Like kube-proxy's rules, these drop what conntrack finds invalid.
        let rules = format!(
            "table inet test {{
                counter routed {{}}
                chain extra {{ type filter hook forward priority 6; }}
                chain watch {{
                    type filter hook forward priority 5
                    ct state invalid drop
                    meta l4proto {{ tcp, udp }} ct reply proto-src {PORT} counter name routed
                }}
                chain service {{
                    type nat hook prerouting priority -100
                    ip daddr {service4} meta l4proto {{ tcp, udp }} dnat ip to {to4}:{PORT}
                    ip6 daddr {service6} meta l4proto {{ tcp, udp }} dnat ip6 to [{to6}]:{PORT}
                }}
            }}"
        );
        lab.hosts().iter().for_each(|host| drop(host.exec(["nft", &rules]).unwrap()));
        serve(server.namespace());
        crate::support::wait_for_ping(&client, &server);
        Self { client, server, lab, directory }
    }

    fn host(&self) -> &Host {
        self.lab.host(1)
    }

    fn direct(&self) -> SocketAddr {
        (self.server.ipv4().unwrap(), PORT).into()
    }

    fn tcp(&self, to: SocketAddr) -> TcpStream {
        let stream = self.client.namespace().run(|| TcpStream::connect_timeout(&to, TIMEOUT)).unwrap().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).and(stream.set_nodelay(true)).unwrap();
        stream
    }

    fn udp(&self, to: SocketAddr) -> UdpSocket {
        let socket = self.client.namespace().run(|| UdpSocket::bind("[::]:0")).unwrap().unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).and(socket.connect(to)).unwrap();
        socket
    }

    /// The largest share of the client's packets that a host routes during a short period of traffic.
    fn routed_share(&self, connection: &impl Echo) -> f64 {
        // A concurrent change of any table interrupts the command, possibly after the reset, so the sample counts as routed.
        let routed = |host: &Host| match host.exec(["nft", "reset counter inet test routed"]) {
            Err(error) if error.to_string().contains("Interrupted system call") => u64::MAX,
            output => number_after(&output.unwrap(), "packets"),
        };
        let of_client = || self.client_counters().into_iter().skip(1).step_by(8).sum::<u64>();
        let most_routed = || self.lab.hosts().iter().map(routed).max().unwrap();
        let (before, _, started) = (of_client(), most_routed(), Instant::now());
        while started.elapsed() < Duration::from_millis(100) {
            connection.burst().unwrap();
            thread::sleep(Duration::from_millis(1));
        }
        most_routed() as f64 / (of_client() - before) as f64
    }

    /// The client's line of `/proc/net/dev`: eight counters for each direction, starting with bytes and packets.
    fn client_counters(&self) -> Vec<u64> {
        let all = self.client.namespace().run(|| fs::read_to_string("/proc/thread-self/net/dev")).unwrap().unwrap();
        all.split_once("eth0:").unwrap().1.split_whitespace().take(16).map(|word| word.parse().unwrap()).collect()
    }

    #[track_caller]
    fn wait_until_cached(&self, connection: &impl Echo) {
        assert_eq!(summary(self.host()).reason, None, "these tests need root and Linux 6.6");
        let poll = || match self.routed_share(connection) {
            ..0.2 => Ok(Progress::Done(())),
            share => Ok(Progress::Missing(format!("{share} routed; {:?}", summary(self.host())))),
        };
        eventually(4 * TIMEOUT, &format!("{connection:?} in the cache"), poll).unwrap();
    }

    /// The host end of a pod's link on the first host.
    fn link_of(&self, pod: &Pod) -> String {
        word_after(&sh(self.host(), &format!("ip route get {}", pod.ipv4().unwrap())), "dev").to_owned()
    }
}

trait Echo: std::fmt::Debug + Sync {
    /// Sends [`BURST`] messages, and checks that all of them return intact.
    fn burst(&self) -> io::Result<()>;

    /// Keeps the connection busy during `action`, and returns the first error.
    fn busy_during(&self, action: impl FnOnce() + Send) -> io::Result<()> {
        thread::scope(|scope| {
            let action = scope.spawn(action);
            while !action.is_finished() {
                self.burst()?;
                thread::sleep(Duration::from_millis(1));
            }
            Ok(())
        })
    }
}

impl Echo for TcpStream {
    fn burst(&self) -> io::Result<()> {
        let (mut stream, mut reply) = (self, [0; MESSAGE_BYTES]);
        (0..BURST).try_for_each(|number| stream.write_all(&[number; MESSAGE_BYTES]))?;
        (0..BURST).try_for_each(|number| stream.read_exact(&mut reply).map(|()| assert_eq!(reply, [number; _])))
    }
}

impl Echo for UdpSocket {
    fn burst(&self) -> io::Result<()> {
        let mut reply = [0; MESSAGE_BYTES];
        (0..BURST).try_for_each(|number| self.send(&[number; MESSAGE_BYTES]).map(drop))?;
        (0..BURST).try_for_each(|_| self.recv(&mut reply).map(|_| assert_eq!(reply, [reply[0]; _])))
    }
}

/// Echoes TCP and UDP until the process exits.
fn serve(place: &Namespace) {
    let any = (Ipv6Addr::UNSPECIFIED, PORT);
    let (tcp, udp) = place.run(|| (TcpListener::bind(any).unwrap(), UdpSocket::bind(any).unwrap())).unwrap();
    let echo = |mut stream: TcpStream| -> io::Result<()> {
        let mut buffer = vec![0; 1 << 17];
        stream.set_nodelay(true)?;
        while let length @ 1.. = stream.read(&mut buffer)? {
            stream.write_all(&buffer[..length])?;
        }
        Ok(())
    };
    thread::spawn(move || tcp.incoming().flatten().for_each(|stream| drop(thread::spawn(move || echo(stream)))));
    thread::spawn(move || -> io::Result<()> {
        let mut buffer = [0; 1 << 13];
        loop {
            let (length, from) = udp.recv_from(&mut buffer)?;
            udp.send_to(&buffer[..length], from)?;
        }
    });
}

fn services() -> [SocketAddr; 2] {
    SERVICE.map(|address| (address.parse::<IpAddr>().unwrap(), SERVICE_PORT).into())
}

fn summary(host: &Host) -> FlowCacheSummary {
    host.get::<StatusReport>("/v1/status").unwrap().flow_cache.unwrap()
}

#[track_caller]
fn sh(host: &Host, script: &str) -> String {
    host.exec(["sh", "-ec", script]).unwrap()
}

#[track_caller]
fn word_after<'a>(text: &'a str, word: &str) -> &'a str {
    text.split_whitespace().skip_while(|other| *other != word).nth(1).unwrap_or_else(|| panic!("no {word} in {text}"))
}

#[track_caller]
fn number_after(text: &str, word: &str) -> u64 {
    word_after(text, word).parse().unwrap()
}
