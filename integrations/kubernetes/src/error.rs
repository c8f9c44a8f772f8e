//! Errors of `mesh-cluster`.

use std::io;
use std::path::PathBuf;

use meshwork_identity::{InvitationError, SecretError};
use meshwork_kubernetes::{ListError, Server, ServerError};

use crate::secret::SECRET;

/// A fatal error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterError {
    /// No API server is configured.
    #[error("no API server is configured; set --kubeconfig FILE, or run in a Kubernetes pod")]
    NoServer,
    /// The kubeconfig or service account is unusable.
    #[error("cannot use {0}: {1}; correct it and start again")]
    Configuration(Server, Box<ServerError>),
    /// The log filter is invalid.
    #[error("--log: {0}; use error, warn, info, debug, trace or module=level,…")]
    Log(String),
    /// A request to the API server failed.
    #[error("API server request to {what} failed: {source}; it will be retried when the container restarts")]
    Server {
        /// The operation.
        what: &'static str,
        /// The client's error.
        source: Box<kube::Error>,
    },
    /// A list request failed.
    #[error("API server request to list {what} failed: {source}; it will be retried")]
    List {
        /// The objects.
        what: &'static str,
        /// The client's error.
        source: ListError,
    },
    /// The API server refused to take back an object's contents.
    #[error(
        "cannot restore the {kind} {name}, so new nodes cannot join: {source}; apply the manifest again, and the nodes fill it"
    )]
    Restore {
        /// The object's kind.
        kind: String,
        /// Its name.
        name: &'static str,
        /// The client's error.
        source: Box<kube::Error>,
    },
    /// An object is empty although the cluster has a mesh.
    #[error(
        "cannot start a new mesh: {object} is empty, but the cluster has a mesh on {nodes}; start or restart a meshwork pod \
         there to restore it, or delete those Nodes if they are gone"
    )]
    MeshExists {
        /// The object's kind and name.
        object: &'static str,
        /// Some of the mesh's Nodes.
        nodes: String,
    },
    /// The host still runs the daemon of another cluster.
    #[error("cannot start: this host still runs the meshd of the cluster with UID {0}; stop it, or reboot the host")]
    OtherCluster(String),
    /// The Secret contains an invalid mesh secret.
    #[error("Secret {SECRET}: {0}; check its keys `secret` and `accepted`")]
    Secret(SecretError),
    /// The Secret contains an invalid invitation.
    #[error("Secret {SECRET}, key `join`: {0}")]
    Invitation(InvitationError),
    /// The Secret's join token is invalid or was refused.
    #[error("Secret {SECRET}, key `join`: {0}")]
    Token(String),
    /// The Secret was changed, or this host belonged to another mesh.
    #[error(
        "Secret {SECRET} does not contain this node's secret from {0:?}; restore it (as `accepted` during a rotation), or delete the file to join a different mesh"
    )]
    OtherSecret(PathBuf),
    /// A host file is inaccessible.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The proposed or stored ring entry is invalid.
    #[error("{0}")]
    Entry(String),
    /// A connection of the migration's probe failed.
    #[error("cannot connect to {target}: {source}; check the network policies of this namespace")]
    Probe {
        /// The address or name.
        target: String,
        /// The OS error.
        source: io::Error,
    },
    /// An iptables program failed.
    #[error("{program} failed: {cause}; correct that and run the command again")]
    Firewall {
        /// The program's name.
        program: String,
        /// Its error output.
        cause: String,
    },
    /// Certification failed.
    #[error(transparent)]
    Trust(#[from] crate::trust::TrustError),
    /// A kernel object could not be listed or removed.
    #[error(transparent)]
    Kernel(#[from] meshwork_sys::Error),
    /// The async runtime or standard input failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ClusterError {
    /// Returns a `map_err` adapter for an API request.
    pub(crate) fn request(what: &'static str) -> impl Fn(kube::Error) -> Self {
        move |source| Self::Server { what, source: Box::new(source) }
    }

    /// Whether the API server is unavailable, as opposed to refusing the request.
    pub(crate) fn is_outage(&self) -> bool {
        let (Self::Server { source, .. } | Self::Restore { source, .. }) = self else { return false };
        match &**source {
            kube::Error::Api(status) => status.code == 429 || status.code >= 500,
            other => matches!(other, kube::Error::Service(_) | kube::Error::HyperError(_)),
        }
    }

    /// 2 for usage, 1 for anything else.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::NoServer | Self::Configuration(..) | Self::Log(_) => 2,
            _ => 1,
        }
    }
}

/// Whether an API error has this HTTP status.
pub(crate) fn has_code(error: &kube::Error, code: u16) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}
