//! Decides which advertisements this node may use, and finds overlaps. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_wire::PeerId;

use crate::config::{AcceptRule, Advertisers};
use crate::datapath::prefixes::{intersection, intersects, subtract};

/// Maximum routes within one accepted range. The limit is per rule, so that the advertisers of one cannot crowd out others.
const MAX_ROUTES_PER_RULE: usize = 256;

/// Addresses that no peer's route may capture.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Exclusion {
    pub(super) prefix: IpNet,
    pub(super) kind: ExclusionKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ExclusionKind {
    Pods,
    Services,
    /// This node advertises the prefix itself.
    Advertised,
    /// The host is attached to it through this interface.
    Network(String),
}

impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = self.prefix;
        match &self.kind {
            ExclusionKind::Pods => write!(f, "the pod range {prefix}"),
            ExclusionKind::Services => write!(f, "the Service range {prefix}"),
            ExclusionKind::Advertised => write!(f, "this node's own advertisement {prefix}"),
            ExclusionKind::Network(interface) => write!(f, "this host's network {prefix} on {interface}"),
        }
    }
}

/// What a rule can match in a peer.
pub(super) struct Advertiser<'a> {
    pub(super) id: PeerId,
    /// `None` for the previous process's choice, until the peer's record arrives. The tunnel opens no session before that.
    pub(super) names: Option<Names<'a>>,
}

pub(super) struct Names<'a> {
    /// `None` for a holder of another cluster's secret, which could otherwise pose as any node.
    pub(super) nickname: Option<&'a str>,
    pub(super) cluster: &'a str,
}

impl Advertiser<'_> {
    fn matches(&self, from: &Advertisers) -> bool {
        let is_id = |name: &str| name.len() == 32 && name.bytes().all(|digit| digit.is_ascii_hexdigit());
        match (from, &self.names) {
            (Advertisers::Node(id), _) if is_id(id) => id.eq_ignore_ascii_case(&self.id.to_string()),
            (Advertisers::Any, _) | (_, None) => true,
            (Advertisers::Node(nickname), Some(names)) => names.nickname == Some(nickname.as_str()),
            (Advertisers::Cluster(cluster), Some(names)) => names.cluster == cluster,
        }
    }
}

/// Whether a peer may have a host address. Within an accepted range that would attract traffic as a route does, so the peer must
/// be one that could advertise the address.
pub(super) fn permits_host(
    rules: &[AcceptRule],
    exclusions: &[Exclusion],
    peer: &Advertiser<'_>,
    address: IpAddr,
) -> bool {
    let mut covering = rules.iter().filter(|rule| rule.range.contains(&address)).peekable();
    covering.peek().is_none()
        || covering.any(|rule| peer.matches(&rule.from))
        || exclusions.iter().any(|exclusion| exclusion.prefix.contains(&address))
}

/// Whether this node's own rules declare the advertisers a pair, by naming each of them for exactly this route.
pub(super) fn names_pair<'a>(
    rules: &[AcceptRule],
    route: IpNet,
    advertisers: impl IntoIterator<Item = Advertiser<'a>>,
) -> bool {
    let naming = || rules.iter().filter(|rule| rule.range == route && matches!(rule.from, Advertisers::Node(_)));
    // Two nodes with one nickname match the same rule, which declares nothing.
    let mut used = BTreeSet::new();
    advertisers
        .into_iter()
        .all(|peer| naming().position(|rule| peer.matches(&rule.from)).is_some_and(|at| used.insert(at)))
}

/// Why an advertisement is not used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("not accepted; add --accept-route {0} to use it")]
    NotAccepted(IpNet),
    #[error("--accept-route {0} does not match this advertiser")]
    OtherAdvertiser(AcceptRule),
    #[error("covered by {0}")]
    Excluded(Exclusion),
    #[error("--accept-route {0} already has {MAX_ROUTES_PER_RULE} routes; advertise shorter prefixes")]
    TooMany(AcceptRule),
}

/// The outcome for all advertisements.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The usable routes. Each is an advertised prefix, narrowed to an accepted range.
    pub(super) routes: BTreeMap<IpNet, BTreeSet<PeerId>>,
    pub(super) rejected: BTreeMap<(IpNet, PeerId), Rejection>,
}

