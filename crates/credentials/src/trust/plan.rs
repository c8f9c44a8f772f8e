//! Turns an operator's change or a join into statements to sign.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::{IpNet, Ipv4Net};
use meshwork_api::trust::{Claims, Role, SignedDocument, TokenLimits, TrustChange};
use meshwork_wire::PeerId;

use super::claims::{check_within, validate};
use super::document::MAX_REMOVED;
use super::{Certificate, Digest, JoinRequest, Registry, Root, Statement, TrustError, requester};

/// The problems that one error names.
const MAX_NAMED: usize = 10;

/// A node of this mesh.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Candidate {
    /// What it claims.
    pub claims: Claims,
    /// Whether it can be reached.
    pub is_alive: bool,
    /// What enforcement would refuse.
    pub problems: Vec<String>,
}

/// Plans changes for one signer.
#[non_exhaustive]
pub struct Planner<'a> {
    registry: &'a Registry,
    signer: PeerId,
    members: BTreeMap<PeerId, Candidate>,
    /// The networks that the edge range must avoid, apart from the members' pod ranges.
    pub networks: Vec<IpNet>,
}

impl<'a> Planner<'a> {
    /// `members` are neither removed nor revoked.
    #[must_use]
    pub const fn new(registry: &'a Registry, signer: PeerId, members: BTreeMap<PeerId, Candidate>) -> Self {
        Self { registry, signer, members, networks: Vec::new() }
    }

    /// Returns the statements in the order of their submission. `random` identifies a newly locked mesh.
    ///
    /// # Errors
    /// The change is invalid, or the signer may not make it.
    pub fn change(&self, change: TrustChange, random: &[u8; 16]) -> Result<Vec<String>, TrustError> {
        let statements = match (change, self.registry.root()) {
            (TrustChange::Enable { administrators, edge_range, without_members }, None) => {
                self.enable(&administrators, edge_range, without_members)?
            }
            (_, None) => return Err(TrustError::Open),
            (TrustChange::Enable { .. }, _) => return Err(TrustError::Locked),
            (TrustChange::Certify { peer, claims, node_uid, request }, _) => {
                vec![self.certify(self.find_valid(&peer)?, *claims, node_uid, request)?]
            }
            (TrustChange::Revoke(names), _) => names.iter().map(|name| self.revoke(name)).collect::<Result<_, _>>()?,
            (change, Some(root)) => self.change_root(root, change)?,
        };
        let mesh = self.registry.mesh().unwrap_or(Digest::of(random));
        statements.into_iter().map(|it| it.validate().map(|()| it.into_text(mesh))).collect()
    }

    /// The members that these statements cut off without revoking them.
    #[must_use]
    pub fn cut_off(&self, statements: &[String]) -> Vec<PeerId> {
        let after = self.registry.assuming(self.signer, statements);
        let admits = |registry: &Registry, id, own: &Claims| {
            registry.claims(id).is_some_and(|it| {
                it.name == own.name && it.cluster == own.cluster && own.ranges.iter().all(|range| it.has_range(*range))
            })
        };
        let lost = self
            .members
            .iter()
            .filter(|(id, it)| admits(self.registry, **id, &it.claims) && !admits(&after, **id, &it.claims));
        lost.map(|(id, _)| *id).filter(|id| !after.revoked().contains(id)).collect()
    }

    /// Finds a node or key by its ID, a prefix of 8 digits or its name.
    ///
    /// # Errors
    /// None or several match.
    pub fn find(&self, name: &str) -> Result<PeerId, TrustError> {
        if let Ok(id) = name.parse() {
            return Ok(id);
        }
        let prefix = name.split('(').next().unwrap_or(name).to_lowercase();
        let keys =
            self.registry.root().into_iter().flat_map(|root| &root.administrators).chain(self.registry.revoked());
        let certified =
            self.registry.certified().map(|(id, it)| (id, Some(&*it.name))).chain(keys.map(|id| (*id, None)));
        let claimed = self.members.iter().map(|(id, it)| (*id, Some(&*it.claims.name)));
        // Certified names come first, so that no node can make another's name ambiguous by claiming it.
        for group in [Vec::from_iter(certified), Vec::from_iter(claimed)] {
            let found = group
                .into_iter()
                .filter(|(id, own)| *own == Some(name) || prefix.len() >= 8 && id.to_string().starts_with(&prefix));
            match Vec::from_iter(BTreeSet::from_iter(found.map(|(id, _)| id)))[..] {
                [] => {}
                [id] => return Ok(id),
                ref several => {
                    // The certificates of replaced hosts outlast their removal.
                    let members = Vec::from_iter(several.iter().filter(|id| self.members.contains_key(id)));
                    return if let [id] = members[..] { Ok(*id) } else { Err(TrustError::Ambiguous(name.to_owned())) };
                }
            }
        }
        Err(TrustError::Unknown(name.to_owned()))
    }

