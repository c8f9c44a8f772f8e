//! Certifies the nodes of a locked cluster. Requests and answers travel through the API server, so they need no pod network.
//!
//! - [`request`]: the annotation with which a node asks for a certificate
//! - [`node`]: writes it, and gives the daemon the root
//! - [`plan`]: decides whom to certify, promote and revoke
//! - [`issuer`]: carries that out with the key in [`signer`]

pub(crate) mod issuer;
pub(crate) mod node;
mod plan;
mod request;
mod signer;

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use meshwork_api::client::ClientError;
use meshwork_api::trust::{Documents, SignedDocument};
use meshwork_wire::PeerId;
use serde_json::{Value, json};

use crate::error::ClusterError;
use crate::services::DaemonClient;

/// The issuer's Deployment, its Secret and its field manager.
const ISSUER: &str = "meshwork-issuer";

/// The ConfigMap that holds [`Published`].
const PUBLISHED: &str = "meshwork-trust";

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Why certification is held up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrustError {
    #[error(transparent)]
    Daemon(#[from] ClientError),
    #[error("cannot {0}: {1}; check the API server, and that the chart's roles and admission policy are applied")]
    Server(&'static str, Box<kube::Error>),
    #[error(transparent)]
    Cluster(Box<ClusterError>),
    #[error("the API server or meshd does not answer in time; check both")]
    Timeout,
    #[error("the Secret {ISSUER} has no `key` of 64 hex digits; restore it, or delete the Secret to get a new key")]
    Key,
    #[error("the ConfigMap {PUBLISHED} has no valid root; delete it, and the issuer writes it again")]
    Root,
    #[error(
        "the issuer has not published a root; check that the Deployment {ISSUER} runs, on a Node with the label in trust.nodeLabel"
    )]
    NoIssuer,
    #[error("the mesh is not locked yet, because meshd on {0} is not ready; see `kubectl meshwork --node {0} status`")]
    NotReady(String),
    #[error(
        "its key has no authority in this mesh; as an administrator, run `meshctl trust admin add {0}`, or give that ID the role `issue` with `meshctl trust certify`"
    )]
    NoAuthority(PeerId),
    #[error(
        "it signs nothing while its own Node {0} is missing or lacks the label in trust.nodeLabel; restore that, or delete its pod"
    )]
    Misplaced(String),
    #[error(
        "this host's Node was deleted and created again, which revokes the identity of its running meshd; reboot the host"
    )]
    Recreated,
}

impl TrustError {
    fn request(what: &'static str) -> impl Fn(kube::Error) -> Self {
        move |source| Self::Server(what, Box::new(source))
    }
}

impl From<ClusterError> for TrustError {
    fn from(error: ClusterError) -> Self {
        Self::Cluster(Box::new(error))
    }
}

/// What the issuer tells the nodes. They cannot write it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Published {
    issuer: Option<PeerId>,
    /// The root and the certificate of the issuer's host as JSON. All other documents spread from that host through the mesh.
    documents: String,
    /// The names of the labelled Nodes, one per line, for `kubectl meshwork`.
    administrators: String,
    /// The mode that the issuer has last set. It sets each only once, so that it never fights an operator or another issuer.
    applied_mode: String,
    problem: String,
}

impl Published {
    fn of(map: ConfigMap) -> Self {
        let mut data: BTreeMap<_, _> = map.data.unwrap_or_default();
        let [issuer, documents, administrators, applied_mode, problem] =
            ["issuer", "documents", "administrators", "applied-mode", "problem"]
                .map(|key| data.remove(key).unwrap_or_default());
        Self { issuer: issuer.parse().ok(), documents, administrators, applied_mode, problem }
    }

    async fn fetch(client: &Client, namespace: &str) -> Result<Self, ClusterError> {
        let found = Api::<ConfigMap>::namespaced(client.clone(), namespace).get_opt(PUBLISHED).await;
        Ok(found.map_err(ClusterError::request("get ConfigMap meshwork-trust"))?.map(Self::of).unwrap_or_default())
    }

    async fn store(&self, client: &Client, namespace: &str) -> Result<(), TrustError> {
        let data = json!({
            "issuer": self.issuer.map(|id| id.to_string()),
            "documents": self.documents,
            "administrators": self.administrators,
            "applied-mode": self.applied_mode,
            "problem": self.problem,
        });
        let object =
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": PUBLISHED }, "data": data });
        let maps = Api::<ConfigMap>::namespaced(client.clone(), namespace);
        let stored = maps.patch(PUBLISHED, &PatchParams::apply(ISSUER).force(), &Patch::Apply(object)).await;
        stored.map(drop).map_err(TrustError::request("write the ConfigMap meshwork-trust"))
    }

    fn chain(&self) -> Result<Vec<SignedDocument>, TrustError> {
        serde_json::from_str(&self.documents).map_err(|_| TrustError::Root)
    }
}

async fn submit(daemon: &DaemonClient, documents: Vec<SignedDocument>) -> Result<(), TrustError> {
    daemon.call(move |daemon| daemon.post::<_, Value>("/v1/trust/documents", &Documents::from(documents))).await?;
    Ok(())
}
