//! Settings of BGP.

use clap::Args;
use clap::builder::BoolishValueParser;
use ipnet::IpNet;
use meshwork_api::model::BgpPrefixKind;
use meshwork_bgp::{Asn, Community, MAX_COMMUNITIES, MAX_RESTART_TIME_S};
use meshwork_kubernetes::Server;
use meshwork_settings::seconds;

use super::bgp_peer::BgpPeer;
use super::host::source as address_or_prefix;
use super::subnet_routes::prefix;
use super::{ConfigError, help};

/// Entries per list. One list of peers serves all racks of a cluster.
const MAX_ENTRIES: usize = 256;

const DEFAULT_HOLD_TIME_S: u16 = 30;
const DEFAULT_RESTART_TIME_S: u16 = 120;

/// Which routers learn this node's prefixes, and who may use them. Without a peer, the other settings have no effect.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::BGP)]
pub(crate) struct BgpSettings {
    /// Announce this node's pod prefixes to a router, as "ADDRESS as=NUMBER [OPTION=VALUE]..."; repeatable. The options
    /// are local-as, node, password-file, multihop, community, source, next-hop and port
    #[arg(long, env = "MESHD_BGP_PEER", value_name = "PEER", value_delimiter = ',', value_parser = BgpPeer::parse)]
    bgp_peer: Vec<BgpPeer>,

    /// Use this AS number, such as 64512 or 64086.59905, with peers that have no local-as
    #[arg(long, env = "MESHD_BGP_AS", value_name = "NUMBER", value_parser = str::parse::<Asn>)]
    bgp_as: Option<Asn>,

    /// Let this CIDR reach the announced addresses from outside the mesh, unencrypted; required for BGP; repeatable
    #[arg(long, env = "MESHD_BGP_ALLOW_UNENCRYPTED", value_name = "CIDR", value_delimiter = ',')]
    #[arg(value_parser = address_or_prefix)]
    bgp_allow_unencrypted: Vec<IpNet>,

    /// Let this CIDR reach only the announced external IPs and LoadBalancer addresses, unencrypted; repeatable
    #[arg(long, env = "MESHD_BGP_ALLOW_UNENCRYPTED_SERVICES", value_name = "CIDR", value_delimiter = ',')]
    #[arg(value_parser = address_or_prefix)]
    bgp_allow_unencrypted_services: Vec<IpNet>,

    /// Attach this community to all routes, such as 64512:100, 4200000001:1:100 or no-export; repeatable
    #[arg(long, env = "MESHD_BGP_COMMUNITY", value_name = "COMMUNITY", value_delimiter = ',')]
    #[arg(value_parser = str::parse::<Community>)]
    bgp_community: Vec<Community>,

    /// Announce the cluster IPs of Kubernetes Services that lie in this range; repeatable
    #[arg(long, env = "MESHD_BGP_CLUSTER_IPS", value_name = "CIDR", value_delimiter = ',', value_parser = prefix)]
    bgp_cluster_ips: Vec<IpNet>,

    /// Announce the external IPs of Kubernetes Services that lie in this range; repeatable
    #[arg(long, env = "MESHD_BGP_EXTERNAL_IPS", value_name = "CIDR", value_delimiter = ',', value_parser = prefix)]
    bgp_external_ips: Vec<IpNet>,

    /// Announce the addresses of LoadBalancer Services that lie in this range; repeatable
    #[arg(long, env = "MESHD_BGP_LOAD_BALANCER_IPS", value_name = "CIDR", value_delimiter = ',', value_parser = prefix)]
    bgp_load_balancer_ips: Vec<IpNet>,

    /// Announce only Service addresses, and keep pods closed to direct traffic from outside
    #[arg(long, env = "MESHD_BGP_NO_PODS", value_parser = BoolishValueParser::new())]
    bgp_no_pods: bool,

    /// End a session after this much silence [default: 30s]
    #[arg(long, env = "MESHD_BGP_HOLD_TIME", value_name = "SECONDS", value_parser = seconds(3..=u16::MAX.into()))]
    bgp_hold_time: Option<u32>,

    /// Ask routers to keep the routes for this long while meshd restarts; 0 disables graceful restart [default: 120s]
    #[arg(long, env = "MESHD_BGP_RESTART_TIME", value_name = "SECONDS")]
    #[arg(value_parser = seconds(0..=MAX_RESTART_TIME_S.into()))]
    bgp_restart_time: Option<u32>,
}

