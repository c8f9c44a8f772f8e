//! Abandoned handshakes, unauthorised users and file descriptor exhaustion. Memory stays bounded, traffic continues and
//! the API responds.

use std::fs::{self, Permissions};
use std::io::Write;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_lab::{Binaries, Host, Lab, Ping, Pod, Progress, eventually, figure, took};
use rustls::Side;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::quic::{Keys, Version};

use crate::support::{wait_for_ping, wait_until_healthy};

const DEADLINE: Duration = Duration::from_secs(20);
const CLIENTS: u64 = 10_000;
/// Concurrent clients.
const BATCH: usize = 50;
/// Allows for buffers that grow once, but not for a leak per client.
const GROWTH_KIB: u64 = 32 * 1024;
/// Free file descriptors under the lowered limit. The number in use depends on the number of datapath workers.
const SPARE_DESCRIPTORS: usize = 24;

#[test]
fn ten_thousand_abandoned_handshakes_use_bounded_memory_and_block_no_member() {
    let lab = Lab::build("blstrangers").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let pods = [host.pod("one").unwrap(), lab.host(2).pod("two").unwrap()];
    let memory = memory_kib(host);
    let target = SocketAddr::new(host.underlay()[0], 6783);
    let mut answered = abandon_handshakes(&lab, target, 0..CLIENTS / 2);
    lab.host(2).kill().unwrap();
    lab.host(2).start().unwrap();
    answered += abandon_handshakes(&lab, target, CLIENTS / 2..CLIENTS);

    lab.wait_until_ready(DEADLINE).unwrap();
    wait_for_ping(&pods[0], &pods[1]);
    assert_working(host, &pods);
    let grown = memory_kib(host).saturating_sub(memory);
    figure(format_args!("{answered} of {CLIENTS} handshakes got a response"));
    figure(format_args!("memory grew by {grown} KiB (bar {GROWTH_KIB} KiB)"));
    // Packets dropped from a full queue get no response.
    assert!(answered > CLIENTS / 2, "{answered} calls were answered at all");
    assert!(grown < GROWTH_KIB, "{grown} KiB more memory");
}

#[test]
fn ten_thousand_half_open_connections_to_the_socket_leave_nothing_behind() {
    let lab = Lab::build("blhalfopen").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let pods = [host.pod("one").unwrap(), lab.host(2).pod("two").unwrap()];
    let (memory, open) = (memory_kib(host), descriptors(host));
    for _ in 0..CLIENTS / BATCH as u64 {
        drop(half_requests(host, BATCH));
    }
    assert_working(host, &pods);
    let left = eventually(DEADLINE, "connections that are gone", || {
        let left = descriptors(host).saturating_sub(open);
        Ok(if left < BATCH { Progress::Done(left) } else { Progress::Missing(format!("{left} more descriptors")) })
    })
    .unwrap();
    let grown = memory_kib(host).saturating_sub(memory);
    figure(format_args!("{CLIENTS} half requests on the socket left {left} descriptors open"));
    figure(format_args!("memory grew by {grown} KiB (bar {GROWTH_KIB} KiB)"));
    assert!(grown < GROWTH_KIB, "{grown} KiB more memory");
}

#[test]
fn a_daemon_out_of_descriptors_logs_it_keeps_forwarding_and_recovers() {
    let lab = Lab::build("blfew").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let pods = [host.pod("one").unwrap(), lab.host(2).pod("two").unwrap()];
    let pid = host.daemon_id().unwrap().to_string();
    let limit = descriptors(host) + SPARE_DESCRIPTORS;
    host.exec(["prlimit", "--pid", &pid, &format!("--nofile={limit}")]).unwrap();

    let batch = half_requests(host, limit);
    eventually(DEADLINE, "the accept error in the log", || {
        let reported = fs::read_to_string(host.log()).unwrap();
        let reported =
            reported.lines().any(|line| line.contains("accept error") && line.contains("Too many open files"));
        Ok(if reported { Progress::Done(()) } else { Progress::Missing(host.log_tail()) })
    })
    .unwrap();
    let unheard = host.namespace().output(host.meshctl_line(&["--timeout", "1", "status"])).unwrap();
    assert_eq!(unheard.status.code(), Some(3), "{unheard:?}");
    assert!(answers(&pods), "traffic continues");

    let freed = Instant::now();
    drop(batch);
    eventually(DEADLINE, "an API that answers", || {
        let answer = host.get::<Status>("/v1/status");
        Ok(answer.map_or_else(|error| Progress::Missing(error.to_string()), |_| Progress::Done(())))
    })
    .unwrap();
    took("API back after its descriptors were let go", freed.elapsed());
    host.pod("later").unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
}

