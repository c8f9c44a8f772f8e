//! `meshlab bench`: compares Meshwork with other tunnels on one fabric.
//!
//! Absolute results depend on the machine, so ratios are computed per round and the median is reported. Baselines run
//! between plain pods on the same hosts, each in its fastest documented configuration. Two more hosts measure the VXLAN
//! path and path switching, and two IPv6-only hosts measure an IPv6 underlay. Each workload runs on all datapaths
//! before the next starts.

mod baselines;
mod bulk;
mod datapath;
pub mod fallback;
mod flood;
pub mod load;
mod measure;
pub mod native;
mod plot;
mod report;
mod results;

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use meshwork_api::model::PathKind;
use meshwork_sys::udp::UdpSocket;

use crate::bench::tunnels::baselines::{Baselines, HOST_FLAGS};
use crate::bench::tunnels::datapath::Datapath;
use crate::bench::tunnels::flood::Flood;
use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::report::Report;
use crate::bench::tunnels::results::{Metric, Round, Samples, Shown};
use crate::error::{Error, Result};
use crate::host::pod::Pod;
use crate::interrupt;
use crate::lab::Lab;
use crate::net::link::Link;
use crate::net::namespace::Namespace;
use crate::net::topology::{HOST_LINK, HostNumber, LabName};
use crate::say;
use crate::traffic::iperf::Datagrams;
use crate::traffic::switching;

pub use results::Workload;

/// Host pairs: encryption required, unencrypted VXLAN allowed, and IPv6 only.
const ENCRYPTED: [u16; 2] = [1, 2];
const UNENCRYPTED: [u16; 2] = [3, 4];
const IPV6: [u16; 2] = [5, 6];
/// Loss or reordering rate of an impaired link.
const IMPAIRED_PERCENT: f64 = 1.0;
/// Datapaths measured on impaired links.
const CONTENDERS: [Datapath; 2] = [Datapath::Meshwork, Datapath::WireguardGo];
/// The daemons' UDP port.
const PORT: u16 = 6783;
/// Datagram rate and duration of the path switching test: enough for 100 switches.
const SWITCH_RATE: u64 = 20_000;
const SWITCH_SECONDS: u32 = 20;

/// Benchmark options.
#[derive(Debug)]
pub struct Plan<'a> {
    /// Name of the lab.
    pub name: &'a str,
    /// Number of rounds. An odd number gives an exact median.
    pub rounds: usize,
    /// Workloads, in the order of [`Workload`].
    pub parts: &'a [Workload],
    /// Directory in which baselines are installed.
    pub cache: &'a Path,
    /// Markdown report to write. An SVG plot is written next to it.
    pub results: Option<&'a Path>,
}

/// Installs the baselines into `cache`.
pub fn obtain(cache: &Path) {
    baselines::obtain_all(cache);
}

/// Runs the benchmark, then prints and saves the report.
///
/// # Errors
/// If the lab fails or the report cannot be written.
pub fn run(plan: &Plan<'_>) -> Result<()> {
    interrupt::end_lab_on_signal(&LabName::new(plan.name)?)?;
    let background_load = measure::background_load()?;
    let lab = lab(plan.name)?;
    let pods = Pods::attach(&lab)?;
    let mut testbed =
        Testbed { lab: &lab, pods, baselines: Baselines::set_up(&lab, plan.cache, &Datapath::BASELINES)? };
    let mut rounds = Vec::new();
    for number in 1..=plan.rounds {
        say!("round {number} of {}", plan.rounds);
        rounds.push(testbed.round(plan.parts)?);
    }
    let moved = if plan.parts.contains(&Workload::Moves) { Some(testbed.switch_path()?) } else { None };
    let report =
        Report { rounds: &rounds, parts: plan.parts, missing: testbed.baselines.missing(), moved, background_load };
    let text = report.render()?;
    say!("\n{text}");
    if let Some(results) = plan.results {
        write(results, &text)?;
        write(&results.with_extension("svg"), &plot::render(&rounds))?;
    }
    drop(testbed);
    lab.down()
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(Error::io(format!("write {}", path.display())))
}

/// Builds the lab. IPv6-only hosts join through the IPv6 address of `h1`.
fn lab(name: &str) -> Result<Lab> {
    let [.., last] = IPV6;
    let mut builder = Lab::build(name)?.hosts(last).flags(1, HOST_FLAGS).flags(2, HOST_FLAGS);
    for host in UNENCRYPTED {
        builder = builder.flags(host, &["--encryption", "off"]);
    }
    let first = HostNumber::FIRST.address6().to_string();
    for host in IPV6 {
        builder = builder.begins(host, &["--peer", &first]);
    }
    let mut lab = builder.without_daemons()?;
    for host in IPV6 {
        lab.host(host).exec(["ip", "-4", "address", "flush", "dev", HOST_LINK])?;
    }
    lab.start()?;
    Ok(lab)
}

/// One Meshwork pod per host.
struct Pods {
    encrypted: [Pod; 2],
    unencrypted: [Pod; 2],
    ipv6: [Pod; 2],
}

impl Pods {
    fn attach(lab: &Lab) -> Result<Self> {
        let of = |[one, other]: [u16; 2]| -> Result<[Pod; 2]> {
            Ok([lab.host(one).pod("mesh")?, lab.host(other).pod("mesh")?])
        };
        let pods = Self { encrypted: of(ENCRYPTED)?, unencrypted: of(UNENCRYPTED)?, ipv6: of(IPV6)? };
        let [three, four] = UNENCRYPTED;
        for (host, peer, to) in [(three, four, &pods.unencrypted[1]), (four, three, &pods.unencrypted[0])] {
            switching::wait_for(lab.host(host), lab.host(peer), to, PathKind::Vxlan)?;
        }
        Ok(pods)
    }
}