/// The validated settings.
#[derive(Debug, Clone)]
pub(crate) struct BgpConfig {
    /// Each has its local AS and all of its communities.
    pub(crate) peers: Vec<BgpPeer>,
    pub(crate) hold_time_s: u16,
    pub(crate) restart_time_s: Option<u16>,
    pub(crate) access: OutsideAccess,
    /// Set if Service addresses are announced.
    pub(crate) kubernetes: Option<Server>,
}

/// What is announced, and who may reach it. No list has overlapping entries.
#[derive(Debug, Clone, Default)]
pub(crate) struct OutsideAccess {
    pub(crate) has_pods: bool,
    pub(crate) cluster_ips: Vec<IpNet>,
    pub(crate) external_ips: Vec<IpNet>,
    pub(crate) load_balancer_ips: Vec<IpNet>,
    /// May reach everything that is announced.
    pub(crate) sources: Vec<IpNet>,
    /// May reach external IPs and load balancers. Includes `sources`.
    pub(crate) service_sources: Vec<IpNet>,
}

impl OutsideAccess {
    /// Whether any machine may use a prefix. Others are not announced.
    pub(crate) fn has_clients(&self, kind: BgpPrefixKind, prefix: &IpNet) -> bool {
        let is_public = matches!(kind, BgpPrefixKind::ExternalIp | BgpPrefixKind::LoadBalancer);
        let sources = if is_public { &self.service_sources } else { &self.sources };
        sources.iter().any(|source| source.addr().is_ipv4() == prefix.addr().is_ipv4())
    }

    pub(crate) fn covers(&self, kind: BgpPrefixKind, address: std::net::IpAddr) -> bool {
        let ranges = match kind {
            BgpPrefixKind::ClusterIp => &self.cluster_ips,
            BgpPrefixKind::ExternalIp => &self.external_ips,
            BgpPrefixKind::LoadBalancer => &self.load_balancer_ips,
            _ => return false,
        };
        ranges.iter().any(|range| range.contains(&address))
    }
}

impl BgpSettings {
    /// `None` while BGP is off.
    fn access(&self) -> Option<OutsideAccess> {
        (!self.bgp_peer.is_empty()).then(|| OutsideAccess {
            has_pods: !self.bgp_no_pods,
            cluster_ips: IpNet::aggregate(&self.bgp_cluster_ips),
            external_ips: IpNet::aggregate(&self.bgp_external_ips),
            load_balancer_ips: IpNet::aggregate(&self.bgp_load_balancer_ips),
            sources: IpNet::aggregate(&self.bgp_allow_unencrypted),
            service_sources: IpNet::aggregate(
                &[&self.bgp_allow_unencrypted[..], &self.bgp_allow_unencrypted_services].concat(),
            ),
        })
    }

    /// `None` while BGP is off.
    pub(crate) fn resolve(
        &self,
        pod_ranges: &[IpNet],
        server: Option<Server>,
    ) -> Result<Option<BgpConfig>, ConfigError> {
        let Some(access) = self.access() else { return Ok(None) };
        let ranges = [
            ("--bgp-cluster-ips", &self.bgp_cluster_ips),
            ("--bgp-external-ips", &self.bgp_external_ips),
            ("--bgp-load-balancer-ips", &self.bgp_load_balancer_ips),
        ];
        let counts = [
            ("--bgp-peer", self.bgp_peer.len()),
            ("--bgp-allow-unencrypted", self.bgp_allow_unencrypted.len()),
            ("--bgp-allow-unencrypted-services", self.bgp_allow_unencrypted_services.len()),
        ];
        let mut counts = counts.into_iter().chain(ranges.map(|(setting, list)| (setting, list.len())));
        if let Some((setting, _)) = counts.find(|(_, count)| *count > MAX_ENTRIES) {
            return Err(ConfigError::value(setting, format!("more than {MAX_ENTRIES} entries; remove or merge some")));
        }
        let is_public_only = !access.has_pods && access.cluster_ips.is_empty();
        if (if is_public_only { &access.service_sources } else { &access.sources }).is_empty() {
            let message = "BGP lets machines outside the mesh reach pods without encryption; to consent, list those \
                           machines, as in --bgp-allow-unencrypted 192.0.2.0/24 (Helm: bgp.allowUnencrypted)";
            return Err(ConfigError::value("--bgp-allow-unencrypted", message));
        }
        for (setting, range) in
            ranges.iter().flat_map(|(setting, list)| list.iter().map(move |range| (*setting, range)))
        {
            if let Some(pods) = pod_ranges.iter().find(|pods| pods.contains(range) || range.contains(*pods)) {
                return Err(ConfigError::value(setting, format!("{range} overlaps the pod range {pods}; narrow it")));
            }
            if server.is_none() {
                return Err(ConfigError::value(setting, "Services come from Kubernetes; set --kubeconfig"));
            }
        }
        let has_services = ranges.iter().any(|(_, list)| !list.is_empty());
        if !has_services && !access.has_pods {
            let message =
                "nothing is left to announce; set --bgp-load-balancer-ips or another range of Service addresses";
            return Err(ConfigError::value("--bgp-no-pods", message));
        }
        let narrow = |seconds: Option<u32>, default| seconds.and_then(|it| u16::try_from(it).ok()).unwrap_or(default);
        Ok(Some(BgpConfig {
            peers: self.bgp_peer.iter().map(|peer| self.complete(peer.clone())).collect::<Result<_, _>>()?,
            hold_time_s: narrow(self.bgp_hold_time, DEFAULT_HOLD_TIME_S),
            restart_time_s: Some(narrow(self.bgp_restart_time, DEFAULT_RESTART_TIME_S)).filter(|seconds| *seconds > 0),
            access,
            kubernetes: server.filter(|_| has_services),
        }))
    }

