//! `make demo`: joins two clouds and a dial-out site by token, with two pods per host, and verifies the mesh.
//!
//! The checks use independent tools (`ping`, `iperf3`, `tcpdump`). Unless it is to be kept, the lab is removed at the
//! end, even after a failure or Ctrl-C.

mod checks;
mod join;
mod report;

use std::time::{Duration, Instant};

use crate::demo::report::{Check, Report};
use crate::error::Result;
use crate::host::binaries::Binaries;
use crate::host::machine::Machine;
use crate::host::pod::Pod;
use crate::interrupt;
use crate::lab::Lab;
use crate::net::nat::Nat;
use crate::net::topology::LabName;
use crate::say;

/// Name of the demo's lab.
const NAME: &str = "demo";
/// The pods of each host.
const PODS: [[&str; 2]; 3] = [["web", "api"], ["db", "cache"], ["till", "camera"]];
/// Pods attached sequentially to measure CNI latency.
const EXTRA_PODS: usize = 10;
/// Target for pod attachment.
const ATTACH_TARGET: Duration = Duration::from_millis(50);

/// Runs the demo and returns whether all checks passed. `keep` leaves the lab running.
///
/// # Errors
/// If the lab cannot be created or removed, or on a signal.
pub fn run(keep: bool) -> Result<bool> {
    interrupt::end_lab_on_signal(&LabName::new(NAME)?)?;
    let mut report = Report::new();
    let lab = report.step("Creating two cloud hosts behind 1:1 NAT, and a site behind symmetric NAT", || {
        Lab::build(NAME)?.hosts(3).cloud(1).cloud(2).nat(3, Nat::Symmetric).without_daemons()
    })?;
    let machines = [lab.host(1).boot()?, lab.host(2).boot()?, lab.host(3).boot()?];
    let ended = run_steps(&lab, &machines, &mut report);
    let ok = report.conclude(&ended);
    interrupt::check()?;
    if keep {
        print_next_steps(&Binaries::find()?);
        machines.into_iter().for_each(Machine::leave_running);
        lab.leave_running();
    } else {
        drop(machines);
        lab.down()?;
    }
    Ok(ok)
}

fn print_next_steps(binaries: &Binaries) {
    let meshlab = binaries.meshlab.display();
    say!(
        "The lab is still running. Inspect it as root:
  {meshlab} ls
  {meshlab} exec h1 --name demo -- meshctl status
  {meshlab} exec h1/web --name demo -- ip address
  {meshlab} exec h3 --name demo -- ping web.lab.mesh.local
Remove it with:
  {meshlab} down --name demo"
    );
}

fn run_steps(lab: &Lab, machines: &[Machine<'_>; 3], report: &mut Report) -> Result<()> {
    join::form_mesh(lab, machines, report)?;
    let pods = report.step("Attaching two pods per host with mesh-cni", || attach(lab))?;
    let attaching = report.step("Timing ten more pod attachments", || attach_more(lab))?;
    report.add(Check::within("CNI ADD, p50", attaching, ATTACH_TARGET));
    checks::all_pairs(&pods, report)?;
    checks::throughput(lab, &pods, report)?;
    checks::encryption(lab, &pods, report)?;
    checks::crash_recovery(lab, &machines[1], &pods, report)?;
    report.step("Showing the mesh from h1", || show(lab))?;
    checks::names(machines, &pods, report)
}

/// Returns the pods in the order of their hosts.
fn attach(lab: &Lab) -> Result<Vec<Pod>> {
    let mut pods = Vec::new();
    for (host, names) in lab.hosts().iter().zip(PODS) {
        for name in names {
            let pod = host.pod(name)?;
            let addresses = pod.addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            say!("    {}/{name}: {addresses} ({})", host.number(), report::shown(pod.attached_in()));
            pods.push(pod);
        }
    }
    Ok(pods)
}

/// Returns the median latency of [`EXTRA_PODS`] further attachments.
fn attach_more(lab: &Lab) -> Result<Duration> {
    let pods: Result<Vec<_>> = (0..EXTRA_PODS).map(|number| lab.host(1).pod(&format!("more{number}"))).collect();
    let mut took = Vec::new();
    for pod in pods? {
        took.push(pod.attached_in());
        pod.detach()?;
    }
    took.sort_unstable();
    Ok(took.get(took.len() / 2).copied().unwrap_or_default())
}

fn show(lab: &Lab) -> Result<()> {
    for subcommand in ["status", "peers", "ipam"] {
        let started = Instant::now();
        let shown = lab.host(1).meshctl(&[subcommand])?;
        say!("\n$ meshctl {subcommand}   ({})\n{}", report::shown(started.elapsed()), shown.trim_end());
    }
    say!("");
    Ok(())
}
