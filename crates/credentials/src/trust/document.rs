//! Statements and their signatures. The signature covers the JSON text, so a later release can add fields.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::BASE64_NOPAD;
use ipnet::Ipv4Net;
use meshwork_api::trust::{Claims, SignedDocument};
use meshwork_identity::{Identity, PublicKey, Signature};
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};

use super::{TrustError, claims};

const STATEMENT_LABEL: &str = "meshwork trust statement v1";
const REQUEST_LABEL: &str = "meshwork certificate request v1";
const MAX_STATEMENT_BYTES: usize = 6 << 10;
const MAX_ADMINISTRATORS: usize = 32;
pub(super) const MAX_REMOVED: usize = 64;

/// The first 128 bits of a SHA-256 hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest(PeerId);

impl Digest {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(PeerId(*digest(&SHA256, bytes).as_ref().first_chunk().expect("SHA-256 has 32 bytes")))
    }

    /// The ID of the document in which `signer` makes a statement.
    #[must_use]
    pub fn of_statement(signer: PeerId, statement: &str) -> Self {
        Self::of(&[&signer.0, statement.as_bytes()].concat())
    }

    pub(super) const fn number(self) -> u128 {
        u128::from_be_bytes(self.0.0)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Digest {
    type Err = TrustError;

    fn from_str(text: &str) -> Result<Self, TrustError> {
        let invalid = |_| TrustError::Invalid("root ID".to_owned(), "the 32 hex digits from `meshctl trust status`");
        text.trim().parse().map(Self).map_err(invalid)
    }
}

/// Names the administrators and the mode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Root {
    /// Rises with each change.
    pub serial: u64,
    /// Whether certificates are enforced.
    pub enforce: bool,
    /// The IDs of their keys.
    pub administrators: BTreeSet<PeerId>,
    /// The latest removals of administrators, each with the serial of the root that made it.
    pub(super) removed: BTreeSet<(u64, PeerId)>,
    /// The range from which edge hosts get their own.
    pub edge_range: Ipv4Net,
}

impl Root {
    /// Whether this root knows of all removals in `other`. One from the far side of a partition may not, and must not undo them.
    pub(super) fn has_removals_of(&self, other: &Self) -> bool {
        let oldest = self.removed.first().filter(|_| self.removed.len() == MAX_REMOVED);
        other.removed.difference(&self.removed).all(|missing| Some(missing) < oldest)
    }
}

/// Binds claims to an identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Certificate {
    /// The identity.
    pub subject: PeerId,
    pub(super) serial: u64,
    /// What it may claim and do.
    pub claims: Claims,
    /// The UID of its Kubernetes Node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node_uid: String,
    /// The subject's consent, without which one issuer could replace or revoke the certificates of another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) request: Option<SignedDocument>,
}

/// What a document says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Statement {
    /// A root.
    Root(Root),
    /// A certificate.
    Certificate(Box<Certificate>),
    /// Excludes an identity permanently.
    Revocation(PeerId),
    /// A serial, and the keyrings that an administrator node uses.
    Keyrings(u64, BTreeSet<Digest>),
}

/// The mesh's random ID keeps a key that administers several meshes from having its statements replayed in another.
#[derive(Serialize, Deserialize)]
struct Envelope {
    mesh: Digest,
    says: Statement,
}

impl Statement {
    /// Reads the text that is signed.
    ///
    /// # Errors
    /// It is malformed or exceeds a limit.
    pub fn parse(text: &str) -> Result<Self, TrustError> {
        parse(text).map(|envelope| envelope.says)
    }

    pub(super) fn into_text(self, mesh: Digest) -> String {
        serde_json::to_string(&Envelope { mesh, says: self }).expect("a statement is valid JSON")
    }

    pub(super) fn validate(&self) -> Result<(), TrustError> {
        match self {
            Self::Root(root) if !(1..=MAX_ADMINISTRATORS).contains(&root.administrators.len()) => {
                Err(TrustError::Invalid("number of administrators".to_owned(), "1 to 32"))
            }
            Self::Root(Root { edge_range: range, .. })
                if *range != range.trunc() || !(8..=28).contains(&range.prefix_len()) =>
            {
                Err(TrustError::Invalid(format!("edge range {range}"), "a network from /8 to /28"))
            }
            Self::Certificate(certificate) => claims::validate(&certificate.claims),
            _ => Ok(()),
        }
    }
}

