//! The public handle that owns the tunnel's threads.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use aws_lc_rs::rand;
use ipnet::IpNet;
use meshwork_identity::Secrets;
use meshwork_sys::tun::{Tun, VnetHeader};
use meshwork_sys::udp::UdpSocket;
use meshwork_sys::wake::Wake;
use meshwork_wire::{Incarnation, PeerId};

use crate::Translation;
use crate::config::{
    ControlSink, DatapathOptions, Desired, PathChange, PathStatus, ProbeSample, RelayStats, TunnelConfig, TunnelError,
    TunnelPeer,
};
use crate::handover::Handover;
use crate::io::affinity::FlowAffinity;
use crate::io::driver::Driver;
use crate::io::multicast::{MulticastForwarder, capture};
use crate::io::shared::{Event, Shared, lock};
use crate::io::sockets::{LaneSockets, open_source_ports};
use crate::io::stream_input::StreamInput;
use crate::io::worker;
use crate::multicast::{MulticastTable, SenderTraffic};
use crate::proto::{HandshakeFilter, Machine};
use crate::stream::StreamSink;

/// Event queue size: enough for 1,000 peers connecting at once.
const MAX_EVENTS: usize = 1024;

/// The epoch precedes startup by this much, so that timestamps from a takeover can be represented.
const EPOCH_OFFSET: Duration = Duration::from_secs(600);

/// An encrypted tunnel between a TUN device and a UDP socket. It stops when dropped.
pub struct Tunnel {
    shared: Arc<Shared>,
    /// Locked by the handshake thread while it runs.
    events: Arc<Mutex<Receiver<Event>>>,
    threads: Vec<JoinHandle<()>>,
    lanes: Arc<LaneSockets>,
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tunnel").field("device", &self.shared.tun.name()).finish_non_exhaustive()
    }
}

impl Tunnel {
    /// Starts the threads. Nothing is sent until peers are configured.
    pub fn start(
        config: TunnelConfig,
        tun: Tun,
        socket: Arc<UdpSocket>,
        control: Box<dyn ControlSink>,
    ) -> Result<Self, TunnelError> {
        Self::start_after(None, config, tun, socket, control)
    }

    /// Like [`Self::start`], with a previous process's sessions. Inherited peers expire unless they are configured
    /// within five minutes.
    pub fn start_after(
        former: Option<Handover>,
        config: TunnelConfig,
        tun: Tun,
        socket: Arc<UdpSocket>,
        control: Box<dyn ControlSink>,
    ) -> Result<Self, TunnelError> {
        Self::start_with(DatapathOptions::default(), former, config, (tun, socket), control)
    }

    /// Like [`Self::start_after`], with options. If they add sockets, this and [`Self::resume`] must be called in the
    /// network namespace of `socket`.
    pub fn start_with(
        options: DatapathOptions,
        former: Option<Handover>,
        config: TunnelConfig,
        (tun, socket): (Tun, Arc<UdpSocket>),
        control: Box<dyn ControlSink>,
    ) -> Result<Self, TunnelError> {
        socket.report_traffic_class()?;
        let source_ports = if options.spread_ports { open_source_ports(&socket, tun.queues()) } else { Vec::new() };
        let (events, received) = sync_channel(MAX_EVENTS);
        let now = Instant::now();
        let epoch = now.checked_sub(EPOCH_OFFSET).unwrap_or(now);
        // Keys cannot be generated without randomness, so there is no way to recover.
        let randomness = |bytes: &mut [u8]| rand::fill(bytes).expect("the system's random source works");
        let mut cookies = [0; 32];
        randomness(&mut cookies);
        let seek_relays = config.relaying.seek.clone();
        let multicast = config.groups.clone().map(MulticastForwarder::new);
        let mut machine = Machine::new(config, Box::new(randomness), epoch);
        machine.set_source_ports(source_ports.iter().map(|socket| socket.local_address().port()).collect());
        let translations = former.as_ref().map(|former| former.translations.clone()).unwrap_or_default();
        if let Some(former) = former {
            machine.resume(former.machine, now);
        }
        let shared = Arc::new(Shared {
            tun,
            socket,
            source_ports,
            options,
            affinity: FlowAffinity::new(fastrand::u64(..)),
            control: Mutex::default(),
            fragments: Mutex::default(),
            send_locks: Default::default(),
            drops: Default::default(),
            wake: Wake::new()?,
            driver: Driver::new(machine),
            filter: HandshakeFilter::new(cookies),
            epoch,
            stopping: AtomicBool::new(false),
            events,
            mirrors: OnceLock::new(),
            shared_sources: OnceLock::new(),
            translations: Default::default(),
            streams: OnceLock::new(),
            stream_readers: Default::default(),
            failure: OnceLock::new(),
            handshakes: Default::default(),
            seek_relays,
            multicast,
        });
        let mut tunnel =
            Self { shared, events: Arc::new(Mutex::new(received)), threads: Vec::new(), lanes: Arc::default() };
        tunnel.set_translations(translations);
        tunnel.run(control)?;
        Ok(tunnel)
    }

