//! Finds out which pods have an address, with ARP probes (RFC 5227) on their links.
//!
//! The pod's kernel answers, so this works with any failover software, notices a removed address as well as a new one,
//! and needs no access to the pod's namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use meshwork_api::link::LinkMacs;
use meshwork_sys::packet::{ETHERNET_HEADER, PacketSocket};
use meshwork_wire::record::PodKey;
use socket2::{SockFilter, SockRef};

use crate::datapath::pods::host_interface;

const ETHERTYPE: u16 = 0x0806;

/// Hardware and protocol types and lengths, and the high byte of the operation (RFC 826).
const HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
const PACKET_LEN: usize = 28;

/// The most frames that one round reads, which bounds the time that a flood can take from the event loop. It exceeds a full
/// socket buffer plus one reply per target.
const MAX_READS: usize = 2048;

pub(super) struct Prober {
    socket: PacketSocket,
    /// The interface index of each pod's link.
    indices: BTreeMap<PodKey, u32>,
    /// The result of the previous round.
    answered: BTreeSet<(PodKey, Ipv4Addr)>,
}

impl Prober {
    pub(super) fn open() -> io::Result<Self> {
        let socket = PacketSocket::open(ETHERTYPE)?;
        SockRef::from(&socket).attach_filter(&replies_only())?;
        Ok(Self { socket, indices: BTreeMap::new(), answered: BTreeSet::new() })
    }

    /// Probes each target without blocking and returns those that answered. A veth pair usually delivers the reply
    /// before `send` returns; a late one counts in the next round.
    pub(super) fn probe(
        &mut self,
        mut targets: BTreeSet<(PodKey, Ipv4Addr)>,
        mut index_of: impl FnMut(&str) -> Option<u32>,
    ) -> BTreeSet<(PodKey, Ipv4Addr)> {
        let (cached, mut replies) = (std::mem::take(&mut self.indices), BTreeSet::new());
        let mut budget = MAX_READS;
        self.receive(&mut replies, &mut budget);
        for (pod, address) in &targets {
            let link = host_interface(pod);
            let index = cached.get(pod).copied().or_else(|| index_of(&link));
            let Some((index, macs)) = index.zip(LinkMacs::of_host_interface(&link)) else { continue };
            // After a failure the index is looked up again, because the link may have been recreated.
            if self.socket.send(index, macs.host.0, [0xff; 6], &request(macs.host.0, *address)).is_ok() {
                self.indices.insert(pod.clone(), index);
            }
            self.receive(&mut replies, &mut budget);
        }
        targets.retain(|target| {
            let has_replied = self.indices.get(&target.0).is_some_and(|index| replies.contains(&(*index, target.1)));
            // A flood hides replies, and must not take addresses from other pods.
            has_replied || (budget == 0 && self.answered.contains(target))
        });
        self.answered.clone_from(&targets);
        targets
    }

    fn receive(&self, replies: &mut BTreeSet<(u32, Ipv4Addr)>, budget: &mut usize) {
        let mut frame = [0; ETHERNET_HEADER + PACKET_LEN];
        while *budget > 0 {
            let Ok((index, length)) = self.socket.receive(&mut frame) else { return };
            *budget -= 1;
            replies.extend(frame.get(ETHERNET_HEADER..length).and_then(parse_reply).map(|address| (index, address)));
        }
    }
}

/// A classic BPF program that accepts only replies addressed to this host. [`PacketSocket::receive`] would skip frames for
/// other hosts without a limit.
fn replies_only() -> [SockFilter; 6] {
    const LOAD_WORD: u16 = 0x20;
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    /// `SKF_AD_OFF + SKF_AD_PKTTYPE`
    const PACKET_TYPE: u32 = 0xffff_f004;
    const PACKET_HOST: u32 = 0;
    const OPERATION: u32 = (ETHERNET_HEADER + HEADER.len()) as u32;
    [
        SockFilter::new(LOAD_WORD, 0, 0, PACKET_TYPE),
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, PACKET_HOST),
        SockFilter::new(LOAD_BYTE, 0, 0, OPERATION),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, REPLY.into()),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

/// The sender's address is zero, which bypasses the pod's reverse path filter and leaves its ARP cache alone.
fn request(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    [&HEADER[..], &[REQUEST], &mac, &[0; 10], &address.octets()].concat()
}

/// The address that the sender of a reply has.
pub(super) fn parse_reply(packet: &[u8]) -> Option<Ipv4Addr> {
    let sender = packet.strip_prefix(&HEADER)?.strip_prefix(&[REPLY])?;
    Some(Ipv4Addr::from(*sender.get(6..)?.first_chunk::<4>()?))
}
