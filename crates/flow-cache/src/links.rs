//! Keeps the programs on the busy interfaces.
//!
//! Attaching or detaching holds the kernel's RTNL lock for an RCU grace period. Doing so for every pod would slow down pod
//! creation and the daemon's exit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use aya::maps::{self, MapData};
use meshwork_sys::netlink::{LinkDetails, Qdisc, ipsec_policies, link_details, packet_counts, qdiscs};
use meshwork_sys::tcx::{self, Direction};

use crate::layout::{LINK_DIRECT, LINK_UPLINK};
use crate::programs::{Attachment, Programs};
use crate::{Error, Result, Role};

pub(crate) const MAX_LINKS: usize = 64;
/// Leaves room for the overlay's devices and the uplinks.
const MAX_POD_LINKS: usize = MAX_LINKS - 8;
const MAX_NEW_LINKS_PER_PASS: usize = 4;
/// Packets between two samples. A slower flow would gain little, because it routes a packet every 10 ms anyway.
const BUSY_PACKETS: u64 = 128;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How much busier a pod must be to take the place of another.
const DISPLACEMENT_FACTOR: u64 = 8;

/// An interface that can carry the programs.
pub(crate) struct Candidate {
    index: u32,
    details: LinkDetails,
    /// `None` for an uplink.
    role: Option<Role>,
    packets: u64,
}

impl Candidate {
    pub(crate) fn is_pod(&self) -> bool {
        self.role == Some(Role::Pod)
    }
}

/// Samples the packet counters of all interfaces.
pub(crate) struct Activity {
    role: fn(&str) -> Option<Role>,
    counts: Option<HashMap<u32, u64>>,
}

impl Activity {
    pub(crate) fn new(role: fn(&str) -> Option<Role>) -> Self {
        Self { role, counts: None }
    }

    /// The interfaces that have been busy since the last call, busiest first.
    pub(crate) fn busy(&mut self) -> Result<Vec<Candidate>> {
        let counts = packet_counts()?;
        let Some(before) = self.counts.replace(counts.iter().copied().collect()) else { return Ok(Vec::new()) };
        let growth = |(index, count): (u32, u64)| (index, count.saturating_sub(*before.get(&index).unwrap_or(&0)));
        let mut busy: Vec<_> = counts.into_iter().map(growth).filter(|(_, packets)| *packets >= BUSY_PACKETS).collect();
        busy.sort_unstable_by_key(|(_, packets)| Reverse(*packets));
        let mut candidates = Vec::new();
        for (index, packets) in busy.into_iter().take(2 * MAX_LINKS) {
            let Some(details) = link_details(index)?.filter(|details| !details.has_master) else { continue };
            let role = (self.role)(&details.name);
            // Bridges and tunnels may depend on metadata that only routing adds.
            let is_plain = matches!(details.kind.as_deref(), None | Some("veth" | "bond" | "vlan"));
            if role == Some(Role::Overlay) || details.is_ethernet && is_plain {
                candidates.push(Candidate { index, details, role, packets });
            }
        }
        Ok(candidates)
    }
}

struct Hooked {
    link: Candidate,
    busy_at: Instant,
    ingress: Option<Attachment>,
    egress: Option<Attachment>,
}

pub(crate) struct Links {
    programs: Programs,
    flags: maps::HashMap<MapData, u32, u32>,
    hooked: BTreeMap<u32, Hooked>,
}

impl Links {
    pub(crate) fn new(mut programs: Programs) -> Result<Self> {
        Ok(Self { flags: programs.take_map("mw_links")?, programs, hooked: BTreeMap::new() })
    }

    pub(crate) fn len(&self) -> usize {
        self.hooked.len()
    }

