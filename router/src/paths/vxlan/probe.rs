//! VXLAN probe requests and replies, sent as Ethernet frames with a dedicated EtherType.
//!
//! Layout (62 bytes plus padding): version, kind, key id (4), sender (16), recipient (16), token (8), MAC (16). The MAC
//! is HMAC-SHA256 over the preceding fields, truncated and keyed from the mesh secret, so that outsiders cannot make a
//! dead path look alive. Requests are padded to the MTU, to verify that full-size packets pass.

use aws_lc_rs::{constant_time, hmac};
use meshwork_identity::{KeyId, Secret, Secrets};
use meshwork_wire::PeerId;

/// `ETH_P_802_EX1`: local experimental use (IEEE 802, section 9.2.3). The frames never leave a tunnel of ours.
pub const ETHERTYPE: u16 = 0x88b5;

const VERSION: u8 = 1;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
const SIGNED_LEN: usize = 2 + 4 + 16 + 16 + 8;
const MAC_LEN: usize = 16;

/// A decoded probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// Whether this is a reply, which echoes the request's token.
    pub answer: bool,
    /// The sender.
    pub from: PeerId,
    /// The recipient.
    pub to: PeerId,
    /// Random for each request.
    pub token: u64,
}

/// Keys derived from the mesh secrets; the first one signs. Peers with only a per-cluster secret stay encrypted.
#[derive(Debug)]
pub struct ProbeKeys(Vec<(KeyId, hmac::Key)>);

impl ProbeKeys {
    /// Derives the keys.
    #[must_use]
    pub fn new(secrets: &Secrets) -> Self {
        let key = |secret: &Secret| hmac::Key::new(hmac::HMAC_SHA256, &*secret.derive(b"clear path probe"));
        Self(secrets.own().map(|secret| (secret.key_id(), key(secret))).collect())
    }

    /// Encodes and authenticates a probe, padded with zeros to `length`.
    #[must_use]
    pub fn seal(&self, probe: &Probe, length: usize) -> Vec<u8> {
        self.seal_bound(probe, &[], length)
    }

    /// Like [`Self::seal`], but the MAC also covers `context`, which the recipient must know.
    pub(crate) fn seal_bound(&self, probe: &Probe, context: &[u8], length: usize) -> Vec<u8> {
        let Some((id, key)) = self.0.first() else { return Vec::new() };
        let mut bytes = vec![VERSION, if probe.answer { REPLY } else { REQUEST }];
        bytes.extend(id);
        bytes.extend(probe.from.0);
        bytes.extend(probe.to.0);
        bytes.extend(probe.token.to_be_bytes());
        let mac = hmac::sign(key, &[bytes.as_slice(), context].concat());
        bytes.extend(mac.as_ref().iter().take(MAC_LEN));
        bytes.resize(bytes.len().max(length), 0);
        bytes
    }

    /// Decodes a probe if its MAC is valid.
    #[must_use]
    pub fn open(&self, bytes: &[u8]) -> Option<Probe> {
        self.open_bound(bytes, &[])
    }

    /// The counterpart of [`Self::seal_bound`].
    pub(crate) fn open_bound(&self, bytes: &[u8], context: &[u8]) -> Option<Probe> {
        let (signed, rest) = bytes.split_at_checked(SIGNED_LEN)?;
        let (&[VERSION, kind, ref fields @ ..], given) = (signed, rest.get(..MAC_LEN)?) else { return None };
        let (id, fields) = fields.split_first_chunk::<4>()?;
        let (_, key) = self.0.iter().find(|(known, _)| known == id)?;
        let expected = hmac::sign(key, &[signed, context].concat());
        constant_time::verify_slices_are_equal(given, expected.as_ref().get(..MAC_LEN)?).ok()?;
        let (from, fields) = fields.split_first_chunk::<16>()?;
        let (to, token) = fields.split_first_chunk::<16>()?;
        let answer = match kind {
            REQUEST => false,
            REPLY => true,
            _ => return None,
        };
        let token = u64::from_be_bytes(token.try_into().ok()?);
        Some(Probe { answer, from: PeerId(*from), to: PeerId(*to), token })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PROBE: Probe =
        Probe { answer: false, from: PeerId([1; 16]), to: PeerId([2; 16]), token: 0x0102_0304_0506_0708 };

    fn keys(seeds: &[u8]) -> ProbeKeys {
        let secrets = seeds.iter().map(|seed| Secret::generate([*seed; 32])).collect();
        ProbeKeys::new(&Secrets::new(secrets).expect("secrets"))
    }

    #[test]
    fn the_encoding_is_stable() {
        let hex = data_encoding::HEXLOWER.encode(&keys(&[7]).seal(&PROBE, 0));
        assert_eq!(&hex[..4], "0101");
        assert_eq!(&hex[12..92], format!("{}{}0102030405060708", "01".repeat(16), "02".repeat(16)));
        assert_eq!(hex.len(), 2 * (SIGNED_LEN + MAC_LEN));
    }

    #[test]
    fn padding_and_rotated_secrets_are_read_and_another_mesh_is_not() {
        let sealed = keys(&[7]).seal(&PROBE, 1400);
        assert_eq!(sealed.len(), 1400);
        assert_eq!(keys(&[9, 7]).open(&sealed), Some(PROBE));
        assert_eq!(keys(&[9]).open(&sealed), None);
    }

    #[test]
    fn any_flipped_bit_is_rejected() {
        let sealed = keys(&[7]).seal(&Probe { answer: true, ..PROBE }, 0);
        for bit in 0..sealed.len() * 8 {
            let mut altered = sealed.clone();
            altered[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(keys(&[7]).open(&altered), None, "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn random_bytes_are_rejected(bytes: Vec<u8>) {
            prop_assert_eq!(keys(&[7]).open(&bytes), None);
        }
    }
}
