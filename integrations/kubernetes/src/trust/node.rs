//! A node's side of certification.

use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::Patch;
use kube::{Api, Client};
use meshwork_api::client::Client as Daemon;
use meshwork_api::model::{Peers, Status};
use meshwork_credentials::trust::{REGISTRY_FILE, Registry, Source};
use meshwork_kubernetes::{Monitor, Watch, WatchEvent};
use meshwork_migration::text;
use meshwork_wire::PeerId;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::request::{self, ANNOTATION, Request};
use super::{POLL_INTERVAL, PUBLISHED, Published, TrustError, submit};
use crate::error::ClusterError;
use crate::files::{PRIVATE, put};
use crate::own_node::OwnNode;
use crate::services::DaemonClient;

const PASS_TIMEOUT: Duration = Duration::from_secs(15);

/// Gives a new node the root before its daemon starts, which would otherwise adopt one from any holder of the secret.
pub(crate) async fn pin_root(
    client: &Client,
    namespace: &str,
    state_dir: &Path,
    socket: &Path,
) -> Result<(), ClusterError> {
    let path = state_dir.join(REGISTRY_FILE);
    // A running daemon owns the file, and gets the root from the sidecar.
    if path.exists() || UnixStream::connect(socket).is_ok() {
        return Ok(());
    }
    let (published, mut registry) = (Published::fetch(client, namespace).await?, Registry::default());
    // The issuer needs a running mesh to create the first root.
    if published.documents.is_empty() {
        return Ok(());
    }
    for document in published.chain()? {
        registry.insert(document, Source::Operator).map_err(|_| TrustError::Root)?;
    }
    put(&path, &registry.to_saved(), PRIVATE).map(drop)
}

/// Keeps this node's request current, and reports its own and the issuer's problems to `warning`.
pub(crate) fn start(
    client: &Client,
    monitor: &Monitor,
    namespace: &str,
    own: OwnNode,
    daemon: Daemon,
    warning: watch::Sender<Option<String>>,
) {
    let (sender, published) = watch::channel(None);
    let listener = move |event: WatchEvent<ConfigMap>| {
        sender.send_modify(|current| match event {
            WatchEvent::Put(map) => *current = Some(Published::of(map)),
            WatchEvent::Gone(_) => *current = Some(Published::default()),
            WatchEvent::Listed => _ = current.get_or_insert_default(),
        });
        ControlFlow::Continue(())
    };
    let map = Watch::new(Api::<ConfigMap>::namespaced(client.clone(), namespace)).object(PUBLISHED).fields(&["data"]);
    meshwork_supervisor::spawn("root watch", map.monitored(monitor).run(listener));
    let mut applicant = Applicant { own, daemon: DaemonClient::new(daemon), submitted: None };
    meshwork_supervisor::spawn("certificate request", async move {
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(published) = published.borrow().clone() else { continue };
            let result = timeout(PASS_TIMEOUT, applicant.pass(&published)).await.unwrap_or(Err(TrustError::Timeout));
            let own = result.err().map(|error| format!("cannot get this node certified: {error}"));
            let issuers = (!published.problem.is_empty()).then(|| format!("the issuer reports: {}", published.problem));
            warning.send_replace(own.or(issuers));
        }
    });
}

struct Applicant {
    own: OwnNode,
    daemon: DaemonClient,
    /// The daemon that has last accepted documents, and those.
    submitted: Option<(PeerId, String)>,
}

impl Applicant {
    async fn pass(&mut self, published: &Published) -> Result<(), TrustError> {
        let issuer = published.issuer.ok_or(TrustError::NoIssuer)?;
        if published.documents.is_empty() {
            return Ok(());
        }
        let id = self.daemon.call(|daemon| daemon.get::<Status>("/v1/status")).await?.peer.id;
        let due = Some((id, published.documents.clone()));
        let submitted = if self.submitted == due { Ok(()) } else { submit(&self.daemon, published.chain()?).await };
        self.submitted = due.filter(|_| submitted.is_ok());
        // A node that has missed some roots refuses the latest one, and needs a certificate to fetch the others.
        self.request(id, issuer).await.and(submitted)
    }

    async fn request(&self, id: PeerId, issuer: PeerId) -> Result<(), TrustError> {
        let Some(node) = self.own.get() else { return Ok(()) };
        let (uid, present) = (text(&node["metadata"]["uid"]), text(&node["metadata"]["annotations"][ANNOTATION]));
        if request::verify(present, issuer, uid).is_some_and(|(subject, _)| subject == id) {
            return Ok(());
        }
        let peers = self.daemon.call(|daemon| daemon.get::<Peers>("/v1/peers")).await?.peers;
        if peers.iter().any(|peer| peer.is_self && peer.node_uid != uid) {
            return Err(TrustError::Recreated);
        }
        let sign = |to: PeerId| {
            self.daemon.call(move |daemon| daemon.post("/v1/trust/request", &json!({ "peer": to.to_string() })))
        };
        let request = Request { consent: sign(issuer).await?, binding: sign(request::node_id(uid)).await? };
        let patch = Patch::Merge(json!({ "metadata": { "annotations": { ANNOTATION: json!(request).to_string() } } }));
        self.own.patch_status(&patch).await.map_err(TrustError::request("annotate this host's Node"))
    }
}