fn parse(text: &str) -> Result<Envelope, TrustError> {
    let envelope = (text.len() <= MAX_STATEMENT_BYTES).then(|| serde_json::from_str::<Envelope>(text).ok());
    let envelope = envelope.flatten().ok_or(TrustError::Malformed)?;
    envelope.says.validate().map(|()| envelope)
}

/// A decoded document, whose signature may not have been checked yet.
#[derive(Debug, Clone)]
pub(super) struct Document {
    pub(super) signed: SignedDocument,
    pub(super) id: Digest,
    pub(super) signer: PeerId,
    pub(super) mesh: Digest,
    pub(super) statement: Statement,
}

impl Document {
    pub(super) fn decode(signed: SignedDocument) -> Result<Self, TrustError> {
        let signer = PublicKey(bytes(&signed.key)?).peer_id();
        let unsigned = Self::unsigned(signer, &signed.statement)?;
        Ok(Self { signed, ..unsigned })
    }

    pub(super) fn unsigned(signer: PeerId, text: &str) -> Result<Self, TrustError> {
        let Envelope { mesh, says } = parse(text)?;
        Ok(Self {
            signed: SignedDocument::default(),
            id: Digest::of_statement(signer, text),
            signer,
            mesh,
            statement: says,
        })
    }

    pub(super) fn verify(&self) -> Result<(), TrustError> {
        verify(STATEMENT_LABEL, &self.signed)?;
        match self.certificate().and_then(|it| Some((it.subject, it.request.as_ref()?))) {
            Some((subject, request)) if requester(request, self.signer)? != subject => Err(TrustError::Malformed),
            _ => Ok(()),
        }
    }

    pub(super) const fn certificate(&self) -> Option<&Certificate> {
        if let Statement::Certificate(certificate) = &self.statement { Some(certificate) } else { None }
    }

    /// Of two documents about the same thing, the greater one wins.
    pub(super) fn rank(&self) -> (u64, bool, Digest) {
        match &self.statement {
            Statement::Root(root) => (root.serial, root.enforce, self.id),
            Statement::Certificate(certificate) => (certificate.serial, false, self.id),
            Statement::Keyrings(serial, _) => (*serial, false, self.id),
            Statement::Revocation(_) => (0, false, self.id),
        }
    }

    pub(super) const fn size(&self) -> usize {
        self.signed.key.len() + self.signed.statement.len() + self.signed.signature.len()
    }
}

/// Signs a statement of a [`super::Planner`].
#[must_use]
pub fn sign(key: &Identity, statement: &str) -> SignedDocument {
    sign_under(STATEMENT_LABEL, key, statement)
}

/// Consents to certificates from an issuer.
#[must_use]
pub fn request_certificate(subject: &Identity, issuer: PeerId) -> SignedDocument {
    sign_under(REQUEST_LABEL, subject, &issuer.to_string())
}

/// Verifies the result of [`request_certificate`], and returns its subject.
///
/// # Errors
/// It is invalid or meant for another issuer.
pub fn requester(request: &SignedDocument, issuer: PeerId) -> Result<PeerId, TrustError> {
    if request.statement == issuer.to_string() { verify(REQUEST_LABEL, request) } else { Err(TrustError::Malformed) }
}

pub(super) fn sign_under(label: &str, key: &Identity, text: &str) -> SignedDocument {
    let mut signed = SignedDocument::default();
    (signed.key, signed.statement) = (BASE64_NOPAD.encode(&key.public_key().0), text.to_owned());
    signed.signature = BASE64_NOPAD.encode(&key.sign(format!("{label}\0{text}").as_bytes()).0);
    signed
}

/// Returns the signer.
pub(super) fn verify(label: &str, signed: &SignedDocument) -> Result<PeerId, TrustError> {
    let (key, signature) = (PublicKey(bytes(&signed.key)?), Signature(bytes(&signed.signature)?));
    let is_valid = key.verify(format!("{label}\0{}", signed.statement).as_bytes(), &signature);
    is_valid.then(|| key.peer_id()).ok_or(TrustError::Malformed)
}

fn bytes<const N: usize>(text: &str) -> Result<[u8; N], TrustError> {
    BASE64_NOPAD.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok()).ok_or(TrustError::Malformed)
}
