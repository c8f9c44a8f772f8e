//! Entry points for fuzzing the tunnel with untrusted datagrams and packets.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use meshwork_identity::{Identity, Secret, Secrets};
use meshwork_sys::tun::{VNET_HEADER_LEN, VnetHeader};
use meshwork_wire::{Incarnation, PeerId};

use crate::config::{Desired, RelayConfig, TunnelConfig, TunnelPeer};
use crate::crypto::macs::{SecretKeys, verify_macs};
use crate::drops::Drop;
use crate::handover::Handover;
use crate::header::{FLAG_PARTIAL_CHECKSUM, HEADER_LEN, Header, PacketType, SEALED_OVERHEAD};
use crate::io::delivery::{Opened, join};
use crate::io::inbound::admit;
use crate::multicast::Flow;
use crate::packet::coalesce::partial;
use crate::packet::fragments::Reassembler;
use crate::packet::ip_fragment::ip_fragments;
use crate::packet::segment::Segmenter;
use crate::packet::{TCP, TCP_CHECKSUM, Transport, UDP, UDP_CHECKSUM, addresses, length, write_u16};
use crate::proto::{
    HandshakeFilter, Machine, Output, Randomness, Verdict, is_on_active_path, read_reply, read_request, reply_endpoint,
};
use crate::relay::control::{ControlMessage, OpenRequest};
use crate::relay::fanout::{FanoutPacket, HEAD_LEN, MAX_COPIES, open_body, seal_body};
use crate::relay::{Label, RELAY_LEN, RelayHeader};
use crate::session::Session;

pub use TestNode as Ear;

/// Parses the source and group of a multicast data packet, as the multicast thread does.
#[must_use]
pub fn group_flow(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    Flow::of_data(packet).map(|flow| (flow.source, flow.group))
}

/// The incarnation of both nodes.
const INCARNATION: Incarnation = Incarnation(1);

/// The node's own identity and its peer's.
static IDENTITIES: LazyLock<[Arc<Identity>; 2]> =
    LazyLock::new(|| [1, 2].map(|seed| Arc::new(Identity::from_seed([seed; 32]))));

/// A node under test, with one authenticated peer that can send arbitrary input.
pub struct TestNode {
    machine: Machine,
    secret: SecretKeys,
    filter: HandshakeFilter,
    peer: Machine,
    /// The peer's end of the session, once there is one.
    session: Option<Arc<Session>>,
    fragments: Reassembler,
    now: Instant,
}

impl Default for TestNode {
    fn default() -> Self {
        Self::new()
    }
}

impl TestNode {
    /// Owns `10.32.0.0/24` and `fd00::/64`; the peer owns `10.32.1.0/24` and `fd00:1::/64`.
    #[must_use]
    pub fn new() -> Self {
        let now = Instant::now();
        let secret = Secret::generate([7; 32]);
        let [machine, peer] = [0, 1].map(|number: usize| node(number, INCARNATION, &secret, now));
        Self {
            machine,
            secret: SecretKeys::new(&secret),
            filter: HandshakeFilter::new([9; 32]),
            peer,
            session: None,
            fragments: Reassembler::default(),
            now,
        }
    }

    /// Like [`Self::new`], with an established session.
    #[must_use]
    pub fn with_session() -> Self {
        let mut target = Self::new();
        target.connect();
        target
    }

    /// The node's serialized takeover state.
    #[must_use]
    pub fn handover(&self) -> Vec<u8> {
        Handover { machine: self.machine.state(self.now), translations: Vec::new() }.to_bytes().to_vec()
    }

    /// Runs a handshake from the peer and keeps its end of the session.
    fn connect(&mut self) {
        self.peer.want(IDENTITIES[0].peer_id(), self.now);
        for _ in 0..4 {
            while let Some(output) = self.peer.poll_output() {
                match output {
                    Output::Send { mut datagram, .. } => drop(self.open(&mut datagram, address(1))),
                    Output::Open { path } => self.session = Some(path.session.clone()),
                    Output::Close { .. } | Output::SeekRelays { .. } | Output::ProbePort { .. } => {}
                }
            }
            while let Some(output) = self.machine.poll_output() {
                if let Output::Send { datagram, .. } = output {
                    // A rejected response shows up as a missing session.
                    let _ = self.peer.handle_handshake(&datagram, reply_endpoint(address(0), None), self.now);
                }
            }
        }
    }

