//! Baselines: other tunnels and kernel datapaths between plain pods in a lab of their own.
//!
//! Its hosts run no `meshd`, whose rules and programs would slow the baselines down.
//!
//! Each host has one plain pod with an address and route per datapath, so all share the pod's veth and the fabric. A
//! baseline that cannot be installed or fails is reported and skipped.

mod boringtun;
pub(super) mod bridge;
mod install;
mod kernel;
mod nebula;
mod tinc;
mod wireguard;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use crate::bench::tunnels::datapath::Datapath;
use crate::bench::tunnels::measure::Endpoints;
use crate::error::{Error, Result};
use crate::host::Host;
use crate::lab::Lab;
use crate::net::namespace::{Namespace, Running};
use crate::traffic::ping::Ping;
use crate::wait::{Progress, eventually};
use crate::{complain, say};

pub(super) use install::{obtain_all, package};
pub(super) use kernel::masquerade;
use wireguard::{Kind, WireGuard};

/// Name of both ends of the plain pod's veth.
const LINK: &str = "plain";
/// The slowest baseline takes several seconds to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The plain pods and the tunnels between them.
#[derive(Debug)]
pub(super) struct Baselines<'a> {
    lab: &'a Lab,
    wanted: &'a [Datapath],
    pods: [Namespace; 2],
    tailscale: Option<[WireGuard; 2]>,
    missing: Vec<(Datapath, String)>,
    /// These processes run until dropped.
    _wireguard: Option<[WireGuard; 2]>,
    _boringtun: Option<[WireGuard; 2]>,
    _nebula: Option<[Running; 2]>,
    _tinc: Option<[tinc::Tinc; 2]>,
}

impl<'a> Baselines<'a> {
    /// Connects the first two hosts by the kernel's datapaths and the `wanted` tunnels.
    pub(super) fn set_up(lab: &'a Lab, cache: &Path, wanted: &'a [Datapath]) -> Result<Self> {
        let hosts = [lab.host(1), lab.host(2)];
        let pods = [plain_pod(hosts[0], hosts[1])?, plain_pod(hosts[1], hosts[0])?];
        kernel::join_by_vxlan(hosts[0], hosts[1])?;
        kernel::join_by_vxlan(hosts[1], hosts[0])?;
        let mut baselines = Self {
            lab,
            wanted,
            pods,
            tailscale: None,
            missing: Vec::new(),
            _wireguard: None,
            _boringtun: None,
            _nebula: None,
            _tinc: None,
        };
        baselines.restore()?;
        baselines.tailscale = baselines.joined(Datapath::Tailscale, cache, |folder| {
            let program = folder.join(wireguard::TAILSCALE_PACKAGE.program);
            join_by_wireguard(program, wireguard::TAILSCALE_KIND, Datapath::Tailscale, hosts)
        })?;
        baselines._wireguard = baselines.joined(Datapath::WireguardGo, cache, |folder| {
            join_by_wireguard(folder.join(wireguard::PACKAGE.program), wireguard::KIND, Datapath::WireguardGo, hosts)
        })?;
        baselines._boringtun = baselines.joined(Datapath::Boringtun, cache, |folder| {
            join_by_wireguard(folder.join(boringtun::PACKAGE.program), boringtun::KIND, Datapath::Boringtun, hosts)
        })?;
        let of = |datapath| hosts.map(|host| networks(datapath, host));
        baselines._nebula =
            baselines.joined(Datapath::Nebula, cache, |folder| nebula::join(folder, hosts, &of(Datapath::Nebula)))?;
        baselines._tinc =
            baselines.joined(Datapath::Tinc, cache, |folder| join_by_tinc(folder, hosts, &of(Datapath::Tinc)))?;
        baselines.check(Datapath::Vxlan)?;
        baselines.check(Datapath::Routing)?;
        Ok(baselines)
    }

    pub(super) fn lab(&self) -> &Lab {
        self.lab
    }

    /// Returns the endpoints of a datapath, from the first host to the second.
    pub(super) fn endpoints(&self, datapath: Datapath, ipv6: bool) -> Endpoints {
        let [from, to] = self.pods.clone();
        Endpoints { from, to, address: self.address(datapath, ipv6) }
    }

