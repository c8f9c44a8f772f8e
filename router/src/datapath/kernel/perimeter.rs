//! Rules of the table `inet meshwork` for traffic between the overlay and the host's other networks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_sys::{boot, sysctl};

use super::desired::Overlay;
use super::guard::OverlayDevices;
use super::layout::{FromOutside, Guard, TO_OUTSIDE, Transit};
use super::ruleset::Action::{Accept, Deny, Goto, Statement};
use super::ruleset::{FAMILIES, Ruleset};
use crate::config::{OutsideAccess, Resolved};
use crate::support::runtime_files;

/// Names of the drop counters, which are also the drop reasons in `status` and in metrics.
pub(super) const COUNTERS: [&str; 3] = [OUTSIDE_SOURCE, CONNTRACK_INVALID, UNRELATED_TRANSIT];
pub(super) const OUTSIDE_SOURCE: &str = "outside_source";
const CONNTRACK_INVALID: &str = "conntrack_invalid";
const UNRELATED_TRANSIT: &str = "unrelated_transit";

/// Counts the packets of [`UNRELATED_TRANSIT`] that open a connection. Stray packets also occur where everything has NAT.
const TRANSIT_ATTEMPTS: &str = "transit_attempts";

/// Long enough for an operator to look at the status after a failed connection.
const TRANSIT_WARNING_TIME: Duration = Duration::from_secs(600);

/// The forwarding sysctl of each family, with the family's name in nftables.
const FORWARDING: [(&str, &str); 2] = [("net.ipv4.ip_forward", "ipv4"), ("net.ipv6.conf.all.forwarding", "ipv6")];

const MAX_RECORD_BYTES: usize = 64;

/// What may cross the edge of the overlay on this host.
#[derive(Default)]
pub(crate) struct Perimeter {
    pub(super) allowed_sources: Vec<IpNet>,
    /// The ranges of `--migrate-from`.
    pub(super) migrating_from: Vec<IpNet>,
    pub(super) has_service_proxy: bool,
    /// Set while BGP is on.
    pub(super) announced: Option<OutsideAccess>,
    pub(super) restrict_transit: bool,
    /// For each entry of [`FORWARDING`], whether the host had it off.
    pub(super) enabled_by_us: [bool; 2],
    /// Keeps `enabled_by_us` across restarts and purges. Like the sysctls, it is valid for one boot.
    record: Option<PathBuf>,
}

impl Perimeter {
    /// Must be called before forwarding is enabled.
    pub(crate) fn new(settings: &Resolved, record: PathBuf) -> Self {
        let recorded = runtime_files::read::<(Option<[u8; 16]>, _)>(&record, MAX_RECORD_BYTES);
        let mut perimeter = Self {
            allowed_sources: settings.allowed_sources.clone(),
            migrating_from: IpNet::aggregate(&settings.migration.migrate_from),
            has_service_proxy: settings.service_proxy.is_some(),
            announced: settings.bgp.as_ref().map(|bgp| bgp.access.clone()),
            restrict_transit: settings.restricts_transit,
            enabled_by_us: recorded
                .filter(|(id, _)| *id == boot::id().ok())
                .map(|(_, by_us)| by_us)
                .unwrap_or_default(),
            record: Some(record),
        };
        perimeter.observe_forwarding();
        perimeter
    }

    /// Records the families in which forwarding is off and about to be enabled by `meshd`.
    pub(super) fn observe_forwarding(&mut self) {
        let before = self.enabled_by_us;
        for (by_us, (key, _)) in self.enabled_by_us.iter_mut().zip(FORWARDING) {
            *by_us |= sysctl::read(key).is_ok_and(|value| value == "0");
        }
        if let Some(path) = self.record.as_ref().filter(|_| before != self.enabled_by_us)
            && let Err(error) = runtime_files::replace(path, &(boot::id().ok(), self.enabled_by_us))
        {
            tracing::warn!(
                %error,
                path = %path.display(),
                "failed to record that IP forwarding was off, so a restarted daemon will forward unrelated traffic; \
                 make the directory writable"
            );
        }
    }

    pub(super) fn add_rules(&self, rules: &mut Ruleset, overlay: &Overlay) {
        COUNTERS.into_iter().for_each(|name| rules.counter(name));
        [FromOutside::CHAIN, TO_OUTSIDE, Transit::CHAIN].into_iter().for_each(|chain| rules.chain(chain));
        let devices = OverlayDevices::of(overlay);
        self.filter_inbound(rules, overlay, &devices);
        self.filter_outbound(rules, &devices);
    }

