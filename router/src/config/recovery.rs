//! Settings for recovering from reboots and dead nodes.

use std::time::Duration;

use clap::{Args, ValueEnum};
use meshwork_ipam::{DEAD_AFTER, Ipam, RecoveryMode};

use super::help;

const MAX_DEAD_SECONDS: u32 = 365 * 24 * 3600;
const NEVER: Duration = Duration::MAX;

/// How IPAM proceeds when peers are unreachable.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::IPAM)]
#[non_exhaustive]
pub struct RecoverySettings {
    /// If IPAM witnesses are unreachable after a reboot, lease from the stored blocks after 10 s (available), or wait (strict)
    #[arg(long, env = "MESHD_IPAM_RECOVERY", value_name = "MODE", value_enum, default_value_t)]
    #[arg(hide_possible_values = true)]
    pub ipam_recovery: IpamRecovery,

    /// Remove peers that a majority of nodes has not reached for this long, from 30s to 365d [default: never]
    #[arg(long, env = "MESHD_REMOVE_DEAD_AFTER", value_name = "DURATION", value_parser = dead_timeout)]
    pub remove_dead_after: Option<Duration>,
}

/// The values of `--ipam-recovery`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum IpamRecovery {
    /// Keep leasing without the witnesses.
    #[default]
    Available,
    /// Wait for the witnesses.
    Strict,
}

impl RecoverySettings {
    pub(crate) fn apply(&self, ipam: &mut Ipam) {
        ipam.set_recovery_mode(match self.ipam_recovery {
            IpamRecovery::Available => RecoveryMode::Available,
            IpamRecovery::Strict => RecoveryMode::Strict,
        });
        if let Some(timeout) = self.remove_dead_after.filter(|timeout| *timeout != NEVER) {
            ipam.remove_dead_after(timeout);
        }
    }
}

fn dead_timeout(text: &str) -> Result<Duration, &'static str> {
    if text.trim().eq_ignore_ascii_case("never") {
        return Ok(NEVER);
    }
    let seconds = meshwork_settings::seconds(0..=MAX_DEAD_SECONDS)(text).ok();
    let timeout = seconds.map(|seconds| Duration::from_secs(seconds.into())).filter(|timeout| *timeout >= DEAD_AFTER);
    timeout.ok_or("expected a duration from 30s to 365d, such as 15m or 1h, or `never`")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    #[test]
    fn recovery_is_available_and_removal_is_off_unless_configured() {
        let parse = |text: &str| {
            let recovery = meshwork_settings::from_toml::<Settings>(text).ok()?.recovery;
            Some((recovery.ipam_recovery, recovery.remove_dead_after.map(|timeout| timeout.as_secs())))
        };
        assert_eq!(parse(""), Some((IpamRecovery::Available, None)));
        assert_eq!(
            parse("ipam-recovery = 'strict'\nremove-dead-after = '1h'"),
            Some((IpamRecovery::Strict, Some(3600)))
        );
        assert_eq!(dead_timeout("never"), Ok(NEVER));
        for invalid in ["ipam-recovery = 'fast'", "remove-dead-after = 29", "remove-dead-after = 'soon'"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
