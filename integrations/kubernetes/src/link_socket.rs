//! Keeps the policy controller working when its pod is upgraded before the daemon's.
//!
//! The controller sees only its restricted socket, which earlier daemons do not serve. Their full socket is linked in its
//! place, until the upgraded daemon replaces the link.

use std::fs;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use meshwork_api::client::Client as Daemon;
use meshwork_api::sidecar::Sidecar;

use crate::error::ClusterError;
use crate::files::remove;
use crate::flags::LinkSocketArgs;

const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn link(LinkSocketArgs { socket }: &LinkSocketArgs) -> Result<(), ClusterError> {
    // A current daemon binds the restricted sockets before it answers. The controller could delete its own, but no other.
    let answers = Daemon::new(socket).with_timeout(TIMEOUT).raw_request("GET", "/v1/status", b"").is_ok();
    if !answers || Sidecar::ALL.iter().any(|sidecar| UnixStream::connect(sidecar.socket(socket)).is_ok()) {
        return Ok(());
    }
    let path = Sidecar::Policy.socket(socket);
    remove(&path)?;
    let linked = fs::create_dir_all(path.with_file_name("")).and_then(|()| fs::hard_link(socket, &path));
    linked.map_err(|source| ClusterError::File { path, source })?;
    tracing::warn!("meshd is of an earlier release, so mesh-npc uses its full socket until it is upgraded");
    Ok(())
}
