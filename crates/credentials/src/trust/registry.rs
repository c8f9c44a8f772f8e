//! The documents that a node has accepted, and what follows from them.
//!
//! A document is stored only while its signer has authority, and counts only while the signer keeps it. Given one root, the
//! outcome depends on the set of documents and not on their order.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_api::trust::{Claims, Role, SignedDocument, TrustMode};
use meshwork_wire::{PeerId, frame};
use serde::{Deserialize, Serialize};

use super::claims::check_within;
use super::document::Document;
use super::{Certificate, Digest, Root, Statement, TrustError};

/// The file in the state directory. It contains no secret.
pub const REGISTRY_FILE: &str = "trust";
/// Size limit of that file.
pub const MAX_REGISTRY_BYTES: usize = 2 << 30;
/// Room for the certificates and revocations of about 70,000 nodes.
const MAX_BYTES_PER_SIGNER: usize = 64 << 20;

/// Keeps a stolen administrator from using up the serials of roots.
const MAX_SERIAL_STEP: u64 = 1 << 16;

/// Who supplies a document. This matters only for the first root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Source {
    /// The node's operator, or the issuer of its token.
    Operator,
    /// A holder of this node's own secret.
    Member,
    /// Any other node.
    Stranger,
}

/// What has changed since [`Registry::take_changes`] was last called.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changes {
    /// Whether the root has, which can affect every node.
    pub root: bool,
    /// Whether the revoked identities have.
    pub revocations: bool,
    /// The identities whose certificate or revocation has.
    pub subjects: BTreeSet<PeerId>,
}

/// What a document is about. Each signer has one document per slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Slot {
    Root(Digest),
    Keyrings,
    Certificate(PeerId),
    Revocation(PeerId),
}

/// The decisions of this node's operator.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Choices {
    /// A root to follow, whoever has signed it.
    awaited: Option<Digest>,
    /// Meshes that were reset, and that the remaining nodes must not bring back.
    retired: BTreeSet<Digest>,
}

/// One node's copy of the documents.
#[derive(Debug, Clone, Default)]
pub struct Registry {
    choices: Choices,
    /// By their position, which is the order of their arrival here.
    documents: BTreeMap<u64, Document>,
    last: u64,
    slots: BTreeMap<Slot, BTreeMap<PeerId, u64>>,
    bytes: BTreeMap<PeerId, usize>,
    root: Option<u64>,
    /// The certificate that counts for each subject, unless that is revoked.
    certified: BTreeMap<PeerId, u64>,
    revoked: BTreeSet<PeerId>,
    /// Rises whenever a refused document may have become acceptable.
    generation: u64,
    changes: Option<Changes>,
}

/// Inputs.
impl Registry {
    /// Reads the result of [`Self::to_saved`]. The checksum stands in for the signatures, which were checked on arrival.
    ///
    /// # Errors
    /// [`TrustError::Damaged`].
    pub fn restore(saved: &[u8]) -> Result<Self, TrustError> {
        let whole = saved.split_last_chunk().filter(|(body, sum)| Digest::of(body).number().to_be_bytes() == **sum);
        let decoded = whole.and_then(|(body, _)| frame::decode(body, MAX_REGISTRY_BYTES).ok());
        let (choices, documents): (_, Vec<SignedDocument>) = decoded.ok_or(TrustError::Damaged)?;
        let mut registry = Self { choices, ..Self::default() };
        for signed in documents {
            registry.store(Document::decode(signed).map_err(|_| TrustError::Damaged)?);
        }
        registry.resolve_all();
        Ok(registry)
    }

    /// Adds a document. One that is known or superseded changes nothing.
    ///
    /// # Errors
    /// It is invalid, or its signer has no authority.
    pub fn insert(&mut self, signed: SignedDocument, source: Source) -> Result<(), TrustError> {
        let new = Document::decode(signed)?;
        if !self.is_wanted(&new, source)? {
            return Ok(());
        }
        new.verify()?;
        if self.mesh().is_some_and(|mesh| mesh != new.mesh) {
            self.reset();
        }
        self.choices.awaited.take_if(|awaited| *awaited == new.id);
        let slot = slot_of(&new);
        let subject = if let Slot::Certificate(id) | Slot::Revocation(id) = slot { Some(id) } else { None };
        let was_issuer = subject.is_some_and(|subject| self.issuer(subject).is_some());
        self.store(new);
        match subject {
            Some(subject) if !was_issuer && self.issuer(subject).is_none() => self.resolve(subject),
            None if slot == Slot::Keyrings => {}
            _ => self.resolve_all(),
        }
        Ok(())
    }

