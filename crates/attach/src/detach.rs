//! Detaches pods and releases stale leases.

use std::path::PathBuf;

use meshwork_api::client::Client;
use meshwork_api::model::{Done, LeaseName, Leases};
use meshwork_sys::netlink::Netlink;
use meshwork_sys::netns::NetNs;

use crate::error::AttachError;
use crate::link::{is_ours, is_pair};
use crate::{sandbox, source_routing};

/// A request to detach a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetachRequest {
    /// The sandbox id used to attach it.
    pub sandbox: String,
    /// Name of the link inside the pod; `None` selects all links of the sandbox.
    pub interface: Option<String>,
    /// Path of the pod's network namespace, if known. Used to remove routing rules, and the link if the daemon is down.
    pub netns: Option<PathBuf>,
}

/// Releases leases and removes their links. Succeeds even if they or the namespace no longer exist.
///
/// # Errors
/// The request to the daemon failed and must be retried. The link is still removed if the namespace is known.
pub fn detach(client: &Client, request: &DetachRequest) -> Result<(), AttachError> {
    let name = LeaseName { sandbox: request.sandbox.clone(), interface: request.interface.clone() };
    let Err(error) = client.post::<_, Done>("/v1/pods/release", &name) else {
        remove_rules(request);
        return Ok(());
    };
    let cause = AttachError::Client(error);
    match remove_link(request) {
        Ok(()) => Err(cause),
        Err(error) => {
            Err(AttachError::Undone { cause: Box::new(cause), left: vec![format!("the pod's link ({error})")] })
        }
    }
}

/// Releases a CNI network's leases and links for which `keeps` is false. Leases of other networks, or without a network, are kept.
///
/// # Errors
/// [`AttachError::Garbage`] lists the failures. All other leases have been released.
pub fn collect_garbage(client: &Client, network: &str, keeps: impl Fn(&str, &str) -> bool) -> Result<(), AttachError> {
    let leases = client.get::<Leases>("/v1/pods")?.leases;
    let mut left = Vec::new();
    for lease in leases {
        if lease.network.as_deref() != Some(network) || keeps(&lease.sandbox, &lease.interface) {
            continue;
        }
        let name = LeaseName { sandbox: lease.sandbox, interface: Some(lease.interface.clone()) };
        let released = client.post::<_, Done>("/v1/pods/release", &name);
        left.extend(released.err().map(|error| format!("{} of {} ({error})", lease.interface, name.sandbox)));
    }
    if left.is_empty() { Ok(()) } else { Err(AttachError::Garbage(left)) }
}

/// Errors are ignored: the namespace may be gone, and a rule for a deleted link has no effect.
fn remove_rules(request: &DetachRequest) {
    if let Some(netns) = request.netns.as_ref().and_then(|path| sandbox::open_pod(path).ok()) {
        let _ = Netlink::connect_in(&netns).and_then(|mut pod| source_routing::remove_stale(&mut pod));
    }
}

/// Removes the named link from the pod, if Meshwork created it.
fn remove_link(request: &DetachRequest) -> meshwork_sys::Result<()> {
    let (Some(path), Some(interface)) = (&request.netns, &request.interface) else { return Ok(()) };
    // Deleting a namespace deletes its links.
    let Ok(netns) = NetNs::open(path) else { return Ok(()) };
    let mut host = Netlink::connect()?;
    let Some(pod_end) = Netlink::connect_in(&netns)?.link(interface)? else { return Ok(()) };
    let links = host.links()?;
    let host_end = links.iter().find(|link| is_ours(link) && is_pair(link, &pod_end));
    host_end.map_or(Ok(()), |link| host.delete_link(&link.name))
}