    /// Returns the skipped baselines with their reasons.
    pub(super) fn missing(&self) -> &[(Datapath, String)] {
        &self.missing
    }

    pub(super) fn has(&self, datapath: Datapath) -> bool {
        self.missing.iter().all(|(missing, _)| *missing != datapath)
    }

    /// Skips a baseline for the rest of the run.
    pub(super) fn skip(&mut self, datapath: Datapath, error: Error) -> Result<()> {
        if matches!(error, Error::Interrupted) {
            return Err(error);
        }
        complain!("skipping {}: {error}", datapath.shown());
        self.missing.push((datapath, reason(&error)));
        Ok(())
    }

    /// Returns the second plain pod's address on a datapath.
    fn address(&self, datapath: Datapath, ipv6: bool) -> IpAddr {
        let [v4, v6] = addresses(datapath, self.lab.host(2), 2);
        if ipv6 { v6 } else { v4 }
    }

    /// Restores routes that a link change may have removed.
    pub(super) fn restore(&self) -> Result<()> {
        [1, 2].into_iter().try_for_each(|host| kernel::route(self.lab.fabric().namespace(), self.lab.host(host)))
    }

    /// Runs `work` with Tailscale's fork on the IPv6 underlay. Returns `None` if it is unavailable.
    pub(super) fn over_ipv6<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
        let Some(ends) = self.tailscale.as_ref().filter(|_| self.has(Datapath::Tailscale)) else { return Ok(None) };
        let [first, second] = [1, 2].map(|number| self.lab.host(number).underlay());
        let point = |family: usize| {
            ends[0].point_to(second[family])?;
            ends[1].point_to(first[family])
        };
        point(1)?;
        let outcome = work();
        let stayed = ends[0].is_over_ipv6()? && ends[1].is_over_ipv6()?;
        point(0)?;
        if !stayed {
            return Err(Error::Unproven("wireguard-go switched to IPv4 during the IPv6 measurement".into()));
        }
        outcome.map(Some)
    }

    /// Installs, starts and checks a baseline, or records why it is skipped.
    fn joined<T>(
        &mut self,
        datapath: Datapath,
        cache: &Path,
        join: impl FnOnce(&Path) -> Result<T>,
    ) -> Result<Option<T>> {
        let Some(package) = package(datapath).filter(|_| self.wanted.contains(&datapath)) else { return Ok(None) };
        let joined = package.obtain(cache).and_then(|folder| {
            say!("connecting h1 and h2 with {}", datapath.shown());
            let joined = join(&folder)?;
            self.check(datapath)?;
            Ok(joined)
        });
        match joined {
            Ok(joined) => Ok(Some(joined)),
            Err(error) => self.skip(datapath, error).map(|()| None),
        }
    }

    /// Waits for connectivity in both address families.
    fn check(&self, datapath: Datapath) -> Result<()> {
        [false, true].into_iter().try_for_each(|ipv6| reached(&self.pods[0], self.address(datapath, ipv6), datapath))
    }
}

fn reached(from: &Namespace, address: IpAddr, datapath: Datapath) -> Result<()> {
    eventually(CONNECT_TIMEOUT, &format!("connectivity to {address} over {}", datapath.shown()), || {
        let answers = Ping::to(address).run(from)?;
        Ok(if answers.received > 0 { Progress::Done(()) } else { Progress::Missing("no ping reply".into()) })
    })
}

/// Summarises an error in one line, omitting package manager output, which may name mirrors.
fn reason(error: &Error) -> String {
    match error {
        Error::Command { command, status, .. } => format!("`{command}` failed with {status}"),
        other => other.to_string().lines().next().unwrap_or_default().to_owned(),
    }
}

