//! `meshctl status`: blocks of right-aligned labels. Features that are off appear only in wide output.

use std::collections::BTreeMap;

use meshwork_api::docker::{DockerNetwork, DockerStatus};
use meshwork_api::model::{
    EncryptionTest, EncryptionTestResult, FlowCacheSummary, PeerName, Status, StatusReport, TcpFallback,
};
use meshwork_api::trust::TrustMode;
use meshwork_api::vpc::VpcRoutes;
use serde::Serialize;

use super::{Width, list, peer, variant_name};
use crate::style;
use crate::units::{age, sanitize};

/// Width that labels are aligned to.
const LABEL_WIDTH: usize = 15;

/// Dead peers that are named, unless the output is wide.
const MAX_NAMED_PEERS: usize = 3;

/// A one-screen summary of the node.
pub(crate) fn status(report: &StatusReport, width: Width) -> String {
    let response = &report.status;
    let mut text = Lines::default();
    text.styled_line("Health", &style::state(health(response)));
    for (index, reason) in response.reasons.iter().enumerate() {
        // A reason omits the general remedy of its code, and earlier daemons report no faults.
        let omitted = report.faults.get(index).filter(|fault| fault.text == fault.cause);
        let remedy = omitted.map(|fault| format!("; {}", fault.remedy)).unwrap_or_default();
        text.line("", format!("- {reason}{remedy}"));
    }
    let mut links = Vec::from_iter(report.faults.iter().map(|fault| &fault.link));
    links.dedup();
    text.lines("Help", links);
    text.lines("Warning", &report.warnings);
    overview(&mut text, report, width);
    router(&mut text, report, width);
    ipam(&mut text, response);
    dns(&mut text, response);
    if let Some(proxy) = &report.service_proxy {
        text.service("proxy");
        text.line("Status", if proxy.synced { "ready" } else { "waiting for the API server" });
        let counts = format!("{} ({} frontends, {} backends)", proxy.services, proxy.frontends, proxy.backends);
        text.line("Services", counts);
    }
    if let Some(routes) = &report.vpc_routes {
        vpc_routes(&mut text, routes);
    }
    if let Some(driver) = &report.docker {
        docker(&mut text, driver);
    }
    text.0
}

fn overview(text: &mut Lines, report: &StatusReport, width: Width) {
    let response = &report.status;
    text.line("Peers", states(&response.peers));
    if !report.dead_peers.is_empty() {
        text.line("DeadPeers", first_names(&report.dead_peers, width));
        text.line("Remedy", "if a dead peer will not return, free its addresses with `meshctl peer remove NAME`");
    }
    if response.clusters.len() > 1 {
        let clusters = response.clusters.iter().map(|(name, count)| format!("{name} {count}"));
        text.line("Clusters", clusters.collect::<Vec<_>>().join(", "));
    }
    // One lease is the node's own.
    let pods = response.ipam.allocated.saturating_sub((!response.overlay.is_empty()).into());
    text.line("Pods", format!("{pods} on this node"));
    text.line("Version", format!("{} (up {})", response.version, age(response.uptime_s)));
}

fn router(text: &mut Lines, report: &StatusReport, width: Width) {
    let response = &report.status;
    let unless_default = |value: bool, default: bool| (width == Width::Wide || value != default).then_some(value);
    text.service("router");
    text.line("Name", peer(width, &response.peer.id, &response.peer.nickname));
    text.line("Cluster", &response.cluster);
    text.line("Encryption", &response.encryption);
    text.lines("EncryptionTest", response.wire.as_ref().map(encryption_test));
    text.lines("NodeEncryption", report.node_encryption.and_then(|is_on| unless_default(is_on, false)).map(enabled));
    let native = report.native_routing.map(|native| format!("{} of {} eligible peers", native.routed, native.eligible));
    text.lines("NativeRouting", native);
    text.lines("PeerDiscovery", unless_default(response.discovery, true).map(enabled));
    text.line("Listen", response.listen.to_string());
    text.lines("TCPFallback", report.tcp_fallback.as_ref().and_then(|fallback| tcp_fallback(fallback, width)));
    text.lines("BGP", report.bgp.as_ref().map(super::bgp::summary));
    text.line("Overlay", list(&response.overlay));
    text.lines("Exposed", unless_default(response.exposed, false).map(|is_on| if is_on { "yes" } else { "no" }));
    text.line("MTU", response.mtu.to_string());
    text.lines("Workers", report.datapath_workers.map(|workers| workers.to_string()));
    text.lines("Trust", (report.trust != TrustMode::Open).then(|| variant_name(&report.trust)));
    text.lines("FlowCache", report.flow_cache.as_ref().map(flow_cache));
    text.line("Targets", counted(response.targets.len(), &list(&response.targets)));
    text.line("Connections", states(&response.connections));
    if width == Width::Wide || response.clear_blocked_packets > 0 {
        text.line("Blocked", format!("{} unencrypted packets", response.clear_blocked_packets));
    }
    let drops = response.drops.iter().filter(|(_, count)| **count > 0);
    let drops: Vec<String> = drops.map(|(reason, count)| format!("{count} {reason}")).collect();
    if !drops.is_empty() {
        text.line("Drops", drops.join(", "));
    }
}

