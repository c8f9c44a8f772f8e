//! Mutual authentication of two nodes by a shared secret.
//!
//! The exchange runs once, on the first stream of a TLS 1.3 connection with verified raw public keys. The dialler sends a proof
//! for each of its secrets, and the acceptor replies with a proof for a shared one. A proof is an HMAC over the role, the TLS
//! exporter (RFC 8446, section 7.5), both public keys, both peer ids, the mesh id and the protocol version. This channel
//! binding prevents replay and reflection. No other data from the peer may be trusted until the exchange completes.

use aws_lc_rs::hmac;
use meshwork_wire::frame::{self, FrameError};
use serde::{Deserialize, Serialize};

use crate::PublicKey;
use crate::secret::{KeyId, MAX_CLUSTER_SECRETS, MAX_SECRETS, Secret, Secrets};

/// Version of the control protocol, bound into every proof.
pub const PROTOCOL: u16 = 1;

/// One proof for each secret that a node can have.
const MAX_PROOFS: usize = MAX_SECRETS + MAX_CLUSTER_SECRETS;

/// Frame size limit in bytes, which bounds memory for unauthenticated peers. Sixteen proofs need 600.
pub const MAX_FRAME: usize = 1024;

/// Label for the TLS exporter (RFC 5705) whose 32 bytes, with an empty context, go into [`Channel::exporter`].
pub const EXPORTER_LABEL: &[u8] = b"EXPORTER-meshwork-admission";

/// The channel binding of a TLS connection.
#[derive(Debug, Clone, Copy)]
pub struct Channel {
    /// TLS exporter under [`EXPORTER_LABEL`].
    pub exporter: [u8; 32],
    /// Our identity.
    pub ours: PublicKey,
    /// The peer's key, authenticated by the TLS handshake.
    pub theirs: PublicKey,
}

/// The peer proved that it knows an accepted secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Admitted {
    /// The secret used. The connection must be closed when it is no longer accepted.
    pub key_id: KeyId,
}

/// The reason for rejecting a peer. [`Refused::code`] is sent as the QUIC close code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// No shared secret, or an invalid proof.
    #[error(
        "mesh secret mismatch: compare the mesh secrets of both hosts (`--secret-file`, or `secret` in the state directory); a locked mesh also refuses hosts without a certificate"
    )]
    WrongSecret,
    /// The secret belongs to a revoked cluster.
    #[error(
        "the cluster's secret has been revoked; to restore it, run `meshctl cluster admit NAME` on a node of another cluster"
    )]
    CutOff,
    /// The secret is restricted to a different cluster.
    #[error(
        "the node's secret is restricted to a different cluster; set --cluster to match the secret, or use the secret of the node's cluster"
    )]
    OtherCluster,
    /// The peer is this node or a clone of it.
    #[error(
        "the peer has this node's own identity; remove this node's address from `--peer`, or give the cloned host a new state directory"
    )]
    OwnIdentity,
    /// The protocol versions are incompatible.
    #[error("the peer does not support control protocol {PROTOCOL}; install the same version on both hosts")]
    Version,
    /// The frame is invalid.
    #[error("malformed admission message ({0}); check that a Meshwork node listens at that address")]
    Malformed(&'static str),
}

impl Refused {
    /// The QUIC close code.
    #[must_use]
    pub const fn code(&self) -> u32 {
        match self {
            Self::WrongSecret => 0x10,
            Self::OwnIdentity => 0x11,
            Self::Version => 0x12,
            Self::Malformed(_) => 0x13,
            Self::CutOff => 0x14,
            Self::OtherCluster => 0x15,
        }
    }

    /// Decodes the peer's close code. It is unauthenticated, so use it only for diagnostics.
    #[must_use]
    pub const fn from_code(code: u32) -> Option<Self> {
        match code {
            0x10 => Some(Self::WrongSecret),
            0x11 => Some(Self::OwnIdentity),
            0x12 => Some(Self::Version),
            0x13 => Some(Self::Malformed("reported by the peer")),
            0x14 => Some(Self::CutOff),
            0x15 => Some(Self::OtherCluster),
            _ => None,
        }
    }
}

impl From<FrameError> for Refused {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::UnknownFormat(_) => Self::Version,
            FrameError::TooLong { .. } => Self::Malformed("too long"),
            FrameError::Malformed(what) => Self::Malformed(what),
        }
    }
}

/// First frame, from the dialler.
#[derive(Debug, Serialize, Deserialize)]
struct Opening {
    version: u16,
    proofs: Vec<Proof>,
}

/// Second and last frame, from the acceptor.
#[derive(Debug, Serialize, Deserialize)]
struct Answer {
    version: u16,
    proof: Proof,
}

