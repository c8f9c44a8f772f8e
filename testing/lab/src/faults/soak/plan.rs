//! The mesh and the features that a seed chooses.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::schedule::{self, Step};

/// These hosts are public. They are the others' dial targets, the subnet gateways and the holders of the floating address.
pub(super) const HUBS: [u16; 2] = [1, 2];

/// Small meshes find most faults, and cost the least.
const SIZES: [u16; 20] = [3, 3, 3, 3, 3, 3, 3, 4, 4, 4, 4, 4, 4, 4, 5, 5, 5, 6, 8, 12];

/// Everything that a run does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) underlay: Family,
    pub(super) pods: Family,
    pub(super) features: BTreeSet<Feature>,
    /// Long labels per pod, with which two or three pods take as much of gossip as a node with many.
    #[serde(default)]
    pub(super) extra_labels: u8,
    /// Whether some flows are busy enough for the flow cache.
    #[serde(default)]
    pub(super) streams: bool,
    /// Whether the mesh enforces certificates. A further [`Feature`] would change the other choices of every seed.
    #[serde(default)]
    pub(super) locked: bool,
    pub(super) hosts: Vec<HostPlan>,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) enum Family {
    #[default]
    Dual,
    Ipv4,
    Ipv6,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Feature {
    Vxlan,
    NativeRouting,
    NodeEncryption,
    TcpFallback,
    SubnetRoutes,
    Pools,
    FloatingAddress,
    Exports,
    Multicast,
    Policy,
    Workers,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct HostPlan {
    pub(super) uplink: Uplink,
    pub(super) mtu: Option<u32>,
    pub(super) firewall: Option<Firewall>,
    pub(super) cluster: Cluster,
    pub(super) allows_plaintext: bool,
    /// The host starts with the last release, and its first takeover upgrades it.
    pub(super) released: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) enum Uplink {
    #[default]
    Public,
    WithoutUdp,
    Cloud,
    FullCone,
    Restricted,
    PortRestricted,
    Symmetric,
}

/// A host firewall that denies input and forwarding by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Firewall {
    IptablesNft,
    IptablesLegacy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) enum Cluster {
    #[default]
    First,
    SharedRange,
    OwnRange,
    /// Another mesh with the same range, so that both need an alias.
    Connected,
    /// The same, with the pods of another CNI.
    AddOn,
}

impl Feature {
    pub(super) const ALL: [Self; 11] = [
        Self::Vxlan,
        Self::NativeRouting,
        Self::NodeEncryption,
        Self::TcpFallback,
        Self::SubnetRoutes,
        Self::Pools,
        Self::FloatingAddress,
        Self::Exports,
        Self::Multicast,
        Self::Policy,
        Self::Workers,
    ];
}

impl Family {
    pub(super) fn contains(self, address: IpAddr) -> bool {
        self != if address.is_ipv4() { Self::Ipv6 } else { Self::Ipv4 }
    }
}

impl Uplink {
    pub(super) fn is_translated(self) -> bool {
        !matches!(self, Self::Public | Self::WithoutUdp)
    }
}

pub(super) fn pick<T: Copy>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())]
}

impl Plan {
    /// The plan of `seed`, whose steps start within `seconds`.
    pub(super) fn generate(seed: u64, seconds: u32) -> Self {
        let random = &mut Rng::with_seed(seed);
        let [underlay, pods] =
            [(); 2].map(|()| pick(random, &[Family::Dual, Family::Dual, Family::Dual, Family::Ipv4, Family::Ipv6]));
        let mut features: BTreeSet<_> = Feature::ALL.into_iter().filter(|_| random.u8(..100) < 40).collect();
        if pods == Family::Ipv6 {
            // These two features assign IPv4 addresses.
            features.retain(|feature| !matches!(feature, Feature::Pools | Feature::FloatingAddress));
        }
        let extra_labels = if seed.is_multiple_of(2) { 28 } else { 0 };
        let streams = !seed.is_multiple_of(3);
        let mut plan = Self {
            seed,
            underlay,
            pods,
            features,
            extra_labels,
            streams,
            locked: false,
            hosts: Vec::new(),
            steps: Vec::new(),
        };
        let size = pick(random, &SIZES);
        let second = pick(random, &[Cluster::First, Cluster::First, Cluster::SharedRange, Cluster::OwnRange]);
        let released = (random.u8(..5) == 0).then(|| random.u16(3..=size));
        for number in 1..=size {
            let cluster = if size >= 4 && number > size - 2 { second } else { Cluster::First };
            let host = HostPlan { cluster, released: released == Some(number), ..plan.generate_host(random, number) };
            plan.hosts.push(host);
        }
        if size >= 4 && second != Cluster::First && !seed.is_multiple_of(2) {
            plan.separate(if second == Cluster::OwnRange { Cluster::AddOn } else { Cluster::Connected });
        }
        plan.locked = matches!(seed % 5, 1 | 2) && plan.hosts.iter().all(|host| !host.released);
        plan.steps = schedule::generate(random, &plan, seconds);
        plan
    }

    /// Makes the last two hosts a mesh of their own, without the features that do not span meshes.
    fn separate(&mut self, cluster: Cluster) {
        use Feature::{Exports, NativeRouting, NodeEncryption, Policy, Vxlan, Workers};
        let is_add_on = cluster == Cluster::AddOn;
        self.features.retain(|it| {
            matches!(it, Vxlan | NativeRouting | Exports | Workers)
                || !is_add_on && matches!(it, Policy | NodeEncryption)
        });
        let first = self.hosts.len() - 2;
        for (index, host) in self.hosts.iter_mut().enumerate() {
            host.released = false;
            if index == first || host.uplink == Uplink::WithoutUdp {
                host.uplink = Uplink::Public;
            }
            if index >= first {
                host.cluster = cluster;
                host.allows_plaintext &= !is_add_on;
                // The other CNI would have to open it for traffic between its own pods.
                host.firewall.take_if(|_| is_add_on);
            }
        }
    }

