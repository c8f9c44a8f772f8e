//! Renders the Markdown report: result tables and methodology.

use std::fmt::Display;
use std::fs;

use crate::bench::tunnels::baselines::package;
use crate::bench::tunnels::datapath::Datapath;
use crate::bench::tunnels::measure::{PINGS, SAMPLE, STREAMS, WARM_UP};
use crate::bench::tunnels::results::{Metric, Quartiles, Round, Workload, median, quartiles};
use crate::bench::tunnels::{IMPAIRED_PERCENT, SWITCH_RATE, SWITCH_SECONDS, bulk, flood, tcp};
use crate::error::{Error, Result};
use crate::table;
use crate::traffic::iperf::Datagrams;

const MIN_SWITCHES: u32 = 100;
/// Placeholder for a value that was not measured.
const NOTHING: &str = "–";

/// The results of a run.
pub(super) struct Report<'a> {
    pub(super) rounds: &'a [Round],
    pub(super) parts: &'a [Workload],
    pub(super) missing: &'a [(Datapath, String)],
    pub(super) moved: Option<(Datagrams, u32)>,
    /// Fraction of CPU used by background load.
    pub(super) background_load: f64,
}

/// A result and its target.
pub(super) struct Target {
    what: &'static str,
    figure: Option<Quartiles>,
    target: f64,
    /// The target is an upper bound.
    ceiling: bool,
}