fn flow_cache(cache: &FlowCacheSummary) -> String {
    match (&cache.reason, cache.connections) {
        (Some(reason), _) => format!("off, nftables only: {reason}"),
        (None, 1) => "eBPF, 1 busy connection".to_owned(),
        (None, count) => format!("eBPF, {count} busy connections"),
    }
}

/// `listening on [::]:443; connected to a1a1a1a1(h1)`, or nothing if it is neither configured nor in use.
fn tcp_fallback(fallback: &TcpFallback, width: Width) -> Option<String> {
    let mut peers: Vec<PeerName> = fallback.connections.iter().map(|connection| connection.peer.clone()).collect();
    peers.dedup();
    let parts = [
        fallback.listen.map(|address| format!("listening on {address}")),
        fallback.proxy.as_ref().map(|proxy| format!("proxy {proxy}")),
        (!peers.is_empty()).then(|| format!("connected to {}", first_names(&peers, width))),
    ];
    parts.into_iter().flatten().reduce(|text, part| format!("{text}; {part}"))
}

fn enabled(is_on: bool) -> &'static str {
    if is_on { "enabled" } else { "disabled" }
}

/// `a1a1a1a1(h1), b2b2b2b2(h2), c3c3c3c3(h3) and 2 more`
fn first_names(peers: &[PeerName], width: Width) -> String {
    let limit = if width == Width::Wide { peers.len() } else { MAX_NAMED_PEERS };
    let names: Vec<String> = peers.iter().take(limit).map(|name| peer(width, &name.id, &name.nickname)).collect();
    match peers.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// `encrypted (a test packet to node-2, 12s ago)`
fn encryption_test(test: &EncryptionTest) -> String {
    let result = match test.seen {
        EncryptionTestResult::Sealed => "encrypted",
        EncryptionTestResult::Clear => "unencrypted",
        EncryptionTestResult::Nothing => "inconclusive",
    };
    let reason = if test.reason.is_empty() { String::new() } else { format!(": {}", test.reason) };
    format!("{result} (a test packet to {}, {} ago{reason})", test.peer, age(test.age_s))
}

fn ipam(text: &mut Lines, response: &Status) {
    text.service("ipam");
    let ipam = &response.ipam;
    text.line(
        "Status",
        if ipam.reason.is_empty() {
            variant_name(&ipam.state)
        } else {
            format!("{} ({})", variant_name(&ipam.state), ipam.reason)
        },
    );
    text.line("Range", list(&ipam.range));
    text.line("Addresses", format!("{} owned, {} active", ipam.owned, ipam.allocated));
}

fn dns(text: &mut Lines, response: &Status) {
    if !response.dns.listen.is_empty() {
        text.service("dns");
        text.line("Listen", list(&response.dns.listen));
        text.line("Domain", &response.dns.domain);
        text.line("Upstream", list(&response.dns.upstream));
        if !response.dns.cluster.is_empty() {
            let server =
                if response.dns.cluster_taken { "served by this node" } else { "served by the cluster's DNS Service" };
            text.line("ClusterDNS", format!("{} ({server})", list(&response.dns.cluster)));
        }
    }
}

fn vpc_routes(text: &mut Lines, routes: &VpcRoutes) {
    let VpcRoutes { installed, over_quota, blocked, .. } = routes;
    text.service("aws");
    text.line("RouteTables", list(&routes.route_tables));
    text.lines("Interface", Some(&routes.interface).filter(|id| !id.is_empty()));
    text.line("Routes", format!("{installed} installed, {over_quota} over quota, {blocked} blocked"));
    text.lines("Note", &routes.notes);
}

fn docker(text: &mut Lines, driver: &DockerStatus) {
    let network = |DockerNetwork { name, pool, containers, local_service_names, .. }: &DockerNetwork| {
        let scope = if *local_service_names { "local" } else { "all" };
        format!("{name} (pool {pool}, service-names={scope}, containers: {})", containers.len())
    };
    text.service("docker");
    text.line("Driver", if driver.running { "running" } else { "not running" });
    text.lines("Network", driver.networks.iter().map(network));
    let publishing = driver.containers().filter(|container| !container.ports.is_empty());
    text.lines("Published", publishing.map(|container| format!("{}: {}", container.name, list(&container.ports))));
}

fn health(response: &Status) -> &'static str {
    match (response.healthy, response.ready) {
        (true, _) => "healthy",
        (false, true) => "unhealthy, ready",
        (false, false) => "unhealthy, not ready",
    }
}

