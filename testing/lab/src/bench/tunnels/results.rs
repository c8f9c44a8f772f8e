//! Benchmark results. Ratios are computed per round, and the median across rounds is reported.

use std::collections::BTreeMap;
use std::fmt;

use clap::ValueEnum;

use crate::bench::tunnels::datapath::Datapath;

/// A benchmark workload, in execution order. Latency comes first, while the machine is idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Workload {
    /// Round-trip time on an idle machine.
    Ping,
    /// One TCP stream.
    Tcp,
    /// Four TCP streams.
    Streams,
    /// Small UDP packets at maximum rate.
    Udp,
    /// Batched UDP, as sent by QUIC.
    Quic,
    /// One TCP stream over an IPv6 overlay, then an IPv6 underlay.
    Ipv6,
    /// One TCP stream with 1% packet loss.
    Loss,
    /// One TCP stream with 1% reordering.
    Reorder,
    /// One TCP stream during an unauthenticated UDP flood.
    Flood,
    /// Switching between the VXLAN and encrypted paths under traffic.
    Moves,
}

/// A measured quantity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Metric {
    Tcp,
    TcpCpu,
    Streams,
    Packets,
    Paced,
    Quic,
    MedianRoundTrip,
    TailRoundTrip,
    Ipv6Overlay,
    Ipv6Underlay,
    Lossy,
    Reordered,
    Flooded,
    FloodedElsewhere,
    Segmented,
    ManyStreams,
    LoadedRoundTrip,
    LoadedTailRoundTrip,
    Transactions,
    FlowLimited,
    FanOut,
    /// With this many workers.
    Sending(u8),
    Receiving(u8),
}

impl Metric {
    pub(super) const fn unit(self) -> &'static str {
        match self {
            Self::TcpCpu => "CPU s/GB",
            Self::Packets => "kpps unpaced",
            Self::Paced => "kpps windowed",
            Self::Transactions => "thousand/s",
            Self::MedianRoundTrip | Self::LoadedRoundTrip => "µs p50",
            Self::TailRoundTrip | Self::LoadedTailRoundTrip => "µs p99",
            _ => "Gbit/s",
        }
    }
}

/// The results of one measurement.
pub(super) type Samples = Vec<(Metric, f64)>;

/// All results of one round.
#[derive(Debug, Clone, Default)]
pub(super) struct Round(BTreeMap<(Datapath, Metric), f64>);

impl Round {
    pub(super) fn note(&mut self, datapath: Datapath, found: Samples) {
        self.0.extend(found.into_iter().map(|(measure, value)| ((datapath, measure), value)));
    }

    pub(super) fn get(&self, datapath: Datapath, measure: Metric) -> Option<f64> {
        self.0.get(&(datapath, measure)).copied()
    }

    /// Returns the ratio of `datapath` to `other`.
    pub(super) fn ratio(&self, measure: Metric, datapath: Datapath, other: Datapath) -> Option<f64> {
        Some(self.get(datapath, measure)? / self.get(other, measure)?)
    }

    pub(super) fn max(&self, measure: Metric, datapaths: &[Datapath]) -> Option<f64> {
        datapaths.iter().filter_map(|datapath| self.get(*datapath, measure)).max_by(f64::total_cmp)
    }

    pub(super) fn min(&self, measure: Metric, datapaths: &[Datapath]) -> Option<f64> {
        datapaths.iter().filter_map(|datapath| self.get(*datapath, measure)).min_by(f64::total_cmp)
    }
}

/// Returns the median over the rounds that have a value.
pub(super) fn median(rounds: &[Round], of: impl Fn(&Round) -> Option<f64>) -> Option<f64> {
    percentile(rounds.iter().filter_map(of).collect(), 50)
}

/// Returns the quartiles over the rounds that have a value.
pub(super) fn quartiles<R>(rounds: &[R], of: impl Fn(&R) -> Option<f64>) -> Option<Quartiles> {
    let values: Vec<_> = rounds.iter().filter_map(of).collect();
    let at = |percent| percentile(values.clone(), percent);
    Some(Quartiles { lower: at(25)?, median: at(50)?, upper: at(75)? })
}

/// Displays as `median (lower to upper)`, with the formatter's precision.
#[derive(Debug, Clone, Copy)]
pub(super) struct Quartiles {
    lower: f64,
    pub(super) median: f64,
    upper: f64,
}

impl fmt::Display for Quartiles {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { lower, median, upper }, digits) = (self, formatter.precision().unwrap_or(2));
        write!(formatter, "{median:.digits$} ({lower:.digits$} to {upper:.digits$})")
    }
}

/// Returns the contenders in their order for a round, so that none always runs first.
pub(super) fn rotated<T>(contenders: impl IntoIterator<Item = T>, round: usize) -> Vec<T> {
    let mut order: Vec<_> = contenders.into_iter().collect();
    let first = round.checked_rem(order.len()).unwrap_or_default();
    order.rotate_left(first);
    order
}

/// Returns a percentile without interpolation.
pub(super) fn percentile(mut values: Vec<f64>, percent: usize) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let place = (values.len() * percent / 100).min(values.len().checked_sub(1)?);
    values.get(place).copied()
}

/// Formats results for progress output.
pub(super) struct Shown<'a>(pub(super) &'a Samples);

impl fmt::Display for Shown<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<_> = self.0.iter().map(|(measure, value)| format!("{value:.2} {}", measure.unit())).collect();
        formatter.write_str(&words.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(ours: f64, baseline: f64) -> Round {
        let mut round = Round::default();
        round.note(Datapath::Meshwork, vec![(Metric::Tcp, ours)]);
        round.note(Datapath::WireguardGo, vec![(Metric::Tcp, baseline)]);
        round
    }

    #[test]
    fn reports_the_median_of_per_round_ratios() {
        let rounds = [round(10.0, 2.0), round(3.0, 1.0), round(8.0, 2.0)];
        let ratio = |round: &Round| round.ratio(Metric::Tcp, Datapath::Meshwork, Datapath::WireguardGo);
        assert_eq!(median(&rounds, ratio), Some(4.0));
    }

    #[test]
    fn quartiles_are_symmetric() {
        let rounds: Vec<_> = (1..=11).rev().map(f64::from).collect();
        assert_eq!(format!("{:.1}", quartiles(&rounds, |value| Some(*value)).unwrap()), "6.0 (3.0 to 9.0)");
    }

    #[test]
    fn each_contender_takes_each_place() {
        assert_eq!([0, 1, 5].map(|round| rotated(0..3, round)), [[0, 1, 2], [1, 2, 0], [2, 0, 1]]);
        assert!(rotated(0..0, 1).is_empty());
    }

    #[test]
    fn rounds_without_a_value_are_ignored() {
        let rounds = [round(10.0, 2.0), Round::default()];
        assert_eq!(median(&rounds, |round| round.get(Datapath::Meshwork, Metric::Tcp)), Some(10.0));
        assert_eq!(median(&rounds, |round| round.get(Datapath::Tinc, Metric::Tcp)), None);
    }

    #[test]
    fn a_percentile_is_one_of_the_values() {
        let values: Vec<f64> = (1..=200).map(f64::from).collect();
        assert_eq!(percentile(values.clone(), 50), Some(101.0));
        assert_eq!(percentile(values, 99), Some(199.0));
        assert_eq!(percentile(vec![7.0], 99), Some(7.0));
        assert_eq!(percentile(Vec::new(), 50), None);
    }
}
