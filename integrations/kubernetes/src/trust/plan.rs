//! Compares the Nodes with the certificates. Sans-I/O.
//!
//! The issuer withdraws only what it has signed for a Node, so plain hosts and other clusters are never affected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_api::trust::{Claims, NodeTrust, Role, SignedDocument, TrustChange, TrustReport};
use meshwork_wire::PeerId;

/// Half of what a root can list, which leaves room for the operator's own keys.
const MAX_ADMINISTRATORS: usize = 16;

/// The wait for a Node's next identity doubles between these, because each one stays in every registry.
const MIN_WAIT: Duration = Duration::from_secs(10);
const MAX_WAIT: Duration = Duration::from_hours(24);

#[derive(Debug, Clone)]
pub(super) struct NodeFacts {
    pub(super) uid: String,
    pub(super) is_labelled: bool,
    /// The identity in a verified request, and its consent.
    pub(super) request: Option<(PeerId, SignedDocument)>,
}

/// By name.
pub(super) type Nodes = BTreeMap<String, NodeFacts>;

/// When each Node UID last got a new identity, and how long it has to wait for the next.
#[derive(Default)]
pub(super) struct Throttle(BTreeMap<String, (Instant, Duration)>);

impl Throttle {
    pub(super) fn allows(&self, now: Instant, uid: &str) -> bool {
        self.0.get(uid).is_none_or(|(then, wait)| now >= *then + *wait)
    }

    pub(super) fn record(&mut self, now: Instant, uid: &str) {
        self.0.retain(|_, (then, _)| now < *then + 2 * MAX_WAIT);
        let wait = self.0.get(uid).map_or(MIN_WAIT, |(_, wait)| (*wait * 2).min(MAX_WAIT));
        self.0.insert(uid.to_owned(), (now, wait));
    }
}

/// One change, and the Node that it concerns.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) verb: &'static str,
    pub(super) node: String,
    pub(super) change: TrustChange,
    /// The Node's UID, if this gives it a new identity.
    pub(super) admits: Option<String>,
}

/// The mesh as the issuer's daemon sees it.
pub(super) struct View {
    issuer: PeerId,
    /// The daemon through which the issuer works.
    host: PeerId,
    /// What all nodes get, and the roles of labelled ones.
    common: Claims,
    administrators: BTreeSet<PeerId>,
    certified: BTreeMap<PeerId, NodeTrust>,
}

impl View {
    /// `None` if the issuer may not sign.
    pub(super) fn new(issuer: PeerId, host: PeerId, mut common: Claims, report: TrustReport) -> Option<Self> {
        let administrators = BTreeSet::from_iter(report.administrators.iter().map(|it| it.id));
        let certified =
            BTreeMap::from_iter(report.nodes.into_iter().filter(|it| it.claims.is_some()).map(|it| (it.peer.id, it)));
        if !administrators.contains(&issuer) {
            let own = certified.get(&issuer)?.claims.clone().filter(|own| own.roles.contains(&Role::Issue))?;
            common.roles = &own.roles & &[Role::Inspect, Role::Pools].into();
            (common.namespaces, common.labels) = (own.namespaces, own.labels);
        }
        Some(Self { issuer, host, common, administrators, certified })
    }

    pub(super) fn is_administrator(&self) -> bool {
        self.administrators.contains(&self.issuer)
    }

