//! `mesh-docker`, the Docker driver of a node.

use std::process::ExitCode;

use meshwork_docker::{Error, Flags};

fn main() -> ExitCode {
    let (flags, _) = meshwork_settings::parse_with_sources::<Flags>(std::env::args_os());
    let Err(error) = meshwork_docker::run(&flags) else { return ExitCode::SUCCESS };
    meshwork_logging::fatal("mesh-docker", flags.log_format, &error.to_string());
    ExitCode::from(if matches!(error, Error::Invalid(_)) { 2 } else { 1 })
}
