//! `meshlab bench --native`: compares native routing with plain routing between hosts that do not run Meshwork.
//!
//! The second baseline adds the masquerade rule that any pod network needs for egress, and with it connection tracking.

use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::model::Status;

use crate::bench::tunnels::baselines::{ip, masquerade};
use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::report::shown;
use crate::bench::tunnels::results::{quartiles, rotated};
use crate::error::Result;
use crate::host::Host;
use crate::lab::Lab;
use crate::net::namespace::Namespace;
use crate::net::topology::{HOST_LINK, LabName};
use crate::traffic::native;
use crate::wait::{Progress, eventually};
use crate::{interrupt, say, table};

const NATIVE: [u16; 2] = [1, 2];
const PLAIN: [u16; 2] = [3, 4];
const TRACKED: [u16; 2] = [5, 6];

/// Short runs in many rounds follow the machine's load more closely than long ones.
const SAMPLE: Duration = Duration::from_millis(500);
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures one TCP stream on each datapath in every round, and prints the ratios.
///
/// # Errors
/// If the lab fails, or traffic takes another path.
pub fn run(name: &str, rounds: usize) -> Result<()> {
    interrupt::end_lab_on_signal(&LabName::new(name)?)?;
    let builder = NATIVE.iter().fold(Lab::build(name)?.hosts(TRACKED[1]), |it, host| it.flags(*host, native::FLAGS));
    let lab = builder.without_daemons()?;
    let [one, two] = NATIVE.map(|number| lab.host(number));
    [one, two].into_iter().try_for_each(start)?;
    let (client, server) = (one.pod("mesh")?, two.pod("mesh")?);
    native::announce(&lab, one, (two, &server))?;
    native::announce(&lab, two, (one, &client))?;
    let datapaths = [Endpoints::between(&client, &server)?, plain_routing(&lab, PLAIN)?, plain_routing(&lab, TRACKED)?];
    TRACKED.into_iter().try_for_each(|host| masquerade(lab.host(host)))?;
    native::wait_for((one, &client), (two, &server), HOST_LINK)?;
    datapaths.iter().try_for_each(Endpoints::warm_up)?;

    let mut results = Vec::new();
    for round in 0..rounds {
        native::wait_for((one, &client), (two, &server), HOST_LINK)?;
        let mut speeds = [0.0; 3];
        for (speed, ends) in rotated(speeds.iter_mut().zip(&datapaths), round) {
            *speed = ends.throughput(SAMPLE)?;
        }
        let [ours, plain, tracked] = speeds;
        say!("round {}: native {ours:.2}, plain {plain:.2}, plain with conntrack {tracked:.2} Gbit/s", round + 1);
        results.push(speeds);
    }
    let row = |name: &str, ours: usize, baseline: usize| {
        [name.to_owned(), shown(quartiles(&results, |speeds| Some(speeds[ours] / speeds[baseline])), 3)]
    };
    let rows = [
        row("native / plain (target 0.9)", 0, 1),
        row("native / plain with conntrack", 0, 2),
        row("plain with conntrack / plain", 2, 1),
    ];
    say!("\n{}", table::render(["one TCP stream", "median (quartiles)"], &rows));
    lab.down()
}

fn start(host: &Host) -> Result<()> {
    host.start()?;
    eventually(START_TIMEOUT, &format!("a ready {}", host.number()), || {
        Ok(match host.get::<Status>("/v1/status") {
            Ok(status) if status.ready => Progress::Done(()),
            other => Progress::Missing(format!("{other:?}")),
        })
    })
}

/// Connects pods on two hosts without Meshwork by routes alone.
pub(super) fn plain_routing(lab: &Lab, [from, to]: [u16; 2]) -> Result<Endpoints> {
    Ok(Endpoints { from: plain_pod(lab, from)?, to: plain_pod(lab, to)?, address: plain_address(to, 2) })
}

/// `end` is 1 for the host and 2 for its pod.
fn plain_address(host: u16, end: u8) -> IpAddr {
    [172, 27, host.to_be_bytes()[1], end].into()
}

/// A namespace behind a veth pair, with a route in the fabric.
fn plain_pod(lab: &Lab, number: u16) -> Result<Namespace> {
    let (host, [gateway, address]) = (lab.host(number), [1, 2].map(|end| plain_address(number, end)));
    let pod = Namespace::create(format!("{}-plain", host.namespace().name()))?;
    host.namespace().sysctl("net.ipv4.ip_forward", "1")?;
    for (namespace, command) in [
        (host.namespace(), format!("link add plain up type veth peer name plain netns {}", pod.name())),
        (host.namespace(), format!("address add {gateway}/24 dev plain")),
        (&pod, "link set plain up".to_owned()),
        (&pod, format!("address add {address}/24 dev plain")),
        (&pod, format!("route add default via {gateway}")),
        (lab.fabric().namespace(), format!("route add {address} via {}", host.number().address4())),
    ] {
        ip(namespace, &command)?;
    }
    Ok(pod)
}
