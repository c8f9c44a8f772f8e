//! Errors, each with its remedy.

use std::io;
use std::path::{Path, PathBuf};

use meshwork_api::client::ClientError;

use crate::ec2::ApiError;

/// Why `mesh-aws` cannot update the route tables.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The runtime or a signal handler cannot be set up.
    #[error("cannot start: {0}; check the process's resource limits")]
    Start(#[source] io::Error),
    /// A file of the state directory cannot be used.
    #[error("cannot use {}: {source}; check --state-dir, its permissions and its free space", path.display())]
    State {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The ledger cannot be decoded.
    #[error("cannot read {}: {cause}; move it away, and the routes of current blocks will be recognised again", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The defect.
        cause: String,
    },
    /// Another process holds the state directory.
    #[error("cannot remove the routes: a running mesh-aws would restore them; stop it first, or give it --withdraw")]
    Running,
    /// `meshd` does not answer.
    #[error(transparent)]
    Daemon(#[from] ClientError),
    /// `meshd` does not know which blocks it owns.
    #[error("the routes stay unchanged until meshd has its addresses and an undisputed ring; see `meshctl ipam`")]
    NoRing,
    /// The region or endpoint is unknown.
    #[error("cannot locate the EC2 API: {0}; set --region, and --endpoint if the region's default does not apply")]
    Endpoint(String),
    /// A request to EC2 failed.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// A configured table is not visible.
    #[error("route table {0} does not exist in this account and region; correct --route-table or --region")]
    NoTable(String),
    /// A configured table cannot point to this node.
    #[error("route table {0} is in another VPC than this node's interface; remove it from --route-table")]
    OtherVpc(String),
    /// This node's network interface was not found.
    #[error("found no network interface with {0}; set --interface to this instance's interface in the tables' VPC")]
    NoInterface(String),
    /// The configured interface belongs to another machine.
    #[error("{0} has none of this host's addresses; set --interface to an interface of this instance")]
    OtherInterface(String),
    /// A dry run or purge met these problems.
    #[error("{}", .0.join("\n"))]
    Incomplete(Vec<String>),
}

impl Error {
    pub(crate) fn state(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::State { path: path.to_owned(), source }
    }

    /// Whether a later attempt may succeed without an operator.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Api(error) => error.is_transient(),
            other => matches!(other, Self::Daemon(_) | Self::NoRing),
        }
    }
}