    /// Chooses the interfaces for the next [`Self::reconcile`].
    pub(crate) fn select(&mut self, now: Instant, mut busy: Vec<Candidate>, needs_uplinks: bool) {
        let has_pod = busy.iter().any(Candidate::is_pod);
        busy.retain(|link| has_pod && (needs_uplinks || link.role.is_some()));
        for (index, hooked) in &mut self.hooked {
            hooked.link.packets = 0;
            if let Some(position) = busy.iter().position(|link| link.index == *index) {
                (hooked.link, hooked.busy_at) = (busy.remove(position), now);
            }
        }
        if let Some((&idle, _)) = self.hooked.iter().find(|(_, hooked)| now >= hooked.busy_at + IDLE_TIMEOUT) {
            self.remove(idle);
        }
        busy.sort_by_key(Candidate::is_pod);
        for link in busy.into_iter().take(MAX_NEW_LINKS_PER_PASS) {
            let pods = self.hooked.values().map(|hooked| &hooked.link).filter(|link| link.is_pod());
            let is_full = self.len() >= MAX_LINKS || link.is_pod() && pods.clone().count() >= MAX_POD_LINKS;
            if is_full {
                let slowest = pods.map(|pod| (pod.packets.max(BUSY_PACKETS), pod.index)).min();
                let displaced = slowest.filter(|(packets, _)| link.packets / DISPLACEMENT_FACTOR > *packets);
                let Some((_, index)) = displaced else { continue };
                self.remove(index);
            }
            self.hooked.insert(link.index, Hooked { link, busy_at: now, ingress: None, egress: None });
        }
    }

    fn remove(&mut self, index: u32) {
        self.hooked.remove(&index);
        // An interface whose attachment failed has no flags.
        let _ = self.flags.remove(&index);
    }

    /// Attaches the programs where they bypass no traffic control of other software.
    pub(crate) fn reconcile(&mut self) -> Result<()> {
        if self.hooked.is_empty() {
            return Ok(());
        }
        let has_ipsec = self.hooked.values().any(|hooked| hooked.link.role.is_none())
            && ipsec_policies()
                .map_or_else(|error| !error.is_unsupported(), |all| all.iter().any(|policy| policy.transforms));
        let (qdiscs, mut outcome) = (qdiscs()?, Ok(()));
        for index in Vec::from_iter(self.hooked.keys().copied()) {
            if let Err(error) = self.hook(index, &qdiscs, has_ipsec) {
                self.remove(index);
                if !matches!(link_details(index), Ok(None)) {
                    outcome = Err(error);
                }
            }
        }
        outcome
    }

    fn hook(&mut self, index: u32, qdiscs: &[Qdisc], has_ipsec: bool) -> Result<()> {
        let Some(Hooked { link, ingress, egress, .. }) = self.hooked.get_mut(&index) else { return Ok(()) };
        // Only routing applies IPsec policies, and with NIC offload even its packets pass the hooks unencrypted.
        if has_ipsec && link.role.is_none() {
            (*ingress, *egress) = (None, None);
            return Ok(());
        }
        let LinkDetails { name, is_ethernet, has_remote_peer, .. } = &link.details;
        let qdiscs = qdiscs.iter().filter(|qdisc| qdisc.interface == index && qdisc.kind != "noqueue");
        let id = |attachment: &Option<Attachment>| attachment.as_ref().map(|it| it.program_id);

        let on_egress = tcx::programs(index, Direction::Egress)?;
        let is_bare = qdiscs.clone().count() == 0 && on_egress.iter().all(|program| Some(*program) == id(egress));
        let flags = match link.role {
            Some(Role::Pod) if is_bare && *has_remote_peer => LINK_DIRECT,
            Some(_) => 0,
            None => LINK_UPLINK,
        };
        self.flags.insert(index, flags, 0).map_err(|error| Error::ebpf("describe an interface", &error))?;

        // The filters of a qdisc run after all tcx programs, so a redirect would skip them.
        let may_redirect = qdiscs.clone().all(|qdisc| qdisc.is_root);
        if !may_redirect || tcx::programs(index, Direction::Ingress)?.last().copied() != id(ingress) {
            *ingress = None;
        }
        if on_egress.first().copied() != id(egress) {
            *egress = None;
        }
        if may_redirect && ingress.is_none() {
            *ingress = Some(self.programs.attach(name, *is_ethernet, Direction::Ingress)?);
        }
        if egress.is_none() {
            *egress = Some(self.programs.attach(name, *is_ethernet, Direction::Egress)?);
        }
        Ok(())
    }
}
