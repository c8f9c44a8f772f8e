//! Why a document or a change is refused.

use ipnet::Ipv4Net;
use meshwork_wire::PeerId;

/// Why a document or a change is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each message describes its variant")]
pub enum TrustError {
    #[error("the document is malformed, or its signature is invalid; create it again")]
    Malformed,
    #[error("the file is damaged or from a newer release; replace it with the same file of another node")]
    Damaged,
    #[error("this mesh is open; lock it first with `meshctl trust enable`")]
    Open,
    #[error("this mesh is locked already; `meshctl trust status` shows its administrators")]
    Locked,
    #[error("the root does not follow this node's; if it is genuine, run `meshctl trust accept {0}`")]
    ForeignRoot(String),
    #[error("{} is not an administrator; use an administrator node or --key (see `meshctl trust status`)", .0.short())]
    NotAdministrator(PeerId),
    #[error("{} is neither an administrator nor an issuer; `meshctl trust status` shows who is", .0.short())]
    NotIssuer(PeerId),
    #[error("the issuer's own certificate does not cover the requested {0}; ask an administrator")]
    Exceeds(&'static str),
    #[error(
        "an issuer certifies and revokes only the nodes that have joined through it, unlike {0}; ask an administrator"
    )]
    NotSubject(String),
    #[error("invalid {0}; use {1}")]
    Invalid(String, &'static str),
    #[error("unknown node or key {0:?}; give a name from `meshctl trust status`, or an ID of 32 hex digits")]
    Unknown(String),
    #[error("{0:?} matches several nodes; give an ID from `meshctl trust status`")]
    Ambiguous(String),
    #[error("the identity {} is revoked; delete the state directory of its node, and join again", .0.short())]
    Revoked(PeerId),
    #[error("{0} is an administrator; first run `meshctl trust admin remove {0}` as another one")]
    IsAdministrator(String),
    #[error("{0} is not among the administrators; `meshctl trust status` lists them")]
    NotListed(String),
    #[error("a signer cannot remove or revoke itself; use another administrator")]
    Oneself,
    #[error(
        "another certificate has the name {0}; if that host has just stopped, try again, and otherwise choose another with --name or run `meshctl peer revoke {1}`"
    )]
    NameInUse(String, PeerId),
    #[error(
        "this host still holds addresses of {0}, which the token does not give it; revoke it, delete its state directory, and join again"
    )]
    HoldsRange(Ipv4Net),
    #[error("the edge range {0} has no free /{1} for this issuer; widen it with `meshctl trust edge-range`")]
    NoRange(Ipv4Net, u8),
    #[error("the edge range {0} {1}; choose another")]
    EdgeRange(Ipv4Net, String),
    #[error("{0}; correct that, remove nodes that are gone with `meshctl peer remove`, or use --force")]
    WouldCutOff(String),
    #[error("the documents of {} have reached their size limit; sign with another key", .0.short())]
    Full(PeerId),
}
