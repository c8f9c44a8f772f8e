//! `meshctl`: the command-line client of `meshd`.
//!
//! Most subcommands display or call the control API. `attach`, `detach`, `join` and `leave` also change the host.

mod cli;
mod cluster;
mod commands;
mod connect;
mod connection;
mod connectivity;
mod dns;
mod drain;
mod events;
mod flows;
mod help;
mod install;
mod invite;
mod kubectl;
mod map;
mod membership;
mod namespaces;
mod output;
mod ping;
mod pods;
mod policy;
mod pool;
mod progress;
mod reattachment;
mod remove;
mod report;
mod resolver;
mod resource;
mod revoke;
mod rotation;
mod secret;
mod service;
mod style;
mod table;
mod token;
mod trace;
mod trust;
mod ui;
mod units;

use std::path::Path;
use std::process::ExitCode;

use meshwork_api::client::ClientError;
use meshwork_attach::AttachError;

use crate::policy::Inconclusive;

/// Exit code: the daemon is unreachable.
const UNREACHABLE: u8 = 3;

/// Exit code: invalid usage or input, including a request that the daemon rejects as malformed.
const USAGE: u8 = 2;

/// HTTP status of a malformed request.
const BAD_REQUEST: u16 = 400;

/// Exit code: the operation failed or the result is negative.
const FAILURE: u8 = 1;

fn main() -> ExitCode {
    style::init();
    let mut arguments = std::env::args();
    let binary = arguments.next().unwrap_or_default();
    if Path::new(&binary).file_name().is_some_and(|name| name == kubectl::NAME) {
        return kubectl::run(arguments);
    }
    let arguments = cli::aliases::to_current(Vec::from_iter(std::env::args_os().skip(1)));
    // Exits with 2 on a usage error.
    let cli: cli::Cli = meshwork_settings::parse_from(std::env::args_os().take(1).chain(arguments));
    match commands::run(&cli) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => FAILURE.into(),
        Err(error) => {
            style::print_error(&error);
            exit_code(&error).into()
        }
    }
}

fn exit_code(error: &anyhow::Error) -> u8 {
    let client = error.chain().find_map(|cause| {
        cause.downcast_ref::<ClientError>().or_else(|| cause.downcast_ref::<AttachError>().and_then(client_error))
    });
    match client {
        Some(ClientError::Unreachable { .. }) => UNREACHABLE,
        Some(ClientError::Api { status: BAD_REQUEST, .. }) => USAGE,
        _ if error.is::<Inconclusive>() => USAGE,
        _ => FAILURE,
    }
}

/// The API error that caused a failed attachment.
fn client_error(error: &AttachError) -> Option<&ClientError> {
    match error {
        AttachError::Client(error) => Some(error),
        AttachError::Undone { cause, .. } => client_error(cause),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use meshwork_api::client::Client;
    use meshwork_api::model::{ErrorDetail, Status};

    use super::*;

    #[test]
    fn an_unreachable_daemon_is_exit_code_3_however_deep() {
        let absent = || Client::new("/nonexistent/meshd.sock").get::<Status>("/v1/status").unwrap_err();
        assert_eq!(exit_code(&absent().into()), UNREACHABLE);
        let undone = AttachError::Undone { cause: Box::new(AttachError::Client(absent())), left: vec![] };
        assert_eq!(exit_code(&anyhow::Error::from(undone).context("attach")), UNREACHABLE);
        assert_eq!(exit_code(&anyhow::Error::from(absent()).context(Inconclusive::Explain)), UNREACHABLE);
        assert_eq!(exit_code(&anyhow::anyhow!("no")), FAILURE);
    }

    #[test]
    fn only_malformed_requests_are_usage_errors() {
        let refused = |status| {
            let error = ErrorDetail { code: "c".to_owned(), message: "m".to_owned(), hint: "h".to_owned() };
            ClientError::Api { status, error }
        };
        assert_eq!(exit_code(&refused(400).into()), USAGE);
        assert_eq!(exit_code(&AttachError::Client(refused(400)).into()), USAGE);
        assert_eq!(exit_code(&refused(404).into()), FAILURE);
        assert_eq!(exit_code(&anyhow::Error::from(refused(404)).context(Inconclusive::Explain)), USAGE, "1 means deny");
    }
}
