//! Renders the results and targets as Markdown.

use std::time::Duration;

use super::{COMPARED, FLOW_LIMIT_MBIT};
use crate::bench::tunnels::datapath::Datapath::{self, Meshwork, Tailscale, Vxlan};
use crate::bench::tunnels::report::{Target, shown};
use crate::bench::tunnels::results::{Metric, Round, median, quartiles};
use crate::table;

/// Label, metric and decimal places.
const ROWS: [(&str, Metric, usize); 14] = [
    ("idle ping", Metric::MedianRoundTrip, 0),
    ("TCP request/response", Metric::Transactions, 1),
    ("one stream", Metric::Tcp, 2),
    ("one stream", Metric::TcpCpu, 2),
    ("one stream, segmented underlay", Metric::Segmented, 2),
    ("16 streams", Metric::ManyStreams, 2),
    ("ping beside 16 streams", Metric::LoadedRoundTrip, 0),
    ("ping beside 16 streams", Metric::LoadedTailRoundTrip, 0),
    ("16 streams, limited per 5-tuple", Metric::FlowLimited, 2),
    ("one node to eight", Metric::FanOut, 2),
    ("sending alone, one worker", Metric::Sending(1), 2),
    ("sending alone, two workers", Metric::Sending(2), 2),
    ("receiving alone, one worker", Metric::Receiving(1), 2),
    ("receiving alone, two workers", Metric::Receiving(2), 2),
];

pub(super) fn render(rounds: &[Round], sample: Duration) -> String {
    let rows = ROWS.map(|(label, metric, digits)| {
        let cell = |datapath| shown(median(rounds, |round| round.get(datapath, metric)), digits);
        labelled(format!("{label}, {}", metric.unit()), COMPARED.map(cell))
    });
    format!(
        "# Results of `meshlab bench-load`\n\n{}\n{}\nMedians of {} rounds in rotating order on {} CPUs, with \
         CUBIC and samples of {sample:?} (longer with several streams). Ratios are the median and quartiles of per-round \
         ratios. The baselines, including Tailscale's fork of wireguard-go, run on hosts without Meshwork. \
         The limit per 5-tuple is {FLOW_LIMIT_MBIT} Mbit/s.\n",
        table::render(labelled("measurement", COMPARED.map(Datapath::shown)), &rows),
        table::render(
            ["measurement", "result (quartiles)", "target", "verdict"],
            &targets(rounds).map(|target| target.row())
        ),
        rounds.len(),
        std::thread::available_parallelism().map_or(1, usize::from),
    )
}

fn labelled<T>(label: T, [first, second, third, fourth]: [T; 4]) -> [T; 5] {
    [label, first, second, third, fourth]
}

fn targets(rounds: &[Round]) -> [Target; 7] {
    let against = |other, metric| quartiles(rounds, |round| round.ratio(metric, Meshwork, other));
    let speedup = |metric: fn(u8) -> Metric| {
        quartiles(rounds, |round| Some(round.get(Meshwork, metric(2))? / round.get(Meshwork, metric(1))?))
    };
    let idle = quartiles(rounds, |round| {
        Some(round.get(Meshwork, Metric::MedianRoundTrip)? / round.min(Metric::MedianRoundTrip, &Datapath::BASELINES)?)
    });
    let limits =
        quartiles(rounds, |round| Some(round.get(Meshwork, Metric::FlowLimited)? * 1e3 / f64::from(FLOW_LIMIT_MBIT)));
    [
        Target::at_least("one stream, x Tailscale's fork", against(Tailscale, Metric::Tcp), 2.0),
        Target::at_least("segmented underlay, x static VXLAN", against(Vxlan, Metric::Segmented), 0.8),
        Target::at_most("ping beside 16 streams, x Tailscale's fork", against(Tailscale, Metric::LoadedRoundTrip), 0.1),
        Target::at_most("idle ping, x best baseline", idle, 1.0),
        Target::at_least("16 streams, x the limit per 5-tuple", limits, 3.5),
        Target::at_least("sending, two workers x one", speedup(Metric::Sending), 1.7),
        Target::at_least("receiving, two workers x one", speedup(Metric::Receiving), 1.7),
    ]
}
