//! State shared by the tunnel's threads, and the handshake thread's event loop.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use ipnet::IpNet;
use meshwork_sys::tun::Tun;
use meshwork_sys::udp::UdpSocket;
use meshwork_sys::wake::Wake;
use meshwork_wire::PeerId;

use crate::Translation;
use crate::config::{ControlSink, DatapathOptions, SeekRelays};
use crate::drops::{Drop, Drops};
use crate::header::Header;
use crate::io::affinity::FlowAffinity;
use crate::io::driver::Driver;
use crate::io::encryptor::{Encryptor, split};
use crate::io::multicast::MulticastForwarder;
use crate::lane::Lane;
use crate::packet::fragments::Reassembler;
use crate::proto::{HandshakeFilter, Output, ProbeReport, Verdict};
use crate::relay::RelayHeader;
use crate::session::peer::{Endpoint, Peer};
use crate::stream::StreamSink;
use crate::table::Table;

/// Maximum queued handshake and control messages, so that remote senders cannot crowd out other events.
const MAX_HANDSHAKES: usize = 256;

/// An event for the handshake thread. The queue is bounded and never blocks the packet threads.
pub(crate) enum Event {
    Handshake {
        datagram: Box<[u8]>,
        from: Endpoint,
    },
    Confirmed {
        index: u32,
        from: Endpoint,
    },
    Answer {
        index: u32,
        token: u64,
        report: Option<ProbeReport>,
        at: Instant,
    },
    Moved {
        index: u32,
        from: Endpoint,
    },
    KeyExchange {
        index: u32,
        half: Box<[u8]>,
    },
    ControlMessage {
        index: u32,
        message: Box<[u8]>,
        from: Endpoint,
    },
    Wanted(PeerId),
    Used(PeerId),
    /// Check for outputs, a new deadline or shutdown.
    Wake,
}

/// State shared by the tunnel's threads.
pub(crate) struct Shared {
    pub(crate) tun: Tun,
    pub(crate) socket: Arc<UdpSocket>,
    /// The lanes' send-only sockets, by TUN queue.
    pub(crate) source_ports: Vec<UdpSocket>,
    pub(crate) options: DatapathOptions,
    pub(crate) affinity: FlowAffinity,
    /// This and `fragments` are locked by the thread that reads the main socket.
    pub(crate) control: Mutex<Option<Box<dyn ControlSink>>>,
    pub(crate) fragments: Mutex<Reassembler>,
    /// Serialise the workers that send to a peer without lanes, by session index. Its one replay window would reject the
    /// batch of a worker that is preempted between encrypting and sending.
    pub(crate) send_locks: [Mutex<()>; 32],
    pub(crate) drops: Drops,
    pub(crate) wake: Wake,
    pub(crate) driver: Driver,
    pub(crate) filter: HandshakeFilter,
    pub(crate) epoch: Instant,
    pub(crate) stopping: AtomicBool,
    pub(crate) events: SyncSender<Event>,
    /// The error that stopped a packet thread.
    pub(crate) failure: OnceLock<String>,
    /// The number of queued handshake and control messages.
    pub(crate) handshakes: AtomicUsize,
    pub(crate) seek_relays: Option<SeekRelays>,
    pub(crate) multicast: Option<MulticastForwarder>,
    /// See [`crate::Tunnel::set_mirrors`].
    pub(crate) mirrors: OnceLock<Vec<(IpAddr, IpAddr)>>,
    /// See [`crate::Tunnel::set_shared_sources`].
    pub(crate) shared_sources: OnceLock<Arc<[IpNet]>>,
    /// See [`crate::Tunnel::set_translations`].
    pub(crate) translations: ArcSwapOption<Vec<Translation>>,
    pub(crate) streams: OnceLock<Arc<dyn StreamSink>>,
    /// Read-locked while another thread processes a stream's datagrams, so that a pause can wait for it.
    pub(crate) stream_readers: RwLock<()>,
}