    fn complete(&self, mut peer: BgpPeer) -> Result<BgpPeer, ConfigError> {
        peer.local_as = peer.local_as.or(self.bgp_as);
        if peer.local_as.is_none() {
            let message =
                format!("this node has no AS number for {}; set it, or add local-as to the peer", peer.address);
            return Err(ConfigError::value("--bgp-as", message));
        }
        peer.communities.extend(&self.bgp_community);
        peer.communities.sort();
        peer.communities.dedup();
        if peer.communities.len() > MAX_COMMUNITIES {
            let message = format!("more than {MAX_COMMUNITIES} communities for {}; remove some", peer.address);
            return Err(ConfigError::value("--bgp-community", message));
        }
        Ok(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    const PEER: &str = "bgp-peer = ['192.0.2.1 as=64512 community=1:2']\n";
    const VALID: &str = "bgp-as = 4200000001\nbgp-allow-unencrypted = '192.0.2.0/24'\n";

    fn resolve(file: &str, server: Option<Server>) -> Result<Option<BgpConfig>, String> {
        let settings = meshwork_settings::from_toml::<Settings>(file)?.host.bgp;
        settings.resolve(&["10.32.0.0/12".parse().unwrap()], server).map_err(|error| error.to_string())
    }

    #[test]
    fn peers_inherit_the_as_and_the_communities() {
        assert!(resolve(VALID, None).unwrap().is_none());
        let file = format!("{PEER}{VALID}bgp-community = '1:2, no-export'\nbgp-hold-time = '1m'\nbgp-restart-time = 0");
        let config = resolve(&file, Some(Server::Own)).unwrap().unwrap();
        let peer = "192.0.2.1 as=64512 port=179 local-as=4200000001 community=1:2 community=no-export";
        assert_eq!(config.peers[0].to_string(), peer);
        assert_eq!((config.hold_time_s, config.restart_time_s, config.kubernetes), (60, None, None));
    }

    #[test]
    fn incomplete_settings_name_the_flag() {
        let public =
            "bgp-as = 1\nbgp-allow-unencrypted-services = '0.0.0.0/0'\nbgp-load-balancer-ips = '203.0.113.0/24'\n";
        assert!(resolve(&format!("{PEER}{public}bgp-no-pods = true"), Some(Server::Own)).is_ok());
        for (more, text) in [
            ("bgp-as = 1".to_owned(), "--bgp-allow-unencrypted"),
            ("bgp-as = 1.10".to_owned(), "in quotes"),
            (public.to_owned(), "--bgp-allow-unencrypted"),
            ("bgp-allow-unencrypted = '::/0'".to_owned(), "--bgp-as"),
            (format!("{VALID}bgp-no-pods = true"), "nothing is left"),
            (format!("{VALID}bgp-external-ips = '10.0.0.0/8'"), "overlaps the pod range"),
            (format!("{VALID}bgp-external-ips = '0.0.0.0/0'"), "default routes"),
            (format!("{VALID}bgp-cluster-ips = '10.96.0.0/12'"), "--kubeconfig"),
            (format!("{VALID}bgp-hold-time = 2"), "3 to 65535"),
        ] {
            let error = resolve(&format!("{PEER}{more}"), None).unwrap_err();
            assert!(error.contains(text), "{error}");
        }
    }
}