    /// Follows a root once it arrives, whoever has signed it.
    pub fn accept(&mut self, root: Digest) {
        // A repeated command must not return to an earlier root.
        self.choices.awaited = Some(root).filter(|root| !self.slots.contains_key(&Slot::Root(*root)));
        self.generation += 1;
        self.changes.get_or_insert_default();
    }

    /// Discards all documents.
    pub fn reset(&mut self) {
        let choices =
            Choices { awaited: None, retired: self.choices.retired.iter().copied().chain(self.mesh()).collect() };
        let changes = Some(Changes { root: true, revocations: true, subjects: BTreeSet::new() });
        *self = Self { choices, last: self.last, generation: self.generation + 1, changes, ..Self::default() };
    }

    /// `Some` if the registry has to be saved.
    pub const fn take_changes(&mut self) -> Option<Changes> {
        self.changes.take()
    }

    fn is_wanted(&self, new: &Document, source: Source) -> Result<bool, TrustError> {
        let foreign = || Err(TrustError::ForeignRoot(new.id.to_string()));
        let is_root = matches!(new.statement, Statement::Root(_));
        if is_root && self.choices.awaited == Some(new.id) {
            return Ok(true);
        }
        let Some((head, root)) = self.head().zip(self.root()) else {
            let is_first = self.choices.awaited.is_none() && !self.choices.retired.contains(&new.mesh);
            return match source {
                _ if !is_root => Err(TrustError::Open),
                Source::Operator => Ok(true),
                Source::Member if is_first => Ok(true),
                _ => foreign(),
            };
        };
        if new.mesh != head.mesh {
            return if is_root { foreign() } else { Err(TrustError::Malformed) };
        }
        if self.signed_by(slot_of(new), new.signer).is_some_and(|known| known.rank() >= new.rank()) {
            return Ok(false);
        }
        match &new.statement {
            Statement::Root(next) => {
                // Of two concurrent roots, one that removes an administrator wins whatever its serial.
                if root.has_removals_of(next) && (new.rank() < head.rank() || !next.has_removals_of(root)) {
                    return Ok(false);
                }
                if !self.is_administrator(new.signer)
                    || !next.has_removals_of(root)
                    || next.serial.saturating_sub(root.serial) > MAX_SERIAL_STEP
                {
                    return foreign();
                }
            }
            statement => self.authorize(new.signer, statement)?,
        }
        let used = self.bytes.get(&new.signer).copied().unwrap_or_default();
        // The reserve lets a signer revoke and hand over after it can no longer certify.
        let limit = MAX_BYTES_PER_SIGNER + if new.certificate().is_some() { 0 } else { MAX_BYTES_PER_SIGNER / 8 };
        if used + new.size() > limit { Err(TrustError::Full(new.signer)) } else { Ok(true) }
    }

    /// Checks that a signer may make a statement now.
    pub(super) fn authorize(&self, signer: PeerId, statement: &Statement) -> Result<(), TrustError> {
        let issuer = || self.issuer(signer).ok_or(TrustError::NotIssuer(signer));
        let (subject, has_consent) = match statement {
            _ if self.is_administrator(signer) => return Ok(()),
            Statement::Root(_) | Statement::Keyrings(..) => return Err(TrustError::NotAdministrator(signer)),
            Statement::Certificate(it) => {
                check_within(&it.claims, issuer()?).map(|()| (it.subject, it.request.is_some()))?
            }
            Statement::Revocation(subject) => {
                issuer()?;
                let own = self.signed_by(Slot::Certificate(*subject), signer).and_then(Document::certificate);
                // An administrator's certificate takes a host from its issuer, but a Kubernetes node still ends with its Node.
                let mut others = self.by_administrators(Slot::Certificate(*subject)).filter_map(Document::certificate);
                (
                    *subject,
                    own.is_some_and(|it| it.request.is_some())
                        && others.all(|it| !it.node_uid.is_empty())
                        && self.issuer(*subject).is_none(),
                )
            }
        };
        if has_consent { Ok(()) } else { Err(TrustError::NotSubject(subject.short())) }
    }

