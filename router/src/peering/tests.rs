//! The link manager over real QUIC connections on loopback.

use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_gossip::Event;
use meshwork_sys::udp::{ReceiveBatch, UdpSocket};
use meshwork_tunnel::ControlSink;
use meshwork_wire::Incarnation;
use tokio::sync::mpsc;

use super::control::{ControlEndpoint, ControlQueue, LinkEvent, QueueSink, Run};
use super::manager::{Output, Peering};
use crate::config::Target;
use crate::membership::Mesh;
use crate::testing::{identity, kinds, node, secrets};

struct Host {
    mesh: Mesh,
    peering: Peering,
    outputs: Vec<Output>,
    events: mpsc::Receiver<LinkEvent>,
    socket: Arc<UdpSocket>,
    sink: QueueSink,
    _runtime_dir: tempfile::TempDir,
}

impl Host {
    /// Discovery is off, so only `targets` are dialled.
    fn new(number: u8, targets: &[&Self]) -> Self {
        let (now, directory) = (Instant::now(), tempfile::tempdir().unwrap());
        let path = directory.path().join("socket");
        let mesh = node(now, number, &["--no-discovery", "--socket", path.to_str().unwrap()], secrets(1));
        let socket = Arc::new(UdpSocket::bind(([127, 0, 0, 1], 0).into()).unwrap());
        let (identity, run, queue) = (identity(number), Run::begin(Incarnation(1)), Arc::new(ControlQueue::default()));
        let ((sender, events), sink) = (mpsc::channel(64), QueueSink(Arc::clone(&queue)));
        let control = ControlEndpoint::start(&identity, run, secrets(1), &[number; 32], socket.clone(), queue, sender);
        let mut peering = Peering::new(now, &mesh, control.unwrap(), identity, run);
        targets.iter().for_each(|host| peering.add_target(now, &mesh, host.target()));
        Self { mesh, peering, outputs: Vec::new(), events, socket, sink, _runtime_dir: directory }
    }

    fn target(&self) -> Target {
        Target::parse(&self.socket.local_address().to_string()).unwrap()
    }

    fn step(&mut self, batch: &mut ReceiveBatch) {
        while self.socket.receive(batch).unwrap() > 0 {
            for arrival in batch.arrivals() {
                for datagram in arrival.bytes.chunks(arrival.segment_size) {
                    self.sink.datagram(datagram, arrival.from, arrival.to);
                }
            }
        }
        let (now, mesh) = (Instant::now(), &mut self.mesh.link_driver());
        while let Ok(event) = self.events.try_recv() {
            self.peering.handle_link_event(now, mesh, event);
        }
        self.peering.poll_activity(now, mesh.gossip_mut());
        mesh.gossip_mut().handle_timeout(now);
        while let Some(event) = self.mesh.gossip_mut().poll_event() {
            if let Event::Changed { origin, .. } = event {
                self.mesh.reload_record(origin);
            } else if let Event::Message { from, payload, .. } = event {
                self.peering.handle_message(now, &mut self.mesh.link_driver(), from, &payload);
            }
        }
        self.peering.transmit(now, &mut self.mesh.link_driver());
        self.outputs.extend(std::iter::from_fn(|| self.peering.poll_output()));
    }
}

async fn run_until(hosts: &mut [Host], done: impl Fn(&[Host]) -> bool) {
    let (deadline, mut batch) = (Instant::now() + Duration::from_secs(20), ReceiveBatch::new(8));
    while !done(hosts) {
        assert!(Instant::now() < deadline, "timed out: {:?}", hosts[0].mesh.events().list());
        hosts.iter_mut().for_each(|host| host.step(&mut batch));
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn linked_pair() -> Vec<Host> {
    let mut hosts = vec![Host::new(1, &[])];
    hosts.push(Host::new(2, &[&hosts[0]]));
    run_until(&mut hosts, |hosts| hosts.iter().all(|host| host.mesh.gossip().origins() == 2)).await;
    hosts
}

#[tokio::test]
async fn a_link_carries_gossip_until_its_secret_is_withdrawn() {
    let mut hosts = linked_pair().await;
    let first = hosts[0].mesh.me();
    assert_eq!(hosts[1].peering.peer_at(&hosts[0].target()), Some(first));
    assert!(hosts[1].outputs.contains(&Output::LinkChanged(first)));
    assert_eq!(hosts[1].peering.fault(), None);

    hosts[0].peering.set_secrets(&secrets(9), hosts[0].mesh.trust());
    run_until(&mut hosts, |hosts| hosts[1].peering.fault().is_some()).await;
    assert_eq!(hosts[1].peering.links().address(first), None);
}

#[tokio::test]
async fn the_younger_of_two_processes_with_one_identity_is_refused() {
    let mut hosts = linked_pair().await;
    let original = hosts[1].socket.local_address();
    hosts.push(Host::new(2, &[&hosts[0]]));
    run_until(&mut hosts, |hosts| hosts[2].outputs.contains(&Output::IdentityInUse(original))).await;
    assert!(hosts[1].outputs.contains(&Output::CopySeen));
    assert_eq!(hosts[0].peering.links().address(hosts[1].mesh.me()), Some(original));
    assert_eq!(kinds(hosts[0].mesh.events()), ["link_up", "copy_refused"]);
}
