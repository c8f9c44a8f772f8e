//! The complete command line, and settings for coexisting with the host's firewall and its other networks.

use std::net::IpAddr;

use clap::{Args, Parser, ValueEnum};
use ipnet::IpNet;
use meshwork_logging::LogFormat;

use super::{ConfigError, Flags, NodeEncryption, PodSettings, RecoverySettings, SubnetSettings, help};

/// The list is rewritten with every change of the guard rules.
const MAX_ALLOWED_SOURCES: usize = 1024;

/// All settings of `meshd`. [`Flags`] is a released, exhaustive type, so later settings are declared beside it.
#[derive(Debug, Clone, Default, Parser)]
#[command(name = "meshd", version, about = help::ABOUT, after_help = help::FOOTER)]
#[non_exhaustive]
pub struct Settings {
    /// Settings of the mesh.
    #[command(flatten)]
    pub flags: Flags,
    /// Log output format
    #[arg(long, env = "MESHD_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t)]
    #[arg(help_heading = help::MONITORING)]
    pub log_format: LogFormat,
    /// Settings for the host's firewall.
    #[command(flatten)]
    pub host: HostSettings,
    /// Settings for pod addresses.
    #[command(flatten)]
    pub pods: PodSettings,
    /// Settings for IPAM recovery.
    #[command(flatten)]
    pub recovery: RecoverySettings,
    /// Settings of the encrypted datapath.
    #[command(flatten)]
    pub datapath: super::DatapathSettings,
}

/// How the overlay meets the host's firewall and other networks.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::HOST_FIREWALL)]
#[non_exhaustive]
pub struct HostSettings {
    /// Accept pod traffic in iptables, ufw and firewalld (auto), or leave them unchanged (off)
    #[arg(
        long,
        env = "MESHD_HOST_FIREWALL",
        value_name = "MODE",
        value_enum,
        default_value_t,
        hide_possible_values = true
    )]
    pub host_firewall: HostFirewall,

    /// Drop routed traffic unrelated to the mesh if meshd had to enable IP forwarding (auto), or never drop it (allow)
    #[arg(
        long,
        env = "MESHD_HOST_FORWARDING",
        value_name = "MODE",
        value_enum,
        default_value_t,
        hide_possible_values = true
    )]
    pub host_forwarding: HostForwarding,

    /// Let machines outside the mesh reach pods through this node from this address or CIDR; repeatable
    #[arg(long, env = "MESHD_ALLOW_SOURCE", value_name = "CIDR", value_delimiter = ',', value_parser = source)]
    pub allow_source: Vec<IpNet>,

    #[command(flatten)]
    pub(crate) migration: super::migration::MigrationSettings,
    #[command(flatten)]
    pub(crate) add_on: super::add_on::AddOnSettings,

    #[command(flatten)]
    pub(crate) ephemeral: super::ephemeral::EphemeralSettings,

    #[command(flatten)]
    pub(crate) diagnostics: super::DiagnosticsSettings,

    #[command(flatten)]
    pub(crate) node_encryption: NodeEncryption,

    #[command(flatten)]
    pub(crate) cluster_ranges: super::ClusterRanges,

    #[command(flatten)]
    pub(crate) service_proxy: super::ServiceProxySettings,

    #[command(flatten)]
    pub(crate) native: super::native_routing::NativeSettings,

    #[command(flatten)]
    pub(crate) subnets: SubnetSettings,
    #[command(flatten)]
    pub(crate) bgp: super::bgp::BgpSettings,
    #[command(flatten)]
    pub(crate) tcp: super::TcpSettings,
}

impl HostSettings {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if self.allow_source.len() > MAX_ALLOWED_SOURCES {
            let message = format!("more than {MAX_ALLOWED_SOURCES} entries; use shorter prefixes");
            return Err(ConfigError::value("--allow-source", message));
        }
        Ok(())
    }
}

/// Whether `meshd` adds rules to the host's firewall.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum HostFirewall {
    /// Add rules where the firewall denies by default.
    #[default]
    #[value(aliases = ["on", "true"])]
    Auto,
    /// Add none, and remove those of an earlier run.
    // YAML 1.1, as read by Helm, turns an unquoted `off` into `false`.
    #[value(alias = "false")]
    Off,
}

/// Whether the host may route traffic that is unrelated to the mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum HostForwarding {
    /// Only if forwarding was already on, or if the traffic is subject to NAT.
    #[default]
    Auto,
    /// Always.
    Allow,
}

pub(super) fn source(text: &str) -> Result<IpNet, &'static str> {
    let prefix = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    prefix.map(|prefix| prefix.trunc()).map_err(|_| "expected an IP address or a CIDR such as 192.0.2.0/24")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_addresses_or_prefixes_and_limited_in_number() {
        let parse = |text: &str| meshwork_settings::from_toml::<Settings>(text).map(|settings| settings.host);
        let host = parse("allow-source = '192.0.2.9/24, 2001:db8::1'\nhost-firewall = false").unwrap();
        assert_eq!(format!("{:?}", host.allow_source), "[192.0.2.0/24, 2001:db8::1/128]");
        assert_eq!(host.host_firewall, HostFirewall::Off);
        assert!(host.validate().is_ok());
        assert!(parse("allow-source = 'lan'").unwrap_err().contains("CIDR"));
        let allow_source = vec![host.allow_source[0]; MAX_ALLOWED_SOURCES + 1];
        assert!(HostSettings { allow_source, ..host }.validate().is_err());
    }
}
