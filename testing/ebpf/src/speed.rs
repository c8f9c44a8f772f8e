//! Compares variants with the baseline in interleaved rounds.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use meshwork_lab::say;

use crate::programs::{Programs, Variant};
use crate::testbed::{Targets, Testbed};
use crate::traffic::{self, ACCEPT_PORT, ECHO_PORT, SINK_PORT};

/// Their order is that of [`Plan::sample`].
const WORKLOADS: [&str; 4] =
    ["one stream, Gbit/s", "1 connection, k requests/s", "8 connections, k requests/s", "k connections/s"];

pub(crate) struct Plan {
    pub(crate) rounds: usize,
    pub(crate) sample: Duration,
}

#[derive(Clone, Copy, Default)]
struct Sample {
    rate: f64,
    /// The rate for each busy core, which other load on the machine disturbs far less.
    rate_per_core: f64,
    /// The fraction of packets or system calls that the programs handled.
    handled: f64,
}

impl Plan {
    /// Prints a table. Socket-level load balancing is measured through the Services, and redirects between pod addresses.
    pub(crate) fn compare(&self, testbed: &Testbed, programs: &mut Programs<'_>, prototypes: &[Variant]) -> Result<()> {
        let variants = [&[Variant::Baseline], prototypes].concat();
        let is_service = prototypes.contains(&Variant::SocketLb);
        // By variant, then round, then path and workload.
        let mut samples = vec![Vec::new(); variants.len()];
        for round in 0..self.rounds {
            // Rotating the order cancels drift.
            for index in (0..variants.len()).map(|position| (position + round) % variants.len()) {
                programs.select(variants[index])?;
                let mut row = Vec::new();
                for targets in &testbed.targets {
                    for (workload, name) in WORKLOADS.iter().enumerate() {
                        let before = programs.outcomes()?;
                        let (cpu, started) = (programs.cpu_seconds()?, Instant::now());
                        let rate = self.sample(testbed, targets, is_service, workload);
                        let seconds = started.elapsed().as_secs_f64();
                        let cores = (programs.cpu_seconds()? - cpu) / seconds;
                        let rate =
                            rate.with_context(|| format!("{}, {}, {name}", variants[index].name(), targets.path))?;
                        let after = programs.outcomes()?;
                        let [handled, passed] = [0, 1].map(|outcome| (after[outcome] - before[outcome]) as f64);
                        row.push(Sample {
                            rate,
                            rate_per_core: rate / cores,
                            handled: handled / (handled + passed).max(1.0),
                        });
                    }
                }
                ensure!(testbed.has_expected_paths()?, "a path changed during a sample; use an idle machine");
                samples[index].push(row);
            }
        }

        for (variant, rounds) in variants.iter().zip(&samples).skip(1) {
            say!("\n{}: medians of {} rounds of {:?}\n", variant.name(), self.rounds, self.sample);
            say!(
                "| Path | Workload | Baseline | Prototype | Ratio (quartiles) | Per CPU second | Handled by eBPF |\n|---|---|---|---|---|---|---|"
            );
            let rows = testbed.targets.iter().flat_map(|targets| WORKLOADS.map(|workload| (targets.path, workload)));
            for (column, (path, workload)) in rows.enumerate() {
                let of = |value: fn(Sample, Sample) -> f64| {
                    quartiles(
                        samples[0].iter().zip(rounds).map(|(base, own)| value(base[column], own[column])).collect(),
                    )
                };
                let shown = |[low, median, high]: [f64; 3]| format!("{median:.2} ({low:.2} to {high:.2})");
                let ratio = shown(of(|base, own| own.rate / base.rate));
                let per_cpu = shown(of(|base, own| own.rate_per_core / base.rate_per_core));
                let (base, own) = (of(|base, _| base.rate)[1], of(|_, own| own.rate)[1]);
                let handled = of(|_, own| own.handled)[1] * 100.0;
                say!("| {path} | {workload} | {base:.1} | {own:.1} | {ratio} | {per_cpu} | {handled:.0}% |");
            }
        }
        Ok(())
    }

    fn sample(&self, testbed: &Testbed, targets: &Targets, is_service: bool, workload: usize) -> Result<f64> {
        let to = |port| SocketAddr::new(if is_service { targets.service } else { targets.server.address }, port);
        Ok(match workload {
            0 => traffic::bulk(&testbed.client, to(SINK_PORT), self.sample)? / 1e9,
            1 => traffic::requests(&testbed.client, to(ECHO_PORT), 1, self.sample)? / 1e3,
            2 => traffic::requests(&testbed.client, to(ECHO_PORT), 8, self.sample)? / 1e3,
            _ => traffic::connections(&testbed.client, to(ACCEPT_PORT), self.sample)? / 1e3,
        })
    }
}

/// The lower quartile, median and upper quartile, by nearest rank.
fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[(values.len() * quarter).div_ceil(4) - 1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quartiles_are_measured_values() {
        assert_eq!(quartiles((1..=21).rev().map(f64::from).collect()), [6.0, 11.0, 16.0]);
        assert_eq!(quartiles(vec![2.0]), [2.0; 3]);
    }
}
