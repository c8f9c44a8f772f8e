//! Startup and shutdown.
//!
//! A failed start leaves nothing behind: settings, privileges, the firewall and secrets are checked first, ports are
//! bound before an identity is created, and the state directory is locked before the kernel is changed. Shutdown keeps
//! kernel objects, except on a node that turns out to be a clone. A successor gets the same resources from its
//! predecessor in the same order ([`crate::takeover`]).

mod carrier;
mod departure;
mod disk_reserve;
mod error;
mod idle;
mod leftovers;
mod port;
mod preflight;
mod secrets;
mod servers;
mod signals;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use meshwork_api::policy::controller_socket;
use meshwork_credentials::keychain::Keychain;
use meshwork_credentials::trust::Registry;
use meshwork_dns::Dns;
use meshwork_identity::{Identity, Secrets};
use meshwork_ipam::{Config as IpamConfig, Init, Ipam, Lease, configure_ranges};
use meshwork_state::{NodeState, StateError};
use meshwork_supervisor as supervisor;
use meshwork_sys::file::{self, Durability};
use meshwork_sys::netlink::{Netlink, TableFamily, firewall_table};
use meshwork_sys::nft;
use meshwork_sys::process::raise_open_file_limit;
use meshwork_sys::tun::{Tun, TunOptions};
use meshwork_tunnel::{MulticastConfig, RelayConfig, SeekRelays, Tunnel, TunnelConfig};
use meshwork_wire::record::Ranges;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};

use self::carrier::{Carried, Carrier};
use self::servers::{Servers, SocketPath};
use self::signals::{Signals, stop_requested};
use crate::api::{self, Context, ListenerState, Services, StreamSlots};
use crate::cluster_watch::{self, Consumer};
use crate::config::{BYTES_PER_MBIT, Config, DiagnosticsSettings, Resolved, RingStart, Settings, Takeover};
use crate::credentials::{Credentials, RegistryFile, Rotator, Stored, Tokens, load_keychain};
use crate::datapath::kernel::driver::KernelDriver;
use crate::datapath::kernel::flow_cache::FlowCache;
use crate::datapath::kernel::guard;
use crate::datapath::kernel::perimeter::Perimeter;
use crate::datapath::kernel::probe::ProbeAddresses;
use crate::datapath::kernel::underlay::{self, Underlay};
use crate::datapath::kernel::{TUN_NAME, held_by_pods, purge};
use crate::diagnostics::health;
use crate::dns::host_resolver;
use crate::ipam::allocator::{AddressEvent, Allocator, LivenessMarker};
use crate::log::LogFilter;
use crate::membership::connected::Connected;
use crate::node::{self, Ended, FatalError, NodeHandle, Parts};
use crate::peering::control::{ControlEndpoint, ControlQueue, LinkEvent, QueueSink, Run};
use crate::policy::PolicyGate;
use crate::service_proxy::ServiceProxy;
use crate::takeover::{Predecessor, TakeoverError, TakeoverQueue, TakeoverServer, notify_service_manager};
use crate::tasks::{heap, multicast_policy, outdated_policy, sandboxes};

pub use crate::compat::daemon::*;
pub use error::StartError;

/// Queued link events, up to 64 KB each. When the queue is full, QUIC flow control slows the senders.
const LINK_EVENTS: usize = 256;

/// Runs the daemon until it is told to stop.
///
/// # Errors
/// [`StartError`] names the cause and the remedy.
pub fn main_with(settings: Settings) -> Result<(), StartError> {
    let settings = Resolved::new(settings.flags.clone().resolve(&host_name())?, settings)?;
    let config = &settings.config;
    let log = LogFilter::start_with(&config.log, settings.log_format).map_err(StartError::Log)?;
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    if settings.is_idle {
        return runtime()?.block_on(idle::wait(&config.socket));
    }
    if config.check {
        return runtime()?.block_on(preflight::check(config));
    }
    require_capabilities()?;
    if config.purge {
        crate::bgp::purge(config)?;
        purge_everything()?;
        ServiceProxy::remove_files(config);
        leftovers::remove_runtime_files(&config.socket);
        leftovers::remove_caches(&config.socket, &config.state_dir);
        leftovers::report_vpc_routes(&config.state_dir);
        leftovers::report_sysctls();
        return Ok(());
    }
    // Checks that nftables works. Without it, nothing stops packets from leaving unencrypted.
    nft::list_table("inet", guard::TABLE_NAME)?;
    if let Some(bgp) = &settings.bgp {
        crate::bgp::check_ranges(bgp)?;
        crate::bgp::check_passwords(bgp, config)?;
    }
    supervisor::install();
    match raise_open_file_limit() {
        Ok(limit) => tracing::debug!(limit, "raised the open file limit"),
        Err(error) => tracing::warn!(%error, "failed to raise the open file limit"),
    }
    runtime()?.block_on(run(&settings, log))
}