    fn run(&mut self, control: Box<dyn ControlSink>) -> io::Result<()> {
        *lock(&self.shared.control) = Some(control);
        if self.shared.options.socket_group {
            match LaneSockets::open(&self.shared) {
                Ok(lanes) => self.lanes = Arc::new(lanes),
                Err(error) => {
                    tracing::warn!(%error, "failed to share the UDP port; one worker will decrypt all packets");
                }
            }
        }
        for number in 0..self.workers() {
            let (shared, lanes) = (self.shared.clone(), self.lanes.clone());
            let work = move || report(&shared, "forwarding", worker::run(&shared, &lanes, number));
            self.spawn(&format!("mesh-worker-{number}"), work)?;
        }
        if self.shared.multicast.is_some() {
            let groups = self.shared.clone();
            self.spawn("mesh-groups", move || report(&groups, "forwarding multicast", capture::run(&groups)))?;
        }
        let (shared, events) = (self.shared.clone(), self.events.clone());
        self.spawn("mesh-handshake", move || {
            shared.run_handshakes(&lock(&events));
        })
    }

    /// The number of worker threads.
    #[must_use]
    pub fn workers(&self) -> usize {
        worker::count(&self.shared)
    }

    /// The UDP ports that [`DatapathOptions::spread_ports`] sends from, besides that of [`Self::socket`].
    #[must_use]
    pub fn source_ports(&self) -> Vec<u16> {
        self.shared.source_ports.iter().map(|socket| socket.local_address().port()).collect()
    }

    /// For each `(probe, mirror)`, returns packets from `probe` to `mirror` to the host with their addresses swapped, and
    /// drops other packets to `mirror`. Only the first call has an effect.
    pub fn set_mirrors(&self, pairs: &[(IpAddr, IpAddr)]) {
        self.shared.mirrors.get_or_init(|| pairs.to_vec());
    }

    /// Accepts unicast packets from any peer if their source is in one of these ranges and no node owns it. Only the first
    /// call with any ranges has an effect.
    pub fn set_shared_sources(&self, ranges: &[IpNet]) {
        if !ranges.is_empty() {
            self.shared.shared_sources.get_or_init(|| ranges.into());
        }
    }

    /// Replaces the aliases under which other meshes see local addresses.
    pub fn set_translations(&self, translations: Vec<Translation>) {
        self.shared.translations.store((!translations.is_empty()).then(|| Arc::new(translations)));
    }

    /// Sends datagrams for [`crate::stream_address`]es to `sink`, and returns the input for the other direction. Only the
    /// first sink is used.
    pub fn attach_streams(&self, sink: Arc<dyn StreamSink>) -> StreamInput {
        self.shared.streams.get_or_init(|| sink);
        StreamInput(Arc::downgrade(&self.shared))
    }

    /// Stops forwarding after flushing the packets already read. New packets queue in the kernel.
    pub fn pause(&mut self) {
        self.end_threads();
        if let Err(error) = std::mem::take(&mut self.lanes).drain(&self.shared) {
            tracing::warn!(%error, "failed to drain the workers' sockets; their packets are lost");
        }
        *lock(&self.shared.control) = None;
        let events = lock(&self.events);
        // The remaining events may confirm a session.
        self.shared.drain_events(&events);
        self.shared.drain_outputs();
    }

