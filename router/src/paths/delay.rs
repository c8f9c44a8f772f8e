//! Extends the timeouts of requests and reports that concern a peer behind a slow link.

use std::time::Duration;

use meshwork_tunnel::PathStatus;
use meshwork_wire::PeerId;

use crate::membership::Mesh;
use crate::peering::links::Links;

/// Bounds the effect of a peer that exaggerates its round-trip time.
const MAX_SLACK: Duration = Duration::from_secs(10);

/// The time to add for one exchange with `peer`: two round trips, in whole seconds, so none on an ordinary link.
pub(crate) fn slack(mesh: &Mesh, links: &Links, peer: PeerId, path: Option<&PathStatus>) -> Duration {
    let rtt = links.rtt(mesh.gossip(), peer).max(path.and_then(|path| path.rtt).unwrap_or_default());
    Duration::from_secs(rtt.saturating_mul(2).as_secs()).min(MAX_SLACK)
}
