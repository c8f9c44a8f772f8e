//! Errors of the driver. Docker shows their text to the user.

use std::io;
use std::net::Ipv4Addr;

use meshwork_api::client::ClientError;
use meshwork_attach::AttachError;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Appears in the stored error of a container that could not start, by which [`crate::reconcile`] finds it.
pub(crate) const NOT_READY: &str = "the Meshwork node is not ready";

/// A failed operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting or request is not supported.
    #[error("{0}")]
    Invalid(String),
    /// `meshd` is unreachable or rejected a request.
    #[error(transparent)]
    Mesh(#[from] ClientError),
    /// `meshd` or its policy controller is still starting.
    #[error("{NOT_READY}: {0}")]
    NotReady(ClientError),
    /// An endpoint without a running container has the requested address. If Docker has lost it, reconciliation removes it.
    #[error("{NOT_READY}: {0} is held for a container that is starting or has stopped; try again in a minute")]
    AddressPending(Ipv4Addr),
    /// A container runtime is unreachable or rejected a request.
    #[error("cannot {what}: {why}")]
    Runtime {
        /// The operation.
        what: String,
        /// The cause.
        why: String,
    },
    /// Docker named something that the stored state lacks.
    #[error("mesh-docker has no record of this {0}; remove it and create it again")]
    Unknown(&'static str),
    /// The Docker release has a known defect.
    #[error(
        "cannot use Docker {0}: it crashes when a container on a plugin's network stops; upgrade to 29.0.3 or later"
    )]
    DockerVersion(String),
    /// `meshd` rejected a container's DNS name.
    #[error("cannot publish the name {name} to other hosts: {cause}; {remedy}")]
    NameRejected {
        /// The container's name, host name or alias.
        name: String,
        /// The message of `meshd`.
        cause: String,
        /// What to do about it.
        remedy: String,
    },
    /// A link cannot be configured.
    #[error("cannot configure the container's link: {0}")]
    Kernel(#[from] meshwork_sys::Error),
    /// The rules for DNS or published ports cannot be changed.
    #[error("cannot update the NAT rules: {0}; check that nft is installed and that the kernel has nft_nat")]
    Nat(meshwork_sys::Error),
    /// A host port cannot be reserved.
    #[error("cannot publish {port}: {source}; choose another host port or address")]
    Publish {
        /// The mapping.
        port: String,
        /// The cause.
        source: io::Error,
    },
    /// A running container's network namespace cannot be entered.
    #[error(
        "cannot serve DNS in {container}: {source}; restart it, and check that dockerd shares its mounts with the host"
    )]
    Namespace {
        /// The container's name.
        container: String,
        /// The cause.
        source: meshwork_sys::Error,
    },
    /// A container cannot be attached again.
    #[error(transparent)]
    Attach(#[from] AttachError),
    /// An I/O error.
    #[error("cannot {what}: {source}")]
    Io {
        /// The operation.
        what: String,
        /// The cause.
        source: io::Error,
    },
}

impl Error {
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        |source| Self::Io { what: what.into(), source }
    }

    /// Marks the failures that end once the node has started.
    pub(crate) fn classify(self) -> Self {
        match self {
            Self::Mesh(error) if is_transient(&error) => Self::NotReady(error),
            other => other,
        }
    }

    /// Whether a classified failure ends by itself.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self, Self::NotReady(_) | Self::AddressPending(_))
    }

    /// Whether a classified failure concerns only the requested address, whose owner is a peer that may stay down.
    pub(crate) fn is_owner_silent(&self) -> bool {
        matches!(self, Self::NotReady(ClientError::Api { error, .. }) if error.code == "owner_silent")
    }
}

fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } => true,
        ClientError::Api { status: 503, error } => {
            !matches!(error.code.as_str(), "no_space" | "range_exhausted" | "quarantined" | "leaving")
        }
        _ => false,
    }
}

/// Logs the failures of a periodic task, without repeating the last one.
#[derive(Debug, Default)]
pub(crate) struct FailureLog(Vec<String>);

impl FailureLog {
    pub(crate) fn report(&mut self, failures: Vec<String>) {
        failures.iter().filter(|failure| !self.0.contains(failure)).for_each(|failure| tracing::warn!("{failure}"));
        self.0 = failures;
    }
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::ErrorDetail;

    use super::*;

    #[test]
    fn a_full_pool_is_not_taken_for_a_starting_node() {
        let is_retried = |code: &str| {
            let error = ErrorDetail { code: code.to_owned(), message: String::new(), hint: String::new() };
            Error::Mesh(ClientError::Api { status: 503, error }).classify().to_string().contains(NOT_READY)
        };
        assert!(is_retried("waiting_for_ring") && is_retried("no_rules"));
        assert!(!is_retried("no_space") && !is_retried("range_exhausted"));
    }
}
