//! Add-on mode: pods whose addresses and interfaces belong to another CNI.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::model::PodIdentity;

/// Body of `POST /v1/pods/external`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ExternalPods {
    /// All such pods on this node.
    pub pods: Vec<ExternalPod>,
}

/// A pod of another CNI.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ExternalPod {
    /// Identifies it, such as the UID of its Pod.
    pub id: String,
    /// Its name and labels.
    pub pod: PodIdentity,
    /// The labels of its namespace.
    #[serde(default)]
    pub namespace_labels: BTreeMap<String, String>,
    /// At most one per family. Of two pods with one address, the first counts.
    pub addresses: Vec<IpAddr>,
}
