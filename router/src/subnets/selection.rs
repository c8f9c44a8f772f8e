//! Chooses one advertiser for each route. No I/O.
//!
//! A route stays with its advertiser until that one fails or withdraws. Moving back to a recovered advertiser would break the
//! connections in the other one's NAT table. It never fails over to another site, where the same addresses are other machines.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_wire::PeerId;

use super::sites::SiteNames;

/// Standby advertisers per route to which a session is kept open. All nodes of a cluster may advertise its VPC.
const MAX_STANDBYS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Selection {
    active: BTreeMap<IpNet, PeerId>,
    /// The active advertisers and their standbys.
    monitored: BTreeSet<PeerId>,
}

/// What is known about an advertiser, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    /// It has lost its own link or route to the network.
    Withdrawn,
    Unreachable,
    /// Gossip reaches it, but the tunnel has no working session.
    Alive,
    /// It answers the tunnel's probes, but reaches only a part of the network.
    Impaired,
    /// It answers the tunnel's probes.
    Up,
}

impl Selection {
    /// Continues with the choices of the previous process.
    pub(super) fn resume(active: BTreeMap<IpNet, PeerId>) -> Self {
        Self { active, monitored: BTreeSet::new() }
    }

    /// Unless `may_fail_over`, a route moves only if its advertiser is gone or no longer accepted.
    pub(super) fn update(
        &mut self,
        routes: &BTreeMap<IpNet, BTreeSet<PeerId>>,
        sites: &SiteNames,
        health: impl Fn(IpNet, PeerId) -> Health,
        may_fail_over: bool,
    ) {
        let before = std::mem::take(self).active;
        for (prefix, advertisers) in routes {
            let health = |peer| health(*prefix, peer);
            let current = before.get(prefix).copied();
            let at_site = |peer: &PeerId| current.is_none_or(|current| !sites.differ(current, *peer));
            let mut ranked = Vec::from_iter(advertisers.iter().copied().filter(at_site));
            if ranked.is_empty() {
                ranked.extend(advertisers);
            }
            ranked.sort_by_cached_key(|peer| std::cmp::Reverse(health(*peer)));
            let Some(&best) = ranked.first() else { continue };
            let stays = |current: &PeerId| {
                advertisers.contains(current)
                    && (!may_fail_over || health(*current) >= health(best) || health(best) < Health::Impaired)
            };
            let active = current.filter(stays).unwrap_or(best);
            self.active.insert(*prefix, active);
            self.monitored.extend(ranked.into_iter().filter(|peer| *peer != active).take(MAX_STANDBYS).chain([active]));
        }
    }

    pub(super) fn active(&self) -> &BTreeMap<IpNet, PeerId> {
        &self.active
    }

    pub(super) fn monitored(&self) -> &BTreeSet<PeerId> {
        &self.monitored
    }
}

#[cfg(test)]
mod tests {
    use super::Health::{Alive, Impaired, Unreachable, Up, Withdrawn};
    use super::*;

    /// Updates one route whose advertisers are numbered from 0. Returns the active one.
    fn step(selection: &mut Selection, health: &[Health], may_fail_over: bool) -> u8 {
        step_at(selection, &SiteNames::default(), health, may_fail_over)
    }

    fn step_at(selection: &mut Selection, sites: &SiteNames, health: &[Health], may_fail_over: bool) -> u8 {
        let advertisers = (0..).zip(health).map(|(number, _)| PeerId([number; 16])).collect();
        let routes = BTreeMap::from([("10.1.0.0/16".parse().unwrap(), advertisers)]);
        selection.update(&routes, sites, |_, peer| health[usize::from(peer.0[0])], may_fail_over);
        selection.active().values().next().unwrap().0[0]
    }

    #[test]
    fn a_route_moves_only_from_a_failed_advertiser_to_a_working_one() {
        let mut selection = Selection::default();
        for (health, expected) in
            [(&[Up, Up][..], 0), (&[Alive, Up], 1), (&[Up, Up], 1), (&[Alive, Unreachable], 1), (&[Unreachable], 0)]
        {
            assert_eq!(step(&mut selection, health, true), expected, "{health:?}");
        }
    }

    #[test]
    fn a_route_fails_over_only_within_its_site() {
        let names = (0..).zip(["east", "west", "east"]).map(|(number, name)| (PeerId([number; 16]), name.to_owned()));
        let (mut selection, sites) = (Selection::default(), SiteNames(names.collect()));
        for (health, expected) in [
            ([Up, Up, Up], 0),
            ([Impaired, Up, Up], 2),
            ([Unreachable, Up, Withdrawn], 2),
            ([Impaired, Up, Withdrawn], 0),
        ] {
            assert_eq!(step_at(&mut selection, &sites, &health, true), expected, "{health:?}");
        }
    }

    #[test]
    fn a_restarted_node_waits_for_its_previous_choice() {
        let mut selection = Selection::resume(BTreeMap::from([("10.1.0.0/16".parse().unwrap(), PeerId([1; 16]))]));
        assert_eq!([false, true].map(|may_fail_over| step(&mut selection, &[Up, Alive], may_fail_over)), [1, 0]);
    }

    #[test]
    fn few_of_many_advertisers_are_monitored_and_unreachable_ones_are_replaced() {
        let (mut selection, mut health) = (Selection::default(), [Alive; 200]);
        health[..3].copy_from_slice(&[Up, Unreachable, Up]);
        step(&mut selection, &health, true);
        assert_eq!(Vec::from_iter(selection.monitored().iter().map(|peer| peer.0[0])), [0, 2, 3]);
    }
}
