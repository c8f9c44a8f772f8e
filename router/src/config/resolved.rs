//! The one value that the daemon runs on. Settings are validated here, and nothing later reads the command line.

use std::env;
use std::sync::Arc;

use ipnet::IpNet;
use meshwork_kubernetes::Server;
use meshwork_logging::LogFormat;
use meshwork_tunnel::DatapathOptions;

use super::add_on::{self, AddOnSettings};
use super::datapath::FlowCacheMode;
use super::migration::MigrationSettings;
use super::{
    BgpConfig, ClusterRanges, Config, ConfigError, DiagnosticsSettings, HostFirewall, HostForwarding, NodeEncryption,
    PodSettings, RecoverySettings, ServiceProxyConfig, Settings, SubnetSettings, TcpConfig, meaningless_variables,
};

/// The validated settings, with one field per feature. An optional feature is `None` while it is off.
pub(crate) struct Resolved {
    /// The settings of the first release. That type is exhaustive, so it gains no fields.
    pub(crate) config: Arc<Config>,
    pub(crate) is_idle: bool,
    pub(crate) log_format: LogFormat,
    pub(crate) manages_firewall: bool,
    pub(crate) allowed_sources: Vec<IpNet>,
    pub(crate) restricts_transit: bool,
    pub(crate) datapath: DatapathOptions,
    pub(crate) flow_cache: bool,
    pub(crate) pods: PodSettings,
    pub(crate) recovery: RecoverySettings,
    pub(crate) migration: MigrationSettings,
    pub(crate) add_on: AddOnSettings,
    pub(crate) ephemeral_timeout_s: Option<u32>,
    /// Its default depends on the state directory, which is opened later.
    pub(crate) diagnostics: DiagnosticsSettings,
    pub(crate) node_encryption: NodeEncryption,
    pub(crate) cluster_ranges: ClusterRanges,
    pub(crate) native_routing: bool,
    pub(crate) subnets: SubnetSettings,
    pub(crate) tcp: TcpConfig,
    pub(crate) bgp: Option<BgpConfig>,
    pub(crate) service_proxy: Option<ServiceProxyConfig>,
}

impl Resolved {
    /// `config` is the result of resolving `settings.flags`.
    pub(crate) fn new(mut config: Config, settings: Settings) -> Result<Self, ConfigError> {
        let Settings { flags, log_format, host, pods, recovery, datapath } = settings;
        host.validate()?;
        host.cluster_ranges.validate()?;
        host.subnets.validate()?;
        host.node_encryption.validate()?;
        host.migration.apply(&mut config)?;
        host.native.validate(&config)?;
        let variables = env::vars_os().filter(|(_, value)| !value.is_empty());
        config.meaningless = meaningless_variables(variables.filter_map(|(name, _)| name.into_string().ok()));
        // All features must use one server, and only `config` includes a kubeconfig from the configuration file.
        let server = config.dns.as_ref().and_then(|dns| Some(dns.cluster.as_ref()?.server.clone()));
        let server = server.or_else(|| Server::find(flags.kubeconfig.as_deref()));
        let resolved = Self {
            is_idle: flags.idle,
            log_format,
            manages_firewall: host.host_firewall == HostFirewall::Auto,
            allowed_sources: IpNet::aggregate(&host.allow_source),
            restricts_transit: host.host_forwarding == HostForwarding::Auto && !host.add_on.add_on,
            add_on: host.add_on,
            datapath: datapath.options(),
            flow_cache: datapath.flow_cache == FlowCacheMode::Auto,
            pods,
            recovery,
            migration: host.migration,
            ephemeral_timeout_s: host.ephemeral.timeout(),
            diagnostics: host.diagnostics,
            node_encryption: host.node_encryption,
            cluster_ranges: host.cluster_ranges,
            native_routing: host.native.native_routing,
            subnets: host.subnets,
            tcp: host.tcp.resolve(|name| env::var(name).ok())?,
            bgp: host.bgp.resolve(&config.overlay_ranges(), server.clone())?,
            service_proxy: if flags.idle || config.purge {
                None
            } else {
                host.service_proxy.resolve(server, &config)?
            },
            config: Arc::new(config),
        };
        add_on::validate(&resolved).map(|()| resolved)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn idling_and_purging_ignore_the_service_proxy() {
        let too_many = format!("--node-port-address={}", ["192.0.2.1"; 65].join(","));
        for (mode, is_valid) in [("--idle", true), ("--purge", true), ("--check", false), ("--no-dns", false)] {
            let settings = Settings::parse_from(["meshd", "--service-proxy", &too_many, mode]);
            let config = settings.flags.clone().resolve("h1").unwrap();
            assert_eq!(Resolved::new(config, settings).is_ok(), is_valid, "{mode}");
        }
    }
}
