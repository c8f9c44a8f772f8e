//! The steps of a connectivity test. `meshctl` asks its own node, which forwards each step to the node that performs it.
//!
//! A request cannot choose what an endpoint sends: ports and payloads are fixed, and destinations come from this node's own
//! view of the mesh.

mod endpoints;
mod registry;

use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use meshwork_api::connectivity::{
    Action, Check, CheckResult, TEST_NAMESPACE, TestRequest, TestResponse, TestServer, Verdict,
};
use meshwork_wire::PeerId;
use tokio::sync::oneshot;
use tokio::time::sleep;

use self::endpoints::Endpoints;
pub(super) use self::registry::ConnectivityTests;
use super::Services;
use super::context::Context;
use super::errors::{ApiError, Body, Reply};
use crate::diagnostics::connectivity::{Client, ClusterTarget, PairTarget, Participant};
use crate::node::NodeGone;
use crate::rpc::{Caller, Method, RpcError, is_host_scoped, make_printable};

/// Covers gossip and the rounds of a client on the slowest path.
const PAIR_TIMEOUT: Duration = Duration::from_secs(90);
/// Covers the lease and the policy gate, or two rounds.
const SLOW_STEP_TIMEOUT: Duration = Duration::from_secs(30);
const QUICK_STEP_TIMEOUT: Duration = Duration::from_secs(8);

/// Gossip gets this long, and two round trips, to deliver the destination's server and service.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(6);
const GOSSIP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Allowed for on the way to the cluster's API server and DNS pods, whose nodes are unknown.
const CLUSTER_RTT: Duration = Duration::from_secs(2);

/// Endpoints are pods of the responder's cluster, so a cluster with its own secret must not control them.
pub(super) struct Step;

impl Method for Step {
    const NAME: &'static str = "connectivity";
    type Request = TestRequest;
    type Response = TestResponse;

    /// Callers of every release then only ping this node, instead of reporting a fault.
    fn declined(reason: &str) -> Option<TestResponse> {
        Some(TestResponse::Forbidden { reason: format!("the node {reason}") })
    }
}

