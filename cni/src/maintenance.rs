//! The network-wide operations of CNI 1.1.0: STATUS and GC.

use std::collections::BTreeSet;

use meshwork_api::client::{Client, ClientError};
use meshwork_api::model::{ConnectionState, IpamState, PeerState, Status};
use serde::Deserialize;
use serde_json::Value;

use crate::config::{Config, read};
use crate::error::{CniError, Code};

/// The runtime's valid attachments. Runtimes send them under both the standard key and that of an earlier draft.
#[derive(Debug, Deserialize)]
struct ValidAttachments {
    #[serde(default, rename = "cni.dev/valid-attachments")]
    valid: Option<Vec<ValidAttachment>>,
    #[serde(default, rename = "cni.dev/attachments")]
    drafted: Option<Vec<ValidAttachment>>,
}

#[derive(Debug, Deserialize)]
struct ValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    #[serde(rename = "ifname")]
    interface: String,
}

/// Fails if ADD cannot be served. Unreachable peers alone are not a failure, because each partition keeps working.
///
/// Neither is a wait for addresses on a node that is in service. The runtime would mark the Node as not ready, which evicts its
/// working pods, and `NetworkUnavailable` already keeps new ones away.
pub(crate) fn status(client: &Client) -> Result<(), CniError> {
    let status: Status = client.get("/v1/status").map_err(unavailable)?;
    if status.ready || status.ipam.state == IpamState::Waiting && !status.overlay.is_empty() {
        return Ok(());
    }
    let details = match status.reasons.as_slice() {
        [] => "meshd is not ready yet; see `meshctl status`".to_owned(),
        reasons => reasons.join("; "),
    };
    match is_isolated(&status) {
        true => {
            Err(CniError::new(Code::LimitedConnectivity, "meshd is not ready and has no peer connections", details))
        }
        false => Err(CniError::new(Code::Unavailable, "meshd is not ready", details)),
    }
}

/// Whether the node has peers but no connection to any.
fn is_isolated(status: &Status) -> bool {
    let others = status.peers.iter().map(|(state, count)| if *state == PeerState::Removed { 0 } else { *count });
    let linked = status.connections.get(&ConnectionState::Established).copied().unwrap_or_default();
    others.sum::<usize>() > 1 && linked == 0
}

fn unavailable(error: ClientError) -> CniError {
    let msg = match error {
        ClientError::Unreachable { .. } => "meshd is not reachable",
        ClientError::Api { .. } => "meshd is not ready",
        ClientError::Protocol { .. } => "invalid response from meshd",
    };
    CniError::new(Code::Unavailable, msg, error.to_string())
}

/// Releases the network's leases that the runtime does not list. An empty, `null` or missing list releases all of them:
/// runtimes without containers send each of these forms.
pub(crate) fn collect_garbage(client: &Client, config: &Config, input: &[u8]) -> Result<(), CniError> {
    let known = known(input)?;
    let keeps = |sandbox: &str, interface: &str| known.contains(&(sandbox.to_owned(), interface.to_owned()));
    Ok(meshwork_attach::collect_garbage(client, &config.name, keeps)?)
}

/// Parses the runtime's list of valid attachments.
pub(crate) fn known(input: &[u8]) -> Result<BTreeSet<(String, String)>, CniError> {
    let whole: Value = serde_json::from_slice(input).unwrap_or_default();
    let ValidAttachments { valid, drafted } = read(whole)?;
    let attachments = valid.or(drafted).into_iter().flatten();
    Ok(attachments.map(|attachment| (attachment.container, attachment.interface)).collect())
}
