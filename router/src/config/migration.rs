//! Settings for replacing another pod network.

use clap::Args;
use ipnet::IpNet;
use meshwork_dns::WireName;

use super::{Config, ConfigError, help};

/// Entries per list. Each is checked for every query or packet that it could match.
const MAX_ENTRIES: usize = 16;

/// What the previous pod network's users still need.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct MigrationSettings {
    /// Exchange traffic with the pods of another network that runs on every node and uses this CIDR; repeatable
    #[arg(long, env = "MESHD_MIGRATE_FROM", value_name = "CIDR", value_delimiter = ',', value_parser = range)]
    #[arg(help_heading = help::POD_NETWORK)]
    pub(crate) migrate_from: Vec<IpNet>,

    /// Also resolve the mesh's names under this domain, such as weave.local; repeatable
    #[arg(long, env = "MESHD_DNS_ALIAS", value_name = "DOMAIN", value_delimiter = ',', value_parser = WireName::parse)]
    #[arg(help_heading = help::DNS)]
    pub(crate) dns_alias: Vec<WireName>,
}

impl MigrationSettings {
    /// Checks the settings against the others, and admits the other network's pods to DNS.
    pub(crate) fn apply(&self, config: &mut Config) -> Result<(), ConfigError> {
        for (setting, entries) in [("--migrate-from", self.migrate_from.len()), ("--dns-alias", self.dns_alias.len())] {
            if entries > MAX_ENTRIES {
                return Err(ConfigError::value(setting, format!("more than {MAX_ENTRIES} entries; remove some")));
            }
        }
        for old in &self.migrate_from {
            if let Some(ours) = config.overlay_ranges().iter().find(|ours| ours.contains(old) || old.contains(*ours)) {
                let message = format!("{old} overlaps the mesh's range {ours}; choose another --ipam-range");
                return Err(ConfigError::value("--migrate-from", message));
            }
        }
        let Some(dns) = &mut config.dns else { return Ok(()) };
        if self.dns_alias.iter().any(|alias| alias.to_string() == ".") {
            return Err(ConfigError::value("--dns-alias", "the root would hide all other names; name a domain"));
        }
        dns.allowed.extend(&self.migrate_from);
        Ok(())
    }
}

fn range(text: &str) -> Result<IpNet, &'static str> {
    text.parse().map(|range: IpNet| range.trunc()).map_err(|_| "expected a CIDR such as 10.244.0.0/16")
}
