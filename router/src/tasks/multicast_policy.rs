//! Network policy for multicast, which bypasses netfilter. This task asks `mesh-npc` which pods are isolated, every
//! second and when links change. It requests a verdict for each of their flows when the flow starts or the rules
//! change.
//!
//! If a controller is registered and `--policy-wait` is `closed`, no packet passes before its verdict. While the
//! controller is down, the cached verdicts apply, just like its rules in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meshwork_api::policy::{MulticastExemption, MulticastQueries, MulticastQuery, MulticastVerdicts, PolicyWait};
use meshwork_tunnel::{PolicyExemption, PolicyQuery, Verdicts};
use tokio::sync::{Notify, mpsc};
use tokio::time::{MissedTickBehavior, interval};

use crate::node::NodeHandle;
use crate::policy::PolicyGate;
use crate::policy::client::ControllerClient;

/// How often to poll for policy changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Request timeout. The controller only performs lookups.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Capacity of the verdict cache.
const MAX_CACHED_FLOWS: usize = 8192;
/// Maximum flows per request.
const MAX_BATCH: usize = 1024;
/// Capacity of the query queue. The flow's next packet repeats a dropped query.
const QUEUE_CAPACITY: usize = 256;

/// The queue of policy queries from the tunnel.
pub(crate) fn channel() -> (mpsc::Sender<PolicyQuery>, mpsc::Receiver<PolicyQuery>) {
    mpsc::channel(QUEUE_CAPACITY)
}

/// The controller's cached verdicts.
#[derive(Default)]
struct VerdictCache {
    /// The ruleset revision that they reflect.
    revision: u64,
    verdicts: Verdicts,
}

/// Serves policy queries until the tunnel closes the queue, which it does at once if multicast is off.
pub(crate) async fn run(
    mut questions: mpsc::Receiver<PolicyQuery>,
    policy: PolicyGate,
    controller: PathBuf,
    node: NodeHandle,
) {
    let Ok(other_links) = node.watch_multicast_links().await else { return };
    let (mut known, mut reported) = (VerdictCache::default(), None);
    let mut polls = interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // Once the tunnel knows that there is no controller, only a registration can change that.
        let is_idle = matches!(reported, Some(None));
        let poll = async {
            if is_idle {
                policy.registered().await;
            } else {
                polls.tick().await;
            }
        };
        let Some(queries) = next(&mut questions, &other_links, poll).await else { return };
        if policy.is_registered() {
            let Ok(links) = node.multicast_links().await else { return };
            known.verdicts.others_pass = policy.wait() != PolicyWait::Closed;
            known.refresh(&controller, &links, queries).await;
        } else {
            known = VerdictCache::default();
        }
        let verdicts = policy.is_registered().then(|| known.verdicts.clone());
        if reported.as_ref() != Some(&verdicts) {
            reported = Some(verdicts.clone());
            if node.set_multicast_verdicts(verdicts.map(Arc::new)).await.is_err() {
                return;
            }
        }
    }
}

/// Waits for a query, a link change or the next poll, and drains the queue. Returns `None` once it is closed.
async fn next(
    questions: &mut mpsc::Receiver<PolicyQuery>,
    other_links: &Notify,
    poll: impl Future,
) -> Option<BTreeSet<PolicyQuery>> {
    let mut queries = BTreeSet::new();
    tokio::select! {
        first = questions.recv() => {
            queries.insert(first?);
        },
        () = other_links.notified() => {}
        _ = poll => {}
    }
    while let Ok(next) = questions.try_recv() {
        queries.insert(next);
    }
    Some(queries)
}

impl VerdictCache {
    /// Fetches verdicts for new flows, or for all flows if the rules changed. A failure keeps the cached verdicts.
    async fn refresh(&mut self, controller: &Path, links: &BTreeMap<u32, String>, queries: BTreeSet<PolicyQuery>) {
        let Verdicts { links: exemptions, known, .. } = &mut self.verdicts;
        exemptions.retain(|link, _| links.contains_key(link));
        known.retain(|query, _| links.contains_key(&query.link));
        let Some(mut response) = fetch(controller, links, queries).await else { return };
        if response.revision != std::mem::replace(&mut self.revision, response.revision) {
            let all: Vec<PolicyQuery> = known.keys().copied().collect();
            for some in all.chunks(MAX_BATCH) {
                let Some(again) = fetch(controller, links, some.iter().copied().collect()).await else {
                    self.revision = 0;
                    return;
                };
                response.flows.extend(again.flows);
            }
        }
        *exemptions = response.links;
        known.extend(response.flows);
        // On overflow, evict the flows of the pod that has the most.
        while known.len() > MAX_CACHED_FLOWS {
            let mut counts = BTreeMap::<u32, usize>::new();
            known.keys().for_each(|query| *counts.entry(query.link).or_default() += 1);
            let busiest = counts.into_iter().max_by_key(|(_, count)| *count).map(|(link, _)| link);
            known.retain(|query, _| Some(query.link) != busiest);
        }
    }
}

/// The controller's response to one request.
struct Response {
    revision: u64,
    links: BTreeMap<u32, PolicyExemption>,
    flows: Vec<(PolicyQuery, bool)>,
}

/// Returns `None` if the request fails.
async fn fetch(controller: &Path, links: &BTreeMap<u32, String>, queries: BTreeSet<PolicyQuery>) -> Option<Response> {
    let named = queries.into_iter().filter_map(|query| Some((query, links.get(&query.link)?.clone())));
    let (queries, names): (Vec<PolicyQuery>, Vec<String>) = named.take(MAX_BATCH).unzip();
    let questions = queries.iter().zip(names).map(|(query, link)| MulticastQuery {
        link,
        receives: query.receives,
        source: query.flow.source,
        group: query.flow.group,
        protocol: query.flow.service.map(|(protocol, _)| protocol),
        port: query.flow.service.map(|(_, port)| port),
    });
    let request = MulticastQueries { links: links.values().cloned().collect(), questions: questions.collect() };
    let response = ControllerClient::new(controller, REQUEST_TIMEOUT).post("/v1/policy/groups", request).await;
    let MulticastVerdicts { revision, links: reported, allowed } = response
        .inspect_err(|error| tracing::debug!(%error, "failed to fetch multicast verdicts from mesh-npc"))
        .ok()?;
    let index = |name: &str| links.iter().find(|(_, known)| *known == name).map(|(index, _)| *index);
    let reported = reported.into_iter().filter_map(|reported| {
        let MulticastExemption { link, sends, hears } = reported;
        Some((index(&link)?, PolicyExemption { sends, hears }))
    });
    Some(Response { revision, links: reported.collect(), flows: queries.into_iter().zip(allowed).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_tunnel_without_multicast_leaves_nothing_to_do() {
        let (sender, mut questions) = channel();
        let mut polls = interval(POLL_INTERVAL);
        assert_eq!(
            next(&mut questions, &Notify::new(), polls.tick()).await,
            Some(BTreeSet::new()),
            "the first poll is immediate"
        );
        drop(sender);
        assert_eq!(next(&mut questions, &Notify::new(), polls.tick()).await, None);
    }
}
