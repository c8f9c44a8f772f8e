//! Copies documents between registries.
//!
//! Every message carries a digest of its sender's registry. If that differs, the receiver reads the sender's documents in the
//! order of their arrival there, and remembers how far it got. This ends even if the two can never agree.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meshwork_api::trust::SignedDocument;
use meshwork_wire::{PeerId, frame};
use serde::{Deserialize, Serialize};

use super::{Digest, Registry, Source, Statement};

/// The limit of a gossip message, and the part of it that documents may fill.
const MAX_MESSAGE: usize = 16 << 10;
const MAX_PAGE: usize = 15_000;
/// The least time between two pages from one peer. It bounds the signatures that a peer can have checked.
const PAGE_INTERVAL: Duration = Duration::from_millis(50);
/// After this long without a page, the next peer is asked. A late page still counts.
const PAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many timeouts a peer waits for others, so that no source can hold up a revocation.
const MAX_WAITS: u32 = 3;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Head {
    /// Identifies the sender's process, because positions are not stored.
    run: u64,
    last: u64,
    digest: Digest,
}

#[derive(Serialize, Deserialize)]
enum Body {
    Notice,
    /// Answers a notice, so that the exchange works in both directions.
    Reply,
    Fetch {
        after: u64,
    },
    Page {
        after: u64,
        last: u64,
        documents: Vec<SignedDocument>,
    },
}

struct Peer {
    head: Head,
    /// The last of its positions that this node has read.
    read: u64,
    /// This node's last position when it first refused one of those documents.
    refused_at: Option<u64>,
    is_asked: bool,
    next_fetch: Instant,
    next_page: Instant,
}

/// One node's side of the exchange.
pub struct Replication {
    head: Head,
    generation: u64,
    peers: BTreeMap<PeerId, Peer>,
    outbox: Vec<(PeerId, Body)>,
    /// The peer that is being read, and until when it has precedence.
    source: Option<(PeerId, Instant)>,
    timeout: Duration,
}

impl Replication {
    /// `run` is a random number.
    #[must_use]
    pub fn new(registry: &Registry, run: u64) -> Self {
        let (last, generation) = registry.version();
        Self {
            head: Head { run, last, digest: registry.digest() },
            generation,
            peers: BTreeMap::new(),
            outbox: Vec::new(),
            source: None,
            timeout: PAGE_TIMEOUT,
        }
    }

    /// Waits longer for pages, on a node that is short of CPU.
    pub fn set_grace(&mut self, grace: Duration) {
        self.timeout = PAGE_TIMEOUT + grace;
    }

    /// Whether a peer is in the middle of delivering documents.
    #[must_use]
    pub fn is_reading(&self, now: Instant) -> bool {
        self.source.is_some_and(|(peer, until)| now < until && self.peers.get(&peer).is_some_and(Peer::has_more))
    }

    /// Compares registries with a peer.
    pub fn notify(&mut self, peer: PeerId) {
        self.outbox.push((peer, Body::Notice));
    }

    /// Forgets the peers that have left.
    pub fn retain(&mut self, is_kept: impl Fn(PeerId) -> bool) {
        self.peers.retain(|peer, _| is_kept(*peer));
    }

    /// Handles a message. Invalid messages and documents are ignored.
    pub fn receive(&mut self, now: Instant, registry: &mut Registry, (from, source): (PeerId, Source), bytes: &[u8]) {
        let Ok((head, body)) = frame::decode::<(Head, Body)>(bytes, MAX_MESSAGE) else { return };
        let new = Peer { head, read: 0, refused_at: None, is_asked: false, next_fetch: now, next_page: now };
        let peer = self.peers.entry(from).or_insert(new);
        if std::mem::replace(&mut peer.head, head).run != head.run {
            (peer.read, peer.refused_at) = (0, None);
        }
        match body {
            Body::Notice => self.outbox.push((from, Body::Reply)),
            // A node that has moved to an open mesh must not lock that with its old root.
            Body::Fetch { after } if now >= peer.next_page && registry.claims(from).is_some() => {
                peer.next_page = now + PAGE_INTERVAL / 2;
                self.outbox.push((from, page(registry, after)));
            }
            Body::Page { after, last, documents } if peer.is_asked && after == peer.read => {
                (peer.read, peer.is_asked, peer.next_fetch) = (last, false, now + PAGE_INTERVAL);
                let before = registry.version();
                for document in documents {
                    if registry.insert(document, source).is_err() {
                        peer.refused_at.get_or_insert(registry.version().0);
                    }
                }
                self.source = (registry.version() != before).then_some((from, now + self.timeout));
            }
            Body::Reply | Body::Fetch { .. } | Body::Page { .. } => {}
        }
    }