#[derive(Debug, Serialize, Deserialize)]
struct Proof {
    key_id: KeyId,
    mac: [u8; 32],
}

/// The side that opened the connection.
#[derive(Debug)]
pub struct Dialler {
    secrets: Secrets,
    transcript: Transcript,
}

impl Dialler {
    /// Starts the exchange and returns the first frame to send.
    ///
    /// # Errors
    /// [`Refused::OwnIdentity`] if the peer has this node's identity.
    pub fn new(secrets: &Secrets, channel: &Channel) -> Result<(Self, Vec<u8>), Refused> {
        let transcript = Transcript::new(channel, Role::Dialler)?;
        let proofs = secrets.iter().map(|secret| transcript.prove(Role::Dialler, secret)).collect();
        let opening = frame::encode(&Opening { version: PROTOCOL, proofs });
        Ok((Self { secrets: secrets.clone(), transcript }, opening))
    }

    /// Verifies the acceptor's response.
    ///
    /// # Errors
    /// [`Refused`] if verification fails. The caller must close the connection.
    pub fn receive(self, answer: &[u8]) -> Result<Admitted, Refused> {
        let answer: Answer = frame::decode(answer, MAX_FRAME)?;
        check_version(answer.version)?;
        let secret = self.secrets.by_key_id(answer.proof.key_id).ok_or(Refused::WrongSecret)?;
        if !self.transcript.check(Role::Acceptor, secret, &answer.proof) {
            return Err(Refused::WrongSecret);
        }
        Ok(Admitted { key_id: answer.proof.key_id })
    }
}

/// The side that was dialled.
#[derive(Debug)]
pub struct Acceptor {
    secrets: Secrets,
    transcript: Transcript,
}

impl Acceptor {
    /// Waits for the dialler's frame.
    ///
    /// # Errors
    /// [`Refused::OwnIdentity`] when the connection comes from this identity.
    pub fn new(secrets: &Secrets, channel: &Channel) -> Result<Self, Refused> {
        Ok(Self { secrets: secrets.clone(), transcript: Transcript::new(channel, Role::Acceptor)? })
    }

    /// Verifies the dialler's frame and returns the response.
    ///
    /// # Errors
    /// [`Refused`] if verification fails. The caller must close the connection with its code, without responding.
    pub fn receive(self, opening: &[u8]) -> Result<(Vec<u8>, Admitted), Refused> {
        let opening: Opening = frame::decode(opening, MAX_FRAME)?;
        check_version(opening.version)?;
        if opening.proofs.len() > MAX_PROOFS {
            return Err(Refused::Malformed("more than sixteen proofs"));
        }
        let matched = |proof: &Proof| {
            let secret = self.secrets.by_key_id(proof.key_id)?;
            self.transcript.check(Role::Dialler, secret, proof).then_some(secret)
        };
        let secret = opening.proofs.iter().find_map(matched).ok_or_else(|| self.refusal(&opening.proofs))?;
        let proof = self.transcript.prove(Role::Acceptor, secret);
        let admitted = Admitted { key_id: proof.key_id };
        Ok((frame::encode(&Answer { version: PROTOCOL, proof }), admitted))
    }

    /// Reveals a revocation only to peers that prove the revoked secret.
    fn refusal(&self, proofs: &[Proof]) -> Refused {
        let is_revoked = |proof: &Proof| {
            let mut revoked = self.secrets.revoked().filter(|secret| secret.key_id() == proof.key_id);
            revoked.any(|secret| self.transcript.check(Role::Dialler, secret, proof))
        };
        if proofs.iter().any(is_revoked) { Refused::CutOff } else { Refused::WrongSecret }
    }
}

const fn check_version(theirs: u16) -> Result<(), Refused> {
    if theirs == PROTOCOL { Ok(()) } else { Err(Refused::Version) }
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Dialler = 1,
    Acceptor = 2,
}

/// What a proof covers besides role and secret.
#[derive(Debug)]
struct Transcript {
    exporter: [u8; 32],
    dialler: PublicKey,
    acceptor: PublicKey,
}

impl Transcript {
    fn new(channel: &Channel, ours: Role) -> Result<Self, Refused> {
        if channel.ours == channel.theirs {
            return Err(Refused::OwnIdentity);
        }
        let (dialler, acceptor) = match ours {
            Role::Dialler => (channel.ours, channel.theirs),
            Role::Acceptor => (channel.theirs, channel.ours),
        };
        Ok(Self { exporter: channel.exporter, dialler, acceptor })
    }