    fn store(&mut self, new: Document) {
        self.last += 1;
        let replaced = self.slots.entry(slot_of(&new)).or_default().insert(new.signer, self.last);
        let freed = replaced.and_then(|position| self.documents.remove(&position)).map_or(0, |old| old.size());
        let used = self.bytes.entry(new.signer).or_default();
        *used = *used + new.size() - freed;
        let changes = self.changes.get_or_insert_default();
        if matches!(new.statement, Statement::Root(_)) {
            (self.root, changes.root) = (Some(self.last), true);
        }
        self.documents.insert(self.last, new);
    }

    fn resolve_all(&mut self) {
        self.generation += 1;
        for slot in Vec::from_iter(self.slots.keys().copied()) {
            if let Slot::Certificate(subject) | Slot::Revocation(subject) = slot {
                self.resolve(subject);
            }
        }
    }

    fn resolve(&mut self, subject: PeerId) {
        let valid = |slot| self.in_slot(slot).filter(|(_, it)| self.authorize(it.signer, &it.statement).is_ok());
        let is_revoked = !self.is_administrator(subject) && valid(Slot::Revocation(subject)).next().is_some();
        let best =
            valid(Slot::Certificate(subject)).max_by_key(|(_, it)| (self.is_administrator(it.signer), it.rank()));
        let best = best.map(|(position, _)| position).filter(|_| !is_revoked);
        let before = match best {
            Some(position) => self.certified.insert(subject, position),
            None => self.certified.remove(&subject),
        };
        let has_flipped = if is_revoked { self.revoked.insert(subject) } else { self.revoked.remove(&subject) };
        let changes = self.changes.get_or_insert_default();
        changes.revocations |= has_flipped;
        changes.subjects.extend((has_flipped || before != best).then_some(subject));
    }
}

/// Queries.
impl Registry {
    /// `None` in an open mesh.
    #[must_use]
    pub fn root(&self) -> Option<&Root> {
        if let Statement::Root(root) = &self.head()?.statement { Some(root) } else { None }
    }

    /// The ID of that root.
    #[must_use]
    pub fn root_id(&self) -> Option<Digest> {
        Some(self.head()?.id)
    }

    /// The root of [`Self::accept`], until it arrives.
    #[must_use]
    pub const fn awaited(&self) -> Option<Digest> {
        self.choices.awaited
    }

    /// The mode of the root.
    #[must_use]
    pub fn mode(&self) -> TrustMode {
        self.root().map_or(TrustMode::Open, |root| if root.enforce { TrustMode::Enforce } else { TrustMode::Audit })
    }

    /// Whether the root lists a key.
    #[must_use]
    pub fn is_administrator(&self, id: PeerId) -> bool {
        self.root().is_some_and(|root| root.administrators.contains(&id))
    }

    /// Whether a key has a role or is an administrator.
    #[must_use]
    pub fn has_role(&self, id: PeerId, role: Role) -> bool {
        self.is_administrator(id) || self.claims(id).is_some_and(|claims| claims.roles.contains(&role))
    }

    /// A subject's valid certificate, and its signer.
    #[must_use]
    pub fn certificate(&self, subject: PeerId) -> Option<(&Certificate, PeerId)> {
        let document = self.certifying(subject)?;
        Some((document.certificate()?, document.signer))
    }

    /// The ID of that certificate.
    #[must_use]
    pub fn certificate_id(&self, subject: PeerId) -> Option<Digest> {
        Some(self.certifying(subject)?.id)
    }

    /// The claims in that certificate.
    #[must_use]
    pub fn claims(&self, subject: PeerId) -> Option<&Claims> {
        Some(&self.certificate(subject)?.0.claims)
    }

