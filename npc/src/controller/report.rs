//! Builds the policy status and explanations for the API.

use std::collections::BTreeMap;

use meshwork_api::model::API_VERSION;
use meshwork_api::policy::{PolicyList, PolicyRule, PolicyStatus};
use meshwork_npc::directory::Severity;
use meshwork_npc::policy::{Action, Direction, Policy, PolicyName, Rule, Tier};
use meshwork_npc::ruleset::Counter;
use meshwork_npc::script::{TABLE, counter_name};
use meshwork_npc::{Answer, Connection, EvaluationMode, PodName, PolicyQuery, PolicyQueryError, World};
use meshwork_sys::netlink::firewall_counters;

use super::State;
use super::discovery::THIRD_PARTY_TOPIC;

/// How many containers a fault names.
const MAX_NAMED_CONTAINERS: usize = 5;

/// Packets by the name of their counter.
type Counters = BTreeMap<String, u64>;

/// Packets that the rules dropped since they were installed, by direction.
pub(super) fn dropped(counters: &Counters) -> BTreeMap<String, u64> {
    let of = |direction: &str| counters.get(&format!("dropped_{direction}")).copied().unwrap_or_default();
    ["ingress", "egress"].map(|direction| (direction.to_owned(), of(direction))).into()
}

/// The kernel's counters; empty if the table is missing.
pub(super) fn counters() -> Counters {
    firewall_counters(TABLE).unwrap_or_default()
}

/// The status of every policy on this node.
pub(super) fn list(state: &State, counters: &Counters) -> PolicyList {
    let world = state.sources.world();
    let isolations = isolations(state, counters);
    let status = |(name, policy): (&PolicyName, &Policy)| PolicyStatus {
        name: name.to_string(),
        tier: match policy.tier {
            Tier::Admin(_) => "admin",
            Tier::Namespaced => "namespaced",
            Tier::Baseline(_) => "baseline",
        }
        .to_owned(),
        staged: policy.staged,
        pods: pods(state, world, policy),
        rules: rules(name, policy, counters),
        dropped: isolations.get(&(name.clone(), policy.staged)).copied().unwrap_or_default(),
        faults: policy.faults.clone(),
    };
    PolicyList {
        api: API_VERSION,
        enforced: state.has_installed && !state.outdated && state.install_error.is_none(),
        changed_in_ms: state.changed_in.map(|took| took.as_secs_f64() * 1e3),
        links: state.installed.links.len(),
        dropped: dropped(counters),
        policies: world.policies.iter().map(status).collect(),
        faults: faults(state).chain(state.install_error.clone()).collect(),
    }
}

/// Input errors from all sources, and gaps in enforcement.
fn faults(state: &State) -> impl Iterator<Item = String> {
    let world = state.sources.world();
    let selected = |name: &&PodName| {
        let pod = world.pods.get(*name);
        pod.is_some_and(|pod| world.policies.values().any(|policy| world.selects(&policy.subject, name, pod)))
    };
    let unlinked = state.unlinked.iter().filter(selected);
    let unlinked = unlinked
        .map(|name| format!("pod {name}: policies are not enforced because another plugin manages its interface"));
    let doubted = world.doubted().into_iter().map(|(cluster, pods)| {
        format!(
            "cluster {cluster}: labels of {pods} pods have not been received; rules that select on those labels deny their traffic"
        )
    });
    input_faults(state).chain(unlinked).chain(docker_bypass(state)).chain(doubted.collect::<Vec<_>>())
}

/// Names the containers that published ports before this controller first started. Later ones publish through the mesh link.
fn docker_bypass(state: &State) -> Option<String> {
    let bypassing = state.links.values().filter(|pod| pod.bypasses_policy);
    let mut names: Vec<String> = bypassing.map(|pod| pod.name.to_string()).collect();
    names.sort();
    if names.len() > MAX_NAMED_CONTAINERS {
        let others = names.split_off(MAX_NAMED_CONTAINERS).len();
        names.push(format!("and {others} more"));
    }
    (!names.is_empty()).then(|| {
        format!(
            "Docker container {}: published ports and outbound traffic use docker_gwbridge, where policy does not apply; \
             restart it to publish them through the mesh link",
            names.join(", ")
        )
    })
}

/// Problems with files and with the API server's objects.
pub(super) fn input_faults(state: &State) -> impl Iterator<Item = String> {
    let sources = state.watch_health().faults.into_iter().chain(state.source_faults.values().flatten().cloned());
    state.file_faults.iter().map(ToString::to_string).chain(sources)
}

