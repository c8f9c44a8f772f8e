//! Locked meshes: administrators, node certificates and revocations.

mod claims;

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

pub use self::claims::{Claims, LABEL_PREFIX, Role, TokenLimits};
use crate::model::PeerName;
#[cfg(test)]
use crate::openapi::schema;

/// What a node needs to be a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TrustMode {
    /// A secret.
    #[default]
    Open,
    /// A secret. What certificates would refuse is reported.
    Audit,
    /// A secret and a certificate.
    Enforce,
}

/// A statement with an Ed25519 signature. It contains no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct SignedDocument {
    /// The signer's public key in Base64.
    pub key: String,
    /// The statement as JSON.
    pub statement: String,
    /// The signature in Base64.
    pub signature: String,
}

/// `POST /v1/trust/documents`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Documents {
    /// Each document must follow those that authorize its signer.
    pub documents: Vec<SignedDocument>,
}

impl From<Vec<SignedDocument>> for Documents {
    fn from(documents: Vec<SignedDocument>) -> Self {
        Self { documents }
    }
}

/// Names a node or a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Subject {
    /// A name or an ID.
    pub peer: String,
}

/// `GET /v1/trust`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct TrustReport {
    /// The mode of this node's root.
    pub mode: TrustMode,
    /// The ID of that root.
    pub root: Option<String>,
    /// The ID of a root that was accepted and has not arrived.
    pub awaited: Option<String>,
    /// The administrators. A key that is no node has no nickname.
    pub administrators: Vec<PeerName>,
    /// The range from which edge hosts get their own.
    #[cfg_attr(test, schemars(with = "Option<schema::Cidr>"))]
    pub edge_range: Option<Ipv4Net>,
    /// The nodes of this mesh and the holders of valid certificates, this node first.
    pub nodes: Vec<NodeTrust>,
    /// The number of revoked identities.
    pub revoked: usize,
    /// Problems that cut off no node.
    pub warnings: Vec<String>,
}

/// The standing of one node or key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NodeTrust {
    /// Its ID and name.
    pub peer: PeerName,
    /// Whether it is a reachable node.
    pub alive: bool,
    /// The ID of the root that it announces.
    pub root: Option<String>,
    /// Whether it has the same root and revocations as this node.
    pub current: bool,
    /// Its valid certificate.
    pub claims: Option<Claims>,
    /// The signer of that certificate.
    #[cfg_attr(test, schemars(with = "Option<schema::PeerId>"))]
    pub signer: Option<PeerId>,
    /// The UID of the Kubernetes Node for which it was issued, or empty.
    pub node_uid: String,
    /// What enforcement refuses, or would refuse.
    pub problems: Vec<String>,
}

impl From<PeerName> for NodeTrust {
    fn from(peer: PeerName) -> Self {
        let (alive, root, current, claims, signer, node_uid, problems) = Default::default();
        Self { peer, alive, root, current, claims, signer, node_uid, problems }
    }
}

/// A change that needs a signature. Nodes and keys are given by name or ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TrustChange {
    /// Certify the present members and create a root in audit mode.
    Enable {
        /// The administrators beside the signer.
        administrators: Vec<String>,
        /// By default, an unused /16.
        #[cfg_attr(test, schemars(with = "Option<schema::Cidr>"))]
        edge_range: Option<Ipv4Net>,
        /// Whether to leave the members without certificates, for an issuer that verifies them.
        #[serde(default)]
        without_members: bool,
    },
    /// Start to enforce certificates.
    Enforce {
        /// Whether to proceed although nodes would be cut off.
        #[serde(default)]
        force: bool,
    },
    /// Return to audit mode.
    Audit,
    /// Add administrators.
    AddAdministrators(Vec<String>),
    /// Remove administrators.
    RemoveAdministrators {
        /// The administrators.
        administrators: Vec<String>,
        /// Whether what they have signed ends too, instead of being signed again.
        #[serde(default)]
        discard: bool,
    },
    /// Replace all administrators by the signer and these. Every other node must accept the new root.
    Recover(Vec<String>),
    /// Replace the edge range.
    EdgeRange {
        /// It must contain the ranges of all edge hosts.
        #[cfg_attr(test, schemars(with = "schema::Cidr"))]
        range: Ipv4Net,
    },
    /// Issue or replace a certificate.
    Certify {
        /// The node or key.
        peer: String,
        /// A missing name, cluster or address family is taken from what the node claims.
        claims: Box<Claims>,
        /// The UID of its Kubernetes Node.
        #[serde(default)]
        node_uid: String,
        /// The subject's request, which a signer needs unless it is an administrator.
        #[serde(default)]
        request: Option<SignedDocument>,
    },
    /// Revoke identities permanently.
    Revoke(Vec<String>),
}

/// `POST /v1/trust/change`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ChangeRequest {
    /// The change.
    pub change: TrustChange,
    /// If set, nothing changes: the client signs the statements with this key and submits them. Otherwise this node signs.
    #[serde(default)]
    #[cfg_attr(test, schemars(with = "Option<schema::PeerId>"))]
    pub signer: Option<PeerId>,
}

impl ChangeRequest {
    /// Pairs a change with its signer.
    #[must_use]
    pub const fn new(change: TrustChange, signer: Option<PeerId>) -> Self {
        Self { change, signer }
    }
}

/// The statements that make up a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ChangePlan {
    /// The statements as JSON, in the order of their submission.
    pub statements: Vec<String>,
    /// The nodes whose certificate admits them now, and would not afterwards, apart from those that are revoked.
    pub cut_off: Vec<PeerName>,
}

/// `POST /v1/trust/accept`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct RootChoice {
    /// The ID of a root: 32 hex digits.
    pub root: String,
}
