//! `meshlab scale --locked`: what certificates add to the convergence time.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use ipnet::IpNet;
use meshwork_api::model::{Peers, StatusReport};
use meshwork_api::trust::{TrustChange, TrustMode};
use meshwork_credentials::trust::{Candidate, Planner, REGISTRY_FILE, Registry, Source, sign};
use meshwork_state::NodeState;

use super::measure::mean;
use super::{CONVERGENCE_TIMEOUT, in_lab, later, samples, verdict, wait_for_each, wait_until_it_sees};
use crate::error::{Error, Result};
use crate::{Host, Lab, Progress, eventually, say};

/// Target for the ratio of the mean convergence times.
const TARGET: f64 = 1.1;
/// The daemon's default pod ranges.
const RANGES: [&str; 2] = ["10.32.0.0/12", "fd4d:6573:6877::/48"];

pub(super) fn compare(name: &str, hosts: u16, keep: bool, rounds: u8) -> Result<bool> {
    let mut means = [0.0; 2];
    for round in 0..rounds {
        // Each kind goes first in turn, so that a drift of the machine's speed affects both alike.
        for is_locked in [round % 2 == 1, round % 2 == 0] {
            let lab = Lab::build(name)?.hosts(hosts).without_daemons()?;
            let seconds = in_lab(lab, keep, |lab| converge(lab.hosts(), is_locked))?;
            means[usize::from(is_locked)] += seconds / f64::from(rounds);
        }
    }
    let [open, locked] = means;
    say!("{hosts} hosts, mean of {rounds} rounds: open {open:.2} s, locked {locked:.2} s");
    Ok(verdict("convergence time against an open mesh", locked / open, "x", TARGET))
}

/// Returns the seconds until each daemon sees and accepts all others.
fn converge(hosts: &[Host], is_locked: bool) -> Result<f64> {
    let (kind, mode) = if is_locked { ("locked", TrustMode::Enforce) } else { ("open", TrustMode::Open) };
    prepare(hosts, is_locked).map_err(|error| Error::Unproven(format!("cannot prepare the hosts: {error}")))?;
    let begun = Instant::now();
    hosts.iter().try_for_each(Host::start)?;
    wait_for_each(hosts, |host| wait_until_it_sees(host, hosts.len() - 1).and_then(|()| wait_until_it_accepts(host)))?;
    let (seconds, spent) = (begun.elapsed().as_secs_f64(), samples(hosts)?);
    for host in hosts {
        if host.get::<StatusReport>("/v1/status")?.trust != mode {
            return Err(Error::Unproven(format!("{} is not {kind}", host.number())));
        }
    }
    let (cpu, sent) = (mean(&spent, |sample| sample.cpu_s), mean(&spent, |sample| sample.sent_bytes / 1e3));
    say!("{kind}: {seconds:.2} s; per daemon {cpu:.2} s of CPU, {sent:.0} kB sent");
    Ok(seconds)
}

/// A peer counts as alive before its certificate has arrived.
fn wait_until_it_accepts(host: &Host) -> Result<()> {
    eventually(CONVERGENCE_TIMEOUT, &format!("{} to accept its peers", host.number()), || {
        let Ok(Peers { peers, .. }) = host.get("/v1/peers") else { return later("no response") };
        match peers.iter().filter(|peer| !peer.refused.is_empty()).count() {
            0 => Ok(Progress::Done(())),
            count => later(&format!("it refuses {count}")),
        }
    })
}

/// Leaves each host as a token of the first would. Open hosts get their identities here too, so that neither kind is timed for that.
fn prepare(hosts: &[Host], is_locked: bool) -> anyhow::Result<()> {
    let create = |host: &Host| NodeState::open(&host.state(), &mut fastrand::fill).map(|state| state.identity());
    let identities = hosts.iter().map(create).collect::<Result<Vec<_>, _>>()?;
    if !is_locked {
        return Ok(());
    }
    let (mut members, mut all) = (BTreeMap::<_, Candidate>::new(), Registry::default());
    for (host, identity) in hosts.iter().zip(&identities) {
        let claims = &mut members.entry(identity.peer_id()).or_default().claims;
        (claims.name, claims.cluster) = (host.number().to_string(), "default".to_owned());
        claims.ranges = RANGES.into_iter().flat_map(str::parse::<IpNet>).collect();
    }
    let enable = TrustChange::Enable { administrators: Vec::new(), edge_range: None, without_members: false };
    for change in [enable, TrustChange::Enforce { force: false }] {
        let statements = Planner::new(&all, identities[0].peer_id(), members.clone()).change(change, &[0; 16])?;
        statements.iter().try_for_each(|text| all.insert(sign(&identities[0], text), Source::Operator))?;
    }
    for (host, identity) in hosts.iter().zip(&identities).skip(1) {
        let mut own = Registry::default();
        all.chain(identity.peer_id()).into_iter().try_for_each(|document| own.insert(document, Source::Operator))?;
        fs::write(host.state().join(REGISTRY_FILE), own.to_saved())?;
    }
    Ok(fs::write(hosts[0].state().join(REGISTRY_FILE), all.to_saved())?)
}
