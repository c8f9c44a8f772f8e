//! The setting for routing pod traffic without encapsulation.

use clap::Args;
use clap::builder::BoolishValueParser;
use meshwork_wire::record::Encryption;

use super::{Config, ConfigError, help};

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::ENCRYPTION)]
pub(crate) struct NativeSettings {
    /// Route pod traffic without encapsulation where both nodes set this, allow unencrypted traffic and probes succeed
    #[arg(long, env = "MESHD_NATIVE_ROUTING", value_parser = BoolishValueParser::new())]
    pub(crate) native_routing: bool,
}

impl NativeSettings {
    pub(crate) fn validate(&self, config: &Config) -> Result<(), ConfigError> {
        // `--purge` must work with any settings file.
        if self.native_routing && config.encryption == Encryption::Required && !config.purge {
            let message = "native routing is unencrypted, but --encryption is `required`; set --encryption to `trusted` \
                           or `off`, or turn native routing off";
            return Err(ConfigError::value("--native-routing", message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Settings;

    #[test]
    fn native_routing_needs_permission_for_unencrypted_traffic() {
        let check = |text: &str| {
            let settings = meshwork_settings::from_toml::<Settings>(text).unwrap();
            settings.host.native.validate(&settings.flags.resolve("h1").unwrap()).map_err(|error| error.to_string())
        };
        assert_eq!(check("native-routing = false"), Ok(()));
        assert_eq!(check("native-routing = true\nencryption = 'off'"), Ok(()));
        assert!(check("native-routing = true").unwrap_err().contains("--encryption"));
    }
}