/// The first error of the kernel, the watches, a source, a file or a container, in that order. Warnings do not count.
pub(super) fn first_error(state: &State) -> Option<String> {
    let sources = state.source_faults.iter().filter(|(topic, _)| **topic != THIRD_PARTY_TOPIC);
    let files = state.file_faults.iter().filter(|fault| fault.severity == Severity::Error).map(ToString::to_string);
    let watches = Some(state.watch_health().faults.join("; ")).filter(|faults| !faults.is_empty());
    state
        .install_error
        .iter()
        .chain(&watches)
        .chain(sources.flat_map(|(_, faults)| faults))
        .cloned()
        .chain(files)
        .next()
        .or_else(|| docker_bypass(state))
}

/// Pods of this node that a policy selects.
fn pods(state: &State, world: &World, policy: &Policy) -> Vec<String> {
    let here = state.links.values().filter(|link| !link.name.is_test_endpoint());
    let here = here.filter_map(|link| world.pods.get_key_value(&link.name));
    here.filter(|(name, pod)| world.selects(&policy.subject, name, pod)).map(|(name, _)| name.to_string()).collect()
}

fn rules(name: &PolicyName, policy: &Policy, counters: &Counters) -> Vec<PolicyRule> {
    let of = |direction: Direction| {
        let reported = move |(place, rule): (usize, &Rule)| {
            let counter = counter_name(&Counter::Rule(name.clone(), direction, place + 1), policy.staged);
            PolicyRule {
                direction: direction_name(direction).to_owned(),
                rule: rule.name.clone(),
                action: match rule.action {
                    Action::Accept => "accept",
                    Action::Deny => "deny",
                    Action::Pass => "pass",
                }
                .to_owned(),
                packets: counter.and_then(|counter| counters.get(&counter)).copied().unwrap_or_default(),
            }
        };
        policy.rules(direction).unwrap_or_default().iter().enumerate().map(reported).collect::<Vec<_>>()
    };
    Direction::ALL.into_iter().flat_map(of).collect()
}

fn direction_name(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "ingress",
        Direction::Egress => "egress",
    }
}

/// Default-deny drops, attributed to each enforced or staged policy that isolates the pod.
fn isolations(state: &State, counters: &Counters) -> BTreeMap<(PolicyName, bool), u64> {
    let mut found: BTreeMap<String, (&Vec<PolicyName>, bool)> = BTreeMap::new();
    for chain in state.installed.chains.values() {
        for step in &chain.steps {
            if let Counter::Isolation(policies, _) = &step.counter
                && let Some(name) = counter_name(&step.counter, chain.staged)
            {
                found.insert(name, (policies, chain.staged));
            }
        }
    }
    let mut sums = BTreeMap::new();
    for (name, (policies, staged)) in found {
        let packets = counters.get(&name).copied().unwrap_or_default();
        policies.iter().for_each(|policy| *sums.entry((policy.clone(), staged)).or_default() += packets);
    }
    sums
}

/// Evaluates a connection against the policies and the installed rules.
pub(super) fn explain(state: &State, question: &PolicyQuery, mode: EvaluationMode) -> Result<Answer, PolicyQueryError> {
    let (connection, mut answer) = question.answer_by_family(state.sources.world(), mode)?;
    answer.explanation.installed = installed(state, question, &connection);
    answer.explanation.faults = faults(state).collect();
    answer.note_unreadable(question, &state.file_faults);
    Ok(answer)
}

/// The installed rules' verdict on the first packet, for the local endpoints.
fn installed(state: &State, question: &PolicyQuery, connection: &Connection) -> Option<String> {
    // An address may be this host's, to which other rules apply.
    [&question.from, &question.to].into_iter().try_for_each(|end| state.sources.world().place_of(end).map(drop))?;
    let reported = |name: &PodName, direction| {
        let link = state.links.iter().find(|(_, pod)| pod.name == *name).map(|(link, _)| link)?;
        let verdict = if state.installed.allows(link, direction, connection) { "pass" } else { "drop" };
        Some(format!("{} of {name}: {verdict}", direction_name(direction)))
    };
    let ends = [reported(&question.from, Direction::Egress), reported(&question.to, Direction::Ingress)];
    let reported: Vec<String> = ends.into_iter().flatten().collect();
    (!reported.is_empty()).then(|| reported.join("; "))
}
