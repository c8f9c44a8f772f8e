//! Runs one test: creates the endpoints, keeps them alive, runs the checks and removes the endpoints.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::bail;
use meshwork_api::client::{Client, ClientError};
use meshwork_api::connectivity::{
    Action, Check, CheckResult, ENDPOINT_LIFETIME, TestRequest, TestResponse, TestServer, Verdict,
};

use super::announce;
use super::report::{NodeState, Report};
use super::sample::{Sample, pairs};
use crate::progress::Progress;
use crate::units::count;

/// Longer than the daemon waits for another node.
const STEP_TIMEOUT: Duration = Duration::from_secs(95);

/// Also the timeout of a renewal, so that a lost one is repeated well within [`ENDPOINT_LIFETIME`].
const RENEW_INTERVAL: Duration = Duration::from_secs(3);

/// The results of one source, with their destination. The checks of its cluster have none.
pub(super) type Results = Vec<(Option<usize>, Vec<CheckResult>)>;

pub(super) struct Session {
    client: Client,
    test: u32,
    sample: Sample,
    max_pairs: usize,
    /// The nodes that may have endpoints.
    active: Mutex<BTreeSet<usize>>,
}

/// What a node made of the request for endpoints.
pub(super) struct Setup {
    pub(super) state: NodeState,
    pub(super) reason: String,
    server: Option<TestServer>,
}

impl Setup {
    pub(super) const fn without_endpoints(state: NodeState, reason: String) -> Self {
        Self { state, reason, server: None }
    }
}

impl Session {
    pub(super) fn new(client: Client, test: u32, sample: Sample, max_pairs: usize) -> Self {
        let active = Mutex::new((0..sample.nodes.len()).collect());
        Self { client: client.with_timeout(STEP_TIMEOUT), test, sample, max_pairs, active }
    }

    pub(super) fn run(&self) -> anyhow::Result<Report> {
        thread::scope(|scope| {
            // The renewals end when the senders are dropped.
            let _renewing: Vec<_> = (0..self.sample.nodes.len())
                .map(|node| {
                    let (sender, ended) = mpsc::channel::<Infallible>();
                    scope.spawn(move || self.renew(node, &ended));
                    sender
                })
                .collect();
            self.check_all()
        })
    }

    pub(super) fn clean_up(&self) {
        let nodes = Vec::from_iter(std::mem::take(&mut *self.active()));
        announce("removing the endpoints");
        for (node, removed) in nodes.iter().zip(in_parallel(&nodes, |node| self.request(node, Action::Remove))) {
            if let Err(error) = removed {
                let (node, seconds) = (&self.sample.nodes[*node].nickname, ENDPOINT_LIFETIME.as_secs());
                announce(&format!(
                    "cannot remove the endpoints on {node}, which expire in {seconds} s: {}",
                    cause(error)
                ));
            }
        }
    }

    fn check_all(&self) -> anyhow::Result<Report> {
        let all = Vec::from_iter(0..self.sample.nodes.len());
        announce(&format!("creating endpoints on {}", count(all.len(), "node")));
        let progress = Progress::start("the endpoints");
        let setups = in_parallel(&all, |node| self.create(node)).into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        let with =
            |wanted: fn(&Setup) -> bool| Vec::from_iter(all.iter().copied().filter(|node| wanted(&setups[*node])));
        let sources = with(|setup| setup.server.is_some());
        let destinations = with(|setup| setup.state != NodeState::Failed);
        let clusters: Vec<_> = self.sample.nodes.iter().map(|node| node.cluster.as_str()).collect();
        let pairs = pairs(&clusters, &sources, &destinations, self.max_pairs);
        announce(&format!("checking {}", count(pairs.len(), "pair")));
        let remaining = AtomicUsize::new(pairs.len());
        let show = |remaining: usize| progress.update(format!("{remaining} of {}", count(pairs.len(), "pair")));
        show(pairs.len());
        let results = in_parallel(&sources, |from| {
            let targets = pairs.iter().filter(|pair| pair.0 == from).map(|pair| Some(pair.1));
            let mut results = Results::new();
            for to in targets.chain([None]) {
                let action = to.map_or(Action::CheckCluster, |to| Action::CheckPair {
                    to: self.sample.nodes[to].id,
                    server: setups[to].server.clone(),
                });
                match self.check(from, action) {
                    Ok(checked) => results.push((to, checked)),
                    // Each further request could take the whole timeout.
                    Err(cause) => {
                        results.push((None, vec![CheckResult::new(Check::Endpoints, None, Verdict::Failed, cause)]));
                        break;
                    }
                }
                if to.is_some() {
                    show(remaining.fetch_sub(1, Ordering::Relaxed) - 1);
                }
            }
            results
        });
        let possible_pairs = sources.len() * destinations.len();
        Ok(Report::new(&self.sample, &setups, possible_pairs, sources.into_iter().zip(results)))
    }

    /// Fails only if the local daemon cannot run tests at all.
    fn create(&self, node: usize) -> anyhow::Result<Setup> {
        let (state, reason) = match self.request(node, Action::Create) {
            Ok(TestResponse::Created { server }) => {
                return Ok(Setup { state: NodeState::Tested, reason: String::new(), server: Some(server) });
            }
            Ok(TestResponse::Outdated { reason }) => (NodeState::Outdated, reason),
            Ok(TestResponse::Forbidden { reason }) => (NodeState::Forbidden, reason),
            Ok(_) => (NodeState::Failed, UNEXPECTED.to_owned()),
            Err(error @ ClientError::Unreachable { .. }) => return Err(error.into()),
            Err(ClientError::Api { status: NOT_FOUND, .. }) => {
                self.active().clear();
                bail!("cannot run a connectivity test: this node's meshd is too old; upgrade it")
            }
            Err(error) => (NodeState::Failed, cause(error)),
        };
        // If only the response was lost, the endpoints expire.
        self.active().remove(&node);
        Ok(Setup::without_endpoints(state, reason))
    }

    fn check(&self, node: usize, action: Action) -> Result<Vec<CheckResult>, String> {
        match self.request(node, action).map_err(cause)? {
            TestResponse::Checked { results } => Ok(results),
            _ => Err(UNEXPECTED.to_owned()),
        }
    }

    fn renew(&self, node: usize, ended: &mpsc::Receiver<Infallible>) {
        let client = self.client.clone().with_timeout(RENEW_INTERVAL);
        while ended.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout) && self.active().contains(&node) {
            // A check reports endpoints that have expired.
            let _ = self.send(&client, node, Action::Renew);
        }
    }

    fn request(&self, node: usize, action: Action) -> Result<TestResponse, ClientError> {
        self.send(&self.client, node, action)
    }

    fn send(&self, client: &Client, node: usize, action: Action) -> Result<TestResponse, ClientError> {
        client.post("/v1/connectivity", &TestRequest { node: self.sample.nodes[node].id, test: self.test, action })
    }

    fn active(&self) -> MutexGuard<'_, BTreeSet<usize>> {
        self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const NOT_FOUND: u16 = 404;
const UNEXPECTED: &str = "the node sent a response to a different request; check that it runs an unmodified meshd";

/// The daemon's message already names the node and the remedy.
fn cause(error: ClientError) -> String {
    match error {
        ClientError::Api { error, .. } => error.message,
        other => other.to_string(),
    }
}

fn in_parallel<T: Send>(nodes: &[usize], work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(|| work(*node))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}
