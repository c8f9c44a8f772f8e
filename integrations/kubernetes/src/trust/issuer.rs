//! `mesh-cluster issuer`: locks the mesh, and keeps its certificates in line with the Nodes.
//!
//! It also makes the writes that the nodes of a locked cluster may not: rotated secrets and imported Services.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use k8s_openapi::api::admissionregistration::v1::{ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use meshwork_api::client::Client as Daemon;
use meshwork_api::model::{Status, StatusReport};
use meshwork_api::trust::{Claims, Documents, TrustChange, TrustMode};
use meshwork_identity::Identity;
use meshwork_kubernetes::{Monitor, Watch, WatchEvent};
use meshwork_migration::text;
use meshwork_wire::PeerId;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::plan::{NodeFacts, Nodes, Step, Throttle, View};
use super::request::{self, ANNOTATION};
use super::{POLL_INTERVAL, Published, TrustError, signer, submit};
use crate::error::ClusterError;
use crate::flags::IssuerArgs;
use crate::reconcile::rotation;
use crate::services::{self, DaemonClient};

const NODE_FIELDS: &[&str] = &["metadata.uid", "metadata.labels", "metadata.annotations.meshwork/certificate-request"];

const DAEMON_TIMEOUT: Duration = Duration::from_secs(10);

/// The next pass continues where one was cut short.
const PASS_TIMEOUT: Duration = Duration::from_secs(30);

/// Every node shows the problems in its status.
const MAX_PROBLEMS: usize = 3;