fn require_capabilities() -> Result<(), StartError> {
    let missing = underlay::missing_capabilities()?;
    if missing.is_empty() { Ok(()) } else { Err(StartError::Capability(missing)) }
}

fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim();
    if name.is_empty() { "node".to_owned() } else { name.to_owned() }
}

fn purge_everything() -> Result<(), StartError> {
    let mut netlink = Netlink::connect()?;
    if netlink.link(TUN_NAME)?.is_some() {
        // Fails while a daemon holds the device. That daemon would restore part of what is removed.
        drop(Tun::open(TUN_NAME, TunOptions { persistent: true, ..TunOptions::default() })?);
    }
    let removed = purge::purge(&mut netlink)?;
    host_resolver::withdraw();
    let mut out = std::io::stdout().lock();
    let lines = removed.iter().map(|what| format!("  {what}"));
    for line in std::iter::once(format!("removed {} kernel objects", removed.len())).chain(lines) {
        // The reader may have closed the pipe.
        let _ = writeln!(out, "{line}");
    }
    Ok(())
}

/// What is opened before the first kernel object is made.
struct Opened {
    host: Host,
    keychain: Keychain,
    stored: Stored,
    registry: Registry,
    ports: Ports,
    signals: Signals,
}

/// This node's identity and stored state.
struct Host {
    state: NodeState,
    liveness: LivenessMarker,
    /// This process resumes exactly where the previous one stopped.
    resumed: bool,
    run: Run,
    identity: Arc<Identity>,
    secrets: Secrets,
    connected: Connected,
}

/// The listening sockets.
struct Ports {
    carrier: Carrier,
    metrics: TcpListener,
    api: UnixListener,
    path: SocketPath,
}

