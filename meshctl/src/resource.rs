//! API resources that `meshctl` displays, with their exit status and `--wait` condition.

use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::check::Check;
use meshwork_api::client::{Client, ClientError};
use meshwork_api::model::{
    Bgp, BgpState, ClusterState, Clusters, ConnectionState, Connections, FloatingAddresses, Ipam, IpamState, Multicast,
    PathsReport, PeerState, Peers, RouteState, Status, SubnetRoutes,
};
use meshwork_api::service_proxy::ServicesReport;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::progress::Progress;

/// Polling interval of `--wait`: responsive, but negligible load for the daemon.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An API response that can be displayed and waited for.
pub(crate) trait Resource: Serialize + DeserializeOwned {
    /// The route that returns it.
    const ROUTE: &str;

    /// Whether an incomplete response is a failure even without `--wait`.
    const IS_CHECK: bool = false;

    /// What `--wait` is still waiting for, if anything.
    fn awaited(&self) -> Option<String>;

    /// The condition of `--wait`.
    fn is_complete(&self) -> bool {
        self.awaited().is_none()
    }

    /// Whether the command exits with 0.
    fn is_success(&self) -> bool {
        !Self::IS_CHECK || self.is_complete()
    }
}

impl Resource for Status {
    const ROUTE: &str = "/v1/status";
    const IS_CHECK: bool = true;

    fn awaited(&self) -> Option<String> {
        (!self.healthy).then(|| format!("the node to become healthy: {}", self.reasons.join("; ")))
    }
}

impl Resource for meshwork_api::model::PeersReport {
    const ROUTE: &str = Peers::ROUTE;

    fn awaited(&self) -> Option<String> {
        self.members.awaited()
    }
}

impl Resource for Peers {
    const ROUTE: &str = "/v1/peers";

    fn awaited(&self) -> Option<String> {
        let is_alone = self.peers.iter().all(|peer| peer.is_self || peer.state != PeerState::Alive);
        is_alone.then(|| "a live peer".to_owned())
    }
}

impl Resource for Clusters {
    const ROUTE: &str = "/v1/clusters";

    fn awaited(&self) -> Option<String> {
        let any_unreachable = self.clusters.iter().any(|cluster| cluster.state == ClusterState::Silent);
        any_unreachable.then(|| "all clusters to become reachable".to_owned())
    }
}

impl Resource for Connections {
    const ROUTE: &str = "/v1/connections";

    fn awaited(&self) -> Option<String> {
        let is_alone = self.connections.iter().all(|connection| connection.state != ConnectionState::Established);
        is_alone.then(|| "an established connection".to_owned())
    }
}

impl Resource for Multicast {
    const ROUTE: &str = "/v1/multicast";

    fn awaited(&self) -> Option<String> {
        (!self.enabled).then(|| "multicast to be enabled".to_owned())
    }
}

impl Resource for PathsReport {
    const ROUTE: &str = "/v1/paths";

    fn awaited(&self) -> Option<String> {
        let (paths, idle) = (&self.paths.paths, self.idle.len());
        let (up, all) = (paths.iter().filter(|path| path.up).count(), paths.len());
        (all == 0 || up + idle < all).then(|| format!("paths to all peers: {up} of {all} are up"))
    }
}

impl Resource for SubnetRoutes {
    const ROUTE: &str = "/v1/routes";

    fn awaited(&self) -> Option<String> {
        let is_unused = self.routes.iter().all(|route| route.state == RouteState::Unused);
        let problem = self.problems.first().map(|problem| format!("working subnet routes: {problem}"));
        problem.or_else(|| is_unused.then(|| "an accepted or advertised subnet route".to_owned()))
    }
}

impl Resource for Bgp {
    const ROUTE: &str = "/v1/bgp";

    fn awaited(&self) -> Option<String> {
        let pending = self.sessions.iter().find(|session| session.state != BgpState::Established);
        let problem = self.problems.first().map(|problem| format!("working BGP: {problem}"));
        (problem.or_else(|| pending.map(|session| format!("the BGP session with {}", session.peer))))
            .or_else(|| self.sessions.is_empty().then(|| "a BGP peer for this node".to_owned()))
    }
}

impl Resource for FloatingAddresses {
    const ROUTE: &str = "/v1/floating";

    fn awaited(&self) -> Option<String> {
        let unheld = self.addresses.iter().find(|floating| floating.holder.is_none());
        let unheld = unheld.map(|floating| format!("a pod to take {}", floating.address));
        unheld.or_else(|| self.addresses.is_empty().then(|| "a pod to declare a floating address".to_owned()))
    }
}

impl Resource for Ipam {
    const ROUTE: &str = "/v1/ipam";
    const IS_CHECK: bool = true;

    fn awaited(&self) -> Option<String> {
        (self.summary.state != IpamState::Ready).then(|| format!("IPAM to become ready: {}", self.summary.reason))
    }
}

impl Resource for ServicesReport {
    const ROUTE: &str = "/v1/services?proxy";

    fn awaited(&self) -> Option<String> {
        let is_empty = self.exported.services.iter().all(|service| service.endpoints.is_empty())
            && self.frontends.iter().all(|frontend| frontend.backend_count == 0);
        is_empty.then(|| "a service with an endpoint".to_owned())
    }
}

impl Resource for Check {
    const ROUTE: &str = "/v1/ipam/check";
    const IS_CHECK: bool = true;

    fn awaited(&self) -> Option<String> {
        (!self.findings.is_empty()).then(|| "the IPAM check to pass".to_owned())
    }
}

/// Reads a resource once or, with `wait`, until it is complete or the timeout expires. Returns the last result. An
/// unreachable daemon is retried too.
pub(crate) fn read<A: Resource>(client: &Client, wait: Option<Duration>) -> Result<A, ClientError> {
    let Some(timeout) = wait else { return client.get(A::ROUTE) };
    let deadline = Instant::now() + timeout;
    let progress = Progress::start("meshd to respond");
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let response: Result<A, _> = client.clone().with_timeout(left.max(POLL_INTERVAL)).get(A::ROUTE);
        let awaited = match &response {
            Ok(response) => response.awaited(),
            Err(ClientError::Protocol { .. }) => None,
            Err(error) => Some(format!("meshd: {error}")),
        };
        let Some(awaited) = awaited.filter(|_| left > POLL_INTERVAL) else { return response };
        progress.update(awaited);
        thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::Paths;

    use super::*;
    use crate::table::samples;

    #[test]
    fn wait_conditions_match_the_samples() {
        assert!(samples::status().is_complete() && samples::status().is_success());
        assert!(samples::connections().is_complete());
        assert!(samples::ipam().is_success());
        assert!(!samples::peers().is_complete(), "the only other member is suspect");
        let Paths { paths, .. } = samples::paths();
        let report = |paths, idle| PathsReport::new(Paths { paths, ..samples::paths() }, idle);
        let not_up = paths.iter().filter(|path| !path.up).map(|path| path.peer).collect();
        assert!(!report(paths.clone(), vec![]).is_complete(), "one path is down");
        assert!(report(paths, not_up).is_complete(), "an idle path never comes up by itself");
        assert!(!report(vec![], vec![]).is_complete());
    }

    #[test]
    fn waiting_for_an_absent_daemon_ends_at_the_deadline() {
        let begin = Instant::now();
        let absent = Client::new("/nonexistent/meshd.sock");
        let result = read::<Status>(&absent, Some(Duration::from_millis(500)));
        assert!(matches!(result, Err(ClientError::Unreachable { .. })));
        assert!(begin.elapsed() >= Duration::from_millis(250));
    }
}
