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

use crate::datapath::pods::host_interface;

const ETHERTYPE: u16 = 0x0806;

/// Hardware and protocol types and lengths, and the high byte of the operation (RFC 826).
const HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
const PACKET_LEN: usize = 28;

/// More than the socket's buffer holds. It bounds the time that a flood can take from the event loop.
const MAX_READS: usize = 1024;

pub(super) struct Prober {
    socket: PacketSocket,
    /// The interface index of each pod's link.
    indices: BTreeMap<PodKey, u32>,
}

impl Prober {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self { socket: PacketSocket::open(ETHERTYPE)?, indices: BTreeMap::new() })
    }

    /// Probes each target without blocking and returns those that answered. A veth pair usually delivers the reply
    /// before `send` returns; a late one counts in the next round.
    pub(super) fn probe(
        &mut self,
        mut targets: BTreeSet<(PodKey, Ipv4Addr)>,
        mut index_of: impl FnMut(&str) -> Option<u32>,
    ) -> BTreeSet<(PodKey, Ipv4Addr)> {
        let (cached, mut replies) = (std::mem::take(&mut self.indices), BTreeSet::new());
        self.receive(&mut replies);
        for (pod, address) in &targets {
            let link = host_interface(pod);
            let index = cached.get(pod).copied().or_else(|| index_of(&link));
            let Some((index, macs)) = index.zip(LinkMacs::of_host_interface(&link)) else { continue };
            // After a failure the index is looked up again, because the link may have been recreated.
            if self.socket.send(index, macs.host.0, [0xff; 6], &request(macs.host.0, *address)).is_ok() {
                self.indices.insert(pod.clone(), index);
            }
            self.receive(&mut replies);
        }
        targets
            .retain(|(pod, address)| self.indices.get(pod).is_some_and(|index| replies.contains(&(*index, *address))));
        targets
    }

    fn receive(&self, replies: &mut BTreeSet<(u32, Ipv4Addr)>) {
        let mut frame = [0; ETHERNET_HEADER + PACKET_LEN];
        for _ in 0..MAX_READS {
            let Ok((index, length)) = self.socket.receive(&mut frame) else { return };
            replies.extend(frame.get(ETHERNET_HEADER..length).and_then(parse_reply).map(|address| (index, address)));
        }
    }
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
