//! Explains why a pod of Meshwork does not run, from what Kubernetes reports about it. No I/O.

use meshwork_api::install::Step;
use meshwork_migration::{items, text};
use serde_json::Value;

/// The failed check for a pod that is not ready.
pub(super) fn step(pod: &Value) -> Step {
    let (namespace, name) = (text(&pod["metadata"]["namespace"]), text(&pod["metadata"]["name"]));
    let node = pod["spec"]["nodeName"].as_str().unwrap_or("unscheduled");
    Step::wrong(format!("{node}, {namespace}/{name}"), cause(&pod["status"]))
}

fn cause(status: &Value) -> String {
    let containers = || items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]));
    // A container that has recovered still has its last failure.
    let crash = containers().filter(|container| container["ready"] != true).find_map(|container| {
        let mut ends = [&container["state"]["terminated"], &container["lastState"]["terminated"]].into_iter();
        let end = ends.find(|end| end["exitCode"].as_i64().is_some_and(|code| code != 0))?;
        let why =
            last_words(text(&end["message"])).filter(|_| end["reason"] != "OOMKilled").unwrap_or(text(&end["reason"]));
        Some(format!("container {} exited with {}: {why}", text(&container["name"]), end["exitCode"]))
    });
    let waiting = || containers().find_map(|container| container["state"]["waiting"]["message"].as_str());
    let unscheduled = || items(&status["conditions"]).find(|one| one["type"] == "PodScheduled")?["message"].as_str();
    let otherwise = match status["phase"] == "Running" {
        true => "the pod runs but is not ready yet; its node's checks name any cause",
        false => "the pod is starting",
    };
    crash.unwrap_or_else(|| {
        waiting().or_else(unscheduled).or(status["message"].as_str()).unwrap_or(otherwise).to_owned()
    })
}

/// The last line of a log that is not the hint after a usage error or a panic.
fn last_words(log: &str) -> Option<&str> {
    let is_hint =
        |line: &str| ["For more information", "Usage:", "tip:", "note:"].iter().any(|hint| line.starts_with(hint));
    log.lines().map(str::trim).rfind(|line| !line.is_empty() && !is_hint(line))
}

/// Rewords the event of a DaemonSet whose pods the API server refuses.
pub(super) fn refusal(message: &str, namespace: &str) -> String {
    match message.split_once("violates PodSecurity ").and_then(|(_, rest)| rest.split(": ").next()) {
        Some(level) => format!(
            "Pod Security level {level} rejects the pods, which need the host's network; run `kubectl label namespace \
             {namespace} --overwrite pod-security.kubernetes.io/enforce=privileged`"
        ),
        None => format!("the API server rejects the pods: {message}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_cause_is_that_of_the_container_that_still_fails() {
        let recovered = json!({ "name": "prepare", "ready": true, "lastState": { "terminated": { "exitCode": 1, "message": "old" } } });
        let crashed = |reason: &str, message: &str| {
            let (state, end) = (
                json!({ "waiting": { "message": "back-off 10s" } }),
                json!({ "exitCode": 2, "reason": reason, "message": message }),
            );
            let container = json!({ "name": "meshd", "state": state, "lastState": { "terminated": end } });
            cause(&json!({ "initContainerStatuses": [recovered], "containerStatuses": [container] }))
        };
        assert_eq!(crashed("Error", "started\nmeshd: --mtu: no\n"), "container meshd exited with 2: meshd: --mtu: no");
        assert!(
            crashed("Error", "error: bad value\n\nFor more information, try '--help'.\n").ends_with("error: bad value")
        );
        assert!(crashed("OOMKilled", "started").ends_with("OOMKilled"));
        let unscheduled =
            json!({ "conditions": [{ "type": "PodScheduled", "status": "False", "message": "Too many pods" }] });
        assert_eq!([cause(&unscheduled), cause(&json!({}))], ["Too many pods", "the pod is starting"]);
    }
}
