//! `meshctl policy`: lists, validates and explains network policies, and follows their drops.

use std::collections::VecDeque;
use std::fmt::{self, Display, Formatter};
use std::ops::ControlFlow;
use std::path::PathBuf;

use anyhow::Context as _;
use meshwork_api::client::Client;
use meshwork_api::policy::{DroppedPacket, Explanation, PolicyList};
use meshwork_npc::directory::{Diagnostic, Severity, Snapshot, without_overlaps};
use meshwork_npc::{Answer, Clusters, EvaluationMode, FamilyVerdict, PolicyQuery, World};
use serde::Serialize;

use crate::cli::{ExplainArgs, Format, Global, Manifests};
use crate::dns::percent_encode;
use crate::output::{print, stream_item, to_stdout};
use crate::units::sanitize;
use crate::{style, table};

/// Lists the policies. Returns false if any is invalid or the rules are not installed.
pub(crate) fn list(global: &Global, client: &Client) -> anyhow::Result<bool> {
    let list: PolicyList = client.get("/v1/policy")?;
    print(global.output, &list, table::policies)?;
    Ok(list.enforced && list.faults.is_empty())
}

/// The result of `meshctl policy check`.
#[derive(Debug, Default, Serialize)]
struct Checked {
    policies: usize,
    errors: usize,
    problems: Vec<Diagnostic>,
}

/// Validates manifests; false if any has an error or, if `strict`, a warning.
pub(crate) fn check(format: Format, paths: &[PathBuf], strict: bool) -> anyhow::Result<bool> {
    let mut checked = Checked::default();
    let (stdin, files): (Vec<_>, Vec<_>) =
        paths.iter().map(PathBuf::as_path).partition(|path| matches!(path.to_str(), Some("-" | "/dev/stdin")));
    let stdin = stdin.first().map(|path| (*path, Snapshot::of_stream("<stdin>".as_ref(), std::io::stdin())));
    let files = without_overlaps(&files).into_iter().map(|path| (path, Snapshot::of_path(path)));
    for (path, snapshot) in files.chain(stdin) {
        let snapshot = snapshot.with_context(|| path.display().to_string()).context(Inconclusive::Check)?;
        checked.policies += snapshot.world.policies.len();
        checked.problems.extend(snapshot.diagnostics);
    }
    checked.errors = checked.problems.iter().filter(|problem| problem.severity == Severity::Error).count();
    print(format, &checked, |Checked { policies, errors, problems }, _| {
        let lines: String = problems.iter().map(|problem| sanitize(&problem.to_string()) + "\n").collect();
        format!("{lines}policies: {policies}, errors: {errors}, warnings: {}\n", problems.len() - errors)
    })?;
    Ok(if strict { checked.problems.is_empty() } else { checked.errors == 0 })
}

/// Marks errors that exit with 2, so that scripts can distinguish them from "deny" and "invalid".
#[derive(Debug)]
pub(crate) enum Inconclusive {
    Check,
    Explain,
}

impl Display for Inconclusive {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Check => "cannot read the manifests",
            Self::Explain => "cannot evaluate the connection",
        })
    }
}

/// Returns whether a connection is allowed, according to manifests or to the running node.
pub(crate) fn explain(global: &Global, client: &Client, arguments: &ExplainArgs) -> anyhow::Result<bool> {
    let answer = evaluate(client, arguments).context(Inconclusive::Explain)?;
    print(global.output, &answer, |answer, _| format_explanation(answer, &arguments.from, &arguments.to))?;
    if !answer.unreadable.is_empty() {
        let files = answer.unreadable.join(", ");
        return Err(
            anyhow::anyhow!("errors in {files} could change the result; fix them first").context(Inconclusive::Explain)
        );
    }
    Ok(answer.explanation.verdict == "allow")
}

fn evaluate(client: &Client, arguments: &ExplainArgs) -> anyhow::Result<Answer> {
    let ExplainArgs { policies, from, to, port, staged, group } = arguments;
    let query = PolicyQuery::parse(from, to, port)?.by_group(group.as_deref())?;
    if !policies.is_empty() {
        return evaluate_offline(
            policies,
            query,
            if *staged { EvaluationMode::Staged } else { EvaluationMode::InForce },
        );
    }
    let staged = if *staged { "&staged" } else { "" };
    let group = group.iter().map(|group| format!("&group={group}")).collect::<String>();
    let [from, to, port] = [from, to, port].map(|value| percent_encode(value));
    Ok(client.get(&format!("/v1/policy/explain?from={from}&to={to}&port={port}{group}{staged}"))?)
}