fn plain_pod(host: &Host, other: &Host) -> Result<Namespace> {
    let pod = Namespace::create(format!("{}-plain", host.namespace().name()))?;
    let on_host = host.namespace();
    on_host.sysctl("net.ipv4.ip_forward", "1")?;
    on_host.sysctl("net.ipv6.conf.all.forwarding", "1")?;
    ip(on_host, &format!("link add {LINK} type veth peer name {LINK} netns {}", pod.name()))?;
    ip(on_host, &format!("link set {LINK} up"))?;
    ip(&pod, &format!("link set {LINK} up"))?;
    for datapath in Datapath::ALL {
        let Some(mtu) = mtu(datapath) else { continue };
        let ends = addresses(datapath, host, 1).into_iter().zip(addresses(datapath, host, 2));
        for ((gateway, own), network) in ends.zip(networks(datapath, other)) {
            let length = prefix_length(gateway);
            ip(on_host, &format!("address add {gateway}/{length} dev {LINK} nodad"))?;
            ip(&pod, &format!("address add {own}/{length} dev {LINK} nodad"))?;
            ip(&pod, &format!("route add {network} via {gateway} src {own} mtu {mtu}"))?;
        }
    }
    Ok(pod)
}

fn join_by_wireguard(
    program: impl AsRef<Path>,
    kind: Kind,
    datapath: Datapath,
    hosts: [&Host; 2],
) -> Result<[WireGuard; 2]> {
    let [first, second] = hosts;
    let join = |host: &Host, other: &Host| -> Result<WireGuard> {
        let networks = networks(datapath, other);
        let joined = WireGuard::start(program.as_ref(), kind, (host, other), &networks)?;
        route_through(host, joined.device(), Some(wireguard::MTU), &networks)?;
        Ok(joined)
    };
    Ok([join(first, second)?, join(second, first)?])
}

fn join_by_tinc(folder: &Path, hosts: [&Host; 2], networks: &[[String; 2]; 2]) -> Result<[tinc::Tinc; 2]> {
    let joined = tinc::join(folder, hosts, networks)?;
    let [first, second] = hosts;
    route_through(first, tinc::DEVICE, None, &networks[1])?;
    route_through(second, tinc::DEVICE, None, &networks[0])?;
    let pod = Namespace::existing(format!("{}-plain", first.namespace().name()));
    let [address, _] = addresses(Datapath::Tinc, second, 2);
    joined[0].wait_for_datagrams(first, || Ping::to(address).run(&pod).map(|_| ()))?;
    Ok(joined)
}

/// Routes `networks` through a device.
fn route_through(host: &Host, device: &str, mtu: Option<&str>, networks: &[String; 2]) -> Result<()> {
    let mtu = mtu.map_or_else(String::new, |mtu| format!("mtu {mtu} "));
    eventually(CONNECT_TIMEOUT, &format!("device {device}"), || {
        let set = ip(host.namespace(), &format!("link set {device} {mtu}up"));
        Ok(set.map_or_else(|error| Progress::Missing(error.to_string()), Progress::Done))
    })?;
    networks.iter().try_for_each(|network| ip(host.namespace(), &format!("route add {network} dev {device}")))
}

pub(super) fn ip(namespace: &Namespace, words: &str) -> Result<()> {
    namespace.exec(std::iter::once("ip").chain(words.split_whitespace())).map(|_| ())
}

/// Returns a baseline's MTU, or `None` for Meshwork's datapaths.
const fn mtu(datapath: Datapath) -> Option<&'static str> {
    match datapath {
        Datapath::Meshwork | Datapath::MeshworkVxlan => None,
        Datapath::Tailscale | Datapath::WireguardGo | Datapath::Boringtun => Some(wireguard::MTU),
        Datapath::Nebula => Some(nebula::MTU),
        Datapath::Tinc => Some(tinc::MTU),
        Datapath::Vxlan => Some(kernel::MTU),
        Datapath::Routing => Some("1500"),
    }
}

/// Datapath W on host H uses `172.2W.H.0/24` and `fd77:0:2W:H::/64`. `end` is 1 for the host and 2 for the pod.
fn addresses(datapath: Datapath, host: &Host, end: u8) -> [IpAddr; 2] {
    let (second, number) = (20 + datapath as u8, host.number().get());
    let [_, third] = number.to_be_bytes();
    [
        Ipv4Addr::new(172, second, third, end).into(),
        Ipv6Addr::new(0xfd77, 0, second.into(), number, 0, 0, 0, end.into()).into(),
    ]
}

fn networks(datapath: Datapath, host: &Host) -> [String; 2] {
    addresses(datapath, host, 0).map(|address| format!("{address}/{}", prefix_length(address)))
}

const fn prefix_length(address: IpAddr) -> u8 {
    if address.is_ipv4() { 24 } else { 64 }
}