    fn prove(&self, role: Role, secret: &Secret) -> Proof {
        let tag = hmac::sign(&admission_key(secret), &self.bytes(role, secret));
        Proof { key_id: secret.key_id(), mac: tag.as_ref().try_into().expect("HMAC-SHA-256 has 32 bytes") }
    }

    /// Verifies `proof` in constant time.
    fn check(&self, role: Role, secret: &Secret, proof: &Proof) -> bool {
        hmac::verify(&admission_key(secret), &self.bytes(role, secret), &proof.mac).is_ok()
    }

    /// Every part has a fixed length, so the concatenation is unambiguous.
    fn bytes(&self, role: Role, secret: &Secret) -> Vec<u8> {
        [
            &[role as u8][..],
            &self.exporter,
            &self.dialler.0,
            &self.acceptor.0,
            &self.dialler.peer_id().0,
            &self.acceptor.peer_id().0,
            &secret.mesh_id(),
            &PROTOCOL.to_be_bytes(),
        ]
        .concat()
    }
}

fn admission_key(secret: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.derive(b"admit")[..])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Identity;

    fn secrets(bytes: &[u8]) -> Secrets {
        Secrets::new(bytes.iter().map(|&byte| Secret::generate([byte; 32])).collect()).expect("they differ")
    }

    fn channels() -> (Channel, Channel) {
        let (one, other) = (Identity::from_seed([1; 32]).public_key(), Identity::from_seed([2; 32]).public_key());
        let exporter = [9; 32];
        (Channel { exporter, ours: one, theirs: other }, Channel { exporter, ours: other, theirs: one })
    }

    fn admit(dialler: &[u8], acceptor: &[u8]) -> Result<(Admitted, Admitted), Refused> {
        let (near, far) = channels();
        let (dialler, opening) = Dialler::new(&secrets(dialler), &near)?;
        let (answer, theirs) = Acceptor::new(&secrets(acceptor), &far)?.receive(&opening)?;
        Ok((dialler.receive(&answer)?, theirs))
    }

    #[test]
    fn two_nodes_with_one_secret_admit_each_other() {
        let key_id = Secret::generate([1; 32]).key_id();
        assert_eq!(admit(&[1], &[1]), Ok((Admitted { key_id }, Admitted { key_id })));
    }

    #[test]
    fn any_common_secret_will_do_and_the_diallers_order_decides() {
        let admitted = Admitted { key_id: Secret::generate([3; 32]).key_id() };
        assert_eq!(admit(&[1, 2, 3, 4], &[5, 3, 6]), Ok((admitted, admitted)));
        assert_eq!(admit(&[3, 4], &[4, 3]), Ok((admitted, admitted)));
    }

    #[test]
    fn a_cluster_secret_admits_members_until_revoked() {
        let (near, far) = channels();
        let of_b = vec![("b".to_owned(), Secret::generate([2; 32]))];
        let mesh = secrets(&[1]).with_limited(of_b).expect("they differ");
        let call = |dialler: &Secrets, acceptor: &Secrets| {
            let (dialler, opening) = Dialler::new(dialler, &near)?;
            let (answer, _) = Acceptor::new(acceptor, &far)?.receive(&opening)?;
            dialler.receive(&answer)
        };
        let key_id = |byte| Ok(Admitted { key_id: Secret::generate([byte; 32]).key_id() });
        assert_eq!([call(&secrets(&[2]), &mesh), call(&mesh, &secrets(&[2]))], [key_id(2), key_id(2)]);
        assert_eq!(call(&mesh, &mesh), key_id(1), "the mesh's own secret comes first");
        let revoked = mesh.cutting(|cluster| cluster == "b");
        assert_eq!(call(&secrets(&[2]), &revoked), Err(Refused::CutOff));
        assert_eq!(call(&secrets(&[3]), &revoked), Err(Refused::WrongSecret));
        assert_eq!(call(&revoked, &secrets(&[2])), Err(Refused::WrongSecret), "it is not proven to them any more");
    }

    #[test]
    fn no_peer_is_admitted_without_a_common_secret() {
        assert_eq!(admit(&[1, 2], &[3, 4]), Err(Refused::WrongSecret));
    }

    #[test]
    fn a_known_key_id_without_its_secret_proves_nothing() {
        let (near, far) = channels();
        let proof = Proof { key_id: Secret::generate([1; 32]).key_id(), mac: [0; 32] };
        let opening = frame::encode(&Opening { version: PROTOCOL, proofs: vec![proof] });
        assert_eq!(receive(&far, &opening), Err(Refused::WrongSecret));
        let (dialler, _) = Dialler::new(&secrets(&[1]), &near).expect("two identities");
        let proof = Proof { key_id: Secret::generate([1; 32]).key_id(), mac: [0; 32] };
        assert_eq!(dialler.receive(&frame::encode(&Answer { version: PROTOCOL, proof })), Err(Refused::WrongSecret));
    }

    fn receive(channel: &Channel, opening: &[u8]) -> Result<Admitted, Refused> {
        Acceptor::new(&secrets(&[1]), channel)?.receive(opening).map(|(_, admitted)| admitted)
    }

    #[test]
    fn a_reflected_proof_is_rejected() {
        let (near, far) = channels();
        let (dialler, opening) = Dialler::new(&secrets(&[1]), &near).expect("two identities");
        let mut opened: Opening = frame::decode(&opening, MAX_FRAME).expect("our own frame");
        let proof = opened.proofs.remove(0);
        let mirrored = frame::encode(&Answer { version: PROTOCOL, proof });
        assert_eq!(dialler.receive(&mirrored), Err(Refused::WrongSecret));
        // Opened back over the same connection, as if the acceptor had dialled.
        assert_eq!(receive(&near, &opening), Err(Refused::WrongSecret));
        assert!(receive(&far, &opening).is_ok());
    }

    #[test]
    fn a_proof_fits_one_connection_and_one_pair_of_keys() {
        let (near, far) = channels();
        let (_, opening) = Dialler::new(&secrets(&[1]), &near).expect("two identities");
        assert_eq!(receive(&Channel { exporter: [8; 32], ..far }, &opening), Err(Refused::WrongSecret));
        let third = Identity::from_seed([3; 32]).public_key();
        assert_eq!(receive(&Channel { theirs: third, ..far }, &opening), Err(Refused::WrongSecret));
        assert_eq!(receive(&Channel { ours: third, ..far }, &opening), Err(Refused::WrongSecret));
    }

    #[test]
    fn ones_own_identity_is_refused_on_both_sides() {
        let (near, _) = channels();
        let mirror = Channel { theirs: near.ours, ..near };
        assert_eq!(Dialler::new(&secrets(&[1]), &mirror).err(), Some(Refused::OwnIdentity));
        assert_eq!(Acceptor::new(&secrets(&[1]), &mirror).err(), Some(Refused::OwnIdentity));
    }

    #[test]
    fn other_versions_long_frames_and_too_many_proofs_are_refused() {
        let (_, far) = channels();
        let newer = frame::encode(&Opening { version: PROTOCOL + 1, proofs: vec![] });
        assert_eq!(receive(&far, &newer), Err(Refused::Version));
        assert_eq!(receive(&far, &[frame::FORMAT + 1]), Err(Refused::Version));
        assert_eq!(receive(&far, &[frame::FORMAT; MAX_FRAME + 1]), Err(Refused::Malformed("too long")));
        let proofs = (0..17).map(|_| Proof { key_id: [0; 4], mac: [0; 32] }).collect();
        let many = frame::encode(&Opening { version: PROTOCOL, proofs });
        assert_eq!(receive(&far, &many), Err(Refused::Malformed("more than sixteen proofs")));
    }

    #[test]
    fn codes_read_back() {
        use Refused::{CutOff, OtherCluster, OwnIdentity, Version, WrongSecret};
        for refused in [WrongSecret, OwnIdentity, Version, CutOff, OtherCluster] {
            assert_eq!(Refused::from_code(refused.code()), Some(refused));
        }
        assert_eq!(Refused::from_code(0), None);
    }

    #[test]
    fn frames_keep_their_bytes() {
        let hex = |bytes: &[u8]| data_encoding::HEXLOWER.encode(bytes);
        let (near, far) = channels();
        let (_, opening) = Dialler::new(&secrets(&[1]), &near).expect("two identities");
        assert_eq!(hex(&opening), "010101f0797a5ebc7a4df8b343e9bdc69e5a471b6860c330de493597a515e785769f40b238c401");
        let (answer, _) =
            Acceptor::new(&secrets(&[1]), &far).and_then(|side| side.receive(&opening)).expect("admitted");
        assert_eq!(hex(&answer), "0101f0797a5ee968524c369d92eb65a88401732575277f00b5348dd4d6fd8afe08b87e827a37");
    }

    proptest! {
        #[test]
        fn random_bytes_admit_no_peer(bytes in proptest::collection::vec(any::<u8>(), 0..200), framed: bool) {
            let bytes = if framed { [&[frame::FORMAT, PROTOCOL as u8], &bytes[..]].concat() } else { bytes };
            let (near, far) = channels();
            prop_assert!(receive(&far, &bytes).is_err());
            let (dialler, _) = Dialler::new(&secrets(&[1]), &near).expect("two identities");
            prop_assert!(dialler.receive(&bytes).is_err());
        }
    }
}
