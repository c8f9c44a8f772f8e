//! A node asks for a certificate in an annotation of its Node.
//!
//! The admission policy lets a ServiceAccount token write only to the Node that it names, so the place of a request proves
//! the name. The request itself contains no claim.

use aws_lc_rs::digest::{SHA256, digest};
use meshwork_api::trust::SignedDocument;
use meshwork_credentials::trust::requester;
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

pub(super) const ANNOTATION: &str = "meshwork/certificate-request";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    /// Addressed to the issuer.
    pub(super) consent: SignedDocument,
    /// Addressed to the [`node_id`]. Every node can read the annotation, and could otherwise copy it to its own Node, take
    /// over the identity's certificate and have it revoked.
    pub(super) binding: SignedDocument,
}

/// Stands for a Node where the daemon expects an issuer. No key has this ID.
pub(super) fn node_id(uid: &str) -> PeerId {
    let hash = digest(&SHA256, format!("meshwork kubernetes node v1\0{uid}").as_bytes());
    PeerId(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// Returns the identity and its consent, if the annotation was made for this issuer and this Node.
pub(super) fn verify(annotation: &str, issuer: PeerId, uid: &str) -> Option<(PeerId, SignedDocument)> {
    let Request { consent, binding } = serde_json::from_str(annotation).ok()?;
    let subject = requester(&consent, issuer).ok()?;
    (requester(&binding, node_id(uid)).ok()? == subject).then_some((subject, consent))
}

#[cfg(test)]
mod tests {
    use meshwork_credentials::trust::request_certificate;
    use meshwork_identity::Identity;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_counts_only_for_its_own_node_and_issuer() {
        let ([own, other], issuer) = ([1, 2].map(|seed| Identity::from_seed([seed; 32])), PeerId([3; 16]));
        let bound_by = |key| {
            let (consent, binding) = (request_certificate(&own, issuer), request_certificate(key, node_id("uid")));
            json!(Request { consent, binding }).to_string()
        };
        assert_eq!(verify(&bound_by(&own), issuer, "uid").unwrap().0, own.peer_id());
        assert_eq!(verify(&bound_by(&own), issuer, "another"), None);
        assert_eq!(verify(&bound_by(&own), PeerId([4; 16]), "uid"), None);
        assert_eq!(verify(&bound_by(&other), issuer, "uid"), None);
        assert_eq!(verify("{", issuer, "uid"), None);
    }
}
