//! Renders the results and targets as Markdown.

use super::{CONNECTION_SPLIT, Options, Round, Row};
use crate::bench::tunnels::measure::WARM_UP;
use crate::bench::tunnels::report::{Target, shown};
use crate::bench::tunnels::results::quartiles;
use crate::bench::tunnels::tcp::SLOW_START;
use crate::table;

/// Positions in a [`Round`].
const FIRST: usize = 0;
const SECOND: usize = 1;
const BASELINE: usize = 2;

pub(super) fn render(results: &[(Row, Vec<Round>)], options: &Options) -> String {
    let second = if options.compare.is_some() { "other build" } else { "cache off" };
    let relative = format!("x {second} (quartiles)");
    let heading =
        ["path", "against", "Meshwork", "baseline", "ratio (quartiles)", "target", "verdict", second, &relative];
    let rows: Vec<_> = results.iter().map(|(row, rounds)| row.cells(rounds, second)).collect();
    format!(
        "# Results of `meshlab bench-paths`\n\n{}\nMedians of {} rounds of {} ms in rotating order on {} CPUs, with {} and \
         a warm-up of {WARM_UP:?} for each contender. The first {SLOW_START:?} of a stream are not counted. For new \
         connections, each round is split into {CONNECTION_SPLIT}. Ratios are Meshwork's result over the other in the \
         same round. The baselines run on hosts without Meshwork, and all but plain routing have a masquerade rule. The \
         bridge uses bridge netfilter, as with flannel.\n",
        table::render(heading, &rows),
        options.rounds,
        options.milliseconds,
        std::thread::available_parallelism().map_or(1, usize::from),
        options.congestion,
    )
}

impl Row {
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Encrypted => "encrypted, Gbit/s",
            Self::Translated => "encrypted with aliases, Gbit/s",
            Self::RoundTrip => "encrypted request/response, µs",
            Self::SameNode => "same node, Gbit/s",
            Self::Service => "same node with Service and policy, Gbit/s",
            Self::Vxlan => "VXLAN, Gbit/s",
            Self::Native => "native routing, Gbit/s",
            Self::Connections => "new connections, thousand/s",
        }
    }

    fn cells(self, rounds: &[Round], second: &str) -> [String; 9] {
        let (against, baseline, bound) = match self {
            Self::Encrypted => ("Tailscale's wireguard-go", BASELINE, 2.0),
            Self::Translated => ("untranslated", SECOND, 0.9),
            Self::RoundTrip => ("static VXLAN", BASELINE, 1.8),
            Self::SameNode => ("bridge", BASELINE, 1.1),
            Self::Service => ("bridge with DNAT", BASELINE, 1.1),
            Self::Vxlan => ("static VXLAN", BASELINE, 1.25),
            Self::Native => ("plain routing", BASELINE, 0.9),
            Self::Connections => (second, SECOND, 0.97),
        };
        let median = |of: usize| shown(quartiles(rounds, |round| round[of]).map(|found| found.median), 2);
        let ratio = |to: usize| quartiles(rounds, |round| Some(round[FIRST]? / round[to]?));
        let target = if self == Self::RoundTrip { Target::at_most } else { Target::at_least };
        let [label, result, bound, verdict] = target(self.label(), ratio(baseline), bound).row();
        let [other, gain] = if self == Self::Translated {
            ["–"; 2].map(String::from)
        } else {
            [median(SECOND), shown(ratio(SECOND), 3)]
        };
        [label, against.into(), median(FIRST), median(baseline), result, bound, verdict, other, gain]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_is_judged_against_its_own_baseline() {
        let verdict = |row: Row, baseline| row.cells(&[[Some(9.0), Some(10.0), baseline]], "cache off")[6].clone();
        assert_eq!(verdict(Row::Encrypted, Some(4.0)), "met");
        assert_eq!(verdict(Row::RoundTrip, Some(4.0)), "missed");
        assert_eq!(verdict(Row::Encrypted, None), "–");
        assert_eq!(verdict(Row::Connections, None), "missed");
    }
}
