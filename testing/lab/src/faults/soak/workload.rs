//! The program of every pod and server: it answers probes, and a pod also sends them. Each probe is a new connection.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::flows;
use super::history::{Arrival, Attempt, Endpoint, EndpointId, Flow, FlowId, Marker, Method, Recorder, Role};
use super::oracle::access;
use super::plan::Plan;
use crate::error::{Error, Result};
use crate::net::namespace::Namespace;

pub(super) const PORT: u16 = 7000;
pub(super) const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 200);

/// The time between two probes of one flow.
const INTERVAL: Duration = Duration::from_secs(2);
/// Allows several retransmissions on a slow and lossy link.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
const RETRANSMIT_AFTER: Duration = Duration::from_millis(700);
/// A pod sends this many further datagrams per interval on its forbidden flows, to hit short gaps in enforcement.
const FORBIDDEN_PER_INTERVAL: u32 = 20;
/// Needs packets of the full MTU, also with jumbo frames.
const TCP_BYTES: usize = 10_000;
/// A stream sends this many datagrams at a time. The last one has the marker, because the first is always routed.
const BURST: usize = 16;
const BURST_INTERVAL: Duration = Duration::from_millis(100);

const DNS4: Ipv4Addr = Ipv4Addr::new(169, 254, 67, 53);
const DNS6: Ipv6Addr = Ipv6Addr::new(0xfd4d, 0x6573, 0x6877, 0, 0, 0, 0, 0x53);

/// A running endpoint. Dropping it closes its sockets, which would keep the namespace alive.
pub(super) struct Workload {
    program: Program,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

#[derive(Clone)]
struct Program {
    id: EndpointId,
    recorder: Arc<Recorder>,
}

impl Workload {
    pub(super) fn start(
        plan: &Arc<Plan>,
        recorder: &Arc<Recorder>,
        place: &Namespace,
        endpoint: Endpoint,
    ) -> Result<Self> {
        let (namespace, plan) = (place.open()?, Arc::clone(plan));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::io("start a workload"))?;
        let (udp, tcp) = namespace.run(|| runtime.block_on(listen(&endpoint)))?.map_err(Error::io("start a server"))?;
        let id = {
            let mut history = recorder.history();
            history.endpoints.push(endpoint);
            history.endpoints.len() - 1
        };
        let (program, (stop, stopped)) = (Program { id, recorder: Arc::clone(recorder) }, oneshot::channel());
        let own = program.clone();
        let thread = thread::spawn(move || {
            let run = async {
                tokio::select! {
                    _ = stopped => Ok(()),
                    result = own.serve_udp(udp) => result,
                    result = own.serve_tcp(tcp) => result,
                    result = own.stream(), if plan.streams => result,
                    () = own.send_probes(&plan) => Ok(()),
                }
            };
            if let Err(error) = namespace.run(|| runtime.block_on(run)).map_err(io::Error::other).flatten() {
                own.recorder.incident(format!("a workload failed: {error}"));
            }
        });
        Ok(Self { program, running: Some((stop, thread)) })
    }

    pub(super) fn offers(&self, method: Method) -> bool {
        self.program.recorder.history().endpoints[self.program.id].offers.contains(&method)
    }

    pub(super) fn set_offered(&self, method: Method, is_offered: bool) {
        let offers = &mut self.program.recorder.history().endpoints[self.program.id].offers;
        offers.retain(|offer| *offer != method);
        offers.extend(is_offered.then_some(method));
    }

    pub(super) fn record_addresses(&self, addresses: Vec<IpAddr>) {
        self.program.recorder.history().held.extend(addresses.into_iter().map(|address| (address, self.program.id)));
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        let Program { id, recorder } = &self.program;
        recorder.history().endpoints[*id].life.end = recorder.now();
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            if thread.join().is_err() {
                recorder.incident("a workload panicked".to_owned());
            }
        }
    }
}

async fn listen(endpoint: &Endpoint) -> io::Result<(UdpSocket, TcpListener)> {
    let any = (Ipv6Addr::UNSPECIFIED, PORT);
    let udp = UdpSocket::bind(any).await?;
    for address in endpoint.addresses.iter().filter(|_| endpoint.offers.contains(&Method::Multicast)) {
        match group_of(*address) {
            IpAddr::V4(group) => udp.join_multicast_v4(group, Ipv4Addr::UNSPECIFIED)?,
            IpAddr::V6(group) => udp.join_multicast_v6(&group, 0)?,
        }
    }
    Ok((udp, TcpListener::bind(any).await?))
}