    /// Returns the messages to send. Call it after every input or change of the registry, and at [`Self::poll_timeout`].
    pub fn poll(&mut self, now: Instant, registry: &Registry) -> Vec<(PeerId, Vec<u8>)> {
        let (last, generation) = registry.version();
        let has_new_signers = std::mem::replace(&mut self.generation, generation) != generation;
        if has_new_signers || last != self.head.last {
            (self.head.last, self.head.digest) = (last, registry.digest());
        }
        for peer in self.peers.values_mut() {
            // A refused document may have preceded one that it depends on.
            let may_succeed = peer.read >= peer.head.last && peer.refused_at.is_some_and(|then| then < last);
            if peer.head.digest == self.head.digest {
                (peer.read, peer.refused_at, peer.is_asked) = (peer.head.last, None, false);
            } else if may_succeed || has_new_signers && (registry.awaited().is_some() || registry.root().is_none()) {
                (peer.read, peer.refused_at, peer.is_asked) = (0, None, false);
            }
        }
        let due = self.peers.iter().filter(|(id, peer)| self.turn(**id, peer).is_some_and(|turn| now >= turn));
        let mut due = Vec::from_iter(due.map(|(id, peer)| (peer.next_fetch, *id)));
        due.sort_unstable();
        for (_, id) in due {
            if self.peers.get(&id).and_then(|peer| self.turn(id, peer)).is_some_and(|turn| now >= turn)
                && let Some(peer) = self.peers.get_mut(&id)
            {
                (peer.is_asked, peer.next_fetch) = (true, now + self.timeout);
                self.source = Some((id, peer.next_fetch));
                self.outbox.push((id, Body::Fetch { after: peer.read }));
            }
        }
        self.outbox.drain(..).map(|(peer, body)| (peer, frame::encode(&(self.head, body)))).collect()
    }

    /// When the next page can be requested.
    #[must_use]
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        self.peers.iter().filter_map(|(id, peer)| self.turn(*id, peer)).min().map(|turn| turn.max(now))
    }

    /// Whether this node has read all that a peer is known to have.
    #[must_use]
    pub fn has_read(&self, peer: PeerId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| !peer.has_more())
    }

    /// When a peer may be asked. Peers mostly have the same documents, so the others wait while one delivers.
    fn turn(&self, id: PeerId, peer: &Peer) -> Option<Instant> {
        let other =
            self.source.filter(|(source, _)| *source != id && self.peers.get(source).is_some_and(Peer::has_more));
        let latest = peer.next_fetch + self.timeout * MAX_WAITS;
        peer.has_more().then(|| other.map_or(peer.next_fetch, |(_, until)| until.clamp(peer.next_fetch, latest)))
    }
}

impl Peer {
    const fn has_more(&self) -> bool {
        self.read < self.head.last
    }
}

fn page(registry: &Registry, after: u64) -> Body {
    let (mut documents, mut size) = (Vec::new(), 0);
    for (position, document) in registry
        .after(after)
        .filter(|(_, it)| matches!(it.statement, Statement::Root(_)) || !registry.revoked().contains(&it.signer))
    {
        size += document.size();
        if size > MAX_PAGE {
            return Body::Page { after, last: position - 1, documents };
        }
        documents.push(document.signed.clone());
    }
    Body::Page { after, last: registry.version().0, documents }
}
