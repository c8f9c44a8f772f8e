//! Redeems a token by running `meshd redeem-token`, so that `meshctl` and `mesh-cluster` need no QUIC stack.
//!
//! The claim and the token go to its standard input, and the grant comes from its standard output. Neither appears in a process
//! list.

use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use meshwork_sys::subprocess::{self, Limits};
use zeroize::Zeroizing;

use crate::grant::{Grant, Tenure};
use crate::ledger::Claim;
use crate::token::Token;

/// The only argument of `meshd` in this mode.
pub const SUBCOMMAND: &str = "redeem-token";

const DAEMON: &str = "meshd";

/// Far more than an exchange needs, so that `meshd` reports its own timeout, which is more specific.
const LIMITS: Limits = Limits::new(Duration::from_secs(120), 16 << 20);

/// Why a token was not redeemed.
#[derive(Debug, thiserror::Error)]
pub enum RedeemError {
    /// `meshd` could not be run.
    #[error("cannot run {}: {source}; install {DAEMON} next to this program or in PATH", path.display())]
    Daemon {
        /// The program.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The exchange failed.
    #[error("cannot redeem the join token: {0}")]
    Failed(String),
}

/// The environment variables that configure the exchange over TCP.
pub const VARIABLES: [&str; 6] =
    ["MESHD_TCP_FALLBACK", "MESHD_TCP_PROXY", "HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"];

/// Names the state directory whose identity a token of a locked mesh certifies. Such a token is refused without it.
pub const STATE_VARIABLE: &str = "MESHWORK_JOIN_STATE_DIR";

/// Exchanges a token for a grant. Blocks for up to about 20 s. `variables` are added to this process's environment for the exchange.
///
/// # Errors
/// [`RedeemError`] names the cause. A token for ephemeral nodes is one.
pub fn redeem(token: &Token, claim: Claim, variables: &[(&str, String)]) -> Result<Grant, RedeemError> {
    redeem_any(token, claim, variables)?.permanent().map_err(|reason| RedeemError::Failed(reason.to_owned()))
}

/// Like [`redeem`], for a joiner that can be ephemeral.
///
/// # Errors
/// [`RedeemError`] names the cause.
pub fn redeem_any(token: &Token, claim: Claim, variables: &[(&str, String)]) -> Result<Tenure<Grant>, RedeemError> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(DAEMON)).filter(|path| path.exists());
    let path = beside.unwrap_or_else(|| PathBuf::from(DAEMON));
    let input = Zeroizing::new([&claim, token.to_text().as_bytes()].concat());
    let output = subprocess::run(Command::new(&path).arg(SUBCOMMAND).envs(variables.iter().cloned()), &input, LIMITS);
    let output = output.map_err(|source| match source.kind() {
        io::ErrorKind::TimedOut => RedeemError::Failed(format!("{DAEMON} {source}; try again")),
        _ => RedeemError::Daemon { path, source },
    })?;
    if !output.status.success() {
        return Err(RedeemError::Failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Grant::parse_any(&Zeroizing::new(output.stdout)).map_err(|reason| RedeemError::Failed(reason.to_owned()))
}
