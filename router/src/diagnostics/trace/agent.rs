//! Serves a coordinator's requests, and owns this node's trace sessions.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use meshwork_api::fault::code;
use meshwork_api::link::LinkMacs;
use meshwork_api::model::PathKind;
use meshwork_api::trace::{MAX_EXTENDED_TIMEOUT_S, TraceCause, TraceStage, TraceStep};
use meshwork_dns::Dns;
use meshwork_sys::inject::Injector;
use meshwork_sys::netlink::Netlink;
use meshwork_wire::PeerId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;

use super::flow::{CLIENT_PORTS, Flow, Header, Kind};
use super::ipsec::IpsecDrops;
use super::protocol::{
    Close, DescribeAnnouncement, DescribePath, DescribeRoute, MeasureLoss, Observe, OpenOutside, OpenSource, OpenWatch,
    PathFacts, Resolve, RouteFacts, SessionId, Source,
};
use super::session::{Session, Surroundings};
use super::{fault, lookup, outside};
use crate::datapath::kernel::TRACE_LINK_PREFIX;
use crate::diagnostics::loss;
use crate::diagnostics::packet::Protocol;
use crate::node::{NodeGone, NodeHandle};
use crate::rpc::{Call, Caller, Method, Outcome, Refusal, is_host_scoped};

/// Each session adds two chains to every netfilter hook. A trace has up to four at a time.
const MAX_SESSIONS: usize = 16;

/// The fields are dropped in order, so the slot is free only after the kernel objects are gone.
struct Slot {
    session: Mutex<Session>,
    _permit: OwnedSemaphorePermit,
}

/// Only the node that opened a session can use it.
type Sessions = BTreeMap<(PeerId, SessionId), Arc<Slot>>;

#[derive(Clone)]
pub(crate) struct Agent {
    node: NodeHandle,
    dns: Option<Arc<Dns>>,
    policy_controller: PathBuf,
    sessions: Arc<Mutex<Sessions>>,
    permits: Arc<Semaphore>,
}