    fn filter_inbound(&self, rules: &mut Ruleset, overlay: &Overlay, devices: &OverlayDevices) {
        devices.pass(rules, FromOutside::Perimeter, "iifname");
        // By direction rather than by state, so that withdrawing a permission also ends open connections.
        for allowed in ["ct direction reply", "ct state related", "ct status dnat"] {
            rules.add(FromOutside::Perimeter, allowed, Accept);
        }
        for (ip, family) in FAMILIES {
            let set = format!("allowed_sources{family}");
            rules.set(&set, &format!("type ipv{family}_addr; flags interval;"), true);
            rules.elements(&set, ip.select(&self.allowed_sources));
            if !overlay.exposed {
                let outsider = format!("{ip} saddr != @unlinked{family} {ip} saddr != @{set}");
                let to_pod = format!("{ip} daddr @overlay{family} {outsider}");
                rules.add(FromOutside::Perimeter, to_pod, Deny(OUTSIDE_SOURCE));
            }
        }
    }

    /// Runs in postrouting after source NAT, for packets that leave through an interface that is not ours.
    fn filter_outbound(&self, rules: &mut Ruleset, devices: &OverlayDevices) {
        rules.add(Guard::Perimeter, "ct state != established", Goto(TO_OUTSIDE));
        // An early exit for outer VXLAN packets, which no later rule matches.
        rules.add(TO_OUTSIDE, "ct state untracked meta iif 0", Accept);
        for (ip, family) in FAMILIES {
            rules.add(TO_OUTSIDE, format!("{ip} daddr @unlinked{family}"), Accept);
            rules.add(TO_OUTSIDE, format!("{ip} saddr @unmasqueraded{family}"), Accept);
            // NAT skips packets that belong to no connection.
            rules.add(TO_OUTSIDE, format!("{ip} saddr @overlay{family} ct state invalid"), Deny(CONNTRACK_INVALID));
        }
        if !self.restrict_transit || !self.enabled_by_us.contains(&true) {
            return;
        }
        for ((_, family), _) in FORWARDING.into_iter().zip(self.enabled_by_us).filter(|(_, by_us)| *by_us) {
            // Bridged packets and most local ones have no input interface here.
            rules.add(TO_OUTSIDE, format!("meta nfproto {family} meta iif != 0"), Goto(Transit::CHAIN));
        }
        devices.pass(rules, Transit::Perimeter, "iifname");
        // NAT shows that Docker, libvirt, a VPN server or the operator set this traffic up on purpose. The other
        // matches are the host's own packets that do have an input interface, such as tunnelled ones and NDP.
        for allowed in [
            "ct status snat,dnat",
            "ct state related",
            "ip6 saddr { ::, fe80::/10 }",
            "meta skuid >= 0",
            "fib saddr type local",
            "fib daddr type { broadcast, multicast }",
        ] {
            rules.add(Transit::Perimeter, allowed, Accept);
        }
        rules.counter(TRANSIT_ATTEMPTS);
        rules.add(Transit::Perimeter, "ct state new", Statement(&format!("counter name {TRANSIT_ATTEMPTS}")));
        rules.add(Transit::Perimeter, "", Deny(UNRELATED_TRANSIT));
    }
}

/// Follows [`TRANSIT_ATTEMPTS`]. It is no fault, or any neighbour could make the node unhealthy.
#[derive(Default)]
pub(super) struct DroppedTransit {
    count: u64,
    rose_at: Option<Instant>,
}

impl DroppedTransit {
    pub(super) fn record(&mut self, now: Instant, counters: &BTreeMap<String, u64>) {
        let count = counters.get(TRANSIT_ATTEMPTS).copied().unwrap_or_default();
        if std::mem::replace(&mut self.count, count) < count {
            self.rose_at = Some(now);
        }
    }

    pub(super) fn warning(&self, now: Instant) -> Option<String> {
        self.rose_at.filter(|at| now < *at + TRANSIT_WARNING_TIME).map(|_| {
            format!(
                "dropped connections that this host would route without NAT, such as those of a routed Docker bridge \
                 ({UNRELATED_TRANSIT}); to allow them, start meshd with --host-forwarding allow"
            )
        })
    }
}
