//! The table of established control links, one per peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use meshwork_gossip::{ActivityMonitor, Gossip};
use meshwork_tunnel::is_stream_address;
use meshwork_wire::{PeerId, record};

use super::control::{Direction, LinkId, LinkSender};

/// A link that has been silent for longer, plus a round trip, gives way to a new link to the same process.
const STALE_AFTER: Duration = Duration::from_secs(2);

pub(super) struct Link {
    pub(super) sender: LinkSender,
    pub(super) since: Instant,
    /// Accepted above the connection limit because the peer had no other link.
    pub(super) over_limit: bool,
    last_received: Instant,
    activity: ActivityMonitor,
}

/// What to do with a second link to a peer.
pub(super) enum Verdict {
    Replace,
    Close,
    /// It leads to a younger process, and the older one may still be running.
    Challenge,
}

impl Link {
    /// Between links to one process, UDP wins over TCP and then the rank decides, unless the old link is stale. An older
    /// process always wins, because it has just shown that it is running.
    pub(super) fn compare(&self, now: Instant, me: PeerId, new: &LinkSender) -> Verdict {
        if new.run.number != self.sender.run.number {
            return if new.run.started < self.sender.run.started { Verdict::Replace } else { Verdict::Challenge };
        }
        let is_stale = now.duration_since(self.last_received) > STALE_AFTER + self.sender.rtt();
        let [was_tcp, is_tcp] = [&self.sender, new].map(|link| is_stream_address(link.address));
        let is_better = if was_tcp == is_tcp { new.outranks(&self.sender, me) } else { was_tcp };
        if is_stale || is_better { Verdict::Replace } else { Verdict::Close }
    }
}

#[derive(Default)]
pub(crate) struct Links {
    by_peer: BTreeMap<PeerId, Link>,
    peer_by_id: BTreeMap<LinkId, PeerId>,
    /// The remote addresses of the TCP fallback's connections.
    streams: BTreeMap<PeerId, SocketAddr>,
}

impl Links {
    pub(crate) fn address(&self, peer: PeerId) -> Option<SocketAddr> {
        self.get(peer).map(|link| link.sender.address)
    }

    /// The peers that have dialled this node over UDP.
    pub(crate) fn inbound(&self) -> impl Iterator<Item = PeerId> {
        let links = self.by_peer.values().map(|link| &link.sender);
        links
            .filter(|link| link.direction == Direction::Inbound && !is_stream_address(link.address))
            .map(|link| link.peer)
    }

    /// The remote address of the TCP connection to a peer, whether or not the link uses it.
    pub(crate) fn stream(&self, peer: PeerId) -> Option<SocketAddr> {
        self.streams.get(&peer).copied()
    }

    /// Returns the peers whose TCP connection changed.
    pub(super) fn set_streams(&mut self, streams: BTreeMap<PeerId, SocketAddr>) -> BTreeSet<PeerId> {
        let old = std::mem::replace(&mut self.streams, streams);
        old.keys()
            .chain(self.streams.keys())
            .filter(|peer| old.get(*peer) != self.streams.get(*peer))
            .copied()
            .collect()
    }

    /// A link's address for display: the real one if it runs over TCP, with a `tcp://` prefix in the text.
    pub(super) fn describe(&self, link: &LinkSender) -> (SocketAddr, String) {
        match (is_stream_address(link.address), self.stream(link.peer)) {
            (false, _) => (link.address, link.address.to_string()),
            (true, Some(address)) => (address, format!("tcp://{address}")),
            (true, None) => (link.address, "tcp://disconnected".to_owned()),
        }
    }

    pub(crate) fn last_received(&self, peer: PeerId) -> Option<Instant> {
        self.get(peer).map(|link| link.last_received)
    }

    /// The round-trip time to a peer. Without a link, it is estimated from the fastest link at either end.
    pub(crate) fn rtt(&self, gossip: &Gossip, peer: PeerId) -> Duration {
        self.get(peer).map(|link| link.sender.rtt()).unwrap_or_else(|| {
            let near = self.by_peer.values().map(|link| link.sender.rtt()).min().unwrap_or_default();
            let far = gossip.entries_of::<record::Links>(peer).filter_map(|(_, link)| link.rtt_us).min();
            near + Duration::from_micros(far.unwrap_or_default().into())
        })
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = PeerId> {
        self.iter().map(|(peer, _)| peer)
    }

    pub(super) fn get(&self, peer: PeerId) -> Option<&Link> {
        self.by_peer.get(&peer)
    }

    pub(crate) fn contains(&self, peer: PeerId) -> bool {
        self.by_peer.contains_key(&peer)
    }

    pub(super) fn peer_of(&self, id: LinkId) -> Option<PeerId> {
        self.peer_by_id.get(&id).copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PeerId, &Link)> {
        self.by_peer.iter().map(|(peer, link)| (*peer, link))
    }

    pub(super) fn len(&self) -> usize {
        self.by_peer.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_peer.is_empty()
    }

    pub(super) fn insert(&mut self, now: Instant, sender: LinkSender, over_limit: bool) {
        let activity = ActivityMonitor::new(now, sender.heard());
        self.peer_by_id.insert(sender.id, sender.peer);
        self.by_peer.insert(sender.peer, Link { sender, since: now, over_limit, last_received: now, activity });
    }

    pub(super) fn remove(&mut self, peer: PeerId) -> Option<LinkSender> {
        let sender = self.by_peer.remove(&peer)?.sender;
        self.peer_by_id.remove(&sender.id);
        Some(sender)
    }

    /// Notes that a frame arrived, and returns the link's peer.
    pub(super) fn received(&mut self, now: Instant, id: LinkId) -> Option<PeerId> {
        let peer = self.peer_of(id)?;
        if let Some(link) = self.by_peer.get_mut(&peer) {
            link.last_received = now;
        }
        Some(peer)
    }

    /// Reports transport activity, such as acknowledgements, to gossip's failure detector.
    pub(super) fn poll_activity(&mut self, now: Instant, gossip: &mut Gossip) {
        for (peer, link) in &mut self.by_peer {
            if let Some(since) = link.activity.look(now, link.sender.heard()) {
                link.last_received = link.last_received.max(since);
                gossip.set_link_delay(*peer, link.sender.rtt());
                gossip.link_heard(now, *peer, since);
            }
        }
    }
}
