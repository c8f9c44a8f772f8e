//! Schemas of the types that the API borrows from other crates, which do not depend on schemars.

#![allow(dead_code, reason = "only the schemas of these types are used")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use meshwork_wire::{labels, record, service};
use schemars::JsonSchema;

use crate::policy::Explanation;

/// A peer ID, derived from the node's public key.
#[derive(JsonSchema)]
#[schemars(extend("pattern" = "^[0-9a-f]{32}$"))]
pub(crate) struct PeerId(String);

/// An IPv4 or IPv6 prefix, such as `10.32.0.0/12`.
#[derive(JsonSchema)]
pub(crate) struct Cidr(String);

/// Declares copies of structs. Compilation fails if an original has other field names.
macro_rules! mirror {
    ($(#[$doc:meta] $name:ident = $module:ident::$original:ident { $($field:ident: $kind:ty),* })*) => {$(
        #[$doc]
        #[derive(JsonSchema)]
        pub(crate) struct $name { $($field: $kind),* }
        const _: fn($module::$original) = |$module::$original { $($field: _),* }| ();
    )*};
}

mirror! {
    /// Identifies one interface of a sandbox.
    PodKey = record::PodKey { sandbox: String, interface: String }
    /// Keys of pod labels and namespace labels.
    LabelKeys = labels::LabelKeys { pods: BTreeSet<String>, namespaces: BTreeSet<String> }
    /// The label keys that a node requests (`asked`) and publishes (`told`).
    LabelKeySets = labels::LabelRequest { asked: LabelKeys, told: LabelKeys }
    /// Labels of a pod and of its namespace.
    LabelRecord = labels::LabelRecord { pod: BTreeMap<String, String>, namespace: BTreeMap<String, String> }
    /// Identifies a service.
    ServiceKey = service::ServiceKey { namespace: String, name: String }
    /// One node's export. `since_s` is its creation time in Unix seconds; the oldest export wins a conflict.
    ServiceRecord = service::ServiceRecord {
        since_s: u64, is_headless: bool, ports: Vec<ServicePort>, endpoints: Vec<ServiceEndpoint>
    }
    /// A service port. `protocol` is 6 (TCP), 17 (UDP) or 132 (SCTP).
    ServicePort = service::ServicePort { name: String, protocol: u8, port: u16 }
    /// A ready endpoint. `ports` has the target port for each service port, or 0 if it is not served.
    ServiceEndpoint = service::ServiceEndpoint { addresses: Vec<IpAddr>, hostname: String, ports: Vec<u16> }
}

/// How an exported service is balanced, and what its ServiceImport shows.
#[derive(Default, JsonSchema)]
#[serde(default)]
pub(crate) struct ServiceProperties {
    /// Whether a ServiceExport object made the export. Its type and properties then yield to an older export.
    is_service_export: bool,
    /// Whether clients use the endpoints of all clusters instead of preferring their own.
    spread: bool,
    /// The timeout of session affinity, from 1 to 86,400 seconds.
    affinity_s: Option<u32>,
    /// Whether `internalTrafficPolicy` is `Local`.
    is_node_local: bool,
    traffic_distribution: Option<String>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

/// The verdict of `mesh-npc` for one connection. It is `deny` if either address family is denied.
#[derive(JsonSchema)]
pub(super) struct PolicyVerdict {
    #[serde(flatten)]
    explanation: Explanation,
    /// Verdicts for `ipv4` and `ipv6`, if both pods have such an address.
    families: BTreeMap<String, FamilyVerdict>,
    /// Unreadable files that could change the verdict.
    unreadable: Vec<String>,
}

/// The verdict for one address family.
#[derive(JsonSchema)]
struct FamilyVerdict {
    verdict: String,
    egress: String,
    ingress: String,
}