/// `3 (2 established, 1 retrying)`
fn states<S: Serialize + Ord>(counts: &BTreeMap<S, usize>) -> String {
    let parts: Vec<String> = counts
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(state, count)| format!("{count} {}", variant_name(state)))
        .collect();
    counted(counts.values().fold(0_usize, |sum, count| sum.saturating_add(*count)), &parts.join(", "))
}

fn counted(count: usize, parts: &str) -> String {
    if parts.is_empty() { count.to_string() } else { format!("{count} ({parts})") }
}

#[derive(Default)]
struct Lines(String);

impl Lines {
    fn line(&mut self, label: &str, value: impl AsRef<str>) {
        self.styled_line(label, &sanitize(value.as_ref()));
    }

    fn styled_line(&mut self, label: &str, value: &str) {
        let label = if label.is_empty() { String::new() } else { format!("{label}:") };
        let line = format!("{label:>width$} {value}", width = LABEL_WIDTH + 1);
        self.0.push_str(line.trim_end());
        self.0.push('\n');
    }

    fn lines(&mut self, label: &str, values: impl IntoIterator<Item: AsRef<str>>) {
        values.into_iter().for_each(|value| self.line(label, value));
    }

    fn service(&mut self, name: &str) {
        self.0.push('\n');
        self.styled_line("Service", &style::heading(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::samples;

    #[test]
    fn a_healthy_node_fits_a_screen() {
        let mut report = StatusReport::from(samples::status());
        (report.node_encryption, report.datapath_workers) = (Some(false), Some(4));
        insta::assert_snapshot!(status(&report, Width::Normal));
    }

    #[test]
    fn the_first_dead_peers_are_named() {
        let text = |count: u8, width| {
            let mut report = StatusReport::from(samples::status());
            let name =
                |number| PeerName { id: format!("{number:0<32}").parse().unwrap(), nickname: format!("h{number}") };
            report.dead_peers = (1..=count).map(name).collect();
            status(&report, width)
        };
        let three = "DeadPeers: 10000000(h1), 20000000(h2), 30000000(h3)";
        assert!(!text(0, Width::Normal).contains("DeadPeers"));
        assert!(text(3, Width::Normal).contains(&format!("{three}\n")));
        assert!(text(5, Width::Normal).contains(&format!("{three} and 2 more\n")));
        assert!(text(1, Width::Normal).contains("meshctl peer remove"));
        assert!(text(5, Width::Wide).contains("(h5)\n"));
    }

    #[test]
    fn each_fault_gets_a_remedy_and_each_kind_one_link() {
        use meshwork_api::fault::{Fault, code, texts};
        let mut report = StatusReport::from(samples::status());
        report.faults = [code::NO_LINK, code::NO_PATH, code::NO_PATH].map(|code| Fault::new(code, "down")).into();
        report.faults.push(Fault::new(code::NO_PATH, "slow").with_remedy("wait"));
        report.status.reasons = texts(&report.faults);
        let text = status(&report, Width::Normal);
        assert!(text.contains("- down; check UDP") && text.contains("- slow; wait\n"), "{text}");
        assert!(text.lines().filter_map(|line| line.split("faults.md#").nth(1)).eq(["no_link", "no_path"]), "{text}");
    }

    #[test]
    fn an_unhealthy_node_lists_its_reasons() {
        let mut response = samples::status();
        response.healthy = false;
        response.ready = false;
        response.reasons = vec!["no ring: waiting for h2".to_owned(), "vxlan port 6784 is taken".to_owned()];
        response.drops.insert("bad_secret".to_owned(), 7);
        response.drops.insert("replay".to_owned(), 0);
        response.clear_blocked_packets = 2;
        insta::assert_snapshot!(status(&response.into(), Width::Wide));
    }
}