    /// Whether a host belongs to the second of two connected meshes.
    pub(super) fn is_separate(&self, number: u16) -> bool {
        matches!(self.host(number).cluster, Cluster::Connected | Cluster::AddOn)
    }

    pub(super) fn is_add_on(&self, number: u16) -> bool {
        self.host(number).cluster == Cluster::AddOn
    }

    pub(super) fn share_mesh(&self, one: Option<u16>, other: Option<u16>) -> bool {
        one.zip(other).is_none_or(|(one, other)| self.is_separate(one) == self.is_separate(other))
    }

    fn generate_host(&self, random: &mut Rng, number: u16) -> HostPlan {
        use Uplink::{Cloud, FullCone, PortRestricted, Public, Restricted, Symmetric, WithoutUdp};
        let is_hub = HUBS.contains(&number);
        let uplink = if number == 3 && self.has(Feature::TcpFallback) {
            WithoutUdp
        } else if is_hub || self.underlay == Family::Ipv6 {
            Public
        } else if number > 3 && self.has(Feature::NodeEncryption) {
            // Hosts behind the other NATs share one private address, which node encryption reports as a fault.
            pick(random, &[Public, Cloud])
        } else {
            pick(random, &[Public, Public, Cloud, Cloud, FullCone, Restricted, PortRestricted, Symmetric])
        };
        let uses_plaintext = self.has(Feature::Vxlan) || self.has(Feature::NativeRouting);
        HostPlan {
            uplink,
            // A native path must carry the pod MTU of both ends.
            mtu: pick(random, &[None, None, None, Some(1400), Some(9000)])
                .filter(|_| !(is_hub && self.has(Feature::NativeRouting))),
            firewall: pick(random, &[None, None, None, Some(Firewall::IptablesNft), Some(Firewall::IptablesLegacy)]),
            allows_plaintext: uses_plaintext && (is_hub || random.bool()),
            ..HostPlan::default()
        }
    }

    /// Checks a plan that was edited by hand.
    pub(super) fn check(&self) -> Result<(), String> {
        if !(3..=12).contains(&self.hosts.len()) {
            return Err(format!("a plan needs 3 to 12 hosts, not {}", self.hosts.len()));
        }
        if self.locked && self.hosts.iter().any(|host| host.released) {
            return Err("a locked mesh cannot have a host of the last release".to_owned());
        }
        let is_unknown = |host: &u16| !self.numbers().contains(host);
        match self.steps.iter().find(|step| is_unknown(&step.host) || step.action.others().iter().any(is_unknown)) {
            Some(step) => Err(format!("a step names an unknown host: {step}")),
            None => Ok(()),
        }
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(super) fn numbers(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.hosts.len() as u16
    }

    pub(super) fn host(&self, number: u16) -> &HostPlan {
        &self.hosts[usize::from(number) - 1]
    }

    /// The hosts that allocate from the same range as `number`, including it.
    pub(super) fn ring_of(&self, number: u16) -> Vec<u16> {
        let has_own_range = |number| self.host(number).cluster == Cluster::OwnRange || self.is_separate(number);
        self.numbers().filter(|other| has_own_range(*other) == has_own_range(number)).collect()
    }

    /// The address families in which a host reaches the fabric.
    pub(super) fn underlay_of(&self, number: u16) -> Family {
        if self.host(number).uplink.is_translated() { Family::Ipv4 } else { self.underlay }
    }

    pub(super) fn feature_pairs(&self) -> impl Iterator<Item = (Feature, Feature)> {
        self.features.iter().flat_map(|one| self.features.range(..one).map(|other| (*other, *one)))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, underlay, pods, features, .. } = self;
        write!(out, "seed {seed}: underlay {underlay:?}, pods {pods:?}, features {features:?}")?;
        out.write_str(if self.locked { ", locked" } else { "" })?;
        for (number, host) in self.numbers().zip(&self.hosts) {
            let options = [
                host.mtu.map(|mtu| format!(", MTU {mtu}")),
                host.firewall.map(|firewall| format!(", {firewall:?}")),
                (host.cluster != Cluster::First).then(|| format!(", second cluster with {:?}", host.cluster)),
                host.allows_plaintext.then(|| ", allows plaintext".to_owned()),
                host.released.then(|| ", last release".to_owned()),
            ];
            write!(out, "\n  h{number}: {:?}{}", host.uplink, String::from_iter(options.into_iter().flatten()))?;
        }
        self.steps.iter().try_for_each(|step| write!(out, "\n  {step}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_valid_plan_that_survives_its_file() {
        for seed in 0..200 {
            let plan = Plan::generate(seed, 60);
            plan.check().unwrap();
            assert_eq!(plan, Plan::generate(seed, 60));
            assert_eq!(plan, serde_json::from_str(&serde_json::to_string(&plan).unwrap()).unwrap());
        }
    }

    #[test]
    fn fifty_seeds_cover_every_pair_of_features() {
        let mut pairs = BTreeSet::new();
        (1..=50).for_each(|seed| pairs.extend(Plan::generate(seed, 0).feature_pairs()));
        assert_eq!(pairs.len(), Feature::ALL.len() * (Feature::ALL.len() - 1) / 2);
    }

    #[test]
    fn a_step_on_an_unknown_host_is_refused() {
        let mut plan = Plan::generate(1, 60);
        plan.steps[0].host = 13;
        assert!(plan.check().unwrap_err().contains("h13"));
    }
}