impl Report<'_> {
    /// Renders the report as Markdown.
    pub(super) fn render(&self) -> Result<String> {
        let heading = [
            "datapath",
            "TCP Gbit/s",
            "x Tailscale's fork",
            "x VXLAN",
            "CPU s/GB",
            "4 streams",
            "64 B kpps",
            "windowed kpps",
            "QUIC-like",
            "IPv6 overlay",
            "p50 µs",
            "slowest µs",
        ];
        let rows: Vec<_> = Datapath::ALL.iter().map(|datapath| self.row(*datapath)).collect();
        let comparison: Vec<_> = COMPARISONS.iter().map(|(what, measure)| self.comparison(what, *measure)).collect();
        let targets: Vec<_> = self.targets().iter().map(Target::row).chain(self.moves()).collect();
        Ok(format!(
            "# Results of `make bench`\n\n{}{}\n{}\n{}\n{}",
            self.absent(),
            table::render(heading, &rows),
            table::render(
                ["Gbit/s, one TCP stream", "Meshwork", Datapath::Tailscale.shown(), "ratio (quartiles)"],
                &comparison
            ),
            table::render(["measurement", "result (quartiles)", "target", "verdict"], &targets),
            self.method()?
        ))
    }

    fn median_of(&self, datapath: Datapath, measure: Metric) -> Option<f64> {
        median(self.rounds, |round| round.get(datapath, measure))
    }

    fn ratio(&self, measure: Metric, datapath: Datapath, other: Datapath) -> Option<Quartiles> {
        quartiles(self.rounds, |round| round.ratio(measure, datapath, other))
    }

    fn row(&self, datapath: Datapath) -> [String; 12] {
        let figure = |measure, digits| shown(self.median_of(datapath, measure), digits);
        [
            datapath.shown().to_owned(),
            figure(Metric::Tcp, 2),
            shown(self.ratio(Metric::Tcp, datapath, Datapath::Tailscale), 2),
            shown(self.ratio(Metric::Tcp, datapath, Datapath::Vxlan), 2),
            figure(Metric::TcpCpu, 2),
            figure(Metric::Streams, 2),
            figure(Metric::Packets, 0),
            figure(Metric::Paced, 0),
            figure(Metric::Quic, 2),
            figure(Metric::Ipv6Overlay, 2),
            figure(Metric::MedianRoundTrip, 0),
            figure(Metric::TailRoundTrip, 0),
        ]
    }

    fn comparison(&self, what: &str, measure: Metric) -> [String; 4] {
        let of = |datapath| shown(self.median_of(datapath, measure), 2);
        let ratio = shown(self.ratio(measure, Datapath::Meshwork, Datapath::Tailscale), 2);
        [what.to_owned(), of(Datapath::Meshwork), of(Datapath::Tailscale), ratio]
    }

    fn targets(&self) -> Vec<Target> {
        let against = |measure| self.ratio(measure, Datapath::Meshwork, Datapath::Tailscale);
        let (floor, ceiling) = (Target::at_least, Target::at_most);
        let own = |round: &Round, measure| round.get(Datapath::Meshwork, measure);
        let streams = quartiles(self.rounds, |round| Some(own(round, Metric::Streams)? / own(round, Metric::Tcp)?));
        let packets = |measure| {
            quartiles(self.rounds, |round| Some(own(round, measure)? / round.max(measure, &Datapath::BASELINES)?))
        };
        let trip = quartiles(self.rounds, |round| {
            let best = round.min(Metric::MedianRoundTrip, &Datapath::BASELINES)?;
            Some(own(round, Metric::MedianRoundTrip)? / best)
        });
        let flooded =
            quartiles(self.rounds, |round| Some(own(round, Metric::Flooded)? / own(round, Metric::FloodedElsewhere)?));
        vec![
            floor("encrypted TCP, x Tailscale's fork", against(Metric::Tcp), 2.0),
            floor("encrypted TCP, four streams, x one stream", streams, 1.0),
            ceiling("encrypted TCP, CPU s/GB", quartiles(self.rounds, |round| own(round, Metric::TcpCpu)), 1.5),
            floor("small packets, x best baseline", packets(Metric::Packets), 2.0),
            floor("windowed small packets, x best baseline", packets(Metric::Paced), 2.0),
            ceiling("median RTT, x best baseline", trip, 1.0),
            floor(
                "unencrypted TCP, x static VXLAN",
                self.ratio(Metric::Tcp, Datapath::MeshworkVxlan, Datapath::Vxlan),
                1.25,
            ),
            floor("QUIC-like, x Tailscale's fork", against(Metric::Quic), 2.0),
            floor("IPv6 overlay, x Tailscale's fork", against(Metric::Ipv6Overlay), 2.0),
            floor("IPv6 underlay, x Tailscale's fork", against(Metric::Ipv6Underlay), 2.0),
            floor("with loss, x Tailscale's fork", against(Metric::Lossy), 1.0),
            floor("with reordering, x Tailscale's fork", against(Metric::Reordered), 1.0),
            floor("mesh port flooded, x another port flooded", flooded, 0.8),
        ]
    }

    fn moves(&self) -> Option<[String; 4]> {
        let (Datagrams { sent, lost }, moves) = self.moved?;
        let what = format!("datagrams lost of {sent} during {moves} path switches");
        Some([what, lost.to_string(), "at most 0".into(), verdict(lost == 0 && moves >= MIN_SWITCHES).into()])
    }

    fn absent(&self) -> String {
        let line = |(datapath, why): &(Datapath, String)| format!("**Missing: {}**: {why}.\n\n", datapath.shown());
        self.missing.iter().map(line).collect()
    }

    fn method(&self) -> Result<String> {
        let kernel =
            fs::read_to_string("/proc/sys/kernel/osrelease").map_err(Error::io("read the kernel's version"))?;
        let processors = fs::read_to_string("/proc/cpuinfo").map_err(Error::io("read /proc/cpuinfo"))?;
        let model = processors.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or_default();
        let model = model.trim_start_matches([' ', '\t', ':']);
        let count = processors.lines().filter(|line| line.starts_with("processor")).count();
        let baselines: Vec<_> = Datapath::ALL.into_iter().filter_map(package).map(|package| package.shown()).collect();
        let parts: Vec<_> = self.parts.iter().map(|workload| format!("{workload:?}").to_lowercase()).collect();
        Ok(format!(
            "## Method\n\
             \n\
             - One machine: Linux {}, {count} x {model}, with {:.0}% background CPU load before the run.\n\
             - Median of {} rounds of these workloads: {}. Each workload runs on all datapaths in rotating \
             order, after one warm-up of {WARM_UP:?} each. Ratios are the median and quartiles of per-round ratios, so \
             they can differ from ratios of the medians.\n\
             - Versions: {}. This nebula predates the offloads of version 1.12, so its figures understate current \
             releases.\n\
             {METHOD}- TCP with 1 and {STREAMS} streams: {congestion}, 128 KiB per system call, counted at the receiver \
             for {SAMPLE:?} after the first {slow_start:?}, and twice as long with loss or reordering.\n\
             - Small packets: one 64-byte datagram per system call for {SAMPLE:?}, counted at a receiver without GRO. \
             The sender saturates one CPU.\n\
             - Windowed: one 64-byte datagram per system call, with at most {} in flight to limit loss, for \
             {SAMPLE:?}, counted at the receiver.\n\
             - QUIC-like: {}-byte datagrams, {} per system call (UDP_SEGMENT and UDP_GRO), with at most {} in \
             flight, for {SAMPLE:?}, counted at the receiver.\n\
             - RTT: {PINGS} pings per round at 10 ms intervals on an idle machine. No samples are discarded.\n\
             - Loss and reordering: {IMPAIRED_PERCENT}% of packets in each direction of one host's link are dropped by \
             nftables or delayed 5 ms by a link emulator. GSO is disabled.\n\
             - Flood: another host sends {} 160-byte datagrams per second, half forged handshakes and half \
             random, to the daemon's port. The control sends them to an unread socket on the same host.\n\
             - Path switching: {SWITCH_RATE} 64-byte datagrams per second for {SWITCH_SECONDS} s, counted by \
             iperf3.\n",
            kernel.trim(),
            self.background_load * 100.0,
            self.rounds.len(),
            parts.join(", "),
            baselines.join(", "),
            bulk::SMALL.window,
            bulk::QUIC.datagram,
            bulk::QUIC.batch,
            bulk::QUIC.window,
            flood::RATE,
            congestion = tcp::CONGESTION,
            slow_start = tcp::SLOW_START,
        ))
    }
}

