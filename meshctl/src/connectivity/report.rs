//! The result of a connectivity test, and its presentation as a matrix.

use std::collections::{BTreeMap, BTreeSet};

use meshwork_api::connectivity::{Check, CheckResult, Verdict};
use meshwork_api::model::{API_VERSION, Peer};
use meshwork_wire::PeerId;
use serde::Serialize;

use super::sample::Sample;
use super::session::{Results, Setup};
use crate::style;
use crate::table::{Width, columns, variant_name};
use crate::units::{count, sanitize};

/// `-o wide` and `-o json` show all.
const MAX_LISTED: usize = 20;

#[derive(Debug, Serialize)]
pub(super) struct Report {
    api: u32,
    /// No check failed, and at least one pair was checked.
    pub(super) passed: bool,
    sample: Coverage,
    /// The sampled nodes, then the excluded ones.
    nodes: Vec<Node>,
    results: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Coverage {
    nodes: usize,
    available_nodes: usize,
    clusters: usize,
    available_clusters: usize,
    pairs: usize,
    /// Among the sampled nodes.
    possible_pairs: usize,
}

#[derive(Debug, Serialize)]
struct Node {
    id: PeerId,
    /// The nickname, with the short ID if the nickname is not unique in the report.
    name: String,
    cluster: String,
    state: NodeState,
    reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum NodeState {
    Tested,
    /// It could not create endpoints.
    Failed,
    /// It has no endpoints and is only pinged.
    Outdated,
    /// The same, because it refuses tests from this node.
    Forbidden,
    Dead,
    Refused,
}

#[derive(Debug, Serialize)]
struct Row {
    from: String,
    /// Null for a check of one node.
    to: Option<String>,
    #[serde(flatten)]
    result: CheckResult,
}

impl Row {
    fn place(&self) -> String {
        self.to.as_ref().map_or_else(|| self.from.clone(), |to| format!("{} -> {to}", self.from))
    }

    fn line(&self) -> String {
        let family = self.result.family.map(|family| format!(" ({})", variant_name(&family))).unwrap_or_default();
        format!("{}: {}{family}: {}", self.place(), variant_name(&self.result.check), self.result.detail)
    }
}

impl Report {
    /// `setups` has one entry per sampled node, and `results` are by source.
    pub(super) fn new(
        sample: &Sample,
        setups: &[Setup],
        possible_pairs: usize,
        results: impl IntoIterator<Item = (usize, Results)>,
    ) -> Self {
        let peers = || sample.nodes.iter().chain(&sample.excluded);
        let node = |peer: &Peer, state, reason: &str| {
            let is_unique =
                !peer.nickname.is_empty() && peers().filter(|other| other.nickname == peer.nickname).count() == 1;
            let name =
                if is_unique { peer.nickname.clone() } else { format!("{}({})", peer.id.short(), peer.nickname) };
            Node { id: peer.id, name, cluster: peer.cluster.clone(), state, reason: reason.to_owned() }
        };
        let sampled = sample.nodes.iter().zip(setups).map(|(peer, setup)| node(peer, setup.state, &setup.reason));
        let excluded = sample.excluded.iter().map(|peer| match peer.refused.as_str() {
            "" => node(
                peer,
                NodeState::Dead,
                "no node has a link to it; if it is gone permanently, run `meshctl peer remove`",
            ),
            reason => node(peer, NodeState::Refused, reason),
        });
        let nodes: Vec<_> = sampled.chain(excluded).collect();

        let mut rows = Vec::new();
        for node in nodes.iter().filter(|node| node.state != NodeState::Refused) {
            let (verdict, detail) = match node.state {
                NodeState::Tested => (Verdict::Passed, "created"),
                NodeState::Failed | NodeState::Dead => (Verdict::Failed, node.reason.as_str()),
                NodeState::Outdated => (Verdict::Skipped, "the node is too old, so it is only pinged"),
                _ => (Verdict::Skipped, "the node refuses tests from this one, so it is only pinged"),
            };
            rows.push(Row {
                from: node.name.clone(),
                to: None,
                result: CheckResult::new(Check::Endpoints, None, verdict, detail),
            });
        }
        let mut pairs = 0;
        for (from, (to, mut results)) in
            results.into_iter().flat_map(|(from, all)| all.into_iter().map(move |one| (from, one)))
        {
            pairs += usize::from(to.is_some());
            results.sort_by_key(|result| (result.check, result.family));
            let (from, to) = (&nodes[from].name, to.map(|to| &nodes[to].name));
            rows.extend(results.into_iter().map(|result| Row { from: from.clone(), to: to.cloned(), result }));
        }
        let coverage = Coverage {
            nodes: sample.nodes.len(),
            available_nodes: sample.available_nodes,
            clusters: BTreeSet::from_iter(sample.nodes.iter().map(|node| &node.cluster)).len(),
            available_clusters: sample.available_clusters,
            pairs,
            possible_pairs,
        };
        let is_tested = rows.iter().any(|row| row.to.is_some() && row.result.verdict != Verdict::Skipped);
        let passed = is_tested && rows.iter().all(|row| row.result.verdict != Verdict::Failed);
        Self { api: API_VERSION, passed, sample: coverage, nodes, results: rows }
    }