/// Each subscriber has its own group, so that a flow has one receiver.
fn group_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(address) => Ipv4Addr::from_bits((239 << 24) | (address.to_bits() << 8 >> 8)).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits((0xff15 << 112) | (address.to_bits() << 16 >> 16)).into(),
    }
}

impl Program {
    /// Records a request, and turns it into the reply. That keeps the marker and ends with the server's ID.
    fn answer(&self, payload: &mut Vec<u8>) {
        let arrival =
            Marker::parse(payload).map(|marker| Arrival { marker, receiver: self.id, time: self.recorder.now() });
        self.recorder.history().arrivals.extend(arrival);
        payload.extend(self.id.to_be_bytes());
    }

    async fn serve_udp(&self, socket: UdpSocket) -> io::Result<()> {
        loop {
            let mut payload = Vec::with_capacity(128);
            let (_, client) = socket.recv_buf_from(&mut payload).await?;
            self.answer(&mut payload);
            // The client records a missing reply.
            let _ = socket.send_to(&payload, client).await;
        }
    }

    async fn serve_tcp(&self, listener: TcpListener) -> io::Result<()> {
        loop {
            let ((mut stream, _), program) = (listener.accept().await?, self.clone());
            tokio::spawn(timeout(PROBE_TIMEOUT, async move {
                let mut payload = vec![0; TCP_BYTES];
                stream.read_exact(&mut payload).await?;
                program.answer(&mut payload);
                stream.write_all(&payload).await
            }));
        }
    }

    async fn send_probes(&self, plan: &Plan) {
        let mut known = BTreeMap::new();
        loop {
            let mut forbidden = Vec::new();
            let flows = flows::of(plan, &self.recorder.history(), self.id);
            for flow in flows {
                let mut history = self.recorder.history();
                let id = *known.entry(flow).or_insert_with(|| {
                    history.flows.push((flow, Vec::new()));
                    history.flows.len() - 1
                });
                let now = self.recorder.now();
                if matches!(flow.method, Method::Udp | Method::Tcp) && !access::is_allowed(&history, &flow, &(now..now))
                {
                    forbidden.push((id, flow.address));
                }
                tokio::spawn(self.clone().probe(id, flow));
            }
            if forbidden.is_empty() {
                sleep(INTERVAL).await;
            }
            for (&(flow, address), _) in forbidden.iter().cycle().zip(0..FORBIDDEN_PER_INTERVAL) {
                send_marker(Marker { flow, sent: self.recorder.now() }, address);
                sleep(INTERVAL / FORBIDDEN_PER_INTERVAL).await;
            }
        }
    }

    /// Keeps one UDP connection from each `Web` pod busy, whether or not policy allows it at the moment.
    async fn stream(&self) -> io::Result<()> {
        if self.recorder.history().endpoints[self.id].role != Role::Web {
            return std::future::pending().await;
        }
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?;
        loop {
            let target = self.stream_target();
            for _ in 0..INTERVAL.as_millis() / BURST_INTERVAL.as_millis() {
                sleep(BURST_INTERVAL).await;
                let Some((flow, address)) = target else { continue };
                let marker = Marker { flow, sent: self.recorder.now() }.to_string().into_bytes();
                for payload in std::iter::repeat_n(&vec![0; marker.len()], BURST - 1).chain([&marker]) {
                    // Only where the marker shows up matters.
                    let _ = socket.try_send_to(payload, (address, PORT).into());
                }
            }
        }
    }

    /// The oldest flow to a running pod that policy edits concern, or to any pod in a mesh without policy.
    fn stream_target(&self) -> Option<(FlowId, IpAddr)> {
        let history = self.recorder.history();
        let own = history.flows.iter().map(|(flow, _)| flow).enumerate().filter(|(_, flow)| {
            let to = &history.endpoints[flow.to];
            let is_direct = flow.from == self.id && matches!(flow.method, Method::Udp | Method::Tcp);
            is_direct && matches!(to.role, Role::Db | Role::Web) && to.life.end.is_infinite()
        });
        own.min_by_key(|(_, flow)| history.endpoints[flow.to].role != Role::Db).map(|(id, flow)| (id, flow.address))
    }

