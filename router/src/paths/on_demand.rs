//! Selects the peers of a small mesh whose sessions are not kept open, because that needs a relay.
//!
//! An idle relayed session costs each end about 80 B/s in probes and circuit refreshes, and the relay twice that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_api::model::{Path, PathKind};
use meshwork_wire::PeerId;

/// With up to this many relayed peers, all sessions stay open.
const MAX_EAGER_RELAYED: usize = 3;

/// Covers the four rounds of hole punching on an idle path.
const HOLE_PUNCH_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct OnDemand {
    /// The peers whose latest working path was relayed, and since when.
    relayed: BTreeMap<PeerId, Instant>,
    peers: BTreeSet<PeerId>,
}

impl OnDemand {
    pub(super) fn contains(&self, peer: PeerId) -> bool {
        self.peers.contains(&peer)
    }

    /// Takes a sample of all paths. Returns the peers that were added or removed.
    pub(super) fn update(&mut self, now: Instant, paths: &[Path]) -> Vec<PeerId> {
        let since = |path: &Path| match (path.up, self.relayed.get(&path.peer).copied()) {
            (true, since) => (path.kind == PathKind::Relay).then(|| since.unwrap_or(now)),
            (false, since) => since,
        };
        self.relayed = paths.iter().filter_map(|path| Some((path.peer, since(path)?))).collect();
        let is_many = self.relayed.len() > MAX_EAGER_RELAYED;
        let settled = self.relayed.iter().filter(|(_, since)| is_many && now >= **since + HOLE_PUNCH_TIME);
        let former = std::mem::replace(&mut self.peers, settled.map(|(peer, _)| *peer).collect());
        former.symmetric_difference(&self.peers).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn path(number: u8, kind: &str, up: bool) -> Path {
        let path = json!({
            "peer": PeerId([number; 16]), "nickname": "", "kind": kind, "encrypted": true, "up": up,
            "via": [], "mtu": 1400, "reason": "", "sent_bytes": 0, "received_bytes": 0,
        });
        serde_json::from_value(path).unwrap()
    }

    #[test]
    fn many_relayed_peers_are_on_demand_until_a_direct_path_is_found() {
        let (start, mut on_demand) = (Instant::now(), OnDemand::default());
        let mut paths: Vec<_> = (0..5).map(|number| path(number, "relay", true)).collect();
        assert!(on_demand.update(start, &paths).is_empty(), "hole punching comes first");
        let now = start + HOLE_PUNCH_TIME;
        assert_eq!(on_demand.update(now, &paths).len(), 5);
        paths[0] = path(0, "direct", false);
        assert!(on_demand.update(now, &paths).is_empty(), "an idle path is no evidence");
        paths[0] = path(0, "direct", true);
        assert_eq!(on_demand.update(now, &paths), [PeerId([0; 16])]);
        assert_eq!(on_demand.update(now, &paths[..4]).len(), 4, "the remaining three are few enough");
        assert!(!on_demand.contains(PeerId([1; 16])));
    }
}
