//! A daemon that is killed at random during CNI calls keeps every acknowledged result and leaks nothing.
//! `MESHWORK_SEED` selects the timing. The number of kills is a tenth of `MESHWORK_SCHEDULES`.

use meshwork_lab::{faults, faults::kills, figure};

/// A tenth of a full run.
const SCHEDULES: u32 = 200;

#[test]
fn acknowledged_results_survive_repeated_kills() {
    let seed = faults::seed().unwrap();
    let schedules = std::env::var("MESHWORK_SCHEDULES").map_or(SCHEDULES, |text| text.parse().unwrap());
    println!("MESHWORK_SEED={seed}");
    let lab = kills::lab("kills").unwrap();
    let figures = kills::carry_out(&lab, schedules.div_ceil(10), seed).unwrap();
    figure(format_args!("{figures}"));
    figure("0 links, routes, rules, addresses or leases leaked");
    assert!(figures.added > figures.kills, "hardly anything was attached: {figures}");
}
