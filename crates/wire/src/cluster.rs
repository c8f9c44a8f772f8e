//! Records for cluster membership and revocation.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use crate::compat::cluster::*;
use crate::record::impl_store;

/// A peer's cluster details, in addition to the name in its [`crate::record::PeerRecord`]. One entry per origin.
pub struct Affiliations;

impl_store!(Affiliations, id: 14, name: "affiliations", key: (), value: AffiliationRecord);

/// Revocations and readmissions, by cluster name. Every node republishes them, so that they outlive their author.
pub struct Revocations;

impl_store!(Revocations, id: 15, name: "cut-offs", key: String, value: RevocationRecord);

/// A peer's cluster membership.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AffiliationRecord {
    /// UID of the Kubernetes cluster, or empty. Distinguishes clusters with the same name.
    pub uid: String,
    /// The cluster's Service CIDRs.
    pub services: Vec<IpNet>,
    /// Authenticates the peer's key and cluster name under each of its secrets.
    pub vouchers: Vec<Authenticator>,
}

/// A cluster's revocation status. The greatest record wins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationRecord {
    /// Incremented by each revocation or readmission.
    pub revision: u64,
    /// True if revoked, false if readmitted.
    pub is_cut: bool,
    /// Proves that the author knows a mesh-wide secret.
    pub vouchers: Vec<Authenticator>,
}

/// An HMAC that authenticates a statement to other holders of a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authenticator {
    /// Identifies the secret.
    pub key_id: [u8; 4],
    /// Truncated HMAC-SHA-256.
    pub mac: [u8; 16],
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;

    /// Pins the wire encoding. Fields may only be appended, with a new format version.
    #[test]
    fn cluster_record_encoding_is_stable() {
        let hex = |bytes: Vec<u8>| data_encoding::HEXLOWER.encode(&bytes);
        let vouchers = vec![Authenticator { key_id: [0xaa; 4], mac: [0xbb; 16] }];
        let services = vec!["10.96.0.0/12".parse().expect("a range")];
        let affiliation = AffiliationRecord { uid: "u".to_owned(), services, vouchers: vouchers.clone() };
        insta::assert_snapshot!(hex(frame::encode(&affiliation)), @"01017501000a6000000c01aaaaaaaabbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb");
        let cut_off = RevocationRecord { revision: 300, is_cut: true, vouchers };
        insta::assert_snapshot!(hex(frame::encode(&cut_off)), @"01ac020101aaaaaaaabbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb");
    }
}
