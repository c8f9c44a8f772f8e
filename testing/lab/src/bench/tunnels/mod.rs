//! `meshlab bench`: compares Meshwork with other tunnels.
//!
//! Absolute results depend on the machine, so ratios are computed per round and the median is reported. Baselines run
//! between plain pods in a second lab, each in its fastest documented configuration. Two more hosts measure the VXLAN
//! path and path switching, and two IPv6-only hosts measure an IPv6 underlay. Each workload runs on all datapaths
//! in rotating order before the next starts.

mod baselines;
mod bulk;
mod datapath;
pub mod fallback;
mod flood;
pub mod load;
mod measure;
pub mod native;
pub mod paths;
mod plot;
mod report;
mod results;
mod tcp;

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use meshwork_api::model::PathKind;
use meshwork_sys::udp::UdpSocket;

use crate::bench::tunnels::baselines::Baselines;
use crate::bench::tunnels::datapath::Datapath;
use crate::bench::tunnels::flood::Flood;
use crate::bench::tunnels::measure::{Endpoints, SAMPLE};
use crate::bench::tunnels::report::Report;
use crate::bench::tunnels::results::{Metric, Round, Samples, Shown, rotated};
use crate::error::{Error, Result};
use crate::host::pod::Pod;
use crate::interrupt;
use crate::lab::Lab;
use crate::net::link::Link;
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
/// Datapaths measured on impaired links and an IPv6 underlay.
const CONTENDERS: [Datapath; 2] = [Datapath::Meshwork, Datapath::Tailscale];
/// Datapaths measured with several streams and over IPv6. The slower tunnels are left out to save time.
const FASTEST: [Datapath; 5] =
    [Datapath::Meshwork, Datapath::Tailscale, Datapath::MeshworkVxlan, Datapath::Vxlan, Datapath::Routing];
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
    let plain = plain_lab(&companion(plan.name, "base")?)?;
    let baselines = Baselines::set_up(&plain, plan.cache, &Datapath::BASELINES)?;
    let mut testbed = Testbed { lab: &lab, pods, baselines, turn: 0 };
    testbed.warm_up()?;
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
    plain.down()?;
    lab.down()
}

/// Names a further lab of the benchmark `name`, and makes signals end it. `role` has at most four letters.
fn companion(name: &str, role: &str) -> Result<LabName> {
    let companion = LabName::new(&format!("{role}{name:.12}"))?;
    interrupt::end_lab_on_signal(&companion)?;
    Ok(companion)
}

/// Builds two hosts for baselines.
fn plain_lab(name: &LabName) -> Result<Lab> {
    Lab::build(name.as_str())?.hosts(2).without_daemons()
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(Error::io(format!("write {}", path.display())))
}

/// Builds the lab. IPv6-only hosts join through the IPv6 address of `h1`.
fn lab(name: &str) -> Result<Lab> {
    let [.., last] = IPV6;
    let mut builder = Lab::build(name)?.hosts(last);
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
    /// Completed rounds, which determine the order of the datapaths.
    turn: usize,
}

impl Testbed<'_> {
    fn warm_up(&mut self) -> Result<()> {
        for datapath in Datapath::ALL {
            if self.baselines.has(datapath) {
                let outcome = self.endpoints(datapath, false)?.warm_up();
                outcome.or_else(|error| self.fail(datapath, error))?;
            }
        }
        Endpoints::between(&self.pods.ipv6[0], &self.pods.ipv6[1])?.warm_up()
    }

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
                Workload::Streams => self.workload(&mut round, workload, &FASTEST)?,
                Workload::Ipv6 => {
                    self.workload(&mut round, workload, &FASTEST)?;
                    self.over_ipv6(&mut round)?;
                }
                _ => self.workload(&mut round, workload, &Datapath::ALL)?,
            }
        }
        self.turn += 1;
        Ok(round)
    }

    fn workload(&mut self, round: &mut Round, workload: Workload, datapaths: &[Datapath]) -> Result<()> {
        for &datapath in rotated(datapaths, self.turn) {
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
        self.baselines.lab().link(last, link)?;
        self.workload(round, workload, &CONTENDERS)?;
        self.lab.link(last, &Link::default())?;
        self.baselines.lab().link(last, &Link::default())?;
        self.baselines.restore()
    }

    fn over_ipv6(&mut self, round: &mut Round) -> Result<()> {
        let measure = |ends: Endpoints| ends.tcp(1, SAMPLE, Metric::Ipv6Underlay);
        for datapath in rotated(CONTENDERS, self.turn) {
            let found = if datapath.is_ours() {
                Some(measure(Endpoints::between(&self.pods.ipv6[0], &self.pods.ipv6[1])?))
            } else {
                self.baselines.over_ipv6(|| measure(self.baselines.endpoints(datapath, false))).transpose()
            };
            if let Some(found) = found {
                self.note(round, "IPv6 outer", datapath, found)?;
            }
        }
        Ok(())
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
        let ports = [(PORT, Metric::Flooded), (unread.local_address().port(), Metric::FloodedElsewhere)];
        for (port, measure) in rotated(ports, self.turn) {
            let flood = Flood::begin(flooder.namespace(), (address, port).into(), secret)?;
            let found = self.endpoints(Datapath::Meshwork, false)?.tcp(1, SAMPLE, measure);
            say!("  flooded port {port} with {:.0} datagrams/s", flood.rate());
            drop(flood);
            self.note(round, "Flood", Datapath::Meshwork, found)?;
        }
        flooder.exec(["ip", "link", "set", HOST_LINK, "gso_max_segs", "65535"]).map(drop)
    }

    /// Records a result.
    fn note(&mut self, round: &mut Round, workload: &str, datapath: Datapath, found: Result<Samples>) -> Result<()> {
        match found {
            Ok(found) => {
                say!("  {workload:12} {:22} {}", datapath.shown(), Shown(&found));
                round.note(datapath, found);
                Ok(())
            }
            Err(error) => self.fail(datapath, error),
        }
    }

    /// A failing baseline is dropped from the run, but a Meshwork failure aborts it.
    fn fail(&mut self, datapath: Datapath, error: Error) -> Result<()> {
        if datapath.is_ours() { Err(error) } else { self.baselines.skip(datapath, error) }
    }

    /// Returns the endpoints of a datapath, from the first host to the second.
    fn endpoints(&self, datapath: Datapath, ipv6: bool) -> Result<Endpoints> {
        let [from, to] = match datapath {
            Datapath::Meshwork => &self.pods.encrypted,
            Datapath::MeshworkVxlan => &self.pods.unencrypted,
            _ => return Ok(self.baselines.endpoints(datapath, ipv6)),
        };
        let address = if ipv6 { to.ipv6()? } else { to.ipv4()? };
        Ok(Endpoints { address, ..Endpoints::between(from, to)? })
    }

    fn switch_path(&self) -> Result<(Datagrams, u32)> {
        let [three, four] = UNENCRYPTED;
        say!("switching the path from h{three} to h{four} between VXLAN and encrypted for {SWITCH_SECONDS} s");
        let [from, to] = &self.pods.unencrypted;
        let hosts = (self.lab.host(three), self.lab.host(four));
        switching::under_traffic(hosts, (from, to), SWITCH_RATE, SWITCH_SECONDS)
    }
}
