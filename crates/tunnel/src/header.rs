//! The 16-byte header of every tunnel packet. Its layout is fixed; later versions only add types.
//!
//! All numbers are big-endian.
//!
//! ```text
//!  byte  0         1         2         3         4 … 7             8 … 15
//!       +---------+---------+---------+---------+-----------------+---------------------------+
//!       | type    | version | flags   | zero    | receiver index  | counter                   |
//!       +---------+---------+---------+---------+-----------------+---------------------------+
//! ```
//!
//! - QUIC packets start at 0x40 (RFC 9000, section 17; the fixed bit is never greased here), so [`is_ours`] can
//!   demultiplex one port.
//! - The receiver index is a random session identifier that the receiver chose. It is not authenticated.
//! - The counter numbers the packets of one session and direction. Bytes 0–3 and 8–15 form the AEAD nonce, which
//!   authenticates them at no extra cost.
//!
//! | type | name | payload |
//! |---|---|---|
//! | 0x01 | initiation | Noise message 1, two MACs |
//! | 0x02 | response | Noise message 2, two MACs |
//! | 0x03 | cookie reply | a cookie, a MAC |
//! | 0x04 | data | an encrypted inner packet, zero-padded to a multiple of 16 bytes if the MTU allows; empty for a keepalive. The upper four flag bits are the lane, and 0x02 marks a lane's source port |
//! | 0x05 | probe | an encrypted request or reply, see below |
//! | 0x06 | relay | bytes 4–11 are a label that each hop swaps, 12 is the hop limit, 13–19 are zero; the relayed packet follows |
//! | 0x07 | fragment | an encrypted fragment; flag 0x02 marks the last, the upper four bits are the index, and counters are consecutive |
//! | 0x08 | key exchange | an encrypted half of an ML-KEM-768 public key or ciphertext |
//! | 0x09 | control | an encrypted relay or NAT traversal message |
//! | 0x0a | fan-out | a packet that a relay replicates to several peers; see `relay::fanout` |
//! | 0x0b | fan-out copy | one peer's copy, with fragment flags |
//!
//! The first three precede the session and reuse some header fields. `hint` is the secret's key ID:
//!
//! ```text
//!  initiation, 168 bytes                          response, 96 bytes
//!    0  0x01, version                               0  0x02, version
//!    2  cipher: 1 AES-256-GCM,                      2  1 if the PSK holds the pair's
//!       2 ChaCha20-Poly1305                            secret that was named, else 0
//!    3  zero                                        3  zero
//!    4  the initiator's index                       4  the initiator's index
//!    8  hint                                        8  hint
//!   12  low half of the responder's incarnation    12  the responder's index
//!   16  ephemeral key                              16  ephemeral key
//!   48  static key, encrypted (32 + 16)            48  tag of an empty payload
//!   96  payload, encrypted (24 + 16): the          64  first MAC
//!       initiator's incarnation, the message's     80  second MAC: zero, ignored
//!       number, the id of the pair's secret
//!       or 0                                      cookie reply, 48 bytes
//!  136  first MAC                                   0  0x03, version, zero, zero
//!  152  second MAC, or zero without a cookie        4  the initiator's index
//!                                                   8  hint
//!  plaintext of a key exchange                     12  zero
//!    0  1 public key, 2 ciphertext                 16  cookie
//!    1  0 first half, 1 second half                32  MAC
//!    2  zero
//!    8  random exchange token
//!   16  592 bytes of a public key, or 544 of a ciphertext
//!
//!  probe request                                  probe reply
//!    0  1                                           0  2
//!    1  token                                       1  the request's token
//!    9  1 for an extended reply, or 3 for           9  1 if extended, otherwise it ends at 16
//!       one on an inactive path                    10  the request's source (IPv6 or mapped
//!   10  1 if from a lane's source port                 address and port), or zeroes
//!   11  zero padding, at least 5 bytes             28  packets received
//!                                                  36  highest counter received, plus one
//!                                                  44  bit 0: lanes and ECN are supported
//!                                                  45  zeroes, up to 48
//! ```
//!
//! Handshake messages have fixed lengths.
//!
//! The worst-case overhead is 100 bytes: IPv6 40, UDP 8, header 16, tag 16, relay 20.

/// Header length in bytes.
pub const HEADER_LEN: usize = 16;
/// Length of the AEAD tag that follows the ciphertext.
pub const TAG_LEN: usize = 16;
/// Bytes that the tunnel adds inside the UDP payload.
pub const SEALED_OVERHEAD: usize = HEADER_LEN + TAG_LEN;
/// Underlay MTU minus pod MTU. It is the worst case, so that path changes never affect the pod MTU.
pub const OVERHEAD_BUDGET: u32 = 40 + 8 + SEALED_OVERHEAD as u32 + 20;
/// The wire format version.
pub const VERSION: u8 = 1;
/// In a data packet: the inner transport checksum is partial, and is completed when the packet leaves the overlay.
/// Until then the AEAD protects it.
pub const FLAG_PARTIAL_CHECKSUM: u8 = 0x01;