    /// Resumes after [`Self::pause`], when a takeover has failed.
    pub fn resume(&mut self, control: Box<dyn ControlSink>) -> Result<(), TunnelError> {
        self.shared.stopping.store(false, Relaxed);
        self.shared.wake.silence();
        Ok(self.run(control)?)
    }

    /// Exports the state after [`Self::pause`]. This tunnel must not resume if a successor uses the state.
    #[must_use]
    pub fn handover(&self) -> Handover {
        Handover {
            machine: self.shared.driver.with_machine(|machine, now| machine.state(now)),
            translations: Vec::new(),
        }
    }

    /// The device, to be passed with the [`Handover`].
    #[must_use]
    pub fn tun(&self) -> &Tun {
        &self.shared.tun
    }

    /// The socket, to be passed with the [`Handover`].
    #[must_use]
    pub fn socket(&self) -> &UdpSocket {
        &self.shared.socket
    }

    /// Applies the desired state. Remaining peers keep their sessions.
    pub fn configure(&self, desired: Desired) {
        self.shared.driver.with_machine(|machine, now| machine.configure(desired, now));
        self.wake();
    }

    /// Removes `removed`, then adds or updates `changed`. Unlike [`Self::configure`], it does not visit other peers.
    pub fn update_peers(&self, changed: Vec<TunnelPeer>, removed: &[PeerId]) {
        self.shared.driver.with_machine(|machine, now| machine.update_peers(changed, removed, now));
        self.wake();
    }

    /// Replaces [`Desired::local`].
    pub fn set_local(&self, local: Vec<IpNet>) {
        self.shared.driver.with_machine(|machine, _| machine.set_local(local));
    }

    /// Replaces the multicast table. Has no effect without [`TunnelConfig::groups`].
    pub fn set_groups(&self, groups: MulticastTable) {
        if let Some(multicast) = &self.shared.multicast
            && let Err(error) = multicast.follow_links(&groups)
        {
            tracing::error!(%error, "failed to update the multicast capture filter; new pods cannot send multicast");
        }
        self.shared.driver.with_machine(|machine, _| machine.set_groups(groups));
    }

    /// Confines multicast to isolated pools. Call it before [`Self::set_groups`] adds an isolated link.
    pub fn set_multicast_isolation(&self, isolation: crate::MulticastIsolation) {
        if let Some(multicast) = &self.shared.multicast {
            multicast.isolation.store(Arc::new(isolation));
        }
    }

    /// Sends a multicast IP packet on one link.
    ///
    /// # Errors
    /// If the send fails, for example because the link was deleted.
    pub fn say_to_link(&self, link: u32, packet: &[u8]) -> io::Result<()> {
        let header = VnetHeader::default().to_bytes();
        self.shared.write_to_link(link, &[IoSlice::new(&header), IoSlice::new(packet)])
    }

    /// Recent multicast traffic from local pods and the host, by sender and group.
    #[must_use]
    pub fn group_senders(&self) -> BTreeMap<(IpAddr, IpAddr), SenderTraffic> {
        self.shared.multicast.as_ref().map(|multicast| multicast.senders.latest()).unwrap_or_default()
    }

    /// Replaces the accepted secrets. Sessions made under one that is no longer accepted close.
    pub fn set_secrets(&self, secrets: Secrets) {
        self.shared.driver.with_machine(|machine, now| machine.set_secrets(&secrets, now));
        self.wake();
    }

