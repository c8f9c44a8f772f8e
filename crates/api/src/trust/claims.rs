//! What a certificate permits. The JSON form is signed, so it is part of the wire format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::openapi::schema;

/// Precedes the keys of certified labels on a node's pods. No pod can give itself such a label.
pub const LABEL_PREFIX: &str = "certified.meshwork/";

/// A permission beyond running pods. Administrators have all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Role {
    /// Certify nodes within its own limits, and revoke those.
    Issue,
    /// Run traces and tests on other nodes, and read their flows.
    Inspect,
    /// Create and remove address pools.
    Pools,
    /// A role of a later release.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// What a node may claim and do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Claims {
    /// Its nickname.
    pub name: String,
    /// Its cluster.
    pub cluster: String,
    /// Its pod ranges must be within these.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub ranges: Vec<IpNet>,
    /// The subnets that it may advertise.
    #[cfg_attr(test, schemars(with = "Vec<schema::Cidr>"))]
    pub routes: Vec<IpNet>,
    /// The namespaces of its pods, names and exports. If there is none, it may use any.
    pub namespaces: BTreeSet<String>,
    /// Labels that its pods carry under the prefix `certified.meshwork/`.
    pub labels: BTreeMap<String, String>,
    /// Its roles.
    pub roles: BTreeSet<Role>,
}

impl Claims {
    /// Whether a pod range is permitted.
    #[must_use]
    pub fn has_range(&self, range: IpNet) -> bool {
        self.ranges.iter().any(|own| own.contains(&range))
    }

    /// Whether a subnet route is permitted.
    #[must_use]
    pub fn has_route(&self, route: IpNet) -> bool {
        self.routes.iter().any(|own| own.contains(&route))
    }

    /// Whether a namespace is permitted. An empty name stands for `default`.
    #[must_use]
    pub fn has_namespace(&self, name: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.contains(if name.is_empty() { "default" } else { name })
    }
}

/// Shows everything but the name.
impl fmt::Display for Claims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn list(items: impl IntoIterator<Item: ToString>) -> String {
            Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(",")
        }
        let parts = [
            ("cluster", self.cluster.clone()),
            ("ranges", list(&self.ranges)),
            ("routes", list(&self.routes)),
            ("namespaces", if self.namespaces.is_empty() { "(any)".to_owned() } else { list(&self.namespaces) }),
            ("labels", list(self.labels.iter().map(|(key, value)| format!("{key}={value}")))),
            ("roles", list(&self.roles)),
        ];
        let parts = parts.iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name} {value}"));
        f.write_str(&Vec::from_iter(parts).join("; "))
    }
}

/// What a join token of a locked mesh gives its hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct TokenLimits {
    /// The size of each host's own IPv4 range. Without it, hosts share their cluster's range.
    pub prefix_length: Option<u8>,
    /// The certificate. Its cluster and ranges are filled in, and so is its name if that is empty.
    pub claims: Claims,
}
