//! Records for Services exported to the mesh.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use crate::compat::service::*;
use crate::record::impl_store;

/// Longest label of a host name (RFC 1035, 2.3.4).
pub const MAX_LABEL_LEN: usize = 63;

/// Exported Services, by name. Each peer publishes only its local endpoints, so they disappear with it and no cluster-wide
/// publisher is needed.
pub struct Services;

impl_store!(Services, id: 11, name: "services", key: ServiceKey, value: ServiceRecord,
    SeparateItems: |service| &mut service.endpoints);

/// Name of a Service. The same name in two clusters is the same Service, by the rules of Kubernetes' multi-cluster Services (KEP-1645).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServiceKey {
    /// Kubernetes namespace.
    pub namespace: String,
    /// Name within it.
    pub name: String,
}

/// A peer's export of one Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// Unix time of the first export, in seconds. The oldest export wins a conflict.
    pub since_s: u64,
    /// Whether the name resolves to the endpoints instead of a virtual IP.
    pub is_headless: bool,
    /// The Service's ports.
    pub ports: Vec<ServicePort>,
    /// The ready endpoints on this peer.
    pub endpoints: Vec<ServiceEndpoint>,
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServicePort {
    /// The port name, or empty.
    pub name: String,
    /// IANA's number: 6 is TCP, 17 UDP, 132 SCTP.
    pub protocol: u8,
    /// Number that clients use.
    pub port: u16,
}

/// Protocols that have ports, by IANA's numbers.
const PROTOCOLS: [(u8, &str); 3] = [(6, "tcp"), (17, "udp"), (132, "sctp")];

/// The lower-case name of a protocol; `None` for protocols without ports.
#[must_use]
pub fn protocol_name(number: u8) -> Option<&'static str> {
    PROTOCOLS.iter().find(|(known, _)| *known == number).map(|(_, name)| *name)
}

/// Looks up a protocol number by case-insensitive name.
#[must_use]
pub fn protocol_number(name: &str) -> Option<u8> {
    PROTOCOLS.iter().find(|(_, known)| name.eq_ignore_ascii_case(known)).map(|(number, _)| *number)
}

/// Converts a cluster name to a valid DNS label and Kubernetes label value.
#[must_use]
pub fn cluster_label(cluster: &str) -> String {
    let letters = cluster.chars().map(|letter| letter.to_ascii_lowercase());
    let letters = letters.map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '-' });
    let label: String = letters.take(MAX_LABEL_LEN).collect();
    match label.trim_matches('-') {
        "" => "unnamed".to_owned(),
        label => label.to_owned(),
    }
}

/// A Service backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceEndpoint {
    /// One per family at most.
    pub addresses: Vec<IpAddr>,
    /// Its host name below the Service's name, or empty.
    pub hostname: String,
    /// The target port for each Service port, in order; zero if not served.
    pub ports: Vec<u16>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;

    #[test]
    fn names_of_protocols_and_clusters_are_the_same_everywhere() {
        assert_eq!(["TCP", "udp", "sctp", "icmp"].map(protocol_number), [Some(6), Some(17), Some(132), None]);
        assert_eq!([6, 1].map(protocol_name), [Some("tcp"), None]);
        assert_eq!(["EU West.1", "-west_", "é"].map(cluster_label), ["eu-west-1", "west", "unnamed"]);
        assert_eq!(cluster_label(&"a".repeat(99)).len(), MAX_LABEL_LEN);
    }

    /// Pins the wire encoding. Fields may only be appended, with a new format version.
    #[test]
    fn service_encoding_is_stable() {
        let record = ServiceRecord {
            since_s: 300,
            is_headless: true,
            ports: vec![ServicePort { name: "p".to_owned(), protocol: 6, port: 80 }],
            endpoints: vec![ServiceEndpoint {
                addresses: vec![[10, 32, 0, 2].into()],
                hostname: "h".to_owned(),
                ports: vec![8080],
            }],
        };
        let hex = data_encoding::HEXLOWER.encode(&frame::encode(&record));
        insta::assert_snapshot!(hex, @"01ac020101017006500101000a200002016801903f");
    }
}