    /// The holders of valid certificates.
    pub fn certified(&self) -> impl Iterator<Item = (PeerId, &Claims)> {
        self.certified.keys().filter_map(|subject| Some((*subject, self.claims(*subject)?)))
    }

    /// The range of an edge host, which has no other IPv4 range.
    #[must_use]
    pub fn own_range(&self, claims: &Claims) -> Option<IpNet> {
        let (edge, mut ranges) =
            (IpNet::V4(self.root()?.edge_range), claims.ranges.iter().filter(|it| it.addr().is_ipv4()));
        ranges.clone().next().copied().filter(|_| ranges.all(|range| edge.contains(range)))
    }

    /// Whether any edge host was ever certified. Pods may still send to one that is revoked.
    #[must_use]
    pub fn has_edge_hosts(&self) -> bool {
        self.ever_certified().any(|it| self.own_range(&it.claims).is_some())
    }

    pub(super) fn ever_certified(&self) -> impl Iterator<Item = &Certificate> {
        self.documents.values().filter_map(Document::certificate)
    }

    /// The revoked identities.
    #[must_use]
    pub const fn revoked(&self) -> &BTreeSet<PeerId> {
        &self.revoked
    }

    /// The keyrings that administrator nodes use.
    #[must_use]
    pub fn keyrings(&self) -> BTreeSet<Digest> {
        let sets = self.by_administrators(Slot::Keyrings).filter_map(|it| match &it.statement {
            Statement::Keyrings(_, digests) => Some(digests),
            _ => None,
        });
        sets.flatten().copied().collect()
    }

    /// The statement with which an administrator vouches for its keyrings, unless it has done so.
    #[must_use]
    pub fn endorsement(&self, signer: PeerId, keyrings: BTreeSet<Digest>) -> Option<String> {
        let (serial, known) = match self.signed_by(Slot::Keyrings, signer).map(|it| &it.statement) {
            Some(Statement::Keyrings(serial, known)) => (*serial, known),
            _ => (0, &BTreeSet::new()),
        };
        let mesh = self.mesh().filter(|_| self.is_administrator(signer) && *known != keyrings)?;
        Some(Statement::Keyrings(serial.saturating_add(1), keyrings).into_text(mesh))
    }

    /// The root and the certificates that admit a node.
    #[must_use]
    pub fn chain(&self, subject: PeerId) -> Vec<SignedDocument> {
        let own = self.certifying(subject);
        let issuer = own.filter(|own| !self.is_administrator(own.signer)).and_then(|own| self.certifying(own.signer));
        [self.head(), issuer, own].into_iter().flatten().map(|it| it.signed.clone()).collect()
    }

    /// What a node that was offline needs before it can link to `subject`: also the latest earlier roots, and the keyrings.
    #[must_use]
    pub fn introduction(&self, subject: PeerId) -> Vec<SignedDocument> {
        const MAX_ROOTS: usize = 32;
        let roots = BTreeSet::from_iter(self.slots.range(..Slot::Keyrings).flat_map(|(_, signers)| signers.values()));
        let roots = roots.iter().skip(roots.len().saturating_sub(MAX_ROOTS)).filter_map(|it| self.documents.get(it));
        let common = roots.chain(self.by_administrators(Slot::Keyrings)).map(|it| it.signed.clone());
        common.chain(self.chain(subject).into_iter().skip(1)).collect()
    }

    /// The signers that have used three quarters of their room.
    pub fn nearly_full(&self) -> impl Iterator<Item = PeerId> {
        let full = self.bytes.iter().filter(|(_, used)| **used > MAX_BYTES_PER_SIGNER / 4 * 3);
        full.map(|(signer, _)| *signer).filter(|signer| self.has_role(*signer, Role::Issue))
    }

    /// Equal on nodes that have the same root and revocations.
    #[must_use]
    pub fn authority_digest(&self) -> Digest {
        Digest::of(&frame::encode(&(self.root_id(), &self.revoked)))
    }

