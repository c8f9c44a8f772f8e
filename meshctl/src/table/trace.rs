//! The steps of a trace, followed by its findings.

use meshwork_api::trace::{TraceReport, TraceStatus, TraceStep, TraceVerdict};
use serde::Serialize;

use super::{Width, columns};
use crate::units::sanitize;

pub(crate) fn trace(report: &TraceReport, _: Width) -> String {
    let row = |step: &TraceStep| {
        let result = if step.status == TraceStatus::Failed { "FAILED".to_owned() } else { words(step.status) };
        [words(step.stage), step.node.clone(), result, step.detail.clone()]
    };
    let mut text = columns(["STEP", "NODE", "RESULT", "DETAIL"], report.steps.iter().map(row)) + "\n";
    let mut line = |label: &str, value: &str| text += &format!("{:<9}{}\n", format!("{label}:"), sanitize(value));
    let place = |step: &TraceStep| {
        let node = if step.node.is_empty() { "outside the mesh".to_owned() } else { format!("on {}", step.node) };
        format!("at step {} {node} ({})", words(step.stage), name(step.cause))
    };
    for step in report.steps.iter().filter(|step| step.status == TraceStatus::Warning) {
        line("Warning", &place(step));
        line("Remedy", step.remedy.as_deref().unwrap_or_default());
    }
    match report.steps.last().filter(|_| report.verdict != TraceVerdict::Reachable) {
        None => line("Result", &words(report.verdict)),
        Some(last) => {
            line("Result", &format!("{} {}", words(report.verdict), place(last)));
            for (label, value) in [("Rule", &last.rule), ("Remedy", &last.remedy)] {
                value.iter().for_each(|value| line(label, value));
            }
        }
    }
    text
}

/// The name of an enum value in JSON.
fn name(value: impl Serialize) -> String {
    serde_json::to_value(value).unwrap_or_default().as_str().unwrap_or_default().to_owned()
}

fn words(value: impl Serialize) -> String {
    name(value).replace('_', " ")
}

#[cfg(test)]
mod tests {
    use meshwork_api::trace::{TraceCause, TraceStage};

    use super::*;

    #[test]
    fn a_failure_is_summarised_without_a_peers_control_characters() {
        let mut step =
            TraceStep::ok(TraceStage::IngressPolicy, "h\x1b2", "de\nnied").failed(TraceCause::Policy, "\x07");
        step.rule = Some("\x1b[2J".to_owned());
        let text = trace(&TraceReport::new(vec![step]), Width::Normal);
        assert!(
            text.contains("Result:  unreachable at step ingress policy on h") && text.contains("(policy)"),
            "{text}"
        );
        assert_eq!(text.matches(char::is_control).count(), 6, "only line ends: {text:?}");
    }
}