    pub(super) fn table(&self, width: Width) -> String {
        let listed = |title: &str, lines: Vec<String>| {
            let shown = if width == Width::Wide { lines.len() } else { lines.len().min(MAX_LISTED) };
            let more = (shown < lines.len()).then(|| format!("and {} more; see -o wide", lines.len() - shown));
            let body: String =
                lines.iter().take(shown).chain(&more).map(|line| format!("  {}\n", sanitize(line))).collect();
            if lines.is_empty() { String::new() } else { format!("{}\n{body}", style::heading(title)) }
        };
        let lines = |verdict| self.with(verdict).map(Row::line).collect();
        let untested = self
            .nodes
            .iter()
            .filter(|node| ![NodeState::Tested, NodeState::Failed, NodeState::Dead].contains(&node.state));
        let untested = untested.map(|node| format!("{} ({}): {}", node.name, variant_name(&node.state), node.reason));
        let sections = [
            self.coverage(),
            self.matrix(),
            self.totals(),
            listed("Nodes without endpoints:", untested.collect()),
            if width == Width::Wide { listed("Passed:", lines(Verdict::Passed)) } else { String::new() },
            listed("Skipped:", if width == Width::Wide { lines(Verdict::Skipped) } else { self.skip_reasons() }),
            listed("Unencrypted:", lines(Verdict::Unencrypted)),
            listed("Failed:", lines(Verdict::Failed)),
            self.conclusion(),
        ];
        sections.into_iter().filter(|section| !section.is_empty()).collect::<Vec<_>>().join("\n")
    }

    fn with(&self, verdict: Verdict) -> impl Iterator<Item = &Row> {
        self.results.iter().filter(move |row| row.result.verdict == verdict)
    }

    fn coverage(&self) -> String {
        let Coverage { nodes, available_nodes, clusters, available_clusters, pairs, possible_pairs } = self.sample;
        let verb = if nodes < available_nodes || pairs < possible_pairs { "Sampled" } else { "Tested" };
        format!(
            "{verb} {nodes} of {} in {clusters} of {}, and {pairs} of their {}.\n",
            count(available_nodes, "node"),
            count(available_clusters, "cluster"),
            count(possible_pairs, "pair"),
        )
    }

    /// Columns are numbered, so that long names do not widen them.
    fn matrix(&self) -> String {
        let mut cells = BTreeMap::<(&str, &str), (Verdict, bool)>::new();
        let mut native = BTreeSet::<(&str, &str)>::new();
        for row in &self.results {
            let Some(to) = &row.to else { continue };
            if row.result.native {
                native.insert((&row.from, to));
            }
            let (worst, is_ping) = cells.entry((&row.from, to)).or_insert((Verdict::Skipped, false));
            (*worst, *is_ping) = (row.result.verdict.max(*worst), *is_ping || row.result.check == Check::PodToNode);
        }
        let nodes = &self.nodes[..self.sample.nodes];
        let label = |(index, node): (usize, &Node)| match self.sample.available_clusters {
            ..=1 => sanitize(&format!("{:>2} {}", index + 1, node.name)),
            _ => sanitize(&format!("{:>2} {}/{}", index + 1, node.cluster, node.name)),
        };
        let (corner, labels) = ("FROM \\ TO", nodes.iter().enumerate().map(label).collect::<Vec<_>>());
        let width = labels.iter().map(|label| label.chars().count()).fold(corner.len(), usize::max);
        let numbers: String = (1..=nodes.len()).map(|number| format!("  {number:<6}")).collect();
        let mut text = style::heading(format!("{corner:width$}{numbers}").trim_end()) + "\n";
        for (from, label) in nodes.iter().zip(labels) {
            let cell = |to: &Node| {
                let pair = (from.name.as_str(), to.name.as_str());
                let word = match cells.get(&pair) {
                    None => "-",
                    Some((Verdict::Failed, _)) => "FAILED",
                    Some((Verdict::Skipped, _)) => "skip",
                    Some((Verdict::Unencrypted, _)) if native.contains(&pair) => "native",
                    Some((Verdict::Unencrypted, _)) => "vxlan",
                    Some((Verdict::Passed, true)) => "ping",
                    Some((Verdict::Passed, false)) => "ok",
                };
                format!("  {}{}", style::state(word), " ".repeat(6 - word.len()))
            };
            text += format!("{label:width$}{}", nodes.iter().map(cell).collect::<String>()).trim_end();
            text += "\n";
        }
        text
    }

    fn totals(&self) -> String {
        let checks = BTreeSet::from_iter(self.results.iter().map(|row| row.result.check));
        let rows = checks.into_iter().map(|check| {
            let verdicts = || self.results.iter().filter(|row| row.result.check == check).map(|row| row.result.verdict);
            let number = |verdict| verdicts().filter(|one| *one == verdict).count().to_string();
            let result = match verdicts().max() {
                Some(Verdict::Failed) => "FAILED",
                Some(Verdict::Unencrypted) => "unencrypted",
                Some(Verdict::Passed) => "ok",
                Some(Verdict::Skipped) | None => "skipped",
            };
            let [passed, failed, skipped] = [Verdict::Passed, Verdict::Failed, Verdict::Skipped].map(number);
            [variant_name(&check), result.to_owned(), passed, failed, skipped]
        });
        columns(["CHECK", "RESULT", "PASSED", "FAILED", "SKIPPED"], rows)
    }

