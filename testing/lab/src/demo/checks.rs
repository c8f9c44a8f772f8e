//! The demo's checks: connectivity, throughput, encryption, crash recovery and names.

use std::time::{Duration, Instant};

use crate::demo::report::{Check, Report};
use crate::error::{Error, Result};
use crate::host::machine::Machine;
use crate::host::pod::Pod;
use crate::lab::Lab;
use crate::net::topology::is_overlay;
use crate::say;
use crate::traffic::iperf::Iperf;
use crate::traffic::pcap::Packet;
use crate::traffic::ping::Ping;
use crate::wait::{Progress, eventually};

/// Payload markers for pod traffic and for the unencrypted positive control.
const POD_MARKER: &[u8] = b"pod-payload";
const HOST_MARKER: &[u8] = b"host-payload";
/// UDP ports for control and encrypted traffic, and for VXLAN, which must stay unused here.
const ENCRYPTED_PORT: u16 = 6783;
const VXLAN_PORT: u16 = 6784;
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pings per address family during the capture.
const REQUESTS: u32 = 20;
const IPERF_SECONDS: u32 = 3;
/// Target for restoring all paths after a daemon crash.
const RESTART_TARGET: Duration = Duration::from_secs(3);
/// Longer than the target, so that a slow recovery is still measured.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// A restarted daemon needs a moment to learn all names again.
const NAME_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks connectivity between all pods over IPv4 and IPv6.
pub(super) fn all_pairs(pods: &[Pod], report: &mut Report) -> Result<()> {
    let silent = report.step("Pinging between all pods over IPv4 and IPv6", || unreachable_pairs(pods, |_, _| true))?;
    let asked = pods.len() * (pods.len() - 1) * 2;
    let found = match silent.first() {
        None => format!("{asked} of {asked} pings answered"),
        Some(first) => format!("{} of {asked} pings failed, including {first}", silent.len()),
    };
    report.add(Check::new("pod connectivity", silent.is_empty(), found, "all pairs"));
    Ok(())
}

/// Returns the pairs selected by `concerns` whose ping fails.
fn unreachable_pairs(pods: &[Pod], concerns: impl Fn(&Pod, &Pod) -> bool) -> Result<Vec<String>> {
    let mut silent = Vec::new();
    for from in pods {
        let others = pods.iter().filter(|to| to.sandbox() != from.sandbox() && concerns(from, to));
        for address in others.flat_map(|to| [to.ipv4(), to.ipv6()]) {
            let address = address?;
            if from.ping(address)?.received == 0 {
                silent.push(format!("{} to {address}", from.sandbox().id));
            }
        }
    }
    Ok(silent)
}

/// Measures TCP throughput between pods on different hosts.
pub(super) fn throughput(lab: &Lab, pods: &[Pod], report: &mut Report) -> Result<()> {
    let (from, to) = across(pods)?;
    let measured = report.step("Measuring TCP throughput from h1 to h3 for 3 s", || {
        let _server = Iperf::serve(to.namespace(), &lab.host(3).directory().join("iperf3.log"))?;
        Iperf::send(from.namespace(), to.ipv4()?, IPERF_SECONDS)
    })?;
    let gigabits = measured.bits_per_second / 1e9;
    let found = format!("{gigabits:.2} Gbit/s");
    report.add(Check::new("encrypted TCP, one stream", gigabits > 0.0, found, "> 0 (see make bench)"));
    Ok(())
}

/// Checks that the underlay carries no unencrypted pod traffic. A host-to-host ping is the positive control.
pub(super) fn encryption(lab: &Lab, pods: &[Pod], report: &mut Report) -> Result<()> {
    let (packets, answered) = report.step("Capturing the underlay while pods exchange pings", || watch(lab, pods))?;
    let count = |is: &dyn Fn(&Packet) -> bool| packets.iter().filter(|packet| is(packet)).count();
    let of_port = |packet: &Packet, port: u16| {
        packet.ip.and_then(|ip| ip.udp_ports).is_some_and(|(from, to)| from == port || to == port)
    };
    let unencrypted =
        count(&|packet| packet.contains(POD_MARKER) || packet.has_address(is_overlay) || of_port(packet, VXLAN_PORT));
    let encrypted = count(&|packet| of_port(packet, ENCRYPTED_PORT));
    let control = count(&|packet| packet.contains(HOST_MARKER));

    let asked = 2 * usize::try_from(REQUESTS).unwrap_or(usize::MAX);
    let found = format!("{unencrypted} of {} ({encrypted} encrypted, {answered}/{asked} replies)", packets.len());
    // Each ping needs at least two encrypted packets: request and reply.
    let ok = unencrypted == 0 && answered == asked && encrypted >= 2 * answered;
    report.add(Check::new("unencrypted pod packets", ok, found, "none"));
    let found = format!("{control} packets");
    report.add(Check::new("control: plain host ping captured", control > 0, found, "> 0"));
    Ok(())
}

