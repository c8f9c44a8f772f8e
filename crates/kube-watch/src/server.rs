//! Locates the API server and configures a client.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Builder;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt};
use kube::config::{InClusterError, KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config};
use tower::{BoxError, ServiceBuilder};

use crate::cache::sha256;

/// Set in every pod of a cluster.
const IN_CLUSTER: &str = "KUBERNETES_SERVICE_HOST";

/// Delay before an unusable configuration is read again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Includes the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// TCP keepalive finds a dead connection at no cost to the API server.
pub(crate) const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
pub(crate) const TCP_USER_TIMEOUT: Duration = Duration::from_secs(20);

/// The fault that was logged last. Several components of a process retry the same configuration.
static LOGGED_FAULT: Mutex<Option<String>> = Mutex::new(None);

/// A client, and the identity of its cluster.
#[derive(Clone)]
pub struct Connection {
    /// The client.
    pub client: Client,
    /// A digest of the server's URL and certificate authorities, which are known even during an outage.
    pub(crate) cluster: String,
}

/// The source of the client configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Server {
    /// A kubeconfig file.
    Kubeconfig(PathBuf),
    /// The pod's service account.
    Own,
}

/// An unusable client configuration.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The kubeconfig is invalid.
    #[error(transparent)]
    File(#[from] KubeconfigError),
    /// The in-cluster configuration is invalid.
    #[error(transparent)]
    InCluster(#[from] InClusterError),
    /// A certificate or address is invalid.
    #[error(transparent)]
    Client(#[from] kube::Error),
}

impl std::fmt::Display for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Kubeconfig(path) => write!(f, "--kubeconfig {}", path.display()),
            Self::Own => f.write_str("the pod's service account"),
        }
    }
}

impl Server {
    /// Selects `kubeconfig` if given, or else the service account when running in a pod.
    #[must_use]
    pub fn find(kubeconfig: Option<&Path>) -> Option<Self> {
        match kubeconfig {
            Some(path) => Some(Self::Kubeconfig(path.to_path_buf())),
            None => std::env::var_os(IN_CLUSTER).filter(|host| !host.is_empty()).map(|_| Self::Own),
        }
    }

    /// Creates a client without contacting the server. Retries until the configuration is usable.
    pub async fn connect(&self) -> Client {
        self.connect_reporting(drop).await
    }

    /// Like [`Self::connect`], and passes a description of each failure to `report`.
    pub async fn connect_reporting(&self, report: impl Fn(String)) -> Client {
        self.open_reporting(report).await.client
    }

    pub(crate) async fn open_reporting(&self, report: impl Fn(String)) -> Connection {
        loop {
            match self.open().await {
                Ok(connection) => return connection,
                Err(error) => {
                    let fault = self.fault(&error);
                    log_once(&fault);
                    report(fault);
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn fault(&self, error: &ServerError) -> String {
        match error {
            // kube's message repeats the path in debug format.
            ServerError::File(KubeconfigError::ReadConfig(cause, _)) => format!(
                "cannot read {self}: {cause}; create the file or make it readable (no restart is needed), or correct the path"
            ),
            _ => format!("cannot use {self}: {error}; correct it (no restart is needed)"),
        }
    }

    /// Creates a client without contacting the server, and identifies the cluster.
    ///
    /// # Errors
    /// The configuration is unusable.
    pub async fn open(&self) -> Result<Connection, ServerError> {
        let config = match self {
            Self::Kubeconfig(path) => {
                let read = Kubeconfig::read_from(path)?;
                Config::from_custom_kubeconfig(read, &KubeConfigOptions::default()).await?
            }
            Self::Own => Config::incluster()?,
        };
        let mut identity = config.cluster_url.to_string().into_bytes();
        identity.extend(config.root_cert.iter().flatten().flatten());
        Ok(Connection { cluster: sha256(&identity), client: client(config)? })
    }
}

fn log_once(fault: &str) {
    let before = LOGGED_FAULT.lock().unwrap_or_else(PoisonError::into_inner).replace(fault.to_owned());
    if before.as_deref() != Some(fault) {
        tracing::error!("{fault}");
    }
}

/// Builds a client with TCP keepalive, for which kube has no setting.
fn client(config: Config) -> kube::Result<Client> {
    if config.proxy_url.is_some() {
        // The connector below would bypass the proxy.
        return Client::try_from(config);
    }
    // Fails only if a provider is installed already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_keepalive(Some(KEEPALIVE_IDLE));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
    let mut connector = TimeoutConnector::new(config.rustls_https_connector_with_connector(tcp)?);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .retry(RetryPolicy::server_retry())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(Builder::new(TokioExecutor::new()).pool_timer(TokioTimer::new()).build::<_, Body>(connector));
    Ok(Client::new(service, config.default_namespace))
}
