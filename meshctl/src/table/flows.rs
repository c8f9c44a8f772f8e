//! `meshctl flows`: an aligned table for a listing, and fixed column widths for a stream.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use meshwork_api::flows::{AddressOwner, Endpoint, Flow, PolicyDecision, Verdict};

use super::{Width, columns_for, list, variant_name};
use crate::flows::ObservedFlow;
use crate::style;
use crate::units::{bytes, sanitize};

/// Headings, and their widths in a stream.
const COLUMNS: [(&str, usize); 13] = [
    ("TIME", 8),
    ("SOURCE", 28),
    ("SOURCE ADDRESS", 21),
    ("DESTINATION", 28),
    ("DESTINATION ADDRESS", 21),
    ("PORT", 9),
    ("VERDICT", 7),
    ("STATE", 8),
    ("BYTES", 9),
    ("SEEN BY", 10),
    ("SERVICE", 18),
    ("POLICY", 24),
    ("REASON", 0),
];

const WIDE_ONLY: [&str; 3] = ["SOURCE ADDRESS", "DESTINATION ADDRESS", "REASON"];

/// How flows are displayed.
pub(crate) struct Layout {
    pub(crate) width: Width,
    /// Pods of this cluster are named without it.
    pub(crate) cluster: String,
    pub(crate) zone: TimeZone,
}

impl Layout {
    pub(crate) fn table(&self, flows: &[ObservedFlow]) -> String {
        columns_for(self.width, COLUMNS.map(|(name, _)| name), &WIDE_ONLY, flows.iter().map(|flow| self.cells(flow)))
    }

    /// The header line of a stream.
    pub(crate) fn header(&self) -> String {
        style::heading(&self.line(&COLUMNS.map(|(name, _)| name.to_owned()))) + "\n"
    }

    /// One line of a stream.
    pub(crate) fn row(&self, flow: &ObservedFlow) -> String {
        self.line(&self.cells(flow)) + "\n"
    }

    fn line(&self, cells: &[String; COLUMNS.len()]) -> String {
        let is_shown = |name: &str| self.width == Width::Wide || !WIDE_ONLY.contains(&name);
        let shown = cells.iter().zip(COLUMNS).filter(|(_, (name, _))| is_shown(name));
        let padded = shown.map(|(cell, (_, width))| format!("{:<width$}  ", if cell.is_empty() { "-" } else { cell }));
        sanitize(padded.collect::<String>().trim_end())
    }

    fn cells(&self, ObservedFlow { nodes, flow }: &ObservedFlow) -> [String; COLUMNS.len()] {
        let time = SignedDuration::try_from_secs_f64(flow.unix_s).and_then(Timestamp::from_duration);
        let total = flow.sent_bytes.zip(flow.received_bytes).map(|(sent, received)| sent.saturating_add(received));
        let policies = deciding(flow).filter(|(_, decision)| !decision.policies.is_empty());
        let policies = policies.map(|(direction, decision)| format!("{direction} {}", decision.policies.join(",")));
        let reasons: Vec<_> = decisions(flow).map(|(direction, one)| format!("{direction}: {}", one.reason)).collect();
        [
            time.map_or("?".to_owned(), |time| time.to_zoned(self.zone.clone()).strftime("%T").to_string()),
            self.name(&flow.source),
            address(&flow.source),
            self.name(&flow.destination),
            address(&flow.destination),
            flow.destination.port.map_or_else(|| flow.protocol.clone(), |port| format!("{port}/{}", flow.protocol)),
            variant_name(&flow.verdict),
            variant_name(&flow.state).replace('_', " "),
            total.map(bytes).unwrap_or_default(),
            nodes.join(","),
            flow.service.map(|service| service.to_string()).unwrap_or_default(),
            list(policies),
            reasons.join("; "),
        ]
    }

    /// `[CLUSTER/]NAMESPACE/POD@NODE`, `@NODE` for a node itself, or the address.
    fn name(&self, end: &Endpoint) -> String {
        let AddressOwner { pod, namespace, node, cluster } = &end.owner;
        if pod.is_empty() && node.is_empty() {
            return end.address.to_string();
        }
        let cluster = if *cluster == self.cluster { "" } else { cluster.as_str() };
        let parts: Vec<&str> = [cluster, namespace, pod].into_iter().filter(|part| !part.is_empty()).collect();
        format!("{}@{node}", parts.join("/"))
    }
}

fn address(end: &Endpoint) -> String {
    end.port.map_or_else(|| end.address.to_string(), |port| std::net::SocketAddr::new(end.address, port).to_string())
}

fn decisions(flow: &Flow) -> impl Iterator<Item = (&'static str, &PolicyDecision)> {
    let both = [("egress", &flow.egress), ("ingress", &flow.ingress)];
    both.into_iter().filter_map(|(direction, decision)| Some((direction, decision.as_ref()?)))
}

/// The decisions that produced the verdict. A dropped flow got no further than its last one.
fn deciding(flow: &Flow) -> impl Iterator<Item = (&'static str, &PolicyDecision)> {
    let passed = if flow.verdict == Verdict::Dropped { decisions(flow).count().saturating_sub(1) } else { 0 };
    decisions(flow).skip(passed)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_drop_names_only_the_policy_that_dropped_it_and_names_stay_text() {
        let flow = json!({
            "id": 1, "unix_s": 61.5, "verdict": "dropped", "protocol": "tcp", "sent_bytes": 60, "received_bytes": 0,
            "source": {"address": "fd00::2", "port": 1, "pod": "\u{1b}[2J", "namespace": "a", "node": "n1", "cluster": "east"},
            "destination": {"address": "fd00::3", "port": 80, "pod": "db", "namespace": "b", "node": "n2", "cluster": "west"},
            "egress": {"policies": ["a/out"], "reason": ""}, "ingress": {"policies": ["b/in"], "reason": ""},
        });
        let flow = ObservedFlow { nodes: vec!["n2".to_owned()], flow: from_value(flow).unwrap() };
        let layout = Layout { width: Width::Normal, cluster: "east".to_owned(), zone: TimeZone::UTC };
        for text in [layout.header() + &layout.row(&flow), layout.table(std::slice::from_ref(&flow))] {
            let row = text.lines().nth(1).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
            assert_eq!(row, "00:01:01 a/\u{fffd}[2J@n1 west/b/db@n2 80/tcp dropped - 60 B n2 - ingress b/in");
        }
    }
}
