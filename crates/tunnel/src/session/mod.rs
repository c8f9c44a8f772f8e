//! A session: two keys, a counter and a replay window per lane.
//!
//! Counters are reserved atomically, so threads can encrypt concurrently. Nothing is sent on a session until
//! the peer has confirmed the keys.

mod handover;
pub(crate) mod peer;
mod windows;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use meshwork_identity::KeyId;
use meshwork_wire::Incarnation;
use zeroize::Zeroizing;

use crate::crypto::cipher::{Cipher, Key};
use crate::crypto::noise::Keys;
use crate::drops::Drop;
use crate::header::{HEADER_LEN, Header, PacketType, SEALED_OVERHEAD, TAG_LEN};
use crate::lane::Lane;
use crate::session::peer::Peer;

pub(crate) use handover::SessionState;
pub(crate) use windows::Decryptor;
use windows::Windows;

/// Packets before a rekey. It leaves time for retries: AES-GCM keeps forgery odds under 2^-60 for 2^32 such packets.
pub(crate) const REKEY_PACKETS: u64 = 1 << 26;
/// The hard limit on packets per key.
const STOP_PACKETS: u64 = 1 << 28;
/// The packet size that both limits assume.
const STANDARD_MTU: u64 = 1500;

/// Keys in use with one peer.
pub(crate) struct Session {
    pub(crate) peer: Arc<Peer>,
    pub(crate) local_index: u32,
    pub(crate) cipher: Cipher,
    pub(crate) key_id: KeyId,
    pub(crate) incarnation: Incarnation,
    pub(crate) initiator: bool,
    pub(crate) created: Instant,
    remote_index: u32,
    seal: Key,
    open: Key,
    /// The raw send and receive keys, kept for a takeover.
    raw: [Zeroizing<[u8; 32]>; 2],
    next: AtomicU64,
    /// How many standard packets one packet counts for in the key's limits.
    packet_weight: u64,
    windows: Windows,
    confirmed: AtomicBool,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("peer", &self.peer.id).field("local_index", &self.local_index).finish()
    }
}

impl Session {
    /// Returns `None` only if the cipher rejects a key.
    pub(crate) fn new(keys: &Keys, local_index: u32, peer: Arc<Peer>, now: Instant) -> Option<Self> {
        Some(Self {
            peer,
            local_index,
            cipher: keys.cipher,
            key_id: keys.key_id,
            incarnation: keys.incarnation,
            initiator: keys.initiator,
            created: now,
            remote_index: keys.remote_index,
            seal: keys.cipher.key(&keys.send)?,
            open: keys.cipher.key(&keys.receive)?,
            raw: [keys.send.clone(), keys.receive.clone()],
            next: AtomicU64::new(0),
            packet_weight: 1,
            windows: Windows::default(),
            confirmed: AtomicBool::new(keys.initiator),
        })
    }

    /// Lowers the packet limits for jumbo frames, because AES-GCM's bounds depend on the number of blocks.
    pub(crate) fn with_mtu(self, inner_mtu: u32) -> Self {
        Self { packet_weight: u64::from(inner_mtu).div_ceil(STANDARD_MTU).max(1), ..self }
    }

    /// Whether the key has encrypted enough to be replaced.
    pub(crate) fn needs_rekey(&self) -> bool {
        self.sealed() >= REKEY_PACKETS / self.packet_weight
    }

    /// Whether the other side has proven that it holds the keys. An initiator knows from the response.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed.load(Relaxed)
    }

    /// Marks the session as confirmed: true the first time.
    pub(crate) fn confirm(&self) -> bool {
        !self.is_confirmed() && !self.confirmed.swap(true, Relaxed)
    }

    /// Clears the confirmation, so that the next packet reports it again.
    pub(crate) fn unconfirm(&self) {
        self.confirmed.store(false, Relaxed);
    }

    /// The number of counters used.
    pub(crate) fn sealed(&self) -> u64 {
        self.next.load(Relaxed)
    }

    /// Reserves `count` counters and returns the first. `None` if the key is exhausted.
    pub(crate) fn reserve(&self, count: u64) -> Option<u64> {
        let first = self.next.fetch_add(count, Relaxed);
        (first.saturating_add(count).saturating_mul(self.packet_weight) <= STOP_PACKETS).then_some(first)
    }

    /// Encrypts `plaintext` with a reserved counter into `out`, which is [`SEALED_OVERHEAD`] longer.
    pub(crate) fn seal(&self, kind: PacketType, flags: u8, counter: u64, plaintext: &[u8], out: &mut [u8]) -> bool {
        debug_assert_eq!(out.len(), plaintext.len() + SEALED_OVERHEAD);
        let header = Header { kind, flags, index: self.remote_index, counter };
        let Some((front, sealed)) = out.split_first_chunk_mut::<HEADER_LEN>() else {
            return false;
        };
        *front = header.to_bytes();
        let Some((body, tag)) = sealed.split_last_chunk_mut::<TAG_LEN>() else { return false };
        self.seal.seal(header.nonce(), plaintext, body, tag)
    }

    /// Encrypts a packet into a new buffer, outside the fast path.
    pub(crate) fn seal_to_vec(&self, kind: PacketType, plaintext: &[u8]) -> Option<Vec<u8>> {
        let counter = self.reserve(1)?;
        let mut out = vec![0; plaintext.len() + SEALED_OVERHEAD];
        self.seal(kind, 0, counter, plaintext, &mut out).then_some(out)
    }

    /// Decrypts one datagram; see [`Decryptor::open`].
    pub(crate) fn open(&self, header: Header, datagram: &mut [u8]) -> Result<(usize, bool), Drop> {
        self.decryptor(Lane::of(header)).open(header, datagram)
    }

    /// Locks a lane's replay window for a batch of datagrams.
    pub(crate) fn decryptor(&self, lane: Lane) -> Decryptor<'_> {
        self.windows.decryptor(&self.open, lane)
    }

    /// The number of accepted packets, and the highest counter plus one.
    pub(crate) fn progress(&self) -> (u64, u64) {
        self.windows.progress()
    }
}