    /// Checks that the signer could certify a host with these limits.
    ///
    /// # Errors
    /// They are invalid, or exceed its own.
    pub fn check_token(&self, limits: &TokenLimits) -> Result<(), TrustError> {
        self.claims_from(limits, PeerId([0; 16]), "host").map(drop)
    }

    /// Returns a joiner's claims, and the statements that certify them.
    ///
    /// # Errors
    /// Its name is taken, no range is free, or the signer is no longer an issuer.
    pub fn admit(&self, limits: &TokenLimits, request: &JoinRequest) -> Result<(Claims, Vec<String>), TrustError> {
        let subject = self.find_valid(&requester(&request.request, self.signer)?.to_string())?;
        let claims = self.claims_from(limits, subject, &request.name)?;
        if let Some(held) = request.held.filter(|held| !claims.ranges.contains(&IpNet::V4(*held))) {
            return Err(TrustError::HoldsRange(held));
        }
        if self.registry.claims(subject) == Some(&claims) {
            return Ok((claims, Vec::new()));
        }
        // A host that was rebuilt keeps its name. Its token must be as good as its predecessor's.
        let terms = |it: &Claims| {
            let (mut terms, own) = (it.clone(), self.registry.own_range(it));
            terms.ranges.retain(|range| Some(*range) != own);
            terms
        };
        let is_replaced = |id, other| {
            terms(other) == terms(&claims)
                && !self.registry.is_administrator(id)
                && self.members.get(&id).is_none_or(|it| !it.is_alive)
        };
        let namesakes =
            self.registry.certified().filter(|(id, it)| *id != subject && it.name.eq_ignore_ascii_case(&claims.name));
        let mut statements = Vec::new();
        for (id, other) in namesakes {
            if !is_replaced(id, other) {
                return Err(TrustError::NameInUse(claims.name.clone(), id));
            }
            // In a shared range, a revocation would also undo the removals that the predecessor has made.
            if self.registry.own_range(other).is_some() {
                statements.extend(self.revoke(&id.to_string()));
            }
        }
        statements.push(self.certify(subject, claims.clone(), String::new(), Some(request.request.clone()))?);
        let mesh = self.registry.mesh().ok_or(TrustError::Open)?;
        Ok((claims, statements.into_iter().map(|it| it.into_text(mesh)).collect()))
    }

    fn claims_from(&self, limits: &TokenLimits, subject: PeerId, name: &str) -> Result<Claims, TrustError> {
        let (root, mut claims) = (self.registry.root().ok_or(TrustError::Open)?, limits.claims.clone());
        let issuer = match self.registry.is_administrator(self.signer) {
            true => None,
            false => Some(self.registry.issuer(self.signer).ok_or(TrustError::NotIssuer(self.signer))?),
        };
        if claims.name.is_empty() {
            name.clone_into(&mut claims.name);
        }
        if claims.name.contains(char::is_whitespace) {
            return Err(TrustError::Invalid(format!("name {:?}", claims.name), "no whitespace"));
        }
        for (key, value) in issuer.iter().flat_map(|it| &it.labels) {
            claims.labels.entry(key.clone()).or_insert_with(|| value.clone());
        }
        if let Some(length) = limits.prefix_length {
            claims.ranges.retain(|range| range.addr().is_ipv6());
            claims.ranges.insert(0, self.cut(root.edge_range, length, subject, issuer)?);
        }
        validate(&claims)?;
        issuer.map_or(Ok(()), |issuer| check_within(&claims, issuer)).map(|()| claims)
    }

    /// Chooses a free range. The search starts at the subject's ID, so that issuers in a partition rarely choose the same.
    fn cut(&self, edge: Ipv4Net, length: u8, subject: PeerId, issuer: Option<&Claims>) -> Result<IpNet, TrustError> {
        if !(16..=28).contains(&length) {
            return Err(TrustError::Invalid(format!("prefix length {length}"), "16 to 28"));
        }
        let own = self.registry.claims(subject).and_then(|claims| self.registry.own_range(claims));
        // A range is never reused, because gossip keeps its last ring. An issuer uses only the range that it declares.
        let others = self.registry.ever_certified().filter(|it| it.subject != subject).map(|it| {
            let declared = self.members.get(&it.subject).filter(|_| it.claims.roles.contains(&Role::Issue));
            declared.map_or(&it.claims, |member| &member.claims)
        });
        let used = IpNet::aggregate(&others.filter_map(|claims| self.registry.own_range(claims)).collect());
        let mut all = Vec::from_iter(edge.subnets(length).into_iter().flatten().map(IpNet::V4));
        all.retain(|range| issuer.is_none_or(|it| it.has_range(*range)));
        if all.is_empty() && length >= edge.prefix_len() {
            return Err(TrustError::Exceeds("part of the edge range"));
        }
        let start = all.iter().position(|range| Some(*range) == own);
        let start = start.unwrap_or(u128::from_be_bytes(subject.0) as usize % all.len().max(1));
        all.rotate_left(start);
        all.into_iter()
            .find(|range| !used.iter().any(|used| overlap(*used, *range)))
            .ok_or(TrustError::NoRange(edge, length))
    }

