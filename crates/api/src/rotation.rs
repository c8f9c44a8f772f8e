//! Secret rotation and peer revocation.

use serde::{Deserialize, Serialize};

use crate::credentials::SharedSecret;
use crate::model::PeerName;

/// `POST /v1/secret/rotate`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "RotationRequest"))]
#[non_exhaustive]
pub struct RotationOptions {
    /// The peers to revoke.
    #[serde(flatten)]
    pub request: RotationRequest,
    /// If the peers are recorded as holding only cluster secrets, replace only those. By default a revocation replaces all secrets.
    #[serde(default)]
    pub cluster_secret_only: bool,
}

impl From<RotationRequest> for RotationOptions {
    fn from(request: RotationRequest) -> Self {
        Self { request, cluster_secret_only: false }
    }
}

/// The response to `POST /v1/secret/rotate`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "RotationStarted"))]
#[non_exhaustive]
pub struct RotationReport {
    /// The peers concerned.
    #[serde(flatten)]
    pub started: RotationStarted,
    /// Whether this node's own secret is being replaced; null if the daemon does not report it.
    #[serde(default)]
    pub replaces_mesh_secret: Option<bool>,
    /// The clusters whose secret is being replaced.
    #[serde(default)]
    pub replaces_cluster_secrets: Vec<String>,
}

impl From<RotationStarted> for RotationReport {
    fn from(started: RotationStarted) -> Self {
        Self { started, replaces_mesh_secret: None, replaces_cluster_secrets: Vec::new() }
    }
}

/// A rotation to begin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RotationRequest {
    /// Peers that must not get the new secret, by nickname, ID or Kubernetes Node UID.
    #[serde(default)]
    pub revoke: Vec<String>,
    /// Proceed although nodes of an older or unknown release may be cut off.
    #[serde(default)]
    pub force: bool,
}

/// A rotation that has begun.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RotationStarted {
    /// The peers that were revoked.
    pub revoked: Vec<PeerName>,
    /// Those that also hold a secret which this node does not have, and so cannot replace.
    pub with_other_secrets: Vec<PeerName>,
    /// Members that do not get the new secret either, because they are not in this node's list of peers.
    #[serde(default)]
    pub dropped: Vec<PeerName>,
    /// Peers of an older or unknown release, despite which `force` started the rotation.
    #[serde(default)]
    pub too_old: Vec<PeerName>,
}

/// `GET /v1/secret`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Rotation {
    /// API version.
    pub api: u32,
    /// Identifies this node's newest secret without revealing it: 8 hex digits.
    pub key_id: String,
    /// This node's progress.
    pub phase: RotationPhase,
    /// The number of nodes that are entitled to a secret of this node, itself included.
    pub members: usize,
    /// Live members that have not completed the rotation.
    pub pending: Vec<PeerName>,
    /// Members that will get the new secret when they return.
    pub offline: Vec<PeerName>,
    /// Revoked identities.
    pub revoked: Vec<PeerName>,
    /// This node's secret files that could not be updated. It uses the copy in its state directory instead.
    pub outdated_files: Vec<String>,
}

/// The steps of a rotation on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RotationPhase {
    /// The new secret is accepted, and the old one is the primary.
    Distributing,
    /// The new secret is the primary, and the old one is accepted.
    Switching,
    /// Only the new secret is accepted.
    Complete,
}

/// `POST /v1/secret/export`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExportedSecrets {
    /// The newest secrets, the primary first.
    pub secrets: Vec<SharedSecret>,
}

impl ExportedSecrets {
    /// The secret that has replaced the one with this key ID. `cluster` is as in [`SharedSecret`].
    #[must_use]
    pub fn successor(&self, cluster: Option<&str>, key_id: [u8; 4]) -> Option<&SharedSecret> {
        self.secrets.iter().find(|shared| shared.cluster.as_deref() == cluster && shared.replaces.contains(&key_id))
    }
}