pub(crate) async fn run(client: Client, monitor: Monitor, args: IssuerArgs) -> Result<(), ClusterError> {
    let (mut terminated, key) = (signal(SignalKind::terminate())?, signer::key(&client, &args.place.namespace).await?);
    let daemon = Daemon::new(&args.socket).with_timeout(DAEMON_TIMEOUT);
    tracing::info!(id = %key.peer_id(), "loaded the issuer's key");
    let rotations = rotation::store_for_all(client.clone(), args.place.namespace.clone(), daemon.clone());
    meshwork_supervisor::spawn("Secret updater", rotations);
    if args.imports {
        meshwork_supervisor::spawn(
            "service importer",
            services::import(client.clone(), monitor.clone(), daemon.clone()),
        );
    }
    let nodes = watch_nodes(&client, &monitor, key.peer_id(), args.node_label.clone());
    let (throttle, submitted, problems) = Default::default();
    let mut issuer = Issuer { client, args, key, daemon: DaemonClient::new(daemon), throttle, submitted, problems };
    loop {
        let (nodes, is_listed) = nodes.borrow().clone();
        if is_listed
            && let Err(error) = timeout(PASS_TIMEOUT, issuer.pass(nodes)).await.unwrap_or(Err(TrustError::Timeout))
        {
            tracing::warn!(%error, "cannot update the certificates; retrying");
        }
        tokio::select! {
            _ = terminated.recv() => return Ok(()),
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// The Nodes, and whether their first list is complete.
fn watch_nodes(client: &Client, monitor: &Monitor, issuer: PeerId, label: String) -> watch::Receiver<(Nodes, bool)> {
    let (sender, nodes) = watch::channel((Nodes::new(), false));
    let listener = move |event: WatchEvent<Value>| {
        sender.send_modify(|(nodes, is_listed)| match event {
            WatchEvent::Put(node) => nodes.extend([facts(&node, issuer, &label)]),
            WatchEvent::Gone(key) => drop(nodes.remove(&key.name)),
            WatchEvent::Listed => *is_listed = true,
        });
        ControlFlow::Continue(())
    };
    let watch = Watch::new(Api::<Node>::all(client.clone())).fields(NODE_FIELDS).heartbeat().monitored(monitor);
    meshwork_supervisor::spawn("Node watch", watch.run(listener));
    nodes
}

fn facts(node: &Value, issuer: PeerId, label: &str) -> (String, NodeFacts) {
    let metadata = &node["metadata"];
    let (uid, is_labelled) = (text(&metadata["uid"]).to_owned(), metadata["labels"][label].is_string());
    let request = request::verify(text(&metadata["annotations"][ANNOTATION]), issuer, &uid);
    (text(&metadata["name"]).to_owned(), NodeFacts { uid, is_labelled, request })
}

struct Issuer {
    client: Client,
    args: IssuerArgs,
    key: Identity,
    daemon: DaemonClient,
    throttle: Throttle,
    /// The published documents that the daemon has last been given.
    submitted: String,
    /// What has failed in this pass without ending it.
    problems: Vec<String>,
}

impl Issuer {
    async fn pass(&mut self, nodes: Nodes) -> Result<(), TrustError> {
        let found = Published::fetch(&self.client, &self.args.place.namespace).await?;
        let mut next = Published { issuer: Some(self.key.peer_id()), ..found.clone() };
        self.problems.clear();
        if let Err(error) = self.reconcile(nodes, &mut next).await {
            self.problems.insert(0, error.to_string());
        }
        self.problems.truncate(MAX_PROBLEMS);
        next.problem = self.problems.join("; ");
        if next.problem != found.problem && !next.problem.is_empty() {
            tracing::warn!("{}", next.problem);
        }
        if next == found { Ok(()) } else { next.store(&self.client, &self.args.place.namespace).await }
    }

    async fn reconcile(&mut self, mut nodes: Nodes, published: &mut Published) -> Result<(), TrustError> {
        let StatusReport { status, trust, .. } = self.daemon.call(|daemon| daemon.get("/v1/status")).await?;
        self.exchange_root(&status, trust == TrustMode::Open, published).await?;
        let view = self.view(&status).await?;
        // The watch may be stale, and a revocation is permanent.
        if !view.withdrawals(&nodes).is_empty() {
            let listed = Watch::new(Api::<Node>::all(self.client.clone())).fields(NODE_FIELDS).list_once().await;
            let listed = listed.map_err(|source| ClusterError::List { what: "Nodes", source })?;
            nodes = listed.iter().map(|node| facts(node, self.key.peer_id(), &self.args.node_label)).collect();
        }
        // This also rejects an empty list.
        if nodes.get(&self.args.place.node).is_none_or(|own| !own.is_labelled) {
            return Err(TrustError::Misplaced(self.args.place.node.clone()));
        }
        published.administrators = view.privileged(&nodes).join("\n");
        self.take(view.withdrawals(&nodes)).await;
        let grants = view.grants(&nodes);
        if !grants.is_empty() {
            self.require_admission_policy().await?;
            self.take(grants).await;
        }
        let (mode, change) = if self.args.audit {
            ("audit", TrustChange::Audit)
        } else {
            ("enforce", TrustChange::Enforce { force: false })
        };
        if view.is_administrator() && published.applied_mode != mode {
            match signer::apply(&self.daemon, &self.key, change).await {
                Ok(()) => {
                    tracing::info!(mode, "set the mode of the mesh");
                    mode.clone_into(&mut published.applied_mode);
                }
                Err(error) => self.problems.push(format!("cannot {mode} yet: {error}")),
            }
        }
        Ok(())
    }

    /// Gives the daemon the published root or a first one, and then publishes the daemon's.
    async fn exchange_root(
        &mut self,
        status: &Status,
        is_open: bool,
        published: &mut Published,
    ) -> Result<(), TrustError> {
        if published.documents.is_empty() && is_open {
            // A daemon that has not joined yet cannot know whether its mesh has a root.
            if !status.ready {
                return Err(TrustError::NotReady(self.args.place.node.clone()));
            }
            let enable = TrustChange::Enable { administrators: Vec::new(), edge_range: None, without_members: true };
            signer::apply(&self.daemon, &self.key, enable).await?;
            tracing::info!("locked the mesh in audit mode");
        } else if !published.documents.is_empty() && (is_open || published.documents != self.submitted) {
            // After a recovery, a daemon rightly refuses the published root.
            submit(&self.daemon, published.chain()?)
                .await
                .or_else(|error| if is_open { Err(error) } else { Ok(()) })?;
        }
        let host = json!({ "peer": status.peer.id.to_string() });
        let chain: Documents = self.daemon.call(move |daemon| daemon.post("/v1/trust/chain", &host)).await?;
        if !chain.documents.is_empty() {
            published.documents = json!(chain.documents).to_string();
            self.submitted.clone_from(&published.documents);
        }
        Ok(())
    }

    /// All nodes have the same settings, so their claims are those of this trusted host.
    async fn view(&self, status: &Status) -> Result<View, TrustError> {
        let (mut common, id) = (Claims::default(), self.key.peer_id());
        (common.cluster, common.ranges) = (status.cluster.clone(), status.ipam.range.clone());
        common.routes.clone_from(&self.args.route);
        let report = self.daemon.call(|daemon| daemon.get("/v1/trust")).await?;
        View::new(id, status.peer.id, common, report).ok_or(TrustError::NoAuthority(id))
    }

    /// Without the policy, any node could have written any Node's request and labels.
    async fn require_admission_policy(&self) -> Result<(), TrustError> {
        let missing = TrustError::request("certify nodes without the admission policy meshwork");
        Api::<ValidatingAdmissionPolicy>::all(self.client.clone()).get_metadata("meshwork").await.map_err(&missing)?;
        Api::<ValidatingAdmissionPolicyBinding>::all(self.client.clone())
            .get_metadata("meshwork")
            .await
            .map_err(&missing)?;
        Ok(())
    }

    /// A step that fails does not hold up those of other Nodes.
    async fn take(&mut self, steps: Vec<Step>) {
        for Step { verb, node, change, admits } in steps {
            if admits.as_ref().is_some_and(|uid| !self.throttle.allows(Instant::now(), uid)) {
                self.problems.push(format!(
                    "{node} changes its identity too often, and has to wait; check that it keeps /var/lib/meshwork"
                ));
            } else if let Err(error) = signer::apply(&self.daemon, &self.key, change).await {
                self.problems.push(format!("cannot {verb} {node}: {error}"));
            } else {
                tracing::info!(node, change = verb, "signed a change");
                admits.iter().for_each(|uid| self.throttle.record(Instant::now(), uid));
            }
        }
    }
}