    fn enable(
        &self,
        others: &[String],
        edge: Option<Ipv4Net>,
        without_members: bool,
    ) -> Result<Vec<Statement>, TrustError> {
        // Few networks use the top of 10.0.0.0/8 below 10.240.0.0, where the defaults of many CNIs begin.
        let candidates =
            (128..240).rev().map(|second| [10, second, 0, 0]).chain((64..128).map(|second| [100, second, 0, 0]));
        let mut candidates = candidates.map(|address| Ipv4Net::new_assert(address.into(), 16));
        let edge_range = edge.or_else(|| candidates.find(|range| self.check_edge_range(*range).is_ok()));
        let edge_range = edge_range.ok_or(TrustError::Invalid("default edge range".to_owned(), "--edge-range"))?;
        self.check_edge_range(edge_range)?;
        let root = Root {
            serial: 1,
            enforce: false,
            administrators: self.with_signer(others)?,
            removed: BTreeSet::new(),
            edge_range,
        };
        let certificates = self.members.iter().filter(|_| !without_members).map(|(id, it)| {
            let (claims, node_uid) = (it.claims.clone(), String::new());
            Statement::Certificate(Box::new(Certificate { subject: *id, serial: 1, claims, node_uid, request: None }))
        });
        // A member with invalid claims stays without a certificate, and cannot prevent the change.
        Ok([Statement::Root(root)].into_iter().chain(certificates.filter(|it| it.validate().is_ok())).collect())
    }

    fn check_edge_range(&self, range: Ipv4Net) -> Result<(), TrustError> {
        let refused = |cause| Err(TrustError::EdgeRange(range, cause));
        let is_private =
            |address: std::net::Ipv4Addr| address.is_private() || matches!(address.octets(), [100, 64..128, ..]);
        if !is_private(range.network()) || !is_private(range.broadcast()) {
            return refused("is not private".to_owned());
        }
        let mut own = self.registry.certified().filter_map(|(_, it)| Some((&it.name, self.registry.own_range(it)?)));
        if let Some((name, own)) = own.find(|(_, own)| !IpNet::V4(range).contains(own)) {
            return refused(format!("does not contain {own}, the range of {name}"));
        }
        let claims = self.members.iter().map(|(id, it)| self.registry.claims(*id).unwrap_or(&it.claims));
        let is_edge = |used: &IpNet| self.registry.root().is_some_and(|root| IpNet::V4(root.edge_range).contains(used));
        let mut used = claims.flat_map(|it| &it.ranges).filter(|used| !is_edge(used)).chain(&self.networks);
        used.find(|used| overlap(**used, range.into()))
            .map_or(Ok(()), |used| refused(format!("overlaps {used}, which is in use")))
    }

    fn change_root(&self, old: &Root, change: TrustChange) -> Result<Vec<Statement>, TrustError> {
        let (mut root, is_recovery, mut keeps) = (old.clone(), matches!(change, TrustChange::Recover(_)), true);
        match change {
            TrustChange::Recover(names) => root.administrators = self.with_signer(&names)?,
            _ if !self.registry.is_administrator(self.signer) => return Err(TrustError::NotAdministrator(self.signer)),
            TrustChange::Enforce { force } => {
                let problems = self
                    .members
                    .values()
                    .flat_map(|it| it.problems.iter().map(|problem| format!("{}: {problem}", it.claims.name)));
                let problems = Vec::from_iter(problems.take(MAX_NAMED));
                if !problems.is_empty() && !force && !old.enforce {
                    return Err(TrustError::WouldCutOff(problems.join("; ")));
                }
                root.enforce = true;
            }
            TrustChange::Audit => root.enforce = false,
            TrustChange::AddAdministrators(names) => root.administrators.extend(self.with_signer(&names)?),
            TrustChange::RemoveAdministrators { administrators, discard } => {
                keeps = !discard;
                for name in administrators {
                    match self.find(&name)? {
                        id if id == self.signer => return Err(TrustError::Oneself),
                        id if !old.administrators.contains(&id) => return Err(TrustError::NotListed(name)),
                        id => root.administrators.remove(&id),
                    };
                }
            }
            TrustChange::EdgeRange { range } => root.edge_range = self.check_edge_range(range).map(|()| range)?,
            _ => return Err(TrustError::Malformed),
        }
        if root == *old {
            return Ok(Vec::new());
        }
        let removed = &old.administrators - &root.administrators;
        let adopted = if keeps { self.adopt(&removed) } else { Vec::new() };
        // The old administrators stay until their documents are signed again, so that no node is refused in between.
        let interim = is_recovery.then(|| {
            root.serial = root.serial.saturating_add(1);
            Statement::Root(Root { administrators: &old.administrators | &[self.signer].into(), ..root.clone() })
        });
        root.serial = root.serial.saturating_add(1);
        root.removed.extend(removed.into_iter().map(|id| (root.serial, id)));
        root.removed = root.removed.into_iter().rev().take(MAX_REMOVED).collect();
        Ok(interim.into_iter().chain(adopted).chain([Statement::Root(root)]).collect())
    }

