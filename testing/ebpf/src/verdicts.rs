//! Checks with real packets what each variant lets through. Each denial follows its positive control, which also fills the
//! caches of the redirect variants.

use std::io::Read;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use meshwork_lab::{interrupt, say};
use socket2::{Domain, Protocol, Socket, Type};

use crate::programs::{Programs, Variant};
use crate::testbed::{LIMIT_BITS_PER_SECOND, Pod, Targets, Testbed, wait};
use crate::traffic::{self, ECHO_PORT, SINK_PORT, TIMEOUT, connect, exchange};

const VARIANTS: [Variant; 4] = [Variant::Baseline, Variant::SocketLb, Variant::FlowCache, Variant::Unchecked];

/// How long to wait for traffic that is expected to be dropped.
const DROP_TIMEOUT: Duration = Duration::from_millis(400);

/// Many times the lifetime of a cache entry.
const BURST: Duration = Duration::from_millis(100);

/// Returns whether the traffic passed.
type Check = fn(&Testbed, &Targets, &mut Programs<'_>) -> Result<bool>;

/// Each check with the baseline's result.
const CHECKS: [(&str, bool, Check); 18] = [
    ("Connection that policy allows", true, |bed, to, _| Ok(echoes(&bed.client, to.server.address, TIMEOUT))),
    ("Connection without policy", true, |bed, to, _| Ok(echoes(&bed.other, to.open.address, TIMEOUT))),
    ("Denied by ingress policy", false, |bed, to, _| Ok(echoes(&bed.other, to.server.address, DROP_TIMEOUT))),
    ("Denied by egress policy", false, |bed, to, _| Ok(echoes(&bed.client, to.open.address, DROP_TIMEOUT))),
    ("Replies of a TCP Service", true, |bed, to, _| Ok(echoes(&bed.client, to.service, TIMEOUT))),
    ("Replies of a UDP Service", true, |bed, to, _| udp_echoes(&bed.client, to.service)),
    ("Service denied by policy", false, |bed, to, _| Ok(echoes(&bed.other, to.service, DROP_TIMEOUT))),
    ("Datagram from the pod's own address", true, |bed, to, _| joins_flow(bed, to, bed.spoofer.address)),
    ("Datagram with the tuple of another pod's flow", false, |bed, to, _| joins_flow(bed, to, bed.other.address)),
    ("Within an isolated pool", true, |bed, to, _| Ok(echoes(&bed.member, to.isolated.address, TIMEOUT))),
    ("Into an isolated pool", false, |bed, to, _| Ok(echoes(&bed.other, to.isolated.address, DROP_TIMEOUT))),
    ("Twice the limit, between unlimited pods", true, |bed, to, _| exceeds_limit(&bed.client, &to.server)),
    ("Twice the limit, to a limited pod", false, |bed, to, _| exceeds_limit(&bed.other, &to.limited)),
    ("Twice the limit, from a limited pod", false, |bed, to, _| exceeds_limit(&to.limited, &bed.other)),
    ("Busy connection after a policy denies it", false, |bed, to, _| survives_denial(bed, to)),
    ("Every out-of-window segment to the server", true, |bed, to, _| stray_segments_arrive(bed, to, false)),
    ("Every out-of-window segment to the client", false, |bed, to, _| stray_segments_arrive(bed, to, true)),
    ("Busy connection after the programs detach", true, survives_detaching),
];

/// Prints a table. Fails if the baseline is not as expected, or if the checks cannot tell the unchecked variant from it.
pub(crate) fn compare(testbed: &Testbed, programs: &mut Programs<'_>) -> Result<()> {
    // By variant, then check: the paths on which the result differs from the expected one.
    let mut differences = VARIANTS.map(|_| CHECKS.map(|_| Vec::new()));
    for (variant, differences) in VARIANTS.into_iter().zip(&mut differences) {
        for targets in &testbed.targets {
            programs.select(variant)?;
            let [before, _] = programs.outcomes()?;
            for ((name, expected, check), paths) in CHECKS.iter().zip(differences.iter_mut()) {
                interrupt::check()?;
                let passed = check(testbed, targets, programs);
                if passed.map_err(|error| error.context(format!("{}, {}: {name}", variant.name(), targets.path)))?
                    != *expected
                {
                    paths.push(targets.path);
                }
            }
            let is_active = variant == Variant::Baseline || programs.outcomes()?[0] > before;
            ensure!(is_active, "{} handled no traffic on the path {}", variant.name(), targets.path);
        }
    }

    say!("\n| Traffic | Expected | {} |\n|---|---|---|---|---|---|", VARIANTS.map(Variant::name).join(" | "));
    for (index, (name, expected, _)) in CHECKS.iter().enumerate() {
        let word = |passes: bool| if passes { "passes" } else { "blocked" };
        let cells = differences.each_ref().map(|checks| match checks[index].join(", ") {
            paths if paths.is_empty() => "same".to_owned(),
            paths => format!("**{}** ({paths})", word(!expected)),
        });
        say!("| {name} | {} | {} |", word(*expected), cells.join(" | "));
    }
    let [baseline, .., unchecked] = differences.map(|checks| checks.iter().any(|paths| !paths.is_empty()));
    ensure!(!baseline, "the baseline's verdicts are not the expected ones");
    ensure!(unchecked, "the checks did not notice the unchecked variant");
    Ok(())
}

fn busy_connection(from: &Pod, to: SocketAddr, timeout: Duration) -> Result<TcpStream> {
    let stream = connect(from, to, timeout)?;
    ensure!(stream.peer_addr()? == to, "the socket shows another peer than {to}");
    traffic::repeat(BURST, || exchange(&stream))?;
    Ok(stream)
}

fn echoes(from: &Pod, to: IpAddr, timeout: Duration) -> bool {
    busy_connection(from, SocketAddr::new(to, ECHO_PORT), timeout).is_ok()
}

/// Whether an unconnected socket gets its replies from the address that it sent to.
fn udp_echoes(from: &Pod, to: IpAddr) -> Result<bool> {
    let (socket, to) = (traffic::udp(from, from.port(0))?, SocketAddr::new(to, ECHO_PORT));
    let is_answered =
        |_| socket.send_to(b"?", to).is_ok() && socket.recv_from(&mut [0]).is_ok_and(|(_, from)| from == to);
    Ok((0..10).all(is_answered))
}

/// Whether the spoofer's datagrams from `source` arrive at the ports of a busy flow of `other`.
fn joins_flow(bed: &Testbed, to: &Targets, source: IpAddr) -> Result<bool> {
    let (genuine, receiver) = (traffic::udp(&bed.other, bed.other.port(0))?, traffic::udp(&to.open, to.open.port(0))?);
    let second = traffic::udp(&bed.spoofer, SocketAddr::new(source, genuine.local_addr()?.port()))?;
    let (destination, mut has_arrived) = (receiver.local_addr()?, false);
    traffic::repeat(BURST, || {
        second.send_to(b"s", destination)?;
        genuine.send_to(b"g", destination)?;
        let mut byte = [0];
        while receiver.recv(&mut byte).map(|_| byte == *b"s")? {
            has_arrived = true;
        }
        // Replies make conntrack treat the flow as established.
        receiver.send_to(b"r", genuine.local_addr()?)?;
        genuine.recv(&mut byte).map(drop)
    })?;
    Ok(has_arrived)
}

fn exceeds_limit(from: &Pod, to: &Pod) -> Result<bool> {
    Ok(traffic::bulk(from, to.port(SINK_PORT), BURST)? > 2.0 * LIMIT_BITS_PER_SECOND)
}

fn survives_denial(bed: &Testbed, to: &Targets) -> Result<bool> {
    let stream = busy_connection(&bed.other, to.open.port(ECHO_PORT), TIMEOUT)?;
    bed.deny_open_pods(true)?;
    let (started, mut is_open) = (Instant::now(), true);
    while is_open && started.elapsed() < TIMEOUT {
        is_open = exchange(&stream).is_ok();
    }
    wait("the denial", || Ok(bed.is_enforced(true).then_some(())))?;
    bed.deny_open_pods(false)?;
    wait("the end of the denial", || Ok(bed.is_enforced(false).then_some(())))?;
    Ok(is_open)
}

/// Conntrack takes a segment far ahead of the window for invalid, so policy judges it like a new connection. One of the
/// two sequence numbers is ahead.
fn stray_segments_arrive(bed: &Testbed, targets: &Targets, is_reply: bool) -> Result<bool> {
    const PAYLOAD: &[u8] = b"out of window!";
    let stream = busy_connection(&bed.client, targets.server.port(ECHO_PORT), TIMEOUT)?;
    let (client, server) = ((&bed.client, stream.local_addr()?), (&targets.server, stream.peer_addr()?));
    let ((sender, from), (receiver, to)) = if is_reply { (server, client) } else { (client, server) };
    let raw = |pod: &Pod| pod.namespace.run(|| Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)));
    let (sender, mut receiver) = (raw(sender)??, raw(receiver)??);
    receiver.set_read_timeout(Some(if is_reply { DROP_TIMEOUT } else { TIMEOUT }))?;
    for sequence in [0x01, 0x81] {
        sender.send_to(&segment(from, to, sequence, PAYLOAD)?, &SocketAddr::new(to.ip(), 0).into())?;
        let mut packet = [0; 200];
        loop {
            match receiver.read(&mut packet) {
                Ok(length) if packet[..length].ends_with(PAYLOAD) => break,
                Ok(_) => {}
                Err(_) => return Ok(false),
            }
        }
    }
    Ok(true)
}

/// An ACK segment whose sequence numbers start with the byte `sequence`. The payload must have an even length.
fn segment(from: SocketAddr, to: SocketAddr, sequence: u8, payload: &[u8]) -> Result<Vec<u8>> {
    let (IpAddr::V4(source), IpAddr::V4(destination)) = (from.ip(), to.ip()) else { bail!("{from} is not IPv4") };
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let mut segment =
        [&ports[..], &[sequence, 1, 1, 1, sequence, 1, 1, 1], &[0x50, 0x10, 1, 0, 0, 0, 0, 0], payload].concat();
    let covered = [&source.octets()[..], &destination.octets(), &[0, 6, 0, segment.len() as u8], &segment].concat();
    let sum: u32 = covered.chunks_exact(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    segment[16..18].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());
    Ok(segment)
}

fn survives_detaching(bed: &Testbed, to: &Targets, programs: &mut Programs<'_>) -> Result<bool> {
    let stream = busy_connection(&bed.client, to.server.port(ECHO_PORT), TIMEOUT)?;
    programs.detach();
    Ok(exchange(&stream).is_ok() && echoes(&bed.client, to.service, TIMEOUT))
}
