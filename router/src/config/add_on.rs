//! Settings for running beside another CNI.

use clap::Args;
use ipnet::IpNet;
use meshwork_wire::record::Encryption;

use super::{ConfigError, Resolved, help};

/// As many as a connection can carry.
const MAX_RANGES: usize = 16;

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::POD_NETWORK)]
pub(crate) struct AddOnSettings {
    /// Run beside another CNI, and connect its pods to the mesh; the Helm value cni.enabled=false sets this
    #[arg(long, env = "MESHD_ADD_ON", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) add_on: bool,
    /// With --add-on, a pod CIDR of the other CNI; connected clusters see its addresses unless they collide; repeatable
    #[arg(long, env = "MESHD_EXTERNAL_POD_RANGE", value_name = "CIDR", value_delimiter = ',', value_parser = super::host::source)]
    pub(crate) external_pod_range: Vec<IpNet>,
}

/// The refused features would route or filter traffic that belongs to the other CNI.
pub(super) fn validate(settings: &Resolved) -> Result<(), ConfigError> {
    let (AddOnSettings { add_on, external_pod_range: ranges }, config) = (&settings.add_on, &settings.config);
    if ranges.len() > if *add_on { MAX_RANGES } else { 0 } {
        return Err(ConfigError::value(
            "--external-pod-range",
            format!("it needs --add-on, and takes up to {MAX_RANGES} entries"),
        ));
    }
    for ours in config.overlay_ranges() {
        if let Some(range) = ranges.iter().find(|range| range.contains(&ours) || ours.contains(*range)) {
            let message = format!("{range} overlaps the mesh's range {ours}; choose another --ipam-range");
            return Err(ConfigError::value("--external-pod-range", message));
        }
    }
    let features = [
        ("unencrypted paths (--encryption)", config.encryption != Encryption::Required),
        ("--node-encryption", settings.node_encryption.node_encryption),
        ("--advertise-route", !settings.subnets.advertise_route.is_empty()),
        ("--accept-route", !settings.subnets.accept_route.is_empty()),
        ("--migrate-from", !settings.migration.migrate_from.is_empty()),
        ("--bgp-peer", settings.bgp.is_some()),
        ("--service-proxy", settings.service_proxy.is_some()),
    ];
    features.iter().find(|(_, is_on)| *add_on && *is_on).map_or(Ok(()), |(name, _)| {
        Err(ConfigError::value("--add-on", format!("it cannot be combined with {name}; turn that off")))
    })
}
