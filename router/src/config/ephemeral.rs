//! Settings for nodes that an autoscaler creates and destroys.

use clap::Args;
use clap::builder::BoolishValueParser;
use meshwork_ipam::DEAD_AFTER;

use super::help;

/// Outlasts a reboot or a brief outage, which would otherwise cost the node's pods their addresses.
const DEFAULT_TIMEOUT_SECONDS: u32 = 300;

/// A node that may be silent for longer is better made permanent.
const MAX_TIMEOUT_SECONDS: u32 = 7 * 24 * 3600;

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::IPAM)]
pub(crate) struct EphemeralSettings {
    /// Leave the mesh at shutdown, be removed after --ephemeral-timeout of silence, and never be an IPAM witness or voter
    #[arg(long, env = "MESHD_EPHEMERAL", value_parser = BoolishValueParser::new())]
    ephemeral: bool,

    /// Silence after which peers remove this node if it is ephemeral, from 30s to 7d [default: 5m]
    #[arg(long, env = "MESHD_EPHEMERAL_TIMEOUT", value_name = "DURATION", value_parser = timeout)]
    ephemeral_timeout: Option<u32>,
}

impl EphemeralSettings {
    /// The seconds of silence after which this node is removed, if it is ephemeral.
    pub(crate) fn timeout(&self) -> Option<u32> {
        self.ephemeral.then(|| self.ephemeral_timeout.unwrap_or(DEFAULT_TIMEOUT_SECONDS))
    }
}

fn timeout(text: &str) -> Result<u32, &'static str> {
    let seconds = meshwork_settings::seconds(DEAD_AFTER.as_secs() as u32..=MAX_TIMEOUT_SECONDS)(text);
    seconds.map_err(|_| "expected a duration from 30s to 7d, such as 5m or 1h")
}

#[cfg(test)]
mod tests {
    use crate::config::Settings;

    #[test]
    fn only_an_ephemeral_node_has_a_timeout() {
        let parse = |text| Some(meshwork_settings::from_toml::<Settings>(text).ok()?.host.ephemeral.timeout());
        assert_eq!(parse("ephemeral-timeout = '1h'"), Some(None));
        assert_eq!(parse("ephemeral = true"), Some(Some(300)));
        assert_eq!(parse("ephemeral = true\nephemeral-timeout = '1h'"), Some(Some(3600)));
        for invalid in ["ephemeral = 'maybe'", "ephemeral-timeout = 29", "ephemeral-timeout = '8d'"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