    /// Receives a datagram from one of four addresses and returns its inner packet, if any.
    pub fn hear(&mut self, datagram: &[u8], from: u8) -> Option<Vec<u8>> {
        let outcome = self.open(&mut datagram.to_vec(), address(from % 4));
        self.settle();
        outcome.ok().flatten()
    }

    /// Appends valid MACs to a handshake message.
    #[must_use]
    pub fn vouch(&self, message: &[u8]) -> Vec<u8> {
        let mut message = message.to_vec();
        let [a, b, c, d] = self.secret.key_id;
        if let Some(hint) = message.get_mut(8..12) {
            hint.copy_from_slice(&[a, b, c, d]);
        }
        self.secret.append_macs(IDENTITIES[0].peer_id(), None, &mut message);
        message
    }

    /// Makes the node initiate and builds an authenticated reply: a cookie reply if `content` has 16 bytes, otherwise a
    /// response.
    #[must_use]
    pub fn reply(&mut self, flags: u8, content: &[u8]) -> Option<Vec<u8>> {
        self.machine.want(IDENTITIES[1].peer_id(), self.now);
        let call = std::iter::from_fn(|| self.machine.poll_output()).find_map(|output| match output {
            Output::Send { datagram, .. } => Some(datagram),
            _ => None,
        })?;
        let header = Header::read(&call)?;
        if let Ok(cookie) = content.try_into() {
            let (_, macs) =
                verify_macs(header, &call, IDENTITIES[1].peer_id(), std::slice::from_ref(&self.secret)).ok()?;
            return Some(self.secret.cookie_reply(header, macs, cookie).to_vec());
        }
        let header = Header { kind: PacketType::Response, flags, ..header };
        Some(self.vouch(&[&header.to_bytes(), content].concat()))
    }

    /// Encrypts arbitrary content as the peer. For a fan-out copy it becomes the body.
    #[must_use]
    pub fn seal(&mut self, kind: u8, flags: u8, plaintext: &[u8]) -> Option<Vec<u8>> {
        if self.session.is_none() {
            self.connect();
        }
        let (kind, mut body) = (PacketType::from_byte(kind)?, Vec::new());
        let opening = if kind == PacketType::Divided { Some(seal_body(plaintext, &mut body)?) } else { None };
        let plaintext = opening.as_ref().map_or(plaintext, |opening| &opening[..]);
        let session = self.session.as_ref()?;
        let counter = session.reserve(1)?;
        let mut out = vec![0; plaintext.len() + SEALED_OVERHEAD];
        session.seal(kind, flags, counter, plaintext, &mut out).then(|| [out, body].concat())
    }

    /// Sample control messages: circuits to and through this node, and reflexive addresses.
    #[must_use]
    pub fn words() -> Vec<Vec<u8>> {
        let [here, peer] = [0, 1].map(|number: usize| IDENTITIES[number].peer_id());
        let (label, stranger) = (Label(7), PeerId([3; 16]));
        let open = |passed, ahead| ControlMessage::Open(OpenRequest { label, origin: peer, passed, ahead });
        let seen = ControlMessage::HolePunch { at: vec![address(1), address(2)], answer: true };
        let words = [open(vec![stranger], vec![]), open(vec![], vec![stranger]), open(vec![], vec![here]), seen];
        words.iter().map(ControlMessage::to_bytes).collect()
    }

    /// A valid initiation from the peer's next incarnation.
    #[must_use]
    pub fn call() -> Vec<u8> {
        let (secret, now) = (Secret::generate([7; 32]), Instant::now());
        let mut peer = node(1, Incarnation(2), &secret, now);
        peer.want(IDENTITIES[0].peer_id(), now);
        match peer.poll_output() {
            Some(Output::Send { datagram, .. }) => datagram,
            _ => Vec::new(),
        }
    }