/// Locks a mutex even if its last holder panicked.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    pub(crate) fn source_port(&self, lane: Lane) -> Option<&UdpSocket> {
        self.source_ports.get(lane.queue()?)
    }

    /// The current shared timestamp.
    pub(crate) fn milliseconds(&self) -> u64 {
        self.epoch.elapsed().as_millis() as u64
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Relaxed)
    }

    /// Queues an event. Returns false if the queue is full.
    pub(crate) fn notify(&self, event: Event) -> bool {
        let handshake =
            matches!(event, Event::Handshake { .. } | Event::KeyExchange { .. } | Event::ControlMessage { .. });
        if handshake && self.handshakes.fetch_add(1, Relaxed) >= MAX_HANDSHAKES {
            self.handshakes.fetch_sub(1, Relaxed);
            self.drops.add(Drop::QueueFull, 1);
            return false;
        }
        let taken = self.events.try_send(event).is_ok();
        if !taken {
            if handshake {
                self.handshakes.fetch_sub(1, Relaxed);
            }
            self.drops.add(Drop::QueueFull, 1);
        }
        taken
    }

    /// Accounts for a sent batch and starts liveness monitoring.
    pub(crate) fn record_sent(&self, peer: &Peer, packets: usize, bytes: usize) {
        peer.traffic.sent_packets.fetch_add(packets as u64, Relaxed);
        peer.traffic.sent_bytes.fetch_add(bytes as u64, Relaxed);
        peer.sent.store(self.milliseconds(), Relaxed);
        if !peer.watched.load(Relaxed) && !peer.watched.swap(true, Relaxed) {
            let report = self.notify(Event::Used(peer.id));
            peer.watched.store(report, Relaxed);
        }
    }

    /// Filters a handshake message and queues it for the handshake thread.
    pub(crate) fn filter_handshake(
        &self,
        table: &Table,
        header: Header,
        datagram: &[u8],
        from: Endpoint,
    ) -> Result<(), Drop> {
        match self.filter.check(table, header, datagram, from.address, self.milliseconds())? {
            Verdict::Pass => {
                self.notify(Event::Handshake { datagram: datagram.into(), from });
                Ok(())
            }
            Verdict::Duplicate => Ok(()),
            Verdict::SendCookie(reply) => Err(self.send(from, &reply).map_or(Drop::SendFailed, |()| Drop::NoCookie)),
        }
    }

    /// Sends one datagram, with a relay header if needed.
    pub(crate) fn send(&self, to: Endpoint, datagram: &[u8]) -> io::Result<()> {
        let relay = to.label.map(|label| RelayHeader::first(label).to_bytes());
        let relay = relay.as_ref().map_or(&[][..], |header| header);
        let slices = [IoSlice::new(relay), IoSlice::new(datagram)];
        self.send_segments(to, &slices, relay.len() + datagram.len())
    }

    /// Sends on a stream or the main socket, without waiting.
    pub(crate) fn send_segments(&self, to: Endpoint, slices: &[IoSlice<'_>], segment_size: usize) -> io::Result<()> {
        match to.is_stream() {
            true => self.send_on_stream(to.address, slices, segment_size),
            false => self.socket.try_send_segments(to.address, to.source, slices, segment_size),
        }
    }

    fn send_on_stream(&self, to: SocketAddr, slices: &[IoSlice<'_>], segment_size: usize) -> io::Result<()> {
        self.streams.get().ok_or(io::ErrorKind::NotConnected)?.send(to, slices, segment_size)
    }

    fn perform(&self, output: Output) {
        match output {
            Output::Send { to, datagram } => {
                if let Err(error) = self.send(to, &datagram) {
                    // Some of a peer's addresses are normally unroutable from here.
                    tracing::debug!(%error, to = %to.address, "failed to send a control datagram");
                }
            }
            Output::ProbePort { lane, to, datagram } => {
                if let Some(socket) = self.source_port(lane) {
                    // A port that cannot send fails its validation.
                    let _ = socket.try_send_segments(to.address, to.source, &[IoSlice::new(&datagram)], datagram.len());
                }
            }
            Output::Open { path } => {
                let peer = path.session.peer.clone();
                peer.open_path(path, |path, packets| {
                    let mut encryptor = Encryptor::new(self);
                    for mut packet in packets {
                        let queue =
                            split(&packet).and_then(|(_, packet)| self.affinity.queue(self.affinity.flow(packet)));
                        encryptor.set_lane(queue.map_or(Lane::MAIN, Lane::of_queue));
                        encryptor.push(path, &mut packet);
                    }
                    encryptor.flush();
                });
            }
            Output::Close { peer } => self.drops.add(Drop::QueueFull, peer.close_path()),
            Output::SeekRelays { peer } => self.seek_relays.iter().for_each(|seek| seek(peer)),
        }
    }

    /// The handshake thread: runs timers, handles events and executes outputs.
    pub(crate) fn run_handshakes(&self, events: &Receiver<Event>) {
        while !self.is_stopping() {
            match self.driver.next_event(events, &mut |output| self.perform(output)) {
                Ok(Some(event)) => self.handle(event),
                Ok(None) => {}
                Err(_) => return,
            }
        }
    }

    /// Handles the events left after the handshake thread has exited.
    pub(crate) fn drain_events(&self, events: &Receiver<Event>) {
        events.try_iter().for_each(|event| self.handle(event));
    }

    /// Executes the outputs left after the handshake thread has exited.
    pub(crate) fn drain_outputs(&self) {
        self.driver.execute_outputs(&mut |output| self.perform(output));
    }

    fn handle(&self, event: Event) {
        self.driver.with_machine(|machine, now| match event {
            Event::Handshake { datagram, from } => {
                self.handshakes.fetch_sub(1, Relaxed);
                if let Err(reason) = machine.handle_handshake(&datagram, from, now) {
                    self.drops.add(reason, 1);
                }
            }
            Event::KeyExchange { index, half } => {
                self.handshakes.fetch_sub(1, Relaxed);
                if let Err(reason) = machine.handle_key_exchange(index, &half, now) {
                    self.drops.add(reason, 1);
                }
            }
            Event::ControlMessage { index, message, from } => {
                self.handshakes.fetch_sub(1, Relaxed);
                if let Err(reason) = machine.handle_control(index, &message, from, now) {
                    self.drops.add(reason, 1);
                }
            }
            Event::Confirmed { index, from } => machine.handle_confirmed(index, from, now),
            Event::Answer { index, token, report, at } => machine.handle_probe_reply(index, token, report, at),
            Event::Moved { index, from } => machine.handle_move(index, from, now),
            Event::Wanted(id) => machine.want(id, now),
            Event::Used(id) => machine.handle_use(id, now),
            Event::Wake => {}
        });
    }
}