async fn run(settings: &Resolved, log: LogFilter) -> Result<(), StartError> {
    let config = &settings.config;
    if let Some(cause) = settings.tcp.proxy_problem {
        tracing::warn!(cause, "the TCP fallback ignores HTTPS_PROXY");
    }
    let Opened { host, keychain, stored, registry, mut ports, signals } = open(config).await?;
    let connected = host.connected.clone();
    let (link_sender, link_events) = mpsc::channel(LINK_EVENTS);
    let (address_sender, address_events) = mpsc::unbounded_channel();
    let found_tun = Netlink::connect()?.link(TUN_NAME)?.is_some();
    let found_datapath = found_tun && firewall_table(TableFamily::Inet, guard::TABLE_NAME)?.is_some();
    let (node, requests) = NodeHandle::new();
    let seek = node::relay_finder(node.clone());
    let (queries, query_queue) = multicast_policy::channel();
    let groups = node::multicast_config(config, node.clone(), queries)?;
    let has_multicast = groups.is_some();
    let parts = assemble(settings, host, ports.carrier, (seek, groups), link_sender, address_sender).await?;
    ports.path.0.clone_from(&config.socket);

    let (allocator, kernel) = (parts.allocator.clone(), Arc::clone(&parts.kernel));
    tokio::spawn(node::lease_own_address(allocator.clone()));
    supervisor::spawn("sandbox reconciler", sandboxes::reconcile(allocator.clone(), node.clone()));
    supervisor::spawn("heap trimmer", heap::trim_periodically());
    let listener_state = Arc::new(watch::Sender::new(ListenerState::Open));
    let listeners = (&ports.api, &ports.metrics);
    let takeover =
        TakeoverServer::new(config, listeners, Arc::clone(&listener_state), allocator.clone(), node.clone())?;
    let (successors, queue) = TakeoverQueue::new();
    let takeover_task = supervisor::spawn("takeover listener", takeover.run(queue));
    let (policy, dns) = (parts.policy.clone(), parts.dns.clone());
    let policy_controller = controller_socket(&config.socket);
    if has_multicast {
        let judge = multicast_policy::run(query_queue, policy.clone(), policy_controller.clone(), node.clone());
        supervisor::spawn("multicast policy task", judge);
    }
    let watch_controller = health::controller::watch(policy.clone(), policy_controller.clone(), node.clone());
    supervisor::spawn("mesh-npc check", watch_controller);
    let watch_pods = outdated_policy::watch(policy.clone(), policy_controller.clone(), node.clone());
    supervisor::spawn("check of outdated policy rules", watch_pods);
    let watch_disk = health::disk::watch(config.state_dir.clone(), allocator.store().clone(), node.clone());
    supervisor::spawn("disk check", watch_disk);
    let watch_docker = health::docker::watch(config.socket.clone(), config.state_dir.clone(), node.clone());
    supervisor::spawn("mesh-docker check", watch_docker);
    health::prober::start(node.clone(), ProbeAddresses::of(config.range4, config.range6))?;
    let service_proxy =
        ServiceProxy::start(settings.service_proxy.clone(), config, node.clone(), listener_state.subscribe())?;
    let bgp = crate::bgp::start(settings.bgp.clone(), config, &node, service_proxy.clone(), found_datapath)?;
    let consumers = [
        dns.clone().filter(|dns| dns.cluster_domain().is_some()).map(|dns| dns as Arc<dyn Consumer>),
        service_proxy.as_ref().map(ServiceProxy::consumer),
        bgp.as_ref().and_then(|bgp| bgp.consumer.clone()),
    ];
    cluster_watch::start(consumers.into_iter().flatten().collect(), Arc::clone(config))?;
    let tokens = Tokens::new(node.clone(), parts.identity.peer_id(), &config.state_dir);
    let rotator = Rotator::new(Arc::clone(config), node.clone(), parts.control.exchange_dialer(), keychain, stored);
    let credentials = Credentials::start(rotator, tokens, parts.control.accept_exchanges());
    let reload = secrets::reload(Arc::clone(config), signals.hangup, node.clone(), credentials.rotator());
    supervisor::spawn("secret reloader", reload);
    let streams = StreamSlots::default();
    let departing = settings.ephemeral_timeout_s.map(|_| (allocator.clone(), node.clone()));
    let services = Services { node, allocator, kernel, log, streams, policy, policy_controller, dns, successors };
    let mut context = Context::new(services, Some(credentials));
    context.service_proxy = service_proxy;
    let servers = Servers::start((ports.api, &config.socket), ports.metrics, context, listener_state);
    let (mtu, workers) = (parts.mtu, parts.tunnel.workers());
    tracing::info!(version = env!("CARGO_PKG_VERSION"), listen = %parts.listen, mtu, workers, "meshd started");
    notify_service_manager();
    let stop = async {
        stop_requested(signals.terminate, signals.interrupt).await;
        if let Some((allocator, node)) = &departing {
            departure::leave(allocator, node).await;
        }
    };
    let ended =
        node::event_loop::run(parts, settings, (connected, registry), requests, link_events, address_events, stop)
            .await;
    drop(bgp);
    if let Ok(Ended::Succeeded) = ended {
        // The task ends when the handover is complete.
        let _ = takeover_task.await;
        ports.path.leave();
    } else {
        drop(ports.path);
    }
    servers.end().await;
    if let (Ok(Ended::Succeeded), Some(Takeover::IfAny)) = (&ended, config.takeover) {
        return Err(idle::become_idle(&config.socket).into());
    }
    if let (Err(FatalError::IdentityInUse(_)), false) = (&ended, found_tun) {
        // This clone created all of the kernel objects, so it removes them.
        purge::purge(&mut Netlink::connect()?)?;
    }
    ended?;
    Ok(())
}