    /// One line per reason, with the checks that it applies to.
    fn skip_reasons(&self) -> Vec<String> {
        let mut reasons = BTreeMap::<&str, BTreeSet<Check>>::new();
        for row in self.with(Verdict::Skipped) {
            reasons.entry(&row.result.detail).or_default().insert(row.result.check);
        }
        let names = |checks: &BTreeSet<Check>| checks.iter().map(variant_name).collect::<Vec<_>>().join(", ");
        reasons.iter().map(|(reason, checks)| format!("{}: {reason}", names(checks))).collect()
    }

    fn conclusion(&self) -> String {
        let failed = || self.with(Verdict::Failed);
        let advice = match (failed().find_map(|row| Some((&row.from, row.to.as_ref()?))), failed().next()) {
            (Some((from, to)), _) => {
                format!("Run `meshctl trace SRC DST` from a pod on {from} to a pod on {to} to find the cause.")
            }
            (None, Some(Row { from, result, .. })) if result.check != Check::Endpoints => {
                format!("Run `meshctl trace SRC DST:PORT` from a pod on {from} to find the cause.")
            }
            (None, Some(row)) => format!("Run `meshctl status` on {} to find the cause.", row.from),
            (None, None) if self.passed => return "No check failed.\n".to_owned(),
            (None, None) => {
                return "Nothing was checked: no chosen pair has endpoints and a common secret.\n".to_owned();
            }
        };
        format!("{} failed. {}\n", count(failed().count(), "check"), sanitize(&advice))
    }
}

#[cfg(test)]
mod tests {
    use meshwork_api::connectivity::Family;
    use meshwork_api::model::PeerState;

    use super::*;
    use crate::connectivity::sample::tests::mesh;

    #[test]
    fn the_table_names_failures_and_untested_nodes_and_keeps_their_text_harmless() {
        let mut peers = mesh(&[2, 2]);
        peers[1].refused = "wrong secret".to_owned();
        peers[2].nickname = "n2\x1b[2J".to_owned();
        let sample = Sample::random(&peers, 8, 1);
        let setups = [NodeState::Outdated, NodeState::Tested, NodeState::Tested]
            .map(|state| Setup::without_endpoints(state, "upgrade\x07".to_owned()));
        let one = |check, verdict| vec![CheckResult::new(check, Some(Family::Ipv4), verdict, "seen\x1b")];
        let results = |verdict| {
            let of_n3 = [(0, one(Check::PodToNode, Verdict::Passed)), (1, one(Check::Encryption, verdict))];
            [(2, Vec::from(of_n3.map(|(to, results)| (Some(to), results))))]
        };
        assert!(Report::new(&sample, &setups, 6, results(Verdict::Unencrypted)).passed);
        assert!(!Report::new(&sample, &setups, 0, []).passed);
        (peers[1].state, peers[1].refused) = (PeerState::Dead, String::new());
        let with_dead = Report::new(&Sample::random(&peers, 8, 1), &setups, 6, results(Verdict::Unencrypted));
        assert!(!with_dead.passed && with_dead.table(Width::Normal).contains("n1: endpoints: no node has a link"));
        let report = Report::new(&sample, &setups, 6, results(Verdict::Failed));
        let table = report.table(Width::Normal);
        assert!(!report.passed && !table.contains(['\x1b', '\x07']));
        for expected in [
            "Sampled 3 of 3 nodes in 2 of 2 clusters, and 2 of their 6 pairs.",
            "ping    FAILED  -\n",
            "n0 (outdated): upgrade",
            "n1 (refused): ",
            "n3 -> n2\u{fffd}[2J: encryption (ipv4): seen",
            "`meshctl trace SRC DST` from a pod on n3",
        ] {
            assert!(table.contains(expected), "{expected} in {table}");
        }
    }

    #[test]
    fn the_matrix_shows_a_native_path_and_takes_an_older_nodes_result_for_vxlan() {
        let sample = Sample::random(&mesh(&[2]), 8, 1);
        let setups = [NodeState::Tested; 2].map(|state| Setup::without_endpoints(state, String::new()));
        for (key, cell) in [(r#","native":true"#, "native"), ("", "vxlan")] {
            let json = format!(r#"{{"check":"encryption","family":"ipv4","verdict":"unencrypted","detail":""{key}}}"#);
            let result: CheckResult = serde_json::from_str(&json).unwrap();
            assert_eq!(serde_json::to_string(&result).unwrap(), json);
            let matrix = Report::new(&sample, &setups, 2, [(0, vec![(Some(1), vec![result])])]).matrix();
            assert!(matrix.contains(cell), "{matrix}");
        }
    }
}
