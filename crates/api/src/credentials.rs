//! Join tokens and secrets.

use std::fmt;

use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::openapi::schema;
use crate::trust::TokenLimits;

/// `POST /v1/tokens`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TokenRequest {
    /// Lifetime in seconds, at most 365 days.
    pub ttl_s: u32,
    /// How many hosts or clusters may join, from 1 to 10,000. Unlimited by default.
    #[serde(default)]
    pub uses: Option<u32>,
    /// The cluster that joiners belong to. If this node has a secret for it, they get only that secret.
    #[serde(default)]
    pub cluster: Option<String>,
    /// 1 to 8 members that joiners can reach, as HOST or HOST:PORT.
    pub addresses: Vec<String>,
}

/// A new token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CreatedToken {
    /// The token. It cannot be shown again.
    pub token: String,
    /// Its public state.
    #[serde(flatten)]
    pub info: TokenInfo,
}

/// `GET /v1/tokens`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Tokens {
    /// API version.
    pub api: u32,
    /// The unexpired tokens of all nodes that use this node's secret.
    pub tokens: Vec<TokenInfo>,
}

/// The public state of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TokenInfo {
    /// 16 hex digits.
    pub id: String,
    /// The node that counts its uses.
    #[cfg_attr(test, schemars(with = "schema::PeerId"))]
    pub issuer: PeerId,
    /// The issuer's nickname.
    pub issuer_nickname: String,
    /// Seconds until it expires.
    pub expires_in_s: u64,
    /// Uses so far.
    pub uses: u32,
    /// The limit of uses, if any.
    pub max_uses: Option<u32>,
    /// The cluster that joiners belong to.
    pub cluster: Option<String>,
    /// Whether joiners get that cluster's secret instead of the mesh secret.
    pub restricted: bool,
}

/// `POST /v1/tokens`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "TokenRequest"))]
#[non_exhaustive]
pub struct TokenOptions {
    /// Its limits and addresses.
    #[serde(flatten)]
    pub request: TokenRequest,
    /// Whether hosts that join with it are ephemeral. Older daemons ignore this, so check the response.
    #[serde(default)]
    pub ephemeral: bool,
    /// The certificates of its hosts, in a locked mesh. Older daemons ignore this too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<TokenLimits>,
}

impl TokenOptions {
    /// Adds the options that [`TokenRequest`] lacks.
    #[must_use]
    pub const fn new(request: TokenRequest, ephemeral: bool) -> Self {
        Self { request, ephemeral, limits: None }
    }
}

/// A new token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "CreatedToken"))]
#[non_exhaustive]
pub struct NewToken {
    /// The token. It cannot be shown again.
    pub token: String,
    /// Its public state.
    #[serde(flatten)]
    pub report: TokenReport,
}

impl NewToken {
    /// Pairs a token with its state.
    #[must_use]
    pub const fn new(token: String, report: TokenReport) -> Self {
        Self { token, report }
    }
}

/// `GET /v1/tokens`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Tokens"))]
#[non_exhaustive]
pub struct TokenList {
    /// API version.
    pub api: u32,
    /// The unexpired tokens of all nodes that use this node's secret.
    pub tokens: Vec<TokenReport>,
}

impl From<Vec<TokenReport>> for TokenList {
    fn from(tokens: Vec<TokenReport>) -> Self {
        Self { api: crate::model::API_VERSION, tokens }
    }
}

/// The public state of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "TokenInfo"))]
#[non_exhaustive]
pub struct TokenReport {
    /// Its issuer, limits and uses.
    #[serde(flatten)]
    pub info: TokenInfo,
    /// Whether hosts that join with it are ephemeral.
    #[serde(default)]
    pub ephemeral: bool,
    /// The certificates of its hosts, in a locked mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<TokenLimits>,
}

impl TokenReport {
    /// Adds the state that [`TokenInfo`] lacks.
    #[must_use]
    pub const fn new(info: TokenInfo, ephemeral: bool) -> Self {
        Self { info, ephemeral, limits: None }
    }
}

/// `POST /v1/tokens/revoke`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TokenRevocation {
    /// The token's ID.
    pub id: String,
}

/// A secret in plain text.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SharedSecret {
    /// The cluster that it is restricted to. Absent for the node's own secret.
    pub cluster: Option<String>,
    /// 64 hex digits.
    pub secret: String,
    /// The key IDs of the secrets that it has replaced.
    #[serde(default)]
    pub replaces: Vec<[u8; 4]>,
}

impl fmt::Debug for SharedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedSecret").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}
