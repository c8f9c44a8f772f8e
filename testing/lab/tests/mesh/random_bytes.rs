//! Random input on the UDP port and the control socket is counted and ignored, and affects neither health nor memory.
//! `MESHWORK_SEED` replays a run.

use std::io::{Read, Write};
use std::net::UdpSocket;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use fastrand::Rng;
use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab, Progress, eventually, figure};

use crate::support::wait_until_healthy;

const DATAGRAMS: usize = 3000;
const REQUESTS: usize = 200;
/// Allows for buffers that grow once, but not for a leak per packet.
const GROWTH_KIB: u64 = 32 * 1024;

#[test]
fn random_bytes_on_the_port_and_the_socket_are_counted_and_ignored() {
    let seed = std::env::var("MESHWORK_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("MESHWORK_SEED={seed}");
    let mut noise = Rng::with_seed(seed);
    let lab = Lab::build("randombytes").unwrap().hosts(2).up().unwrap();
    let host = lab.host(1);
    let pods = [host.pod("a").unwrap(), lab.host(2).pod("b").unwrap()];
    let (memory, drops) = (memory_kib(host), dropped(host));

    send_random_datagrams(&lab, &mut noise);
    send_random_requests(host, &mut noise);

    let counted = eventually(Duration::from_secs(10), "noise that is counted", || {
        let counted = dropped(host).saturating_sub(drops);
        // Half of them have our header, and all fit in the socket buffer.
        let enough = counted >= DATAGRAMS as u64 / 4;
        Ok(if enough { Progress::Done(counted) } else { Progress::Missing(format!("more drops than {counted}")) })
    })
    .unwrap();
    wait_until_healthy(host);
    assert_eq!(pods[0].ping(pods[1].ipv4().unwrap()).unwrap().received, 1, "traffic continues");
    let grown = memory_kib(host).saturating_sub(memory);
    figure(format_args!("{counted} of {DATAGRAMS} datagrams of noise counted, {REQUESTS} requests of noise survived"));
    figure(format_args!("memory grew by {grown} KiB (bar {GROWTH_KIB} KiB)"));
    assert!(grown < GROWTH_KIB, "{grown} KiB more memory");
}

/// Sends datagrams of all sizes that start like tunnel packets (below 0x40) or like QUIC.
fn send_random_datagrams(lab: &Lab, noise: &mut Rng) {
    let to = (lab.host(1).underlay()[0], 6783);
    let socket = lab.host(2).namespace().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    for number in 0..DATAGRAMS {
        let mut bytes = random_bytes(noise, 1472);
        if let Some([first, version, _, zero]) = bytes.first_chunk_mut() {
            // Half get a valid header of each packet type in turn. The rest look like QUIC.
            let ours = [(number / 4 % 8) as u8 + 1, 1, 0];
            match number % 4 {
                0 | 1 => [*first, *version, *zero] = ours,
                2 => *first |= 0x40,
                _ => *first |= 0xc0,
            }
        }
        socket.send_to(&bytes, to).unwrap();
    }
}

/// The daemon may respond with an error or close the connection.
fn send_random_requests(host: &Host, noise: &mut Rng) {
    for _ in 0..REQUESTS {
        let mut stream = UnixStream::connect(host.socket()).unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let _ = stream.write_all(&random_bytes(noise, 4095));
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = stream.read(&mut [0; 512]);
    }
}

fn dropped(host: &Host) -> u64 {
    host.get::<Status>("/v1/status").unwrap().drops.values().sum()
}

fn memory_kib(host: &Host) -> u64 {
    meshwork_lab::process::memory(host.daemon_id().unwrap()).unwrap().now / 1024
}

fn random_bytes(noise: &mut Rng, max_length: usize) -> Vec<u8> {
    let mut bytes = vec![0; noise.usize(..=max_length)];
    noise.fill(&mut bytes);
    bytes
}