    /// Advances the clock.
    pub fn wait(&mut self, duration: Duration) {
        self.now += duration;
        self.settle();
    }

    /// Runs timers and outputs, and asserts that the work is bounded.
    fn settle(&mut self) {
        for round in 0.. {
            if self.machine.deadline().is_none_or(|due| due > self.now) {
                break;
            }
            assert!(round < 64, "deadlines end");
            self.machine.handle_deadline(self.now);
        }
        self.machine.take_table();
        let mut outputs = 0;
        while let Some(output) = self.machine.poll_output() {
            outputs += 1;
            assert!(outputs < 64, "outputs per datagram are bounded");
            if let Output::Open { path } = output {
                path.session.peer.clone().open_path(path, |_, _| {});
            }
        }
        assert!(self.machine.table().sessions.size() <= 4, "sessions are bounded");
    }

    /// Mirrors a worker's handling of one datagram.
    fn open(&mut self, segment: &mut [u8], from: SocketAddr) -> Result<Option<Vec<u8>>, Drop> {
        let (table, from) = (self.machine.table(), reply_endpoint(from, None));
        if let Some(header) = RelayHeader::read(segment) {
            assert_eq!(header.to_bytes()[..], segment[..RELAY_LEN]);
            // No circuit is open.
            return Err(Drop::UnknownLabel);
        }
        if let Some(fanout_packet) = FanoutPacket::read(segment) {
            assert!((1..=MAX_COPIES).contains(&fanout_packet.copies().count()));
            return Err(Drop::UnknownLabel);
        }
        let header = Header::read(segment).ok_or(Drop::Malformed)?;
        assert_eq!(header.to_bytes()[..], segment[..HEADER_LEN]);
        match header.kind {
            PacketType::Data
            | PacketType::Probe
            | PacketType::KeyExchange
            | PacketType::Fragment
            | PacketType::Word
            | PacketType::Divided => {}
            PacketType::Initiation | PacketType::Response | PacketType::CookieReply => {
                let now = self.machine.milliseconds(self.now);
                return match self.filter.check(&table, header, segment, from.address, now)? {
                    Verdict::Pass => self.machine.handle_handshake(segment, from, self.now).map(|()| None),
                    Verdict::Duplicate => Ok(None),
                    Verdict::SendCookie(_) => Err(Drop::NoCookie),
                };
            }
            PacketType::Relay | PacketType::Joint => return Err(Drop::Malformed),
        }
        let sealed = if header.kind == PacketType::Divided { HEAD_LEN } else { segment.len() };
        let (segment, body) = segment.split_at_mut_checked(sealed).ok_or(Drop::Malformed)?;
        let session = table.sessions.get(&header.index).ok_or(Drop::UnknownSession)?;
        let (opened, newest) = session.open(header, segment)?;
        let plaintext = segment.get(HEADER_LEN..HEADER_LEN + opened).ok_or(Drop::Malformed)?;
        if session.confirm() {
            self.machine.handle_confirmed(header.index, from, self.now);
        } else if newest && is_on_active_path(header, plaintext) {
            self.machine.handle_move(header.index, from, self.now);
        }
        if header.kind == PacketType::Probe {
            return self.probe(session, header.index, plaintext).map(|()| None);
        }
        if header.kind == PacketType::Word {
            return self.machine.handle_control(header.index, plaintext, from, self.now).map(|()| None);
        }
        let plaintext = match header.kind {
            PacketType::Divided => open_body(plaintext, body).ok_or(Drop::Forged)?,
            _ => plaintext,
        };
        if matches!(header.kind, PacketType::Fragment | PacketType::Divided) {
            let joined = self.fragments.add(header.index, header.counter, header.flags, plaintext);
            let Some((joined, _)) = joined else { return Ok(None) };
            let whole = length(&joined).and_then(|length| joined.get(..length)).ok_or(Drop::Malformed)?;
            admit(&table, &mut None, session, whole)?;
            return Ok(Some(whole.to_vec()));
        }
        if header.kind == PacketType::KeyExchange {
            return self.machine.handle_key_exchange(header.index, plaintext, self.now).map(|()| None);
        }
        if plaintext.is_empty() {
            return Ok(None);
        }
        let plaintext = length(plaintext).and_then(|length| plaintext.get(..length)).ok_or(Drop::Malformed)?;
        admit(&table, &mut None, session, plaintext)?;
        Ok(Some(plaintext.to_vec()))
    }