    async fn probe(self, id: FlowId, flow: Flow) {
        let sent = self.recorder.now();
        let name = self.recorder.history().endpoints[flow.to].name.clone();
        let result = timeout(PROBE_TIMEOUT, exchange(flow, &name, Marker { flow: id, sent })).await;
        let error = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).err().map(|error| error.to_string());
        let attempts = &mut self.recorder.history().flows[id].1;
        let place = attempts.partition_point(|attempt| attempt.time.start < sent);
        attempts.insert(place, Attempt { time: sent..self.recorder.now(), error });
    }
}

async fn exchange(flow: Flow, name: &str, marker: Marker) -> io::Result<()> {
    let request = marker.to_string().into_bytes();
    let reply = match flow.method {
        Method::Udp => ask_udp((flow.address, PORT).into(), &request).await?,
        Method::Multicast => ask_udp((group_of(flow.address), PORT).into(), &request).await?,
        Method::Tcp => {
            // A handshake that goes astray has no payload by which the capture could find it.
            send_marker(marker, flow.address);
            ask_tcp(flow.address, &request).await?
        }
        Method::Floating => ask_tcp(FLOATING.into(), &request).await?,
        Method::Service => {
            ask_tcp(resolve(&format!("{}.lab.svc.clusterset.local", service_of(name)), flow.address).await?, &request)
                .await?
        }
        Method::Name => {
            let answer = resolve(&format!("{name}.lab.mesh.local"), flow.address).await?;
            return if answer == flow.address {
                Ok(())
            } else {
                Err(io::Error::other(format!("resolved to {answer}")))
            };
        }
    };
    if reply.ends_with(&flow.to.to_be_bytes()) {
        Ok(())
    } else {
        Err(io::Error::other("no reply from the right server"))
    }
}

/// The pods that succeed each other on a host export the same service.
pub(super) fn service_of(pod: &str) -> &str {
    pod.split_once('-').map_or(pod, |(service, _)| service)
}

fn any_port(family: IpAddr) -> SocketAddr {
    if family.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() }
}

/// Sends one datagram. Only where it shows up matters, so errors and replies are ignored.
fn send_marker(marker: Marker, to: IpAddr) {
    let _ =
        std::net::UdpSocket::bind(any_port(to)).and_then(|it| it.send_to(marker.to_string().as_bytes(), (to, PORT)));
}

async fn ask_udp(server: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let (socket, mut reply) = (UdpSocket::bind(any_port(server.ip())).await?, Vec::with_capacity(512));
    loop {
        socket.send_to(request, server).await?;
        if let Ok(received) = timeout(RETRANSMIT_AFTER, socket.recv_buf_from(&mut reply)).await {
            return received.map(|_| reply);
        }
    }
}

async fn ask_tcp(server: IpAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let mut payload = vec![0; TCP_BYTES];
    payload[..request.len()].copy_from_slice(request);
    let mut stream = TcpStream::connect((server, PORT)).await?;
    // An abandoned probe must not go on retransmitting.
    stream.set_zero_linger()?;
    stream.write_all(&payload).await?;
    payload.clear();
    stream.read_to_end(&mut payload).await?;
    Ok(payload)
}

/// Asks the node for the only address of `name` in the family of `like` (RFC 1035, section 4.1).
async fn resolve(name: &str, like: IpAddr) -> io::Result<IpAddr> {
    let (server, record_type) = if like.is_ipv4() { (IpAddr::V4(DNS4), 1) } else { (IpAddr::V6(DNS6), 28) };
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    query.extend(name.split('.').flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes())));
    query.extend([0, 0, record_type, 0, 1]);
    let reply = ask_udp((server, 53).into(), &query).await?;
    // With one answer and no other record, the reply ends with the address.
    let address = if like.is_ipv4() {
        reply.last_chunk::<4>().map(|it| IpAddr::from(*it))
    } else {
        reply.last_chunk::<16>().map(|it| IpAddr::from(*it))
    };
    let has_one_record = reply.get(6..12) == Some(&[0, 1, 0, 0, 0, 0]);
    address.filter(|_| has_one_record).ok_or_else(|| io::Error::other(format!("{name} has no single address")))
}
