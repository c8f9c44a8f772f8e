//! Rules of the table `inet meshwork` for traffic between the overlay and the host's other networks.
//!
//! - `from_outside` keeps machines without the mesh secret from reaching pods through this node.
//! - `to_outside` drops pod packets that escaped masquerading.
//! - `transit` keeps the host from becoming a router just because `meshd` enabled IP forwarding.

use std::path::PathBuf;

use ipnet::IpNet;
use meshwork_sys::{boot, sysctl};

use super::desired::Overlay;
use super::guard::{OverlayDevices, TABLE, element, families, line, rule};
use crate::config::{HostForwarding, HostSettings, OutsideAccess};
use crate::runtime_files;

/// Names of the drop counters, which are also the drop reasons in `status` and in metrics.
pub(super) const COUNTERS: [&str; 3] = [OUTSIDE_SOURCE, CONNTRACK_INVALID, UNRELATED_TRANSIT];
pub(super) const OUTSIDE_SOURCE: &str = "outside_source";
const CONNTRACK_INVALID: &str = "conntrack_invalid";
const UNRELATED_TRANSIT: &str = "unrelated_transit";

pub(super) const FROM_OUTSIDE: &str = "from_outside";
const TO_OUTSIDE: &str = "to_outside";
pub(super) const TRANSIT: &str = "transit";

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
    pub(crate) fn new(settings: &HostSettings, record: PathBuf) -> Self {
        let recorded = runtime_files::read::<(Option<[u8; 16]>, _)>(&record, MAX_RECORD_BYTES);
        let mut perimeter = Self {
            allowed_sources: IpNet::aggregate(&settings.allow_source),
            migrating_from: IpNet::aggregate(&settings.migration.migrate_from),
            has_service_proxy: settings.service_proxy.service_proxy,
            announced: settings.bgp.access(),
            restrict_transit: settings.host_forwarding == HostForwarding::Auto,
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

    /// Continues [`super::guard::script`] in the same transaction.
    pub(super) fn append(&self, script: &mut String, overlay: &Overlay) {
        for counter in COUNTERS {
            line(script, &format!("add counter {TABLE} {counter}"));
        }
        for (chain, hook) in
            [(FROM_OUTSIDE, " { type filter hook forward priority -20; }"), (TO_OUTSIDE, ""), (TRANSIT, "")]
        {
            line(script, &format!("add chain {TABLE} {chain}{hook}\nflush chain {TABLE} {chain}"));
        }
        let devices = OverlayDevices::new(overlay.clear.is_some());
        self.filter_inbound(script, overlay, &devices);
        self.filter_outbound(script, &devices);
        if let Some(access) = &self.announced {
            super::announced::append(script, overlay, access);
        }
    }

    fn filter_inbound(&self, script: &mut String, overlay: &Overlay, devices: &OverlayDevices) {
        devices.pass(script, FROM_OUTSIDE, "iifname");
        // By direction rather than by state, so that withdrawing a permission also ends open connections.
        for allowed in ["ct direction reply", "ct state related", "ct status dnat"] {
            rule(script, FROM_OUTSIDE, &format!("{allowed} accept"));
        }
        for ((source, family, of_family), (destination, ..)) in families("saddr").into_iter().zip(families("daddr")) {
            let set = format!("allowed_sources{family}");
            line(script, &format!("add set {TABLE} {set} {{ type ipv{family}_addr; flags interval; }}"));
            line(script, &format!("flush set {TABLE} {set}"));
            let sources = self.allowed_sources.iter().filter(|prefix| of_family(&prefix.addr()));
            element(script, &set, &sources.map(ToString::to_string).collect::<Vec<_>>());
            if !overlay.exposed {
                let outsider = format!("{source} != @unlinked{family} {source} != @{set}");
                let drop = format!("counter name {OUTSIDE_SOURCE} drop");
                rule(script, FROM_OUTSIDE, &format!("{destination} @overlay{family} {outsider} {drop}"));
            }
        }
    }

    /// Runs in postrouting after source NAT, for packets that leave through an interface that is not ours.
    fn filter_outbound(&self, script: &mut String, devices: &OverlayDevices) {
        rule(script, "guard", &format!("ct state != established goto {TO_OUTSIDE}"));
        for ((source, family, _), (destination, ..)) in families("saddr").into_iter().zip(families("daddr")) {
            rule(script, TO_OUTSIDE, &format!("{destination} @unlinked{family} accept"));
            rule(script, TO_OUTSIDE, &format!("{source} @unmasqueraded{family} accept"));
            // NAT skips packets that belong to no connection.
            let drop = format!("counter name {CONNTRACK_INVALID} drop");
            rule(script, TO_OUTSIDE, &format!("{source} @overlay{family} ct state invalid {drop}"));
        }
        if !self.restrict_transit || !self.enabled_by_us.contains(&true) {
            return;
        }
        for ((_, family), _) in FORWARDING.into_iter().zip(self.enabled_by_us).filter(|(_, by_us)| *by_us) {
            // Bridged packets and most local ones have no input interface here.
            rule(script, TO_OUTSIDE, &format!("meta nfproto {family} meta iif != 0 goto {TRANSIT}"));
        }
        devices.pass(script, TRANSIT, "iifname");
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
            rule(script, TRANSIT, &format!("{allowed} accept"));
        }
        rule(script, TRANSIT, &format!("counter name {UNRELATED_TRANSIT} drop"));
    }
}
