//! Lists queueing disciplines with their counters, like `tc -s qdisc`.

use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::protocols::NETLINK_ROUTE;

use super::netfilter::{Message, NetfilterSocket, bytes_at, find, text};
use crate::{Error, Result};

/// The size of `struct tcmsg`.
const HEADER: usize = 20;

/// `TC_H_ROOT`, and `TC_H_INGRESS`, which clsact shares.
const ROOT: u32 = 0xffff_ffff;
const INGRESS: u32 = 0xffff_fff1;

/// `TCA_STATS_QUEUE`, a `struct gnet_stats_queue`.
const QUEUE_STATISTICS: u16 = 3;

/// An interface's root qdisc, or the one that holds its tc filters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Qdisc {
    /// Interface index.
    pub interface: u32,
    /// For example `tbf` or `clsact`.
    pub kind: String,
    /// False for `ingress` and `clsact`.
    pub is_root: bool,
    /// Packets that it, its children or its filters have dropped. The counter wraps.
    pub drops: u32,
    /// Packets in the queue.
    pub queued: u32,
}

/// The qdiscs of all interfaces, without their children.
pub fn qdiscs() -> Result<Vec<Qdisc>> {
    NetfilterSocket::open_protocol(NETLINK_ROUTE, "list qdiscs")?.collect(libc::RTM_GETQDISC, 0, &[0; HEADER - 4], read)
}

/// Becomes readable when a qdisc or filter changes.
#[derive(Debug)]
pub struct QdiscChanges(NetfilterSocket);

impl QdiscChanges {
    /// Subscribes in the calling thread's namespace.
    pub fn subscribe() -> Result<Self> {
        const OPERATION: &str = "watch qdiscs";
        let changes = NetfilterSocket::open_protocol(NETLINK_ROUTE, OPERATION)?;
        let subscribed = changes.socket.set_no_enobufs(true).and(changes.socket.add_membership(libc::RTNLGRP_TC));
        subscribed.map(|()| Self(changes)).map_err(|source| Error::refused(OPERATION, source))
    }

    /// Discards queued notifications, and returns whether there were any.
    pub fn take(&mut self) -> bool {
        const MAX_PER_CALL: usize = 256;
        std::iter::from_fn(|| self.0.next().ok()).take(MAX_PER_CALL).count() > 0
    }
}

impl AsFd for QdiscChanges {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.socket.as_fd()
    }
}

pub(super) fn read(message: &Message<'_>) -> Option<Qdisc> {
    let (header, attributes) = message.body().split_at_checked(HEADER)?;
    let number = |bytes: &[u8], offset| bytes_at(bytes, offset).map(u32::from_ne_bytes);
    let parent = number(header, 12).filter(|parent| [ROOT, INGRESS].contains(parent))?;
    let queue = find(&find(attributes, libc::TCA_STATS2)?, QUEUE_STATISTICS)?;
    Some(Qdisc {
        interface: number(header, 4)?,
        kind: String::from_utf8_lossy(text(&find(attributes, libc::TCA_KIND)?)).into_owned(),
        is_root: parent == ROOT,
        drops: number(&queue, 8)?,
        queued: number(&queue, 0)?,
    })
}
