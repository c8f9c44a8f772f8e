//! Measures packet loss while a path switches between VXLAN and the encrypted tunnel.

use std::thread;
use std::time::Duration;

use meshwork_api::model::{PathKind, Paths};

use crate::error::{Error, Result};
use crate::host::Host;
use crate::host::pod::Pod;
use crate::traffic::iperf::{Datagrams, Iperf};
use crate::wait::{Progress, eventually};

/// Dwell time, so that both paths carry traffic.
const DWELL_TIME: Duration = Duration::from_millis(80);
/// A switch is one netlink message, but can be slow under load.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends `rate` datagrams per second from a pod on `host` to one on `peer` while switching the path repeatedly. Returns
/// the UDP results and the number of switches.
///
/// # Errors
/// If a switch times out or iperf3 fails.
pub fn under_traffic(
    (host, peer): (&Host, &Host),
    (from, to): (&Pod, &Pod),
    rate: u64,
    seconds: u32,
) -> Result<(Datagrams, u32)> {
    let address = to.ipv4()?;
    let unread = || to.namespace().udp_counter("RcvbufErrors");
    let unread_before = unread()?;
    let _server = Iperf::serve(to.namespace(), &peer.directory().join("iperf3.log"))?;
    thread::scope(|scope| {
        let sending = scope.spawn(|| Iperf::send_datagrams(from.namespace(), address, rate, seconds));
        let mut moves = 0;
        while !sending.is_finished() {
            moves += switch_and_revert(host, peer, to)?;
        }
        let sent = sending.join().map_err(|_| Error::Unproven("the sending thread panicked".into()))?;
        let mut datagrams = sent?;
        // Receive buffer overflows are not network loss: the packets reached the pod, but its reader stalled.
        datagrams.lost = datagrams.lost.saturating_sub(unread()? - unread_before);
        Ok((datagrams, moves))
    })
}

fn switch_and_revert(host: &Host, peer: &Host, to: &Pod) -> Result<u32> {
    for (subcommand, kind) in [("seal", PathKind::Direct), ("unseal", PathKind::Vxlan)] {
        host.meshctl(&[subcommand, &peer.number().to_string()])?;
        wait_for(host, peer, to, kind)?;
        thread::sleep(DWELL_TIME);
    }
    Ok(2)
}

/// Waits until the API and the kernel's route both show a path of `kind` to a pod on `peer`.
///
/// # Errors
/// On timeout.
pub fn wait_for(host: &Host, peer: &Host, to: &Pod, kind: PathKind) -> Result<()> {
    let (peer, address) = (peer.number().to_string(), to.ipv4()?.to_string());
    // VXLAN may be validated first in either underlay family.
    let devices: &[&str] = if kind == PathKind::Vxlan { &["meshwork-vx", "meshwork-vx6"] } else { &["meshwork0"] };
    eventually(SWITCH_TIMEOUT, &format!("a {kind:?} path from {} to {peer}", host.number()), || {
        let path = host.get::<Paths>("/v1/paths")?.paths.into_iter().find(|path| path.nickname == peer);
        let reported = path.as_ref().is_some_and(|path| path.kind == kind && path.up);
        let route = host.exec(["ip", "route", "get", address.as_str()])?;
        let routed = devices.iter().any(|device| route.contains(&format!("dev {device} ")));
        Ok(if reported && routed { Progress::Done(()) } else { Progress::Missing(format!("{path:?}; {route}")) })
    })
}