    /// Repeats what these signers have said and what still counts.
    fn adopt(&self, signers: &BTreeSet<PeerId>) -> Vec<Statement> {
        let revoked = BTreeSet::from_iter(signers.iter().flat_map(|signer| self.registry.revoked_by(*signer)));
        let certificates = self.registry.certified().filter_map(|(id, _)| self.registry.certificate(id));
        let certificates = certificates.filter(|(_, signer)| signers.contains(signer)).map(|(old, _)| {
            Statement::Certificate(Box::new(Certificate {
                serial: self.registry.next_serial(old.subject, self.signer, signers),
                request: None,
                ..old.clone()
            }))
        });
        revoked.into_iter().map(Statement::Revocation).chain(certificates).collect()
    }

    fn certify(
        &self,
        subject: PeerId,
        mut claims: Claims,
        node_uid: String,
        request: Option<SignedDocument>,
    ) -> Result<Statement, TrustError> {
        if let Some(Candidate { claims: claimed, .. }) = self.members.get(&subject) {
            for (text, claimed) in [(&mut claims.name, &claimed.name), (&mut claims.cluster, &claimed.cluster)] {
                if text.is_empty() {
                    text.clone_from(claimed);
                }
            }
            for range in &claimed.ranges {
                if claims.ranges.iter().all(|given| given.max_prefix_len() != range.max_prefix_len()) {
                    claims.ranges.push(*range);
                }
            }
        }
        if claims.name.is_empty() || claims.cluster.is_empty() || claims.ranges.is_empty() {
            return Err(TrustError::Invalid(
                "certificate for an unknown node or key".to_owned(),
                "--name, --cluster and --range",
            ));
        }
        if claims.roles.contains(&Role::Unknown) {
            return Err(TrustError::Invalid("role".to_owned(), "issue, inspect or pools"));
        }
        let (current, is_administrator) =
            (self.registry.certificate(subject), self.registry.is_administrator(self.signer));
        let earlier = current.filter(|(_, signer)| *signer == self.signer).and_then(|(it, _)| it.request.clone());
        let (serial, request) = (
            self.registry.next_serial(subject, self.signer, &BTreeSet::new()),
            request.or(earlier).filter(|_| !is_administrator),
        );
        let statement = Statement::Certificate(Box::new(Certificate { subject, serial, claims, node_uid, request }));
        self.registry.authorize(self.signer, &statement)?;
        // An administrator's certificate would still win.
        match current.is_some_and(|(_, signer)| self.registry.is_administrator(signer)) && !is_administrator {
            true => Err(TrustError::NotSubject(subject.short())),
            false => Ok(statement),
        }
    }

    fn revoke(&self, name: &str) -> Result<Statement, TrustError> {
        let subject = self.find(name)?;
        self.registry.authorize(self.signer, &Statement::Revocation(subject))?;
        match subject {
            id if id == self.signer => Err(TrustError::Oneself),
            id if self.registry.is_administrator(id) => Err(TrustError::IsAdministrator(name.to_owned())),
            id => Ok(Statement::Revocation(id)),
        }
    }

    fn find_valid(&self, name: &str) -> Result<PeerId, TrustError> {
        let id = self.find(name)?;
        if self.registry.revoked().contains(&id) { Err(TrustError::Revoked(id)) } else { Ok(id) }
    }

    fn with_signer(&self, names: &[String]) -> Result<BTreeSet<PeerId>, TrustError> {
        names.iter().map(|name| self.find_valid(name)).chain([Ok(self.signer)]).collect()
    }
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}