#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error("cannot create test endpoints: {} tests are running already; wait for one to end", registry::MAX_TESTS)]
    TooManyTests,
    #[error("cannot create test endpoints: the test's number is in use; run the test again")]
    Duplicate,
    #[error("the test's endpoints have expired, or meshd has restarted; run the test again")]
    Gone,
    #[error("the test's client is busy with another check; run one check at a time")]
    Busy,
    #[error("cannot create test endpoints: {0}")]
    Attach(String),
    #[error("cannot create test endpoints: mesh-npc has not installed their rules; see `meshctl policy`")]
    NoRules,
    #[error("mesh-npc is too old for connectivity tests; upgrade it")]
    OutdatedController,
    #[error("cannot test {0}: it is a loopback, link-local or similar address; check the destination node's pod range")]
    HostScoped(IpAddr),
    #[error("cannot use a test endpoint's link: {0}; see `meshctl status`")]
    Link(#[from] std::io::Error),
    #[error(transparent)]
    NodeGone(#[from] NodeGone),
}

impl From<ApiError> for StepError {
    fn from(error: ApiError) -> Self {
        Self::Attach(error.into_message())
    }
}

/// `POST /v1/connectivity`
pub(super) async fn forward(State(services): State<Services>, Body(request): Body<TestRequest>) -> Reply<TestResponse> {
    let timeout = match request.action {
        Action::Renew | Action::Remove => QUICK_STEP_TIMEOUT,
        Action::Create | Action::CheckCluster => SLOW_STEP_TIMEOUT,
        Action::CheckPair { .. } => PAIR_TIMEOUT,
    };
    let mut response = match services.node.call::<Step>(request.node, request, timeout).await {
        Err(error @ RpcError::Unsupported { .. }) => TestResponse::Outdated { reason: error.to_string() },
        Err(error @ RpcError::Forbidden { .. }) => TestResponse::Forbidden { reason: error.to_string() },
        response => response?,
    };
    match &mut response {
        TestResponse::Checked { results } => results.iter_mut().for_each(|result| make_printable(&mut result.detail)),
        TestResponse::Outdated { reason } | TestResponse::Forbidden { reason } => make_printable(reason),
        TestResponse::Created { .. } | TestResponse::Done => {}
    }
    Ok(Json(response))
}

pub(super) async fn perform(context: Context, caller: Caller, request: TestRequest) -> Result<TestResponse, String> {
    match step(context, caller.peer, request).await {
        Err(error @ StepError::OutdatedController) => Ok(TestResponse::Outdated { reason: error.to_string() }),
        response => response.map_err(|error| error.to_string()),
    }
}

async fn step(context: Context, owner: PeerId, request: TestRequest) -> Result<TestResponse, StepError> {
    let (services, tests, test) = (&context.services, &context.connectivity_tests, request.test);
    let results = match request.action {
        Action::Create => return Ok(TestResponse::Created { server: tests.create(services, owner, test).await? }),
        Action::Renew => return tests.renew(owner, test).map(|()| TestResponse::Done),
        Action::Remove => {
            tests.remove(owner, test).await;
            return Ok(TestResponse::Done);
        }
        Action::CheckPair { to, server } => {
            check_pair(services, &*tests.endpoints(owner, test)?, Participant { test, node: to }, server).await?
        }
        Action::CheckCluster => check_cluster(services, &*tests.endpoints(owner, test)?).await?,
    };
    Ok(TestResponse::Checked { results })
}

async fn check_pair(
    services: &Services,
    endpoints: &Endpoints,
    participant: Participant,
    server: Option<TestServer>,
) -> Result<Vec<CheckResult>, StepError> {
    let node = &services.node;
    let unchecked = |check, verdict, detail| Ok(vec![CheckResult::new(check, None, verdict, detail)]);
    if node.is_excluded(participant.node).await? {
        let check = if server.is_some() { Check::PodToPod } else { Check::PodToNode };
        return unchecked(check, Verdict::Skipped, "the source node accepts no secret of the destination's cluster");
    }
    let permitted = node.unencrypted_paths(participant.node).await?;
    // There is no path to this node itself.
    let path = node.path(participant.node).await?;
    let rtt = path.map_or(Some(Duration::ZERO), |path| path.rtt_us.map(Duration::from_micros));
    let ping_node = async || {
        let overlay = node.node_pods([participant.node].into()).await?.into_iter().flat_map(|node| node.overlay);
        let overlay: Vec<IpAddr> = overlay.collect();
        refuse_host_scoped(&overlay)?;
        with_client(endpoints, rtt, move |client| client.check_node(&overlay, permitted)).await
    };
    let Some(server) = server else { return ping_node().await };
    refuse_host_scoped(&server.addresses)?;
    let (name, mut is_known, mut service) = (participant.server(), false, Vec::new());
    for _ in 0..(GOSSIP_TIMEOUT + rtt.unwrap_or_default() * 2).as_millis() / GOSSIP_POLL_INTERVAL.as_millis() {
        let pods = node.node_pods([participant.node].into()).await?.into_iter().flat_map(|node| node.pods);
        is_known = pods
            .filter(|pod| pod.pod.namespace == TEST_NAMESPACE && pod.pod.name == name)
            .any(|pod| server.addresses.iter().all(|address| pod.addresses.contains(address)));
        let mut exported = node.shared_services().await?.services.into_iter();
        let exported = exported.find(|service| service.namespace == TEST_NAMESPACE && service.name == name);
        service = exported.map(|service| service.addresses).unwrap_or_default();
        if is_known && !service.is_empty() {
            break;
        }
        sleep(GOSSIP_POLL_INTERVAL).await;
    }
    if !is_known {
        let cause =
            "the source node has not learned the destination's endpoint by gossip; see `meshctl peer connections`";
        // Packet loss delays gossip too, and pings measure it without the endpoint.
        let mut results = ping_node().await?;
        results.retain(|result| result.verdict == Verdict::Failed);
        results.push(CheckResult::new(Check::PodToPod, None, Verdict::Failed, cause));
        return Ok(results);
    }
    let target = PairTarget { participant, server, service };
    with_client(endpoints, rtt, move |client| client.check_pair(&target, permitted)).await
}

/// The destination node publishes its own addresses, so gossip alone does not make them safe to probe.
fn refuse_host_scoped(addresses: &[IpAddr]) -> Result<(), StepError> {
    addresses
        .iter()
        .find(|address| is_host_scoped(**address))
        .map_or(Ok(()), |found| Err(StepError::HostScoped(*found)))
}

async fn check_cluster(services: &Services, endpoints: &Endpoints) -> Result<Vec<CheckResult>, StepError> {
    let result = |check, verdict, detail: &str| CheckResult::new(check, None, verdict, detail);
    let Some((dns, domain)) = services.dns.as_ref().zip(services.node.cluster_domain().await?) else {
        let reason = "the node serves no Kubernetes cluster's DNS zone";
        return Ok([Check::ClusterDns, Check::ClusterIp].map(|check| result(check, Verdict::Skipped, reason)).into());
    };
    let name = format!("kubernetes.default.svc.{domain}");
    let answers = dns.lookup(&format!("{name}."), None).await.map(|lookup| lookup.answers).unwrap_or_default();
    let Some(cluster_ip) = answers.iter().find_map(|answer| answer.data.parse().ok()) else {
        return Ok(vec![
            result(Check::ClusterDns, Verdict::Failed, &format!("the node has no address for {name}")),
            result(Check::ClusterIp, Verdict::Skipped, "cluster-dns failed"),
        ]);
    };
    let dns_service = dns.status().cluster;
    let cluster = ClusterTarget {
        name,
        cluster_ip,
        dns_may_be_isolated: !dns_service.is_taken && endpoints.has_other_policies(),
        dns_service: dns_service.addresses.into_iter().collect(),
    };
    with_client(endpoints, Some(CLUSTER_RTT), move |client| client.check_cluster(&cluster)).await
}

/// Runs checks on a thread of their own. The runtime would wait for a blocking task at shutdown.
async fn with_client(
    endpoints: &Endpoints,
    rtt: Option<Duration>,
    checks: impl FnOnce(&mut Client) -> std::io::Result<Vec<CheckResult>> + Send + 'static,
) -> Result<Vec<CheckResult>, StepError> {
    let (mut client, (reply, results)) = (endpoints.client().ok_or(StepError::Busy)?, oneshot::channel());
    thread::Builder::new().name("test-client".to_owned()).spawn(move || {
        client.allow_for(rtt);
        let results = checks(&mut client);
        // The next request may follow the reply at once.
        drop(client);
        drop(reply.send(results));
    })?;
    Ok(results.await.map_err(|_| StepError::Gone)??)
}
