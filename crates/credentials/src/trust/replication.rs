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
/// A second source keeps a silent one from delaying a revocation.
const MAX_FETCHES: usize = 2;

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
    asked: Option<Instant>,
    next_fetch: Instant,
    next_page: Instant,
}

/// One node's side of the exchange.
pub struct Replication {
    head: Head,
    generation: u64,
    peers: BTreeMap<PeerId, Peer>,
    outbox: Vec<(PeerId, Body)>,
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
        }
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
        let new = Peer { head, read: 0, refused_at: None, asked: None, next_fetch: now, next_page: now };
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
            Body::Page { after, last, documents } if peer.asked.is_some() && after == peer.read => {
                (peer.read, peer.asked, peer.next_fetch) = (last, None, now + PAGE_INTERVAL);
                for document in documents {
                    if registry.insert(document, source).is_err() {
                        peer.refused_at.get_or_insert(registry.version().0);
                    }
                }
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
                (peer.read, peer.refused_at, peer.asked) = (peer.head.last, None, None);
            } else if may_succeed || has_new_signers && (registry.awaited().is_some() || registry.root().is_none()) {
                (peer.read, peer.refused_at, peer.asked) = (0, None, None);
            }
        }
        let free = MAX_FETCHES.saturating_sub(self.deadlines(now).count());
        let mut due = Vec::from_iter(self.peers.iter_mut().filter(|(_, it)| it.has_more() && now >= it.next_fetch));
        due.sort_by_key(|(_, peer)| peer.next_fetch);
        for (id, peer) in due.into_iter().take(free) {
            (peer.asked, peer.next_fetch) = (Some(now), now + PAGE_TIMEOUT);
            self.outbox.push((*id, Body::Fetch { after: peer.read }));
        }
        self.outbox.drain(..).map(|(peer, body)| (peer, frame::encode(&(self.head, body)))).collect()
    }

    /// When the next page can be requested.
    #[must_use]
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        if self.deadlines(now).count() >= MAX_FETCHES {
            return self.deadlines(now).min();
        }
        self.peers.values().filter(|peer| peer.has_more()).map(|peer| peer.next_fetch).min()
    }

    /// Whether this node has read all that a peer is known to have.
    #[must_use]
    pub fn has_read(&self, peer: PeerId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| !peer.has_more())
    }

    /// When the pending requests time out.
    fn deadlines(&self, now: Instant) -> impl Iterator<Item = Instant> {
        self.peers.values().filter_map(|peer| Some(peer.asked? + PAGE_TIMEOUT)).filter(move |deadline| now < *deadline)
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
