//! Creates and removes one test's endpoints through the same routes as a container runtime.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use meshwork_api::connectivity::{ECHO_PORT, TEST_NAMESPACE, TestPolicies, TestServer};
use meshwork_api::model::{Lease, LeaseName, LeaseRequest, PodIdentity};
use meshwork_api::policy::PolicyWait;
use meshwork_wire::service::{ServiceEndpoint, ServiceKey, ServicePort, ServiceRecord};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::StepError;
use crate::api::errors::Body;
use crate::api::{Services, pods};
use crate::datapath::kernel::probe::has_ipv6;
use crate::diagnostics::connectivity::{Client, Link, Participant, SERVICE_PORT, ServerThread};
use crate::policy::client::{ControllerClient, ControllerError};

const INTERFACE: &str = "eth0";

/// A path that cannot exist. When the process exits, its TAP devices disappear too, so the next daemon finds the leases
/// orphaned and releases them ([`crate::tasks::sandboxes`]). The service is withdrawn with its lease.
const NO_NETNS: &str = "/proc/meshwork-connectivity-test";

/// The controller gets 5 s more after the policy gate, which does not wait with `--policy-wait none`.
const RULES_POLLS: u32 = 50;
const RULES_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(5);

const TCP: u8 = 6;

pub(super) struct Endpoints {
    client: Arc<Mutex<Client>>,
    server: TestServer,
    has_other_policies: bool,
    _server_thread: ServerThread,
}

impl Endpoints {
    /// The caller must call [`remove`], also after an error or a cancellation.
    pub(super) async fn create(services: &Services, participant: Participant) -> Result<Self, StepError> {
        let ((client, client_link), (server, server_link)) =
            tokio::try_join!(attach(services, participant.client()), attach(services, participant.server()))?;
        let policies = test_policies(services, [&client.host_interface, &server.host_interface]).await?;
        let multicast = services.node.multicast().await?.enabled;
        let describe = |lease: &Lease| {
            let usable = lease.addresses.iter().filter(|address| address.is_ipv4() || has_ipv6(&lease.host_interface));
            TestServer { addresses: usable.copied().collect(), mtu: lease.mtu, policy: policies.is_some(), multicast }
        };
        let (own, server) = (describe(&client), describe(&server));
        let record = ServiceRecord {
            // In a collision of virtual IPs, the older service keeps its address.
            since_s: u64::MAX,
            is_headless: false,
            ports: vec![ServicePort { name: String::new(), protocol: TCP, port: SERVICE_PORT }],
            endpoints: vec![ServiceEndpoint {
                addresses: server.addresses.clone(),
                hostname: String::new(),
                ports: vec![ECHO_PORT],
            }],
        };
        let key = ServiceKey { namespace: TEST_NAMESPACE.to_owned(), name: participant.server() };
        let exported = services.node.set_host_export(key, Some(record), None).await?;
        exported.map_err(|error| StepError::Attach(error.to_string()))?;
        Ok(Self {
            client: Arc::new(Mutex::new(Client::new(client_link, participant, own, client.resolver))),
            _server_thread: ServerThread::start(server_link, participant, server.addresses.clone())?,
            server,
            has_other_policies: policies.is_some_and(|policies| policies.has_other_policies),
        })
    }

    pub(super) const fn server(&self) -> &TestServer {
        &self.server
    }

    pub(super) const fn has_other_policies(&self) -> bool {
        self.has_other_policies
    }

    /// `None` while another check uses the client.
    pub(super) fn client(&self) -> Option<OwnedMutexGuard<Client>> {
        Arc::clone(&self.client).try_lock_owned().ok()
    }
}

/// Releases the leases, which removes the links and the service. What fails here is released later as an orphan.
pub(super) async fn remove(services: &Services, participant: Participant) {
    for sandbox in [participant.client(), participant.server()] {
        if let Err(error) = pods::release(State(services.clone()), Body(LeaseName { sandbox, interface: None })).await {
            tracing::warn!(error = error.into_message(), "failed to remove a connectivity test endpoint");
        }
    }
}

async fn attach(services: &Services, name: String) -> Result<(Lease, Link), StepError> {
    let request = LeaseRequest {
        sandbox: name.clone(),
        interface: INTERFACE.to_owned(),
        netns: NO_NETNS.to_owned(),
        pod: PodIdentity { namespace: TEST_NAMESPACE.to_owned(), name: name.clone(), ..PodIdentity::default() },
        address: None,
        claim: false,
        pool: None,
        mtu: None,
        network: None,
        address_only: false,
        masquerade: true,
    };
    let lease = pods::create_lease(services, request, None).await?;
    let link = spawn_blocking(move || Link::create(&lease)).await.map_err(|_| StepError::Gone)??;
    let name = LeaseName { sandbox: name, interface: Some(INTERFACE.to_owned()) };
    Ok((pods::confirm(State(services.clone()), Body(name)).await?.0, link))
}

/// Waits until the controller enforces the test's policies on these links. `None` if the node has no controller.
async fn test_policies(services: &Services, links: [&String; 2]) -> Result<Option<TestPolicies>, StepError> {
    if !services.policy.is_registered() {
        return Ok(None);
    }
    for _ in 0..RULES_POLLS {
        let controller = ControllerClient::new(&services.policy_controller, CONTROLLER_TIMEOUT);
        match controller.get::<TestPolicies>("/v1/policy/connectivity").await {
            Ok(policies) if links.iter().all(|link| policies.links.contains(link)) => return Ok(Some(policies)),
            Err(ControllerError::Unsupported(_)) => return Err(StepError::OutdatedController),
            // The Helm chart disables policy this way and leaves the registration in place.
            Err(_) if services.policy.wait() == PolicyWait::None => return Ok(None),
            Ok(_) | Err(_) => sleep(RULES_POLL_INTERVAL).await,
        }
    }
    Err(StepError::NoRules)
}