    /// The content of [`REGISTRY_FILE`].
    #[must_use]
    pub fn to_saved(&self) -> Vec<u8> {
        let mut saved = frame::encode(&(&self.choices, Vec::from_iter(self.documents.values().map(|it| &it.signed))));
        saved.extend(Digest::of(&saved).number().to_be_bytes());
        saved
    }

    /// Equal on nodes that have nothing to learn from each other. It includes what would count after a signer's removal.
    pub(super) fn digest(&self) -> Digest {
        let documents = self.slots.range(Slot::Keyrings..).flat_map(|(slot, _)| self.in_slot(*slot));
        let ids = documents.filter(|(_, it)| self.has_role(it.signer, Role::Issue)).map(|(_, it)| it.id);
        Digest::of(&frame::encode(&(self.root_id(), Vec::from_iter(ids))))
    }

    /// What the registry would be once a planner's statements are signed.
    pub(super) fn assuming(&self, signer: PeerId, statements: &[String]) -> Self {
        let mut after = self.clone();
        statements.iter().flat_map(|text| Document::unsigned(signer, text)).for_each(|it| after.store(it));
        after.resolve_all();
        after
    }

    /// The last position, and the generation.
    pub(super) const fn version(&self) -> (u64, u64) {
        (self.last, self.generation)
    }

    pub(super) fn after(&self, position: u64) -> impl Iterator<Item = (&u64, &Document)> {
        self.documents.range(position.saturating_add(1)..)
    }

    pub(super) fn mesh(&self) -> Option<Digest> {
        Some(self.head()?.mesh)
    }

    /// A serial that outranks the certificates which compete with the signer's. No other can exhaust the serials.
    pub(super) fn next_serial(&self, subject: PeerId, signer: PeerId, leaving: &BTreeSet<PeerId>) -> u64 {
        let is_rival = |other| {
            !leaving.contains(&other)
                && self.has_role(other, Role::Issue)
                && self.is_administrator(other) == (self.is_administrator(signer) || !leaving.is_empty())
        };
        let rivals =
            self.in_slot(Slot::Certificate(subject)).filter(|(_, it)| it.signer == signer || is_rival(it.signer));
        rivals.map(|(_, it)| it.rank().0).max().unwrap_or_default().saturating_add(1)
    }

    /// The identities whose revocation by `signer` counts.
    pub(super) fn revoked_by(&self, signer: PeerId) -> impl Iterator<Item = PeerId> {
        self.revoked.iter().copied().filter(move |subject| self.signed_by(Slot::Revocation(*subject), signer).is_some())
    }

    /// The limits of a key that an administrator has made an issuer.
    pub(super) fn issuer(&self, id: PeerId) -> Option<&Claims> {
        let claims = &self.by_administrators(Slot::Certificate(id)).max_by_key(|it| it.rank())?.certificate()?.claims;
        (claims.roles.contains(&Role::Issue) && self.by_administrators(Slot::Revocation(id)).next().is_none())
            .then_some(claims)
    }

    fn head(&self) -> Option<&Document> {
        self.documents.get(&self.root?)
    }

    fn certifying(&self, subject: PeerId) -> Option<&Document> {
        self.documents.get(self.certified.get(&subject)?)
    }

    fn signed_by(&self, slot: Slot, signer: PeerId) -> Option<&Document> {
        self.documents.get(self.slots.get(&slot)?.get(&signer)?)
    }

    fn in_slot(&self, slot: Slot) -> impl Iterator<Item = (u64, &Document)> {
        let positions = self.slots.get(&slot).into_iter().flat_map(BTreeMap::values);
        positions.filter_map(|position| Some((*position, self.documents.get(position)?)))
    }

    fn by_administrators(&self, slot: Slot) -> impl Iterator<Item = &Document> {
        self.in_slot(slot).map(|(_, it)| it).filter(|it| self.is_administrator(it.signer))
    }
}

fn slot_of(document: &Document) -> Slot {
    match &document.statement {
        Statement::Root(_) => Slot::Root(document.id),
        Statement::Certificate(certificate) => Slot::Certificate(certificate.subject),
        Statement::Revocation(subject) => Slot::Revocation(*subject),
        Statement::Keyrings(..) => Slot::Keyrings,
    }
}
