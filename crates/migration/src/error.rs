//! Why an installation cannot be migrated.

use crate::container::MAX_BYTES;
use crate::source::ObjectName;

/// A failure of [`crate::ConfigMaps`].
pub type LookupError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A failure of [`crate::detect`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Neither network is installed.
    #[error("no Weave Net or flannel DaemonSet was found; the flannel that is built into k3s cannot be migrated")]
    NotFound,
    /// Both networks are installed.
    #[error("found two pod networks, {0} and {1}; delete the unused one")]
    TwoNetworks(ObjectName, ObjectName),
    /// flannel is part of Canal.
    #[error("{0} is Canal, which cannot be migrated because Calico manages its pods")]
    Canal(ObjectName),
    /// One of the errors below, in this DaemonSet.
    #[error("cannot read the settings of {0}: {1}")]
    Settings(ObjectName, Box<Self>),
    /// A ConfigMap cannot be fetched.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// A container's settings are too large.
    #[error("a container's variables and arguments exceed {} KiB; remove unused ones", MAX_BYTES >> 10)]
    TooLarge,
    /// A variable's value is not in the DaemonSet or a ConfigMap.
    #[error("cannot read {0}: it comes from a Secret or the pod; give it a literal value")]
    Hidden(String),
    /// The setting of this name has this invalid value.
    #[error("{0} {1:?} is not a CIDR; write it as ADDRESS/LENGTH")]
    NotCidr(&'static str, String),
    /// flannel does not use the Kubernetes API.
    #[error("flanneld keeps its configuration in etcd; only installations with --kube-subnet-mgr can be migrated")]
    Etcd,
    /// flannel's configuration file is not in the cluster.
    #[error("{0} is not mounted from a ConfigMap; put the file in one and mount it there")]
    NotMounted(String),
    /// The key of this ConfigMap cannot be parsed.
    #[error("key {0} of ConfigMap {1} is missing or not JSON ({2}); restore it")]
    NotJson(String, String, serde_json::Error),
    /// flannel has no range.
    #[error("both IP families are disabled; set EnableIPv4 or EnableIPv6")]
    NoFamily,
}
