//! `meshd`, the node daemon of Meshwork.

use std::process::ExitCode;

use meshwork_router::config::Settings;
use meshwork_router::daemon;

fn main() -> ExitCode {
    if std::env::args_os().skip(1).eq([meshwork_credentials::redeem::SUBCOMMAND]) {
        let redeemed = meshwork_router::redeem_token().inspect_err(|reason| eprintln!("{reason}"));
        return redeemed.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let (mut settings, sources) = meshwork_settings::parse_with_sources::<Settings>(std::env::args_os());
    let log_format = settings.log_format;
    // The file is merged already. Merging it again would undo a variable that turns a switch off.
    settings.flags.config = None;
    match daemon::main_with(settings) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            meshwork_logging::fatal("meshd", log_format, &sources.explain(&error));
            ExitCode::from(error.exit_code())
        }
    }
}
