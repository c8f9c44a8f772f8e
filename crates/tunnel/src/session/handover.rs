//! Exports and restores a session for a takeover.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use meshwork_identity::KeyId;
use meshwork_wire::Incarnation;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{Keys, Session, Windows};
use crate::crypto::cipher::Cipher;
use crate::crypto::replay::ReplayWindow;
use crate::session::peer::Peer;

/// Counters skipped in a takeover, because nonce reuse would compromise the key.
const COUNTER_GAP: u64 = 1 << 20;

/// A serialized session, without its peer.
#[derive(Serialize, Deserialize)]
pub(crate) struct SessionState {
    pub(crate) local_index: u32,
    pub(crate) key_id: KeyId,
    cipher: u8,
    send: Key,
    receive: Key,
    incarnation: Incarnation,
    remote_index: u32,
    initiator: bool,
    confirmed: bool,
    age: Duration,
    sealed: u64,
    opened: u64,
    seen: Vec<u64>,
}

#[derive(Serialize, Deserialize, Zeroize, ZeroizeOnDrop)]
struct Key([u8; 32]);

impl Session {
    /// Exports the session, which must not encrypt afterwards.
    pub(crate) fn state(&self, now: Instant) -> SessionState {
        let [send, receive] = &self.raw;
        let window = self.windows.merged();
        let (opened, seen) = window.words();
        SessionState {
            local_index: self.local_index,
            key_id: self.key_id,
            cipher: self.cipher.number(),
            send: Key(**send),
            receive: Key(**receive),
            incarnation: self.incarnation,
            remote_index: self.remote_index,
            initiator: self.initiator,
            confirmed: self.is_confirmed(),
            age: now.saturating_duration_since(self.created),
            sealed: self.sealed(),
            opened,
            seen: seen.to_vec(),
        }
    }
}

impl SessionState {
    /// Restores the session. Returns `None` for an unsupported cipher or window size.
    pub(crate) fn resume(&self, peer: Arc<Peer>, now: Instant) -> Option<Session> {
        let keys = Keys {
            cipher: Cipher::from_number(self.cipher)?,
            send: Zeroizing::new(self.send.0),
            receive: Zeroizing::new(self.receive.0),
            key_id: self.key_id,
            incarnation: self.incarnation,
            remote_index: self.remote_index,
            initiator: self.initiator,
        };
        let created = now.checked_sub(self.age).unwrap_or(now);
        Some(Session {
            next: AtomicU64::new(self.sealed.saturating_add(COUNTER_GAP)),
            windows: Windows::inherit(ReplayWindow::from_words(self.opened, &self.seen)?),
            confirmed: AtomicBool::new(self.confirmed),
            ..Session::new(&keys, self.local_index, peer, created)?
        })
    }
}

#[cfg(test)]
mod tests {
    use meshwork_wire::{PeerId, frame};

    use super::*;
    use crate::drops::Drop;
    use crate::header::{Header, PacketType, SEALED_OVERHEAD};
    use crate::lane::Lane;
    use crate::session::{REKEY_PACKETS, STOP_PACKETS};

    fn session(send: u8, receive: u8) -> Session {
        let keys = Keys {
            cipher: Cipher::Aes256Gcm,
            send: Zeroizing::new([send; 32]),
            receive: Zeroizing::new([receive; 32]),
            key_id: [1; 4],
            incarnation: Incarnation(3),
            remote_index: 7,
            initiator: true,
        };
        Session::new(&keys, 9, Arc::new(Peer::new(PeerId([2; 16]))), Instant::now()).unwrap()
    }

    fn passed_on(session: &Session) -> Session {
        let bytes = frame::encode(&session.state(Instant::now()));
        let state: SessionState = frame::decode(&bytes, bytes.len()).unwrap();
        state.resume(session.peer.clone(), Instant::now()).unwrap()
    }

    fn open(session: &Session, datagram: &[u8]) -> Result<(usize, bool), Drop> {
        session.open(Header::read(datagram).unwrap(), &mut datagram.to_vec())
    }

    #[test]
    fn restored_session_works_and_rejects_replays() {
        let (here, there) = (session(1, 2), session(2, 1));
        let sent = |session: &Session| session.seal_to_vec(PacketType::Data, b"packet").unwrap();
        let (old, late) = (sent(&there), sent(&there));
        open(&here, &old).unwrap();
        let successor = passed_on(&here);
        assert_eq!(open(&successor, &old), Err(Drop::Replay));
        assert_eq!(open(&successor, &late), Ok((6, true)));
        assert_eq!(open(&there, &sent(&successor)), Ok((6, true)));
    }

    #[test]
    fn successor_never_reuses_a_counter() {
        let here = session(1, 2);
        assert_eq!(here.reserve(5), Some(0));
        let successor = passed_on(&here);
        assert_eq!(successor.sealed(), 5 + (1 << 20));
        assert!(successor.is_confirmed() && successor.incarnation == here.incarnation);
    }

    fn on_lane(session: &Session, queue: usize) -> Vec<u8> {
        let mut out = vec![0; SEALED_OVERHEAD];
        assert!(session.seal(
            PacketType::Data,
            Lane::of_queue(queue).flags(),
            session.reserve(1).unwrap(),
            &[],
            &mut out
        ));
        out
    }

    #[test]
    fn lanes_drift_apart_without_loss_or_replay() {
        let (here, there) = (session(1, 2), session(2, 1));
        let slow = on_lane(&there, 0);
        there.reserve(1_000_000).unwrap();
        let [in_flight, fast, other] = [3, 1, 2].map(|queue| on_lane(&there, queue));
        for datagram in [&fast, &other, &slow] {
            assert_eq!(open(&here, datagram), Ok((0, true)));
        }
        assert_eq!(here.progress(), (3, there.sealed()));
        let successor = passed_on(&passed_on(&here));
        for datagram in [&fast, &other, &slow] {
            assert_eq!([open(&here, datagram), open(&successor, datagram)], [Err(Drop::Replay); 2]);
            let mut moved = datagram.clone();
            moved[2] = Lane::of_queue(9).flags();
            assert_eq!(open(&here, &moved), Err(Drop::Forged));
        }
        assert!(open(&successor, &in_flight).is_ok());
    }

    #[test]
    fn jumbo_frames_lower_the_key_limits() {
        for (mtu, is_limited) in [(1400, false), (8900, true)] {
            let session = session(1, 2).with_mtu(mtu);
            session.reserve(REKEY_PACKETS / 6).unwrap();
            assert_eq!([session.needs_rekey(), session.reserve(STOP_PACKETS / 6).is_none()], [is_limited; 2]);
        }
    }
}