/// In a response: the PSK includes the pair secret named in the initiation.
pub const FLAG_PAIR_SECRET: u8 = 0x01;

/// Whether a datagram belongs to the tunnel rather than QUIC.
#[must_use]
pub const fn is_ours(first_byte: u8) -> bool {
    first_byte < 0x40
}

/// The packet type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum PacketType {
    /// First handshake message.
    Initiation = 0x01,
    /// Second handshake message.
    Response = 0x02,
    /// Asks the sender of an initiation to prove its address.
    CookieReply = 0x03,
    /// An encrypted inner packet.
    Data = 0x04,
    /// An encrypted probe request or reply.
    Probe = 0x05,
    /// A relayed packet.
    Relay = 0x06,
    /// An encrypted fragment of an inner packet.
    Fragment = 0x07,
    /// An encrypted half of an ML-KEM message.
    KeyExchange = 0x08,
    /// An encrypted relay or NAT traversal control message.
    Word = 0x09,
    /// A fan-out packet, which a relay replicates to several peers.
    Joint = 0x0a,
    /// One peer's copy of a fan-out packet.
    Divided = 0x0b,
}

impl PacketType {
    /// Decodes a type byte.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            0x01 => Self::Initiation,
            0x02 => Self::Response,
            0x03 => Self::CookieReply,
            0x04 => Self::Data,
            0x05 => Self::Probe,
            0x06 => Self::Relay,
            0x07 => Self::Fragment,
            0x08 => Self::KeyExchange,
            0x09 => Self::Word,
            0x0a => Self::Joint,
            0x0b => Self::Divided,
            _ => return None,
        })
    }
}

/// A decoded header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The packet type.
    pub kind: PacketType,
    /// [`FLAG_PARTIAL_CHECKSUM`], [`FLAG_PAIR_SECRET`], or in an initiation the cipher's number.
    pub flags: u8,
    /// The receiver's index, or the sender's in an initiation.
    pub index: u32,
    /// The packet counter. Handshakes use it as two 32-bit fields.
    pub counter: u64,
}

impl Header {
    /// Parses a header. Returns `None` if it is truncated, has an unknown version or type, or sets the reserved byte.
    #[must_use]
    pub fn read(datagram: &[u8]) -> Option<Self> {
        let &[kind, VERSION, flags, 0, i0, i1, i2, i3, c0, c1, c2, c3, c4, c5, c6, c7] =
            datagram.first_chunk::<HEADER_LEN>()?
        else {
            return None;
        };
        Some(Self {
            kind: PacketType::from_byte(kind)?,
            flags,
            index: u32::from_be_bytes([i0, i1, i2, i3]),
            counter: u64::from_be_bytes([c0, c1, c2, c3, c4, c5, c6, c7]),
        })
    }

    /// Encodes the header.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; HEADER_LEN] {
        let [i0, i1, i2, i3] = self.index.to_be_bytes();
        let [c0, c1, c2, c3, c4, c5, c6, c7] = self.counter.to_be_bytes();
        [self.kind as u8, VERSION, self.flags, 0, i0, i1, i2, i3, c0, c1, c2, c3, c4, c5, c6, c7]
    }

    /// The AEAD nonce: the header without the index.
    #[must_use]
    pub const fn nonce(self) -> [u8; 12] {
        let [c0, c1, c2, c3, c4, c5, c6, c7] = self.counter.to_be_bytes();
        [self.kind as u8, VERSION, self.flags, 0, c0, c1, c2, c3, c4, c5, c6, c7]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_format_is_stable() {
        let header = Header { kind: PacketType::Data, flags: 1, index: 0x0102_0304, counter: 0x0a0b_0c0d_0e0f_1011 };
        let bytes = header.to_bytes();
        assert_eq!(bytes, [4, 1, 1, 0, 1, 2, 3, 4, 0x0a, 0x0b, 0x0c, 0x0d, 0x0e, 0x0f, 0x10, 0x11]);
        assert_eq!(header.nonce(), [4, 1, 1, 0, 0x0a, 0x0b, 0x0c, 0x0d, 0x0e, 0x0f, 0x10, 0x11]);
        assert_eq!(Header::read(&bytes), Some(header));
        assert_eq!(OVERHEAD_BUDGET, 100);
    }

    #[test]
    fn type_numbers_are_stable_and_distinct_from_quic() {
        for (number, byte) in (1..=11_u8).enumerate() {
            let kind = PacketType::from_byte(byte).unwrap();
            assert_eq!((kind as u8, number as u8 + 1), (byte, byte));
            assert!(is_ours(byte));
        }
        assert!([0x40, 0x4f, 0xc0, 0xff].iter().all(|byte| !is_ours(*byte)));
    }

    #[test]
    fn rejects_invalid_headers() {
        let good = Header { kind: PacketType::Probe, flags: 0, index: 1, counter: 1 }.to_bytes();
        assert_eq!(Header::read(&good[..15]), None);
        for (place, value) in [(0, 0), (0, 12), (0, 0x40), (1, 2), (3, 1)] {
            let mut bad = good;
            bad[place] = value;
            assert_eq!(Header::read(&bad), None, "byte {place} = {value}");
        }
    }
}
