//! `mesh-aws`, which keeps a node's routes in AWS VPC route tables.

use std::process::ExitCode;

use meshwork_aws::{Error, Flags};

fn main() -> ExitCode {
    let flags: Flags = meshwork_settings::parse();
    let Err(error) = meshwork_aws::run(&flags) else { return ExitCode::SUCCESS };
    meshwork_logging::fatal("mesh-aws", flags.log_format, &error.to_string());
    ExitCode::from(if matches!(error, Error::Invalid(_)) { 2 } else { 1 })
}