fn watch(lab: &Lab, pods: &[Pod]) -> Result<(Vec<Packet>, usize)> {
    let capture = lab.capture("fabric", "")?;
    let (from, to) = across(pods)?;
    let mut answered = 0;
    for address in [to.ipv4()?, to.ipv6()?] {
        let answers = Ping::to(address).count(REQUESTS).marked(POD_MARKER).run(from.namespace())?;
        answered += usize::try_from(answers.received).unwrap_or(usize::MAX);
    }
    // This is sent last, so once it is captured, everything else is too.
    Ping::to(lab.host(2).underlay()[0]).marked(HOST_MARKER).run(lab.host(1).namespace())?;
    capture.wait_for(HOST_MARKER, CAPTURE_TIMEOUT)?;
    Ok((capture.stop()?, answered))
}

/// Checks that a host's pods become reachable again after its daemon is killed and restarted.
pub(super) fn crash_recovery(lab: &Lab, machine: &Machine<'_>, pods: &[Pod], report: &mut Report) -> Result<()> {
    let killed = lab.host(2);
    let on_killed = |pod: &Pod| pod.namespace().name().starts_with(killed.namespace().name());
    let took = report.step("Killing meshd on h2 with SIGKILL and restarting it", || {
        let started = Instant::now();
        machine.run("systemctl kill --signal=KILL meshwork && systemctl start meshwork")?;
        lab.wait_until_ready(RESTART_TIMEOUT)?;
        eventually(RESTART_TIMEOUT, "connectivity to the pods on h2", || {
            let silent = unreachable_pairs(pods, |from, to| on_killed(from) != on_killed(to))?;
            Ok(if silent.is_empty() { Progress::Done(started.elapsed()) } else { Progress::Missing(silent.join(", ")) })
        })
    })?;
    report.add(Check::within("recovery after SIGKILL", took, RESTART_TARGET));
    Ok(())
}

/// Checks that every pod reaches every other by name. `pods` are in the order of `machines`, with as many on each.
pub(super) fn names(machines: &[Machine<'_>], pods: &[Pod], report: &mut Report) -> Result<()> {
    let reached = report.step("Pinging between all pods by name", || {
        let mut reached = 0;
        for (machine, own) in machines.iter().zip(pods.chunks(pods.len() / machines.len())) {
            for from in own {
                let mut names = Vec::new();
                for to in pods.iter().filter(|to| to.name() != from.name()) {
                    names.push(ping_by_name(machine, from, to)?);
                }
                say!("    {} reaches {}", from.name(), names.join(" "));
                reached += names.len();
            }
        }
        Ok(reached)
    })?;
    let asked = pods.len() * (pods.len() - 1);
    report.add(Check::new(
        "pods reach each other by name",
        reached == asked,
        format!("{reached} of {asked}"),
        "all pairs",
    ));
    Ok(())
}

/// Returns the name of `to` once a ping to it is answered from one of its addresses.
fn ping_by_name(machine: &Machine<'_>, from: &Pod, to: &Pod) -> Result<String> {
    let (netns, name) = (from.namespace().name(), format!("{}.lab.mesh.local", to.name()));
    // This is the name server that the README gives its container.
    let script = format!(
        "mkdir -p /etc/netns/{netns}; echo nameserver 169.254.67.53 >/etc/netns/{netns}/resolv.conf
         ip netns exec {netns} ping -n -c 1 -W 2 {name} || true"
    );
    eventually(NAME_TIMEOUT, &format!("{} to reach {name}", from.name()), || {
        let printed = machine.run(&script)?;
        let has_replied = to.addresses().iter().any(|address| printed.contains(&format!("bytes from {address}:")));
        Ok(if has_replied { Progress::Done(name.clone()) } else { Progress::Missing(printed) })
    })
}

/// Returns one pod on the first host and one on the last.
fn across(pods: &[Pod]) -> Result<(&Pod, &Pod)> {
    let pair = pods.first().zip(pods.last());
    pair.ok_or_else(|| Error::Unproven("there are no pods".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_fit_in_a_ping_pattern() {
        assert!(POD_MARKER.len() <= crate::MAX_MARKER && HOST_MARKER.len() <= crate::MAX_MARKER);
    }
}