/// Metrics in the table that compares Meshwork with Tailscale's fork.
const COMPARISONS: [(&str, Metric); 4] = [
    ("IPv6 overlay", Metric::Ipv6Overlay),
    ("IPv6 underlay", Metric::Ipv6Underlay),
    ("1% loss", Metric::Lossy),
    ("1% reordering", Metric::Reordered),
];

/// The constant part of the methodology.
const METHOD: &str = "\
    - Hosts and pods are network namespaces, connected by a routing namespace with MTU 1,500. h1 and h2 \
    run the encrypted path, h3 and h4 the unencrypted VXLAN path, and the IPv6-only h5 \
    and h6 the IPv6 underlay. The baselines run on two hosts with a masquerade rule and without Meshwork. \
    All tunnels run throughout and are idle unless measured.\n\
    - Meshwork: encryption required (the default). wireguard-go and Tailscale's fork of it: \
    defaults, including segmentation \
    offload. boringtun: defaults (four threads, multiple queues). nebula: AES, two routines, MTU 1,440, \
    8 MB socket buffers. tinc: router mode over UDP, AES-128-CBC with SHA-1, no compression, 8 MB socket \
    buffers. Static VXLAN: unencrypted, one remote, no learning. Plain routing: no \
    tunnel.\n\
    - CPU s/GB is system-wide CPU time from /proc/stat, including interrupts, softirqs and both ends, per \
    10^9 bytes of one TCP stream.\n";

impl Target {
    pub(super) const fn at_least(what: &'static str, figure: Option<Quartiles>, target: f64) -> Self {
        Self { what, figure, target, ceiling: false }
    }

    pub(super) const fn at_most(what: &'static str, figure: Option<Quartiles>, target: f64) -> Self {
        Self { what, figure, target, ceiling: true }
    }

    pub(super) fn row(&self) -> [String; 4] {
        let met = self
            .figure
            .map(|Quartiles { median, .. }| if self.ceiling { median <= self.target } else { median >= self.target });
        let bound = format!("at {} {}", if self.ceiling { "most" } else { "least" }, self.target);
        [
            self.what.into(),
            shown(self.figure, if self.target < 1.0 { 3 } else { 2 }),
            bound,
            met.map_or(NOTHING, verdict).into(),
        ]
    }
}

fn verdict(holds: bool) -> &'static str {
    if holds { "met" } else { "missed" }
}

pub(super) fn shown(value: Option<impl Display>, digits: usize) -> String {
    value.map_or_else(|| NOTHING.into(), |value| format!("{value:.digits$}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round() -> Round {
        let mut round = Round::default();
        round.note(Datapath::Meshwork, vec![(Metric::Tcp, 9.0), (Metric::MedianRoundTrip, 90.0)]);
        round.note(Datapath::Tailscale, vec![(Metric::Tcp, 5.0), (Metric::MedianRoundTrip, 100.0)]);
        round
    }

    fn rendered(missing: &[(Datapath, String)]) -> String {
        Report {
            rounds: &[round()],
            parts: &[Workload::Tcp, Workload::Ping],
            missing,
            moved: None,
            background_load: 0.0,
        }
        .render()
        .unwrap()
    }

    #[test]
    fn a_target_is_met_missed_or_not_measured() {
        let text = rendered(&[]);
        let line = |what: &str| text.lines().find(|line| line.contains(what)).unwrap().to_owned();
        assert!(line("encrypted TCP, x Tailscale's fork").ends_with("| at least 2    | missed  |"), "{text}");
        assert!(line("median RTT").contains("| 0.90 (0.90 to 0.90) | at most 1"), "{text}");
        assert!(line("median RTT").ends_with("| met     |"), "{text}");
        assert!(line("small packets, x").ends_with("| –       |"), "{text}");
    }

    #[test]
    fn missing_baselines_are_reported() {
        assert!(!rendered(&[]).contains("Missing"));
        assert!(rendered(&[(Datapath::Tinc, "there is no such package".into())]).contains("**Missing: tinc**: there"));
    }
}