#[test]
fn the_socket_is_root_only_and_other_users_get_a_clear_error() {
    let lab = Lab::build("bluser").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    assert_eq!(fs::metadata(host.socket()).unwrap().permissions().mode() & 0o777, 0o600);
    // Only the socket's own mode may block the user.
    for directory in [lab.name().directory(), host.directory()] {
        fs::set_permissions(directory, Permissions::from_mode(0o711)).unwrap();
    }
    let meshctl = host.directory().join("meshctl");
    fs::copy(Binaries::find().unwrap().meshctl, &meshctl).unwrap();
    let user = ["setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups"].map(Into::into);
    let command = [meshctl.into(), "--socket".into(), host.socket().into(), "status".into()];
    let output = host.namespace().output(user.into_iter().chain::<[std::ffi::OsString; 4]>(command)).unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{message}");
    assert!(message.contains("Permission denied") && message.contains("root"), "{message}");
    assert!(output.stdout.is_empty(), "no output");
    figure("exited with code 3 and no output");
}

/// Starts and abandons handshakes, one batch per source port. Returns the number of responses.
fn abandon_handshakes(lab: &Lab, target: SocketAddr, clients: std::ops::Range<u64>) -> u64 {
    let clients: Vec<u64> = clients.collect();
    let mut answered = 0;
    for batch in clients.chunks(BATCH) {
        let socket = lab.host(2).namespace().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        for &client in batch {
            socket.send_to(&initial(client), target).unwrap();
        }
        answered += batch.iter().map_while(|_| socket.recv_from(&mut [0; 1500]).ok()).count() as u64;
    }
    answered
}

/// A QUIC Initial packet with only a PING frame (RFC 9000, section 17.2.2; RFC 9001, section 5).
fn initial(client: u64) -> Vec<u8> {
    const SIZE: usize = 1200;
    const TAG: usize = 16;
    let suite = TLS13_AES_128_GCM_SHA256.tls13().unwrap();
    let id = client.to_be_bytes();
    let keys = Keys::initial(Version::V1, suite, suite.quic.unwrap(), &id, Side::Client).local;
    let mut header = [&[0xc3, 0, 0, 0, 1, 8][..], &id, &[8], &id, &[0]].concat();
    let number = header.len() + 2;
    header.extend((0x4000 | u16::try_from(SIZE - number).unwrap()).to_be_bytes());
    header.extend([0; 4]);
    let mut payload = vec![0; SIZE - header.len() - TAG];
    payload[0] = 0x01;
    let tag = keys.packet.encrypt_in_place(0, &header, &mut payload).unwrap();
    let mut packet = [&header, &payload[..], tag.as_ref()].concat();
    let (clear, sealed) = packet.split_at_mut(number + 4);
    let (first, rest) = clear.split_first_mut().unwrap();
    keys.header.encrypt_in_place(&sealed[..16], first, &mut rest[number - 1..]).unwrap();
    packet
}

/// Clients that send an incomplete request.
fn half_requests(host: &Host, count: usize) -> Vec<UnixStream> {
    let connect = |_| {
        let mut stream = UnixStream::connect(host.socket()).unwrap();
        stream.write_all(b"GET /v1/status HTTP/1.1\r\nHost: me").unwrap();
        stream
    };
    (0..count).map(connect).collect()
}

fn assert_working(host: &Host, pods: &[Pod; 2]) {
    wait_until_healthy(host);
    assert!(answers(pods), "traffic continues");
}

fn answers(pods: &[Pod; 2]) -> bool {
    Ping::to(pods[1].ipv4().unwrap()).run(pods[0].namespace()).unwrap().received == 1
}

fn descriptors(host: &Host) -> usize {
    fs::read_dir(format!("/proc/{}/fd", host.daemon_id().unwrap())).unwrap().count()
}

fn memory_kib(host: &Host) -> u64 {
    meshwork_lab::process::memory(host.daemon_id().unwrap()).unwrap().now / 1024
}