/// The lab, pods and baselines under test.
struct Testbed<'a> {
    lab: &'a Lab,
    pods: Pods,
    baselines: Baselines<'a>,
}

impl Testbed<'_> {
    fn round(&mut self, parts: &[Workload]) -> Result<Round> {
        let mut round = Round::default();
        self.baselines.restore()?;
        for &workload in parts {
            match workload {
                Workload::Moves => {}
                Workload::Loss => {
                    self.on_impaired_link(&mut round, workload, &Link::default().loss(IMPAIRED_PERCENT))?;
                }
                Workload::Reorder => {
                    self.on_impaired_link(&mut round, workload, &Link::default().reorder(IMPAIRED_PERCENT))?;
                }
                Workload::Flood => self.under_flood(&mut round)?,
                Workload::Ipv6 => {
                    self.workload(&mut round, workload, &Datapath::ALL)?;
                    self.over_ipv6(&mut round)?;
                }
                _ => self.workload(&mut round, workload, &Datapath::ALL)?,
            }
        }
        Ok(round)
    }

    fn workload(&mut self, round: &mut Round, workload: Workload, datapaths: &[Datapath]) -> Result<()> {
        for &datapath in datapaths {
            if self.baselines.has(datapath) {
                let found = self.endpoints(datapath, workload == Workload::Ipv6)?.measure(workload);
                self.note(round, &format!("{workload:?}"), datapath, found)?;
            }
        }
        Ok(())
    }

    fn on_impaired_link(&mut self, round: &mut Round, workload: Workload, link: &Link) -> Result<()> {
        let [.., last] = ENCRYPTED;
        self.lab.link(last, link)?;
        self.workload(round, workload, &CONTENDERS)?;
        self.lab.link(last, &Link::default())?;
        self.baselines.restore()
    }

    fn over_ipv6(&mut self, round: &mut Round) -> Result<()> {
        let [from, to] = &self.pods.ipv6;
        let ours = self.between([from.namespace(), to.namespace()], to.ipv4()?).ipv6_underlay();
        self.note(round, "IPv6 outer", Datapath::Meshwork, ours)?;
        let baseline = Datapath::WireguardGo;
        match self.baselines.over_ipv6(|| self.endpoints(baseline, false)?.ipv6_underlay()).transpose() {
            Some(found) => self.note(round, "IPv6 outer", baseline, found),
            None => Ok(()),
        }
    }

    /// Floods the receiving host on the daemon's port and, as a control, on an unread socket.
    fn under_flood(&mut self, round: &mut Round) -> Result<()> {
        let [_, receiver] = ENCRYPTED.map(|host| self.lab.host(host));
        let [.., flooder] = UNENCRYPTED.map(|host| self.lab.host(host));
        let unread = receiver.namespace().run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0).into()))?;
        let unread = unread.map_err(|error| Error::Unproven(error.to_string()))?;
        let (secret, [address, _]) = (receiver.key_id()?, receiver.underlay());
        // Disable GSO so that the flood arrives as individual packets.
        flooder.exec(["ip", "link", "set", HOST_LINK, "gso_max_segs", "1"])?;
        for (port, measure) in [(PORT, Metric::Flooded), (unread.local_address().port(), Metric::FloodedElsewhere)] {
            let flood = Flood::begin(flooder.namespace(), (address, port).into(), secret)?;
            let found = self.endpoints(Datapath::Meshwork, false)?.beside(measure);
            say!("  flooded port {port} with {:.0} datagrams/s", flood.rate());
            drop(flood);
            self.note(round, "Flood", Datapath::Meshwork, found)?;
        }
        flooder.exec(["ip", "link", "set", HOST_LINK, "gso_max_segs", "65535"]).map(drop)
    }

    /// Records a result. A failing baseline is dropped from the run, but a Meshwork failure aborts it.
    fn note(&mut self, round: &mut Round, workload: &str, datapath: Datapath, found: Result<Samples>) -> Result<()> {
        match found {
            Ok(found) => {
                say!("  {workload:12} {:22} {}", datapath.shown(), Shown(&found));
                round.note(datapath, found);
                Ok(())
            }
            Err(error) if datapath.is_ours() => Err(error),
            Err(error) => self.baselines.skip(datapath, error),
        }
    }

    /// Returns the endpoints of a datapath, from the first host to the second.
    fn endpoints(&self, datapath: Datapath, ipv6: bool) -> Result<Endpoints<'_>> {
        let [from, to] = match datapath {
            Datapath::Meshwork => &self.pods.encrypted,
            Datapath::MeshworkVxlan => &self.pods.unencrypted,
            _ => return Ok(self.between(self.baselines.pods(), self.baselines.address(datapath, ipv6))),
        };
        let address = if ipv6 { to.ipv6()? } else { to.ipv4()? };
        Ok(self.between([from.namespace(), to.namespace()], address))
    }

    fn between<'a>(&self, [from, to]: [&'a Namespace; 2], address: IpAddr) -> Endpoints<'a> {
        Endpoints { from, to, address, log: self.lab.name().directory().join("iperf3.log") }
    }

    fn switch_path(&self) -> Result<(Datagrams, u32)> {
        let [three, four] = UNENCRYPTED;
        say!("switching the path from h{three} to h{four} between VXLAN and encrypted for {SWITCH_SECONDS} s");
        let [from, to] = &self.pods.unencrypted;
        let hosts = (self.lab.host(three), self.lab.host(four));
        switching::under_traffic(hosts, (from, to), SWITCH_RATE, SWITCH_SECONDS)
    }
}
