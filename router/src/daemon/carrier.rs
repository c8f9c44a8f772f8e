//! Obtains the TUN device and the UDP socket, either new or from a running daemon.

use std::sync::Arc;

use meshwork_sys::handover::MAX_DESCRIPTORS;
use meshwork_sys::netlink::Netlink;
use meshwork_sys::tun::{Tun, TunOptions};
use meshwork_sys::udp::UdpSocket;
use meshwork_tunnel::{Handover, MAX_WORKERS};

use super::{StartError, port};
use crate::config::Config;
use crate::datapath::kernel::{TUN_NAME, underlay};
use crate::takeover::{HandoverState, Predecessor, Taken};

/// Additional TUN queues. A flood affects only the flows that share its queue.
const MORE_QUEUES: usize = MAX_WORKERS - 1;
const _: () = assert!(MAX_WORKERS < MAX_DESCRIPTORS, "a takeover passes the queues and the socket in one message");

/// The source of the device and the socket.
pub(super) enum Carrier {
    /// The port is bound, and the device is to be opened.
    Port(UdpSocket),
    /// A running daemon carries packets until everything else is prepared.
    Running(Predecessor),
}

/// The device and the socket, with a predecessor's state.
pub(super) struct Carried {
    pub(super) tun: Tun,
    pub(super) socket: Arc<UdpSocket>,
    pub(super) estate: HandoverState,
    pub(super) sessions: Option<Handover>,
}

impl Carrier {
    /// Call this when nothing else can fail: a running daemon has handed over when it returns.
    pub(super) async fn carry(self, netlink: &mut Netlink, config: &Config) -> Result<Carried, StartError> {
        let socket = match self {
            Self::Port(socket) => socket,
            Self::Running(predecessor) => {
                underlay::prepare(netlink).and_then(|()| underlay::prepare_tun(netlink))?;
                if let Some(Taken { tun, socket, estate, sessions }) = predecessor.take()? {
                    let socket = match socket {
                        Some(socket) => socket,
                        None => port::bind(config.listen).await?,
                    };
                    return Ok(Carried { tun, socket: Arc::new(socket), estate, sessions: Some(sessions) });
                }
                tracing::warn!("the running daemon died during the takeover; starting as after a crash");
                port::bind(config.listen).await?
            }
        };
        let tun = prepare_host(netlink)?;
        Ok(Carried { tun, socket: Arc::new(socket), estate: HandoverState::default(), sessions: None })
    }
}

/// Opens the TUN device, the likeliest step to fail, and enables forwarding. A newly created device is removed on
/// failure.
fn prepare_host(netlink: &mut Netlink) -> Result<Tun, StartError> {
    let was_there = netlink.link(TUN_NAME)?.is_some();
    let tun = Tun::open(TUN_NAME, TunOptions { persistent: true, more_queues: MORE_QUEUES, ..TunOptions::default() })?;
    let prepared = underlay::prepare(netlink).and_then(|()| underlay::prepare_tun(netlink));
    if prepared.is_err() && !was_there {
        let _ = netlink.delete_link(TUN_NAME);
    }
    Ok(prepared.map(|()| tun)?)
}