    /// Changes the incarnation that handshakes send and require.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        self.shared.driver.with_machine(|machine, _| machine.set_incarnation(incarnation));
    }

    /// The encrypted path to each peer.
    #[must_use]
    pub fn paths(&self) -> Vec<PathStatus> {
        self.shared.driver.with_machine(|machine, now| machine.paths(now))
    }

    /// Like [`Self::paths`], without visiting the peers that have neither a session nor a handshake.
    #[must_use]
    pub fn active_paths(&self) -> Vec<PathStatus> {
        self.shared.driver.with_machine(|machine, now| machine.active_paths(now))
    }

    /// Peers that have no session only because there is no traffic. After a failed handshake, a peer is not among them.
    #[must_use]
    pub fn idle_peers(&self) -> Vec<PeerId> {
        self.shared.driver.with_machine(|machine, _| machine.idle_peers().collect())
    }

    /// The encrypted path to one peer.
    #[must_use]
    pub fn path(&self, peer: PeerId) -> Option<PathStatus> {
        self.shared.driver.with_machine(|machine, now| machine.path(peer, now))
    }

    /// Probes a peer if it has a session. A reply updates [`PathStatus::heard`].
    pub fn ask(&self, peer: PeerId) {
        self.shared.driver.with_machine(|machine, now| machine.handle_use(peer, now));
        self.wake();
    }

    /// Probes the active path to a peer at once. Returns `false`, and starts a handshake, if there is no session.
    #[must_use]
    pub fn probe(&self, peer: PeerId) -> bool {
        let is_sent = self.shared.driver.with_machine(|machine, now| machine.probe_active_path(peer, now));
        self.wake();
        is_sent
    }

    /// The newest answered probe on the active path to a peer.
    #[must_use]
    pub fn probe_sample(&self, peer: PeerId) -> Option<ProbeSample> {
        self.shared.driver.with_machine(|machine, _| machine.probe_sample(peer))
    }

    /// Starts a handshake unless the peer has a session.
    pub fn open(&self, peer: PeerId) {
        self.shared.driver.with_machine(|machine, now| machine.want(peer, now));
        self.wake();
    }

    /// Answers [`crate::SeekRelays`] with candidate routes, best first. Each lists its relays, nearest first.
    pub fn offer_relays(&self, peer: PeerId, offers: Vec<Vec<PeerId>>) {
        self.shared.driver.with_machine(|machine, now| machine.offer_relays(peer, offers, now));
        self.wake();
    }

    /// Takes the path changes since the last call, oldest first. Only the last 1,024 are kept.
    #[must_use]
    pub fn turns(&self) -> Vec<PathChange> {
        self.shared.driver.with_machine(|machine, _| machine.take_path_changes())
    }

    /// This node's reflexive addresses and how many peers report each, most reported first.
    #[must_use]
    pub fn seen_at(&self) -> Vec<(SocketAddr, usize)> {
        self.shared.driver.with_machine(|machine, now| machine.seen_at(now))
    }

    /// Statistics of traffic relayed for other nodes.
    #[must_use]
    pub fn relayed(&self) -> RelayStats {
        let (bytes, ways) = self.shared.driver.with_machine(|machine, _| machine.relayed());
        RelayStats { bytes, ways }
    }

    /// Drop counters by reason.
    #[must_use]
    pub fn drops(&self) -> BTreeMap<&'static str, u64> {
        self.shared.drops.by_name()
    }

    /// The fatal device or socket error, if any. A failed tunnel must be replaced.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        self.shared.failure.get().map(String::as_str)
    }

    /// Stops the threads and closes the device.
    pub fn stop(self) {}

    fn spawn(&mut self, name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.threads.push(thread::Builder::new().name(name.to_owned()).spawn(run)?);
        Ok(())
    }

    /// Wakes the handshake thread. If its queue is full, it is already awake.
    fn wake(&self) {
        let _ = self.shared.events.try_send(Event::Wake);
    }
}

impl Tunnel {
    fn end_threads(&mut self) {
        self.shared.stopping.store(true, Relaxed);
        drop(self.shared.stream_readers.write());
        self.shared.wake.ring();
        self.wake();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a tunnel thread panicked");
            }
        }
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.end_threads();
        // Closing the paths breaks the reference cycle between peers and sessions, which wipes the keys.
        self.shared.driver.with_machine(|machine, now| machine.configure(Desired::default(), now));
        self.shared.drain_outputs();
    }
}

fn report(shared: &Shared, what: &str, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::error!(%error, "the tunnel has stopped {what}");
        // Keep the first failure.
        let _ = shared.failure.set(format!("the tunnel has stopped {what}: {error}"));
    }
}