    fn probe(&mut self, session: &Session, index: u32, plaintext: &[u8]) -> Result<(), Drop> {
        if let Some(request) = read_request(plaintext) {
            return request.reply(session, reply_endpoint(address(1), None)).map(drop).ok_or(Drop::QueueFull);
        }
        let (token, report) = read_reply(plaintext).ok_or(Drop::Malformed)?;
        self.machine.handle_probe_reply(index, token, report, self.now);
        Ok(())
    }
}

/// Restores takeover state and runs until it has expired. Returns whether it could be parsed.
#[must_use]
pub fn resume(bytes: &[u8]) -> bool {
    let Ok(former) = Handover::from_bytes(bytes) else { return false };
    let now = Instant::now();
    let mut machine = node(0, INCARNATION, &Secret::generate([7; 32]), now);
    machine.resume(former.machine, now);
    for seconds in [0, 1, 200, 400] {
        machine.handle_deadline(now + Duration::from_secs(seconds));
        while machine.poll_output().is_some() {}
    }
    true
}

fn address(number: u8) -> SocketAddr {
    ([192, 0, 2, number + 1], 6783).into()
}

/// A seeded random source.
pub(crate) fn randomness(seed: u64) -> Randomness {
    let mut rng = fastrand::Rng::with_seed(seed);
    Box::new(move |bytes| rng.fill(bytes))
}

fn node(number: usize, incarnation: Incarnation, secret: &Secret, now: Instant) -> Machine {
    let [own, other] = [number, 1 - number].map(|number| &IDENTITIES[number]);
    let secrets = Secrets::new(vec![secret.clone()]).expect("one secret");
    let relaying = RelayConfig { limit: 1 << 30, seek: None };
    let config = TunnelConfig {
        identity: own.clone(),
        secrets,
        incarnation,
        prefers_aes: true,
        inner_mtu: 1400,
        relaying,
        groups: None,
    };
    let mut machine = Machine::new(config, randomness(number as u64), now);
    let prefixes = |number: u8| {
        let v4 = ipnet::Ipv4Net::new_assert([10, 32, number, 0].into(), 24);
        let v6 = ipnet::Ipv6Net::new_assert([0xfd00, u16::from(number), 0, 0, 0, 0, 0, 0].into(), 64);
        vec![v4.into(), v6.into()]
    };
    let peer = TunnelPeer {
        id: other.peer_id(),
        noise_key: other.noise_public(),
        prefers_aes: true,
        incarnation: INCARNATION,
        endpoints: vec![address(1 - number as u8)],
        prefixes: prefixes(1 - number as u8),
        eager: false,
        limited: Vec::new(),
    };
    machine.configure(Desired { local: prefixes(number as u8), peers: vec![peer] }, now);
    machine
}

/// Whether a packet has readable addresses and a correct length field.
#[must_use]
pub fn is_whole(packet: &[u8]) -> bool {
    addresses(packet).is_some()
}

/// Zeroes the fields that coalescing may change: ID, checksums and UDP length. Returns `None` except for unfragmented
/// TCP or UDP.
#[must_use]
pub fn like(packet: &[u8]) -> Option<Vec<u8>> {
    let Transport { protocol, start, v6, .. } = Transport::find(packet)?;
    let (mut packet, checksum) = (packet.to_vec(), if protocol == TCP { TCP_CHECKSUM } else { UDP_CHECKSUM });
    write_u16(&mut packet, start + checksum, 0);
    if protocol == UDP {
        write_u16(&mut packet, start + 4, 0);
    }
    if !v6 {
        write_u16(&mut packet, 4, 0);
        write_u16(&mut packet, 10, 0);
    }
    Some(packet)
}