/// Creates the TUN device and starts all threads and sockets, the datapath first.
async fn assemble(
    settings: &Resolved,
    host: Host,
    carrier: Carrier,
    (seek, groups): (SeekRelays, Option<MulticastConfig>),
    link_events: mpsc::Sender<LinkEvent>,
    address_events: mpsc::UnboundedSender<AddressEvent>,
) -> Result<Parts, StartError> {
    let config = Arc::clone(&settings.config);
    let mut netlink = Netlink::connect()?;
    let underlay = Underlay::reader(&config)(&mut netlink, &[])?;
    let mtu = config.mtu.unwrap_or_else(|| underlay.pod_mtu());
    let mut ipam = restore(&config, &host)?;
    refuse_overlap(&underlay, &ipam)?;
    settings.pods.apply(&mut ipam);
    settings.recovery.apply(&mut ipam);
    ipam.keep_apart(config.pools.clone());
    ipam.withhold(crate::floating::saved_addresses(&config));
    // Must precede reconciliation: routes may be the only trace of leases that the disk has lost.
    ipam.avoid(held_by_pods(&mut netlink)?.into_keys().collect());
    let Host { state, liveness, run, identity, secrets, connected, .. } = host;
    let (control_queue, prefers_aes) = (Arc::new(ControlQueue::default()), prefers_aes());
    let tunnel = TunnelConfig {
        identity: Arc::clone(&identity),
        secrets: secrets.clone(),
        incarnation: run.incarnation,
        prefers_aes,
        inner_mtu: mtu,
        relaying: RelayConfig { limit: u64::from(config.relay_limit) * BYTES_PER_MBIT, seek: Some(seek) },
        groups,
    };
    disk_reserve::replenish(&config.state_dir);
    let perimeter = Perimeter::new(settings, config.state_dir.join("forwarding"));
    let Carried { tun, socket, estate, mut sessions } = carrier.carry(&mut netlink, &config).await?;
    sessions.iter_mut().for_each(|sessions| sessions.set_translations(connected.translations()));
    let sink = Box::new(QueueSink(Arc::clone(&control_queue)));
    let tunnel = Tunnel::start_with(settings.datapath, sessions, tunnel, (tun, Arc::clone(&socket)), sink)?;
    tunnel.set_translations(connected.translations());
    tunnel.set_mirrors(&ProbeAddresses::of(config.range4, config.range6).map(|probe| (probe.pod, probe.mirror)));
    tunnel.set_shared_sources(&settings.migration.migrate_from);
    let (reset_key, listen) = (reset_key(&identity), socket.local_address());
    let control = ControlEndpoint::start(
        &identity,
        run,
        secrets.clone(),
        &reset_key,
        socket,
        Arc::clone(&control_queue),
        link_events,
    )?;
    let allocator = Allocator::start(ipam, state, liveness, address_events)?;
    // The queue is still empty, so this precedes every lease.
    allocator.set_pools(crate::pools::restored_table(&config, allocator.store().restored().pools.as_deref()), None);
    let held = guard::on_loopback(&nft::list_table("inet", guard::TABLE_NAME)?.unwrap_or_default());
    let cache = FlowCache::start(settings.flow_cache)?;
    let kernel = KernelDriver::start_with(Netlink::connect()?, &held, perimeter, settings.manages_firewall, cache)?;
    let kernel = Arc::new(kernel);
    let policy = PolicyGate::new(config.policy_wait, allocator.store().restored().policy_controller);
    kernel.protect_policy(policy.needs_interlock());
    let start_dns = |dns| Dns::start_unwatched(dns, &held, &settings.migration.dns_alias);
    let dns = config.dns.clone().map(start_dns).transpose()?.map(Arc::new);
    if let Some(dns) = &dns {
        dns.allow(&underlay.addresses);
    }
    match config.dns.as_ref().filter(|_| config.dns_host).zip(dns.clone()) {
        Some((names, dns)) => host_resolver::start(names, dns)?,
        None => host_resolver::withdraw(),
    }
    Ok(Parts {
        config,
        identity,
        run,
        control,
        control_queue,
        tunnel,
        kernel,
        allocator,
        underlay,
        netlink,
        listen,
        mtu,
        prefers_aes,
        secrets,
        policy,
        dns,
        estate,
    })
}