impl Plan {
    pub(super) fn new<'a>(
        rules: &[AcceptRule],
        exclusions: &[Exclusion],
        advertisements: impl IntoIterator<Item = (Advertiser<'a>, IpNet)>,
    ) -> Self {
        let (mut plan, holes) = (Self::default(), prefixes(exclusions));
        let mut counts = vec![0; rules.len()];
        for (advertiser, advertised) in advertisements {
            let advertised = advertised.trunc();
            let mut refusal = Some(Rejection::NotAccepted(advertised));
            for (rule, count) in rules.iter().zip(&mut counts) {
                let Some(prefix) = intersection(rule.range, advertised) else { continue };
                if !advertiser.matches(&rule.from) {
                    refusal = refusal.map(|_| Rejection::OtherAdvertiser(rule.clone()));
                    continue;
                }
                refusal = None;
                let is_new = !plan.routes.contains_key(&prefix);
                let overlap = exclusions.iter().find(|exclusion| intersects(exclusion.prefix, prefix));
                if let Some(exclusion) = overlap.filter(|_| is_new && subtract(prefix, &holes).is_empty()) {
                    plan.rejected.insert((prefix, advertiser.id), Rejection::Excluded(exclusion.clone()));
                } else if is_new && *count == MAX_ROUTES_PER_RULE {
                    plan.rejected.insert((prefix, advertiser.id), Rejection::TooMany(rule.clone()));
                } else {
                    *count += usize::from(is_new);
                    plan.routes.entry(prefix).or_default().insert(advertiser.id);
                }
            }
            plan.rejected.extend(refusal.map(|refusal| ((advertised, advertiser.id), refusal)));
        }
        plan.rejected.retain(|(prefix, peer), _| !plan.routes.get(prefix).is_some_and(|peers| peers.contains(peer)));
        plan
    }

    /// The accepted prefixes, whether usable or covered by an exclusion.
    pub(super) fn accepted(&self) -> BTreeSet<IpNet> {
        let covered = self.rejected.iter().filter(|(_, rejection)| matches!(rejection, Rejection::Excluded(_)));
        covered.map(|((prefix, _), _)| *prefix).chain(self.routes.keys().copied()).collect()
    }

    /// Each route that lies inside a route with other advertisers, followed by that route.
    pub(super) fn nested(&self) -> impl Iterator<Item = (IpNet, IpNet)> {
        self.routes.iter().filter_map(|(inner, advertisers)| {
            let mut around = std::iter::successors(inner.supernet(), IpNet::supernet);
            let (outer, others) = around.find_map(|outer| self.routes.get_key_value(&outer))?;
            (others != advertisers).then_some((*inner, *outer))
        })
    }
}

pub(super) fn prefixes(exclusions: &[Exclusion]) -> Vec<IpNet> {
    exclusions.iter().map(|exclusion| exclusion.prefix).collect()
}

/// The exclusion to report for a route. Another advertiser of this node's own prefix is a standby, not a conflict.
pub(super) fn overlap(exclusions: &[Exclusion], route: IpNet) -> Option<&Exclusion> {
    let is_own = |exclusion: &Exclusion| exclusion.kind == ExclusionKind::Advertised && exclusion.prefix == route;
    let first = exclusions.iter().find(|exclusion| intersects(exclusion.prefix, route));
    first.filter(|_| !exclusions.iter().any(is_own))
}