/// Segments a TUN read. Each packet comes with whether its checksum is partial.
#[must_use]
pub fn cut(read: &[u8]) -> Option<Vec<(bool, Vec<u8>)>> {
    let (header, packet) = VnetHeader::split(read)?;
    addresses(packet)?;
    let cut = Segmenter::new(&header, packet)?;
    let (mut packet, mut segments) = (packet.to_vec(), Vec::new());
    cut.for_each(&mut packet, |flags, segment| {
        let segment = length(segment).and_then(|length| segment.get(..length)).unwrap_or(segment);
        segments.push((flags & FLAG_PARTIAL_CHECKSUM != 0, segment.to_vec()));
    })?;
    assert_eq!(segments.len(), cut.count());
    Some(segments)
}

/// Splits a virtio-net header and a packet into IP fragments, as for a multicast receiver with this MTU.
#[must_use]
pub fn fragmented(read: &[u8], mtu: usize) -> Vec<Vec<u8>> {
    ip_fragments(read, mtu, 1).unwrap_or_default()
}

/// Whether a worker may send the TCP acknowledgement `later` in place of `earlier`.
#[must_use]
pub fn supersedes(later: &[u8], earlier: &[u8]) -> bool {
    crate::packet::acks::supersedes(later, earlier)
}

/// Coalesces packets as a worker does. Returns the packet count and bytes of each write.
#[must_use]
pub fn joined(packets: &[Vec<u8>]) -> Vec<(usize, Vec<u8>)> {
    let mut packets = packets.to_vec();
    let mut opened: Vec<_> = packets.iter_mut().map(|bytes| Opened { bytes, partial: true }).collect();
    let (mut rest, mut writes) = (opened.as_mut_slice(), Vec::new());
    while !rest.is_empty() {
        let joined = join(rest, true).filter(|(_, count)| *count > 1);
        let (together, others) = rest.split_at_mut(joined.as_ref().map_or(1, |(_, count)| *count));
        let header = match &joined {
            Some((joined, _)) => Some(joined.finish(together[0].bytes)),
            None => Transport::find(together[0].bytes).map(partial),
        };
        if let Some(header) = header {
            let mut write = [&header.to_bytes()[..], together[0].bytes].concat();
            for (other, (joined, _)) in together[1..].iter().zip(joined.iter().cycle()) {
                write.extend(&other.bytes[joined.payload_start()..]);
            }
            writes.push((together.len(), write));
        }
        rest = others;
    }
    writes
}

/// Length of the virtio-net header.
pub const DEVICE_HEADER: usize = VNET_HEADER_LEN;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn harness_reaches_handshake_and_key_exchange_parsers() {
        let mut target = TestNode::new();
        let hear = |datagram: Option<Vec<u8>>, target: &mut TestNode| target.open(&mut datagram.unwrap(), address(1));
        let cookie = target.reply(0, &[7; 16]);
        assert_eq!(hear(cookie, &mut target), Ok(None));
        // The second initiation carries the cookie.
        let response = target.reply(0, &[9; 48]);
        assert_eq!(hear(response, &mut target), Err(Drop::Forged), "the MACs are right, the rest is not");
        // Wait out the rate limit on key exchanges that the first handshake started.
        drop(target.seal(PacketType::Data as u8, 0, &[]));
        target.wait(Duration::from_secs(1));
        for half in [0, 1] {
            let plaintext = [&[1, half][..], &[0; 14 + 592]].concat();
            let sealed = target.seal(PacketType::KeyExchange as u8, 0, &plaintext);
            assert_eq!(hear(sealed, &mut target), Ok(None));
        }
    }
}