async fn open(config: &Config) -> Result<Opened, StartError> {
    let signals = Signals::take_over()?;
    secrets::expect(config)?;
    let left = match config.takeover.map(|when| (when, Predecessor::make_way(config))) {
        None | Some((Takeover::IfAny, Err(TakeoverError::NobodyThere(_)))) => None,
        Some((_, left)) => left?,
    };
    let (carrier, left) = match left {
        Some((predecessor, api, metrics)) => (Carrier::Running(predecessor), Some((api, metrics))),
        None => (Carrier::Port(port::bind(config.listen).await?), None),
    };
    let (left_api, left_metrics) = left.unzip();
    let metrics = metrics(config, left_metrics).await?;
    let state = disk_reserve::retry_if_full(&config.state_dir, || {
        NodeState::open(&config.state_dir, &mut crate::support::random::fill)
    })?;
    mark_if_new(&state, &config.state_dir)?;
    let stored = Stored::load(config, secrets::create_or_read(config)?)?;
    let registry = RegistryFile::load(&config.state_dir)?;
    let usable = stored.usable(config);
    let keychain = load_keychain(config, state.identity().peer_id(), &usable.secrets)?;
    let secrets = secrets::apply_revocations(keychain.secrets(), &state)?;
    let api = match left_api {
        Some(api) => api,
        None => meshwork_api::socket::bind(&config.socket).await?,
    };
    // The path belongs to the predecessor until the handover is complete.
    let path = SocketPath(if matches!(carrier, Carrier::Port(_)) { config.socket.clone() } else { PathBuf::new() });
    let identity = state.identity();
    let liveness = LivenessMarker::beside(&config.socket);
    let resumed = liveness.is_followed_by(state.revision());
    let run = Run::begin(disk_reserve::retry_if_full(&config.state_dir, || state.next_incarnation())?);
    tracing::info!(peer = %identity.peer_id(), incarnation = %run.incarnation, resumed, "loaded this node's identity");
    let host = Host { state, liveness, resumed, run, identity, secrets, connected: usable.connected };
    Ok(Opened { host, keychain, stored, registry, ports: Ports { carrier, metrics, api, path }, signals })
}

/// Gives a new installation its defaults. Every release writes to the database when it starts, so an unwritten one is new
/// whatever else the directory holds, and a start that is interrupted before the first write comes here again.
fn mark_if_new(state: &NodeState, state_dir: &Path) -> Result<(), StateError> {
    if state.revision().sequence > 0 {
        return Ok(());
    }
    let path = DiagnosticsSettings::marker(state_dir);
    file::replace(&path, b"", file::PRIVATE, Durability::Durable).map_err(|source| StateError::Io { path, source })
}

/// Reuses the predecessor's metrics listener unless the address has changed.
async fn metrics(config: &Config, left: Option<TcpListener>) -> Result<TcpListener, StartError> {
    let address = config.metrics_listen;
    match left.filter(|left| left.local_addr().is_ok_and(|left| left == address)) {
        Some(left) => Ok(left),
        None => api::bind_metrics(address).await.map_err(|source| StartError::Metrics { address, source }),
    }
}

/// A new node must not shadow a network that its host uses. A node with pods continues and reports the overlap in
/// `status`, because refusing would disconnect the pods.
fn refuse_overlap(underlay: &Underlay, ipam: &Ipam) -> Result<(), StartError> {
    match underlay.overlaps.first() {
        Some(overlap) if ipam.leases().all(Lease::is_node) => Err(StartError::Overlap(overlap.clone())),
        Some(overlap) => {
            tracing::warn!(overlap, "the pod range overlaps a host network; continuing because this node has pods");
            Ok(())
        }
        None => Ok(()),
    }
}

fn restore(config: &Config, host: &Host) -> Result<Ipam, StartError> {
    let init = match config.ring_start {
        RingStart::Auto => Init::Auto { has_peers: !config.peers.is_empty() },
        // A ring may exist already, so the node syncs with its peers first.
        RingStart::Seed if !config.peers.is_empty() => Init::Auto { has_peers: false },
        RingStart::Seed => Init::Seed,
        RingStart::Join => Init::Join,
        RingStart::Consensus(seeds) => Init::Consensus { seeds },
        RingStart::Elect(_) => Init::Elect,
    };
    let ipam = IpamConfig {
        identity: Arc::clone(&host.identity),
        incarnation: host.run.incarnation,
        range4: config.range4,
        range6: config.range6,
        init,
        resumed: host.resumed,
    };
    let mut snapshot = host.state.load()?;
    let ranges = configure_ranges(Ranges { v4: config.range4, v6: config.range6 }, &snapshot)?;
    host.state.commit(&ranges)?;
    snapshot.apply(&ranges);
    Ok(Ipam::restore(ipam, snapshot, Instant::now())?)
}

/// The key for QUIC stateless resets, with which a restarted node closes its old connections.
fn reset_key(identity: &Identity) -> [u8; 32] {
    let signed = identity.sign(b"meshwork quic stateless reset v1");
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &signed.0);
    let mut key = [0; 32];
    key.copy_from_slice(digest.as_ref());
    key
}

/// Whether this CPU has AES instructions, without which ChaCha20 is several times as fast.
fn prefers_aes() -> bool {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    cpu.lines()
        .find(|line| line.starts_with("flags") || line.starts_with("Features"))
        .is_some_and(|line| line.split_ascii_whitespace().any(|flag| flag == "aes"))
}