/// Shown to the coordinator's operator.
#[derive(Debug, thiserror::Error)]
enum AgentError {
    #[error("too many traces are running; try again in a few seconds")]
    Busy,
    #[error("the trace has expired, or meshd was restarted; try again")]
    Expired,
    #[error("no pod with a Meshwork link has the address {0}; see `meshctl ps` on that node")]
    NoPod(IpAddr),
    #[error(
        "a trace from outside must lead to a pod, or to an address that this node announces; see `meshctl route bgp`"
    )]
    NotInbound,
    #[error("the node knows no path to that peer; see `meshctl peer paths` there")]
    NoPath,
    #[error(transparent)]
    Kernel(#[from] meshwork_sys::Error),
    #[error(transparent)]
    Gone(#[from] NodeGone),
}

impl Agent {
    pub(crate) fn new(node: NodeHandle, dns: Option<Arc<Dns>>, policy_controller: PathBuf) -> Self {
        Self { node, dns, policy_controller, sessions: Arc::default(), permits: Arc::new(Semaphore::new(MAX_SESSIONS)) }
    }

    pub(crate) async fn serve(&self, call: Call) -> Outcome {
        async fn text<T>(result: impl Future<Output = Result<T, AgentError>>) -> Result<T, String> {
            result.await.map_err(|error| error.to_string())
        }
        match call.method() {
            Resolve::NAME => call.serve::<Resolve, _>(|_, request| lookup::resolve(self.dns.as_deref(), request)).await,
            OpenSource::NAME => {
                call.serve::<OpenSource, _>(|by, request| text(self.open_source(by, request, false))).await
            }
            OpenOutside::NAME => {
                call.serve::<OpenOutside, _>(|by, request| text(self.open_source(by, request.0, true))).await
            }
            DescribeAnnouncement::NAME => {
                call.serve::<DescribeAnnouncement, _>(|_, request| text(self.announcement(request.address))).await
            }
            OpenWatch::NAME => call.serve::<OpenWatch, _>(|by, request| text(self.open_watch(by.peer, request))).await,
            Observe::NAME => {
                call.serve::<Observe, _>(|by, Observe { session, probe, wait_ms }| {
                    text(self.in_session(by.peer, session, move |it| it.observe(probe, bounded(wait_ms))))
                })
                .await
            }
            MeasureLoss::NAME => {
                call.serve::<MeasureLoss, _>(|by, MeasureLoss { session, wait_ms }| {
                    text(self.in_session(by.peer, session, move |it| loss::measure(it, bounded(wait_ms))))
                })
                .await
            }
            DescribePath::NAME => call.serve::<DescribePath, _>(|_, request| text(self.path(request.peer))).await,
            DescribeRoute::NAME => call.serve::<DescribeRoute, _>(|_, request| text(self.route(request.address))).await,
            Close::NAME => call.serve::<Close, _>(|by, request| text(self.close(by.peer, request.session))).await,
            _ => Err(Refusal::UnknownMethod),
        }
    }

    async fn open_source(
        &self,
        caller: Caller,
        request: OpenSource,
        is_outside: bool,
    ) -> Result<Result<Source, TraceStep>, AgentError> {
        if !caller.is_local
            && let Some(address) = self.host_scoped_address(&request, is_outside)
        {
            let detail = format!(
                "not sent: {address} is a loopback, link-local or similar address, which a node does not probe for \
                 other nodes; run the trace on that node"
            );
            return Ok(Err(TraceStep::ok(TraceStage::Source, "", detail).unknown(TraceCause::Forbidden)));
        }
        let OpenSource { pod, protocol, mut server, lifetime_ms } = request;
        let (permit, surroundings) = (self.permit()?, self.surroundings().await?);
        if is_outside && !self.may_enter(pod, server.ip(), &surroundings).await? {
            return Err(AgentError::NotInbound);
        }
        // An add-on pod sends from its own address.
        let external = self.node.external_pods().await?.into_iter().find(|(_, it)| Some(it.leased) == pod);
        let pod = external.map(|(own, _)| own).or(pod);
        let link = pod
            .filter(|_| !is_outside)
            .map(|pod| surroundings.pod_links.get(&pod).cloned().ok_or(AgentError::NoPod(pod)))
            .transpose()?;
        let pod_mtu = self.node.status().await?.mtu;
        let port = CLIENT_PORTS.start() + (crate::support::random::number() % CLIENT_PORTS.len() as u64) as u16;
        if protocol == Protocol::Icmp {
            server.set_port(port);
        }
        let started = blocking(move || {
            let sender = match (pod, link) {
                (Some(pod), Some(link)) => pod_sender(pod, &link, pod_mtu)?,
                (Some(client), None) => outside_sender(client, pod_mtu)?,
                (None, _) => host_sender(server, pod_mtu),
            };
            Ok(match sender {
                Ok((client, injector, mtu)) => {
                    let flow = Flow { protocol, client: (client, port).into(), server };
                    Ok((Session::start(flow, Some(injector), surroundings)?, flow, mtu))
                }
                Err(step) => Err(step),
            })
        });
        Ok(started.await?.map(|(session, flow, mtu)| Source {
            session: self.register(caller.peer, session, permit, lifetime_ms),
            flow,
            mtu: mtu.try_into().unwrap_or(u16::MAX),
        }))
    }

    /// Names are resolved before a session is opened, so this covers them too. Replies go to an outside source, which
    /// therefore counts as a destination. The node's DNS server is exempt, because a pod's lookup is traced to it.
    fn host_scoped_address(&self, request: &OpenSource, is_outside: bool) -> Option<IpAddr> {
        let is_own_dns = request.protocol != Protocol::Icmp
            && self.dns.as_ref().is_some_and(|dns| dns.for_pods().contains(&request.server));
        let destinations = [(!is_own_dns).then_some(request.server.ip()), request.pod.filter(|_| is_outside)];
        destinations.into_iter().flatten().find(|address| is_host_scoped(*address))
    }

    /// A trace must not make this node send packets with a foreign source to arbitrary hosts.
    async fn may_enter(&self, client: Option<IpAddr>, server: IpAddr, known: &Surroundings) -> Result<bool, NodeGone> {
        let Some(client) = client else { return Ok(false) };
        let is_announced = self.node.bgp().await?.prefixes.iter().any(|announced| announced.prefix.contains(&server));
        Ok((is_announced || known.pod_links.contains_key(&server)) && !self.node.is_in_pod_range(client).await?)
    }

    async fn announcement(&self, address: IpAddr) -> Result<TraceStep, AgentError> {
        Ok(outside::announcement(&*self.node.bgp().await?, address))
    }

    async fn open_watch(&self, caller: PeerId, request: OpenWatch) -> Result<SessionId, AgentError> {
        let (permit, surroundings) = (self.permit()?, self.surroundings().await?);
        let session = blocking(move || Session::start(request.flow, None, surroundings)).await?;
        Ok(self.register(caller, session, permit, request.lifetime_ms))
    }

    async fn in_session<T: Send + 'static>(
        &self,
        caller: PeerId,
        session: SessionId,
        work: impl FnOnce(&mut Session) -> meshwork_sys::Result<T> + Send + 'static,
    ) -> Result<T, AgentError> {
        let slot = self.sessions().get(&(caller, session)).cloned().ok_or(AgentError::Expired)?;
        // Not waiting for the lock keeps one caller from occupying a thread per request.
        let work = move || Ok(slot.session.try_lock().ok().map(|mut it| work(&mut it)));
        Ok(blocking(work).await?.ok_or(AgentError::Busy)??)
    }

    async fn close(&self, caller: PeerId, session: SessionId) -> Result<(), AgentError> {
        let slot = self.sessions().remove(&(caller, session));
        spawn_blocking(move || drop(slot)).await.map_err(|_| NodeGone.into())
    }

    async fn path(&self, peer: PeerId) -> Result<PathFacts, AgentError> {
        let report = self.node.paths().await?;
        let path = report.paths.paths.into_iter().find(|path| path.peer == peer).ok_or(AgentError::NoPath)?;
        let node = self.node.status_report().await?;
        let advertised = self.node.peers().await?.peers.into_iter().find(|known| known.id == peer);
        let advertised = advertised.and_then(|known| known.endpoints.into_iter().min_by_key(SocketAddr::is_ipv6));
        Ok(PathFacts {
            kind: path.kind,
            is_up: path.up,
            is_tcp: report.tcp.contains(&peer),
            via: self.node.nicknames(path.via).await?,
            reason: path.reason,
            rtt_us: path.rtt_us,
            mtu: path.mtu,
            pod_mtu: node.status.mtu,
            endpoint: path.endpoint.filter(|_| path.kind == PathKind::Direct).or(advertised),
            blocked_port: node.faults.into_iter().find(|fault| fault.is(code::PORT_BLOCKED)).map(|fault| fault.text),
        })
    }

    async fn route(&self, address: IpAddr) -> Result<Option<RouteFacts>, AgentError> {
        let routes =
            self.node.subnet_routes().await?.routes.into_iter().filter(|route| route.prefix.contains(&address));
        let active = routes.filter_map(|route| Some(RouteFacts { prefix: route.prefix, advertiser: route.active? }));
        Ok(active.max_by_key(|route| route.prefix.prefix_len()))
    }

    fn permit(&self) -> Result<OwnedSemaphorePermit, AgentError> {
        Arc::clone(&self.permits).try_acquire_owned().map_err(|_| AgentError::Busy)
    }

    async fn surroundings(&self) -> Result<Surroundings, NodeGone> {
        let mut pod_links = BTreeMap::new();
        for lease in
            self.node.leases().await?.into_iter().filter(|lease| !lease.address_only && lease.lost_to.is_none())
        {
            pod_links.extend(lease.addresses.iter().map(|address| (*address, lease.host_interface.clone())));
        }
        pod_links.extend(self.node.external_pods().await?.into_iter().map(|(own, pod)| (own, pod.link)));
        let peers = self.node.native_report().await?.into_iter().flat_map(|native| native.peers);
        let native = peers.flat_map(|peer| peer.routed).collect();
        Ok(Surroundings { pod_links, policy_controller: self.policy_controller.clone(), native })
    }

    /// The session ends after its lifetime even if the coordinator has gone.
    fn register(&self, caller: PeerId, session: Session, permit: OwnedSemaphorePermit, lifetime_ms: u32) -> SessionId {
        let (id, agent) = (crate::support::random::number() as SessionId, self.clone());
        self.sessions().insert((caller, id), Arc::new(Slot { session: Mutex::new(session), _permit: permit }));
        tokio::spawn(async move {
            tokio::time::sleep(bounded(lifetime_ms)).await;
            agent.close(caller, id).await
        });
        id
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A duration that a peer has requested.
pub(super) fn bounded(milliseconds: u32) -> Duration {
    Duration::from_millis(milliseconds.min(MAX_EXTENDED_TIMEOUT_S * 1000).into())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> meshwork_sys::Result<T> + Send + 'static,
) -> Result<T, AgentError> {
    Ok(spawn_blocking(work).await.map_err(|_| NodeGone)??)
}

/// The source address, the injector and the MTU, or the step at which the source fails.
type Sender = Result<(IpAddr, Injector, u32), TraceStep>;

fn pod_sender(pod: IpAddr, name: &str, mesh_mtu: u32) -> meshwork_sys::Result<Sender> {
    let link = Netlink::connect()?.link(name)?.filter(|link| link.running);
    let Some(link) = link else {
        return Ok(Err(fault::link_down(TraceStage::Source, name)));
    };
    let device = format!("{TRACE_LINK_PREFIX}{:05x}", crate::support::random::number() & 0xf_ffff);
    // Another CNI's link can have a larger MTU than the tunnel, and its pod's MAC address is not needed.
    let (mac, mtu) =
        LinkMacs::of_host_interface(name).map_or(([2; 6], link.mtu.min(mesh_mtu)), |macs| (macs.pod.0, link.mtu));
    Ok(Ok((pod, Injector::on_link(&device, &link, mac)?, mtu)))
}

fn outside_sender(client: IpAddr, mtu: u32) -> meshwork_sys::Result<Sender> {
    const DISCARD_PORT: u16 = 9;
    Ok(match host_sender((client, DISCARD_PORT).into(), mtu) {
        Ok((local, ..)) => outside::injector(client, local)?.map(|injector| (client, injector, mtu)),
        Err(step) => Err(step),
    })
}

/// Connecting a UDP socket selects the source address without sending anything.
fn host_sender(server: SocketAddr, mtu: u32) -> Sender {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let ipsec = IpsecDrops::read();
    match UdpSocket::bind((any, 0)).and_then(|socket| socket.connect(server).and_then(|()| socket.local_addr())) {
        Ok(client) => Ok((client.ip(), Injector::from_host(), mtu)),
        Err(error)
            if error.kind() == ErrorKind::PermissionDenied
                && let Some(source) = routed_source(server) =>
        {
            let header = Header { kind: Kind::Datagram, source: (source, 0).into(), destination: server, ttl: 0 };
            Err(ipsec.explain("out", header).unwrap_or_else(|| {
                let remedy = "see `ip xfrm policy` and `bpftool cgroup tree` on that node";
                fault::unknown(TraceStage::Source, &format!("in the node's socket: {error}"), remedy)
            }))
        }
        Err(error) => Err(TraceStep::ok(TraceStage::Route, "", format!("no usable route to {}: {error}", server.ip()))
            .failed(TraceCause::NoRoute, format!("see `ip route get {}` and `ip rule` on that node", server.ip()))),
    }
}

/// The source address of the route to `server`, which IPsec policies do not affect.
fn routed_source(server: SocketAddr) -> Option<IpAddr> {
    Netlink::connect().ok()?.next_hop(server.ip(), server.port()).ok()??.source
}
