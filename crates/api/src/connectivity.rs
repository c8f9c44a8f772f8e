//! The steps of `meshctl connectivity test`, which each node performs on request.

use std::net::IpAddr;
use std::time::Duration;

use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::openapi::schema;

/// The namespace of test endpoints. Kubernetes rejects the underscore and `meshd` reserves the name, so no other pod is in it.
pub const TEST_NAMESPACE: &str = "meshwork_test";

/// The TCP and UDP port on which a test endpoint answers.
pub const ECHO_PORT: u16 = 6790;

/// A TCP port on which a test endpoint answers, but which its ingress policy denies.
pub const INGRESS_DENIED_PORT: u16 = 6791;

/// A TCP port on which a test endpoint answers, but which the client's egress policy denies.
pub const EGRESS_DENIED_PORT: u16 = 6792;

/// Endpoints are removed this long after their creation or latest [`Action::Renew`].
pub const ENDPOINT_LIFETIME: Duration = Duration::from_secs(15);

/// `POST /v1/connectivity`: performs one step of a test on any node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TestRequest {
    /// The node that performs the step.
    #[cfg_attr(test, schemars(with = "schema::PeerId"))]
    pub node: PeerId,
    /// A random number that identifies the test on all nodes.
    pub test: u32,
    /// The step.
    pub action: Action,
}

/// A step of a connectivity test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "TestAction"))]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Create a client endpoint, a server endpoint and a service for the server.
    Create,
    /// Keep the endpoints for another 15 seconds.
    Renew,
    /// Run the checks from this node's client to a node.
    CheckPair {
        /// The destination, which may be the same node.
        #[cfg_attr(test, schemars(with = "schema::PeerId"))]
        to: PeerId,
        /// The destination's server. Without one, the client pings the node's overlay address.
        server: Option<TestServer>,
    },
    /// Run the checks of this node's Kubernetes cluster.
    CheckCluster,
    /// Remove the endpoints and the service. Idempotent.
    Remove,
}

/// The server endpoint of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TestServer {
    /// One usable address per family.
    pub addresses: Vec<IpAddr>,
    /// MTU of its link.
    pub mtu: u32,
    /// Whether `mesh-npc` enforces the test's policies on this node.
    pub policy: bool,
    /// Whether this node forwards multicast.
    pub multicast: bool,
}

/// The outcome of a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum TestResponse {
    /// The endpoints are ready.
    Created {
        /// What other nodes need to know to test this one.
        server: TestServer,
    },
    /// The checks have run.
    Checked {
        /// One per check and family.
        results: Vec<CheckResult>,
    },
    /// The endpoints were renewed or removed.
    Done,
    /// The node's `meshd` or `mesh-npc` is too old to take part.
    Outdated {
        /// The cause and the remedy.
        reason: String,
    },
    /// The node does not create endpoints for the requesting cluster.
    Forbidden {
        /// The cause and the remedy.
        reason: String,
    },
}

/// What a connectivity test verifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "TestCheck"))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Check {
    /// The node creates its endpoints and keeps them during the test.
    Endpoints,
    /// A TCP handshake and a UDP echo between two endpoints.
    PodToPod,
    /// An ICMP echo from the overlay address of a node that has no endpoints.
    PodToNode,
    /// A UDP echo of the size of the MTU.
    FullSize,
    /// The server's name resolves in the mesh zone.
    Dns,
    /// The name of the `kubernetes` Service resolves.
    ClusterDns,
    /// A TCP handshake through the virtual IP of a mesh service.
    Service,
    /// A TCP handshake with the `kubernetes` Service.
    ClusterIp,
    /// The destination's policy blocks one port and allows another.
    PolicyIngress,
    /// The source's policy blocks one port and allows another.
    PolicyEgress,
    /// The server receives a packet for its multicast group.
    Multicast,
    /// A marked packet is not readable as it leaves the source node.
    Encryption,
}

/// An IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "TestFamily"))]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// IPv4.
    Ipv4,
    /// IPv6.
    Ipv6,
}

impl Family {
    /// The family of an address.
    #[must_use]
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    /// The first address of this family.
    #[must_use]
    pub fn find(self, addresses: &[IpAddr]) -> Option<IpAddr> {
        addresses.iter().copied().find(|address| Self::of(*address) == self)
    }
}

/// How a check ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "TestVerdict"))]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The check does not apply, or depends on one that failed.
    Skipped,
    /// The packets did what they should.
    Passed,
    /// The packets took a permitted VXLAN or native path. This is not a failure.
    Unencrypted,
    /// The packets did not do what they should.
    Failed,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CheckResult {
    /// The check.
    pub check: Check,
    /// Null if the result applies to all families.
    pub family: Option<Family>,
    /// How it ended.
    pub verdict: Verdict,
    /// What was observed, or why the check was skipped.
    pub detail: String,
    /// Whether `unencrypted` packets were routed natively instead of over VXLAN. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub native: bool,
}

impl CheckResult {
    /// A result for one family, or for all.
    #[must_use]
    pub fn new(check: Check, family: Option<Family>, verdict: Verdict, detail: impl Into<String>) -> Self {
        Self { check, family, verdict, detail: detail.into(), native: false }
    }
}

/// The policy controller's `GET /v1/policy/connectivity`. A controller without this route has no test policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestPolicies {
    /// Host interfaces of the test endpoints whose rules are installed.
    pub links: Vec<String>,
    /// Whether any other policy is loaded.
    pub has_other_policies: bool,
}