fn evaluate_offline(policies: &[Manifests], query: PolicyQuery, mode: EvaluationMode) -> anyhow::Result<Answer> {
    let (mut worlds, mut faults) = (VecDeque::new(), Vec::new());
    for Manifests { cluster, directory } in policies {
        let mut found = Snapshot::of_path(directory).with_context(|| format!("cannot read {}", directory.display()))?;
        let name = cluster.clone().unwrap_or_default();
        anyhow::ensure!(
            policies.len() == 1 || !name.is_empty() && worlds.iter().all(|world: &World| world.cluster != name),
            "each cluster needs a unique name: use --policies CLUSTER={}",
            directory.display()
        );
        found.world.cluster = name;
        worlds.push_back(found.world);
        faults.extend(found.diagnostics);
    }
    let own = worlds.pop_front().unwrap_or_default();
    let mut answer = Clusters::joined(own, worlds.into()).answer_by_family(query.clone(), mode).map_err(|error| {
        // A missing pod may be in a file that could not be read.
        let causes = faults.iter().filter(|fault| fault.could_change(&query)).map(|fault| format!("; {fault}"));
        anyhow::anyhow!("{error}{}", causes.collect::<String>())
    })?;
    answer.explanation.faults = faults.iter().map(ToString::to_string).collect();
    answer.note_unreadable(&query, &faults);
    Ok(answer)
}

fn format_explanation(Answer { explanation, families, .. }: &Answer, from: &str, to: &str) -> String {
    let Explanation { verdict, egress, ingress, .. } = explanation;
    let mut text =
        format!("{}\n  {from}: {}\n  {to}: {}\n", style::state(verdict), sanitize(egress), sanitize(ingress));
    for (family, FamilyVerdict { verdict, egress, ingress, .. }) in families.iter().filter(|_| families.len() > 1) {
        let is_as_above = (egress, ingress) == (&explanation.egress, &explanation.ingress);
        let reason = if is_as_above { String::new() } else { format!(" ({from}: {egress}; {to}: {ingress})") };
        text.push_str(&(sanitize(&format!("  {}: {verdict}{reason}", family.replace("ip", "IP"))) + "\n"));
    }
    for (name, detail) in [("path", &explanation.path), ("installed rules", &explanation.installed)] {
        if let Some(detail) = detail {
            text.push_str(&format!("  {name}: {}\n", sanitize(detail)));
        }
    }
    for fault in &explanation.faults {
        text.push_str(&format!("problem: {}\n", sanitize(fault)));
    }
    text
}

/// Follows dropped packets, one per line.
pub(crate) fn drops(client: &Client, global: &Global) -> anyhow::Result<bool> {
    let (format, deadline) = (global.output, global.stream_deadline());
    client.watch_until(
        "/v1/policy/drops?watch",
        deadline,
        |dropped: DroppedPacket| -> anyhow::Result<ControlFlow<()>> {
            to_stdout(&stream_item(format, &dropped, |dropped, _| line(dropped))?)
        },
    )?;
    Ok(true)
}

fn line(dropped: &DroppedPacket) -> String {
    let DroppedPacket { direction, staged, from, to, port, reason } = dropped;
    let what = if *staged { "would drop" } else { "dropped" };
    sanitize(&format!("{what} {direction} {from} -> {to} {port}: {reason}")) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiple_clusters_need_unique_names() {
        let directory = tempfile::tempdir().unwrap();
        let asked = |names: [Option<&str>; 2]| {
            let named = |cluster: Option<&str>| Manifests {
                cluster: cluster.map(str::to_owned),
                directory: directory.path().into(),
            };
            let query = PolicyQuery::parse("a/b", "a/c", "80").unwrap();
            evaluate_offline(&names.map(named), query, EvaluationMode::InForce).unwrap_err().to_string()
        };
        for unclear in [[Some("west"), None], [Some("west"), Some("west")]] {
            assert!(asked(unclear).contains("--policies CLUSTER="), "{}", asked(unclear));
        }
        assert_eq!(asked([Some("west"), Some("east")]), "pod a/b not found");
    }

    #[test]
    fn a_dropped_packet_is_one_line() {
        let dropped = DroppedPacket {
            direction: "ingress".to_owned(),
            staged: false,
            from: "shop/web".to_owned(),
            to: "shop/db".to_owned(),
            port: "22/tcp".to_owned(),
            reason: "isolated by shop/db".to_owned(),
        };
        assert_eq!(line(&dropped), "dropped ingress shop/web -> shop/db 22/tcp: isolated by shop/db\n");
        assert!(line(&DroppedPacket { staged: true, ..dropped }).starts_with("would drop ingress"));
    }
}
