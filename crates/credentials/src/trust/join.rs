//! The messages between a joiner and its token's issuer. The member that relays them is not trusted.

use aws_lc_rs::hmac;
use ipnet::Ipv4Net;
use meshwork_api::trust::SignedDocument;
use meshwork_identity::Identity;
use meshwork_wire::{PeerId, frame};
use serde::{Deserialize, Serialize};

use super::document::{sign_under, verify};
use super::{TrustError, request_certificate, requester};
use crate::grant::JoinSettings;
use crate::token::{Token, TokenId};

const WELCOME_LABEL: &str = "meshwork welcome v1";

/// Asks for a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The token.
    pub token: TokenId,
    pub(super) name: String,
    pub(super) request: SignedDocument,
    /// The range that the joiner cannot leave.
    pub(super) held: Option<Ipv4Net>,
    /// An HMAC of the other fields, under the key that only the token and its issuer have.
    proof: Vec<u8>,
}

impl JoinRequest {
    /// `None` for the token of an open mesh.
    #[must_use]
    pub fn new(token: &Token, identity: &Identity, name: String, held: Option<Ipv4Net>) -> Option<Self> {
        let request = request_certificate(identity, token.issuer());
        let mut new = Self { token: token.id(), name, request, held, proof: Vec::new() };
        new.proof =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, token.issuer_key()?), &new.proved()).as_ref().to_vec();
        Some(new)
    }

    /// Returns the joiner's identity.
    ///
    /// # Errors
    /// The sender lacks the token or that identity.
    pub fn verify(&self, issuer: PeerId, key: &[u8; 32]) -> Result<PeerId, TrustError> {
        let proved = hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), &self.proved(), &self.proof);
        proved.map_err(|_| TrustError::Malformed).and_then(|()| requester(&self.request, issuer))
    }

    fn proved(&self) -> Vec<u8> {
        frame::encode(&(self.token, &self.name, &self.request, self.held))
    }
}

/// The issuer's answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// Binds it to the request.
    proof: Vec<u8>,
    /// The joiner's settings.
    pub settings: JoinSettings,
    /// Whether the joiner is ephemeral.
    pub is_ephemeral: bool,
    /// The root and the joiner's certificates.
    pub documents: Vec<SignedDocument>,
}

impl Welcome {
    /// Creates an answer and signs it with the issuer's identity.
    #[must_use]
    pub fn sign(
        issuer: &Identity,
        request: &JoinRequest,
        (settings, is_ephemeral): (JoinSettings, bool),
        documents: Vec<SignedDocument>,
    ) -> SignedDocument {
        let welcome = Self { proof: request.proof.clone(), settings, is_ephemeral, documents };
        sign_under(WELCOME_LABEL, issuer, &serde_json::to_string(&welcome).expect("an answer is valid JSON"))
    }

    /// Reads the result of [`Self::sign`].
    ///
    /// # Errors
    /// It is not that issuer's answer to this request.
    pub fn open(signed: &SignedDocument, issuer: PeerId, request: &JoinRequest) -> Result<Self, TrustError> {
        let is_issuers = verify(WELCOME_LABEL, signed)? == issuer;
        let welcome = serde_json::from_str::<Self>(&signed.statement).ok();
        welcome.filter(|it| is_issuers && it.proof == request.proof).ok_or(TrustError::Malformed)
    }
}