/// Cuts the exclusions out of the routes. Where that makes two prefixes equal, the more specific route wins.
pub(super) fn carve(active: &BTreeMap<IpNet, PeerId>, holes: &[IpNet]) -> BTreeMap<IpNet, PeerId> {
    let mut routes = Vec::from_iter(active);
    routes.sort_by_key(|(prefix, _)| prefix.prefix_len());
    let pieces = |(prefix, peer): (&IpNet, &PeerId)| {
        let peer = *peer;
        subtract(*prefix, holes).into_iter().map(move |piece| (piece, peer))
    };
    let mut carved = BTreeMap::new();
    carved.extend(routes.into_iter().flat_map(pieces));
    carved
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn id(number: u8) -> PeerId {
        PeerId([number; 16])
    }

    /// Peer 1 is `gw` in cluster `east`. Peer 2 is in the restricted cluster `west`.
    fn plan(rules: &[&str], exclusions: &[Exclusion], advertisements: &[(u8, &str)]) -> Plan {
        let rules: Vec<_> = rules.iter().map(|rule| AcceptRule::parse(rule).unwrap()).collect();
        let advertisement = |&(number, prefix): &(u8, &str)| {
            let (nickname, cluster) = if number == 1 { (Some("gw"), "east") } else { (None, "west") };
            (Advertiser { id: id(number), names: Some(Names { nickname, cluster }) }, net(prefix))
        };
        Plan::new(&rules, exclusions, advertisements.iter().map(advertisement))
    }

    #[test]
    fn only_the_accepted_part_of_an_advertisement_is_used() {
        let advertised = [(1, "10.1.2.9/24"), (1, "0.0.0.0/0"), (2, "10.2.0.0/16"), (2, "::/0")];
        let plan = plan(&["10.1.0.0/16"], &[], &advertised);
        assert_eq!(Vec::from_iter(plan.routes.keys().copied()), ["10.1.0.0/16", "10.1.2.0/24"].map(net));
        assert!(plan.rejected.len() == 2 && plan.rejected.values().all(|why| matches!(why, Rejection::NotAccepted(_))));
        assert_eq!(plan.nested().count(), 0, "one advertiser does not conflict with itself");
    }

    #[test]
    fn a_rule_can_name_its_advertisers() {
        for (from, expected) in [
            (String::new(), vec![id(1), id(2)]),
            ("@gw".to_owned(), vec![id(1)]),
            ("@cluster:west".to_owned(), vec![id(2)]),
            (format!("@{}", id(2)), vec![id(2)]),
            ("@east".to_owned(), vec![]),
        ] {
            let plan = plan(&[&format!("10.1.0.0/16{from}")], &[], &[(1, "10.1.0.0/16"), (2, "10.1.0.0/16")]);
            assert_eq!(Vec::from_iter(plan.routes.values().flatten().copied()), expected, "{from}");
            assert_eq!(plan.rejected.len(), 2 - expected.len());
        }
    }

    #[test]
    fn a_nickname_cannot_pose_as_a_peer_id() {
        let name = id(1).to_string();
        let impostor = Advertiser { id: id(2), names: Some(Names { nickname: Some(&name), cluster: "east" }) };
        assert!(!impostor.matches(&Advertisers::Node(name.clone())));
    }

    #[test]
    fn a_host_address_cannot_bypass_a_rule() {
        let rules = [AcceptRule::parse("10.1.0.0/16@gw").unwrap()];
        let own = [Exclusion { prefix: net("10.1.9.0/24"), kind: ExclusionKind::Network("eth0".to_owned()) }];
        for (nickname, address, expected) in
            [("gw", "10.1.0.1", true), ("h2", "10.1.0.1", false), ("h2", "10.1.9.1", true), ("h2", "10.2.0.1", true)]
        {
            let peer = Advertiser { id: id(2), names: Some(Names { nickname: Some(nickname), cluster: "east" }) };
            assert_eq!(permits_host(&rules, &own, &peer, address.parse().unwrap()), expected, "{nickname} {address}");
        }
    }

    #[test]
    fn exclusions_win_over_routes_and_longer_routes_over_shorter_ones() {
        let pods = [Exclusion { prefix: net("10.1.0.0/17"), kind: ExclusionKind::Pods }];
        let plan = plan(&["10.0.0.0/8"], &pods, &[(1, "10.1.0.0/16"), (2, "10.1.128.0/17"), (2, "10.1.2.0/24")]);
        assert_eq!(plan.rejected[&(net("10.1.2.0/24"), id(2))], Rejection::Excluded(pods[0].clone()));
        assert_eq!(Vec::from_iter(plan.nested()), [(net("10.1.128.0/17"), net("10.1.0.0/16"))]);
        assert_eq!(plan.accepted().into_iter().filter_map(|route| overlap(&pods, route)).count(), 2);
        let active = plan.routes.iter().map(|(prefix, peers)| (*prefix, *peers.first().unwrap())).collect();
        assert_eq!(carve(&active, &prefixes(&pods)), BTreeMap::from([(net("10.1.128.0/17"), id(2))]));
    }

    #[test]
    fn a_full_range_does_not_affect_another() {
        let many: Vec<String> = (0..300).map(|number| format!("10.1.{}.{}/32", number / 200, number % 200)).collect();
        let advertised: Vec<_> = many.iter().map(|prefix| (2, prefix.as_str())).chain([(1, "10.2.0.0/16")]).collect();
        let plan = plan(&["10.1.0.0/16", "10.2.0.0/16"], &[], &advertised);
        assert_eq!((plan.routes.len(), plan.rejected.len()), (MAX_ROUTES_PER_RULE + 1, 300 - MAX_ROUTES_PER_RULE));
    }
}