    /// The labelled Nodes that have all the authority which this issuer can give.
    pub(super) fn privileged<'a>(&self, nodes: &'a Nodes) -> Vec<&'a str> {
        let is_promoted =
            |node: &NodeFacts| node.request.as_ref().is_some_and(|(id, _)| self.administrators.contains(id));
        let chosen =
            nodes.iter().filter(|(_, node)| node.is_labelled && (is_promoted(node) || !self.is_administrator()));
        chosen.map(|(name, _)| name.as_str()).take(MAX_ADMINISTRATORS).collect()
    }

    fn is_own(&self, holder: &NodeTrust) -> bool {
        holder.signer == Some(self.issuer) && !holder.node_uid.is_empty()
    }

    /// Demotes and revokes the identities of deleted Nodes and those that were replaced, and demotes unlabelled Nodes.
    pub(super) fn withdrawals(&self, nodes: &Nodes) -> Vec<Step> {
        let by_uid = BTreeMap::from_iter(nodes.values().map(|node| (&node.uid, node)));
        let is_requested = |it: &NodeTrust| {
            by_uid.get(&it.node_uid).and_then(|node| node.request.as_ref()).is_some_and(|(id, _)| *id == it.peer.id)
        };
        let mut holders = Vec::from_iter(self.certified.values().filter(|it| self.is_own(it)));
        holders.sort_by_key(|it| !is_requested(it));
        let (mut served, mut steps) = (BTreeSet::new(), Vec::new());
        for holder in holders {
            let (id, node) = (holder.peer.id, by_uid.get(&holder.node_uid).filter(|node| served.insert(&node.uid)));
            // No revocation could spread from a host that is revoked itself.
            if id == self.host {
                continue;
            }
            let name = holder.claims.as_ref().map(|claims| claims.name.clone()).unwrap_or_default();
            let mut push = |verb, change| steps.push(Step { verb, node: name.clone(), change, admits: None });
            if self.is_administrator() && self.administrators.contains(&id) && node.is_none_or(|node| !node.is_labelled)
            {
                push(
                    "demote",
                    TrustChange::RemoveAdministrators { administrators: vec![id.to_string()], discard: false },
                );
            }
            if node.is_none() {
                push("revoke", TrustChange::Revoke(vec![id.to_string()]));
            }
        }
        steps
    }

    /// Certifies the requested identities, and promotes those of labelled Nodes once they are certified.
    pub(super) fn grants(&self, nodes: &Nodes) -> Vec<Step> {
        let (mut steps, mut room) = (Vec::new(), MAX_ADMINISTRATORS.saturating_sub(self.administrators.len()));
        let mut seen = BTreeSet::new();
        for (name, node) in nodes {
            let Some((id, consent)) = node.request.as_ref().filter(|(id, _)| seen.insert(*id)) else { continue };
            let (held, mut claims) = (self.certified.get(id), self.common.clone());
            claims.name.clone_from(name);
            claims.roles.retain(|_| node.is_labelled);
            // An identity never moves, so it cannot escape its Node's deletion or the limits of a join token.
            let is_foreign = |it: &NodeTrust| {
                it.claims.as_ref().is_some_and(|it| it.name != *name)
                    || !it.node_uid.is_empty() && it.node_uid != node.uid
            };
            if held.is_some_and(is_foreign) {
                continue;
            }
            let own = held.filter(|it| self.is_own(it));
            if own.is_none_or(|it| it.claims.as_ref() != Some(&claims)) {
                let (peer, node_uid, request) = (id.to_string(), node.uid.clone(), Some(consent.clone()));
                let change = TrustChange::Certify { peer, claims: Box::new(claims), node_uid, request };
                steps.push(Step {
                    verb: "certify",
                    node: name.clone(),
                    change,
                    admits: own.is_none().then(|| node.uid.clone()),
                });
            } else if node.is_labelled && self.is_administrator() && !self.administrators.contains(id) && room > 0 {
                room -= 1;
                let change = TrustChange::AddAdministrators(vec![id.to_string()]);
                steps.push(Step { verb: "promote", node: name.clone(), change, admits: None });
            }
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::PeerName;

    use super::*;

    const ISSUER: u8 = 100;
    const HOST: u8 = 101;

    fn peer(number: u8) -> PeerName {
        PeerName { id: PeerId([number; 16]), nickname: String::new() }
    }

    /// A certificate of the issuer. In these tests, a Node's UID is its name.
    fn holder(number: u8, name: &str) -> NodeTrust {
        let mut it = NodeTrust::from(peer(number));
        it.claims.insert(Claims::default()).name = name.to_owned();
        (it.signer, it.node_uid) = (Some(peer(ISSUER).id), name.to_owned());
        it
    }

    fn view(administrators: &[u8], holders: &[NodeTrust]) -> Option<View> {
        let mut report = TrustReport::default();
        (report.administrators, report.nodes) = (administrators.iter().copied().map(peer).collect(), holders.to_vec());
        View::new(peer(ISSUER).id, peer(HOST).id, Claims::default(), report)
    }

    fn node(name: &str, requested: u8, is_labelled: bool) -> Nodes {
        let request = Some((peer(requested).id, SignedDocument::default()));
        [(name.to_owned(), NodeFacts { uid: name.to_owned(), is_labelled, request })].into()
    }

    fn steps(view: &View, nodes: &Nodes) -> String {
        let all = view.withdrawals(nodes).into_iter().chain(view.grants(nodes));
        Vec::from_iter(all.map(|step| format!("{} {}", step.verb, step.node))).join(", ")
    }

    #[test]
    fn the_label_decides_who_administers() {
        let [plain, promoted] = [&[ISSUER][..], &[ISSUER, 1]].map(|ids| view(ids, &[holder(1, "a")]).unwrap());
        assert_eq!(steps(&plain, &node("a", 1, false)), "");
        assert_eq!(steps(&plain, &node("a", 1, true)), "promote a");
        assert_eq!(steps(&promoted, &node("a", 1, true)), "");
        assert_eq!(steps(&promoted, &node("a", 1, false)), "demote a");
        assert_eq!(steps(&promoted, &node("b", 2, true)), "demote a, revoke a, certify b");
    }

    #[test]
    fn only_the_issuers_own_nodes_are_revoked_and_no_identity_moves() {
        let (mut edge, mut foreign) = (holder(2, "edge"), holder(3, "foreign"));
        (edge.node_uid, foreign.signer) = (String::new(), Some(peer(9).id));
        let view = view(&[ISSUER], &[holder(1, "a"), edge, foreign, holder(HOST, "host")]).unwrap();
        (1..=3).for_each(|number| assert_eq!(steps(&view, &node("b", number, true)), "revoke a"));
        assert_eq!(steps(&view, &node("b", 4, true)), "revoke a, certify b");
    }

    #[test]
    fn a_node_keeps_one_identity_whatever_it_requests() {
        let view = view(&[ISSUER], &[holder(1, "a"), holder(2, "a")]).unwrap();
        for (requested, revoked) in [(1, 2), (2, 1), (3, 2)] {
            let changes =
                Vec::from_iter(view.withdrawals(&node("a", requested, false)).into_iter().map(|it| it.change));
            assert_eq!(changes, [TrustChange::Revoke(vec![peer(revoked).id.to_string()])]);
        }
    }

    #[test]
    fn a_key_with_the_role_passes_on_its_limits() {
        let mut key = holder(ISSUER, "");
        assert!(view(&[9], std::slice::from_ref(&key)).is_none());
        let own = key.claims.as_mut().unwrap();
        (own.roles, own.namespaces) = ([Role::Issue, Role::Inspect].into(), ["shop".to_owned()].into());
        let view = view(&[9], &[key]).unwrap();
        for (is_labelled, roles) in [(true, vec![Role::Inspect]), (false, vec![])] {
            let TrustChange::Certify { claims, .. } = view.grants(&node("a", 1, is_labelled)).remove(0).change else {
                panic!()
            };
            assert!(claims.has_namespace("shop") && !claims.has_namespace("bank"));
            assert_eq!(Vec::from_iter(claims.roles), roles);
        }
    }

    #[test]
    fn a_node_that_keeps_asking_gets_about_one_identity_a_day() {
        let (mut throttle, start, mut granted) = (Throttle::default(), Instant::now(), 0);
        for now in (0..30 * 24 * 60).map(|minute| start + Duration::from_mins(minute)) {
            if throttle.allows(now, "a") {
                throttle.record(now, "a");
                granted += 1;
            }
            assert!(throttle.allows(now, "b"));
        }
        assert!((30..50).contains(&granted), "{granted}");
    }
}
