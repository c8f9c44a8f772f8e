//! Fixtures for component tests: real gossip between in-memory nodes on a virtual clock. No privileges are needed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use meshwork_gossip::{Event, Gossip};
use meshwork_identity::{Identity, Secret, Secrets};
use meshwork_ipam::{BlockRequest, Lease, Leases, Message, Origin, RingId, Status, StatusState};
use meshwork_wire::record::{PeerRecord, PodKey, PodRecord, Ranges, Store};
use meshwork_wire::{Incarnation, PeerId, Version};

use crate::config::Flags;
use crate::ipam::allocator::View;
use crate::membership::{Mesh, Trust};
use crate::observe::log::EventLog;
use crate::paths::vxlan_peers::local_terms;

/// Node `h1` and the peers that are linked to it.
pub(crate) struct Fixture {
    pub(crate) now: Instant,
    pub(crate) mesh: Mesh,
    peers: BTreeMap<PeerId, Mesh>,
}

impl Fixture {
    pub(crate) fn new(flags: &[&str]) -> Self {
        let now = Instant::now();
        Self { now, mesh: node(now, 1, flags, secrets(1)), peers: BTreeMap::new() }
    }

    pub(crate) fn join(&mut self, number: u8, flags: &[&str]) -> PeerId {
        self.link(node(self.now, number, flags, secrets(1)))
    }

    pub(crate) fn link(&mut self, mut peer: Mesh) -> PeerId {
        let id = peer.me();
        peer.gossip_mut().link_up(self.now, self.mesh.me(), self.mesh.gossip().public_key());
        self.mesh.gossip_mut().link_up(self.now, id, peer.gossip().public_key());
        self.peers.insert(id, peer);
        self.run(2);
        id
    }

    pub(crate) fn unlink(&mut self, id: PeerId) -> Mesh {
        let mut peer = self.peers.remove(&id).unwrap();
        peer.gossip_mut().link_down(self.now, self.mesh.me());
        self.mesh.gossip_mut().link_down(self.now, id);
        self.run(2);
        peer
    }

    pub(crate) fn publish<S: Store>(&mut self, peer: PeerId, key: &S::Key, value: &S::Value) {
        self.peers.get_mut(&peer).unwrap().gossip_mut().put::<S>(self.now, key, value).unwrap();
        self.run(2);
    }

    pub(crate) fn peer(&mut self, id: PeerId) -> &mut Mesh {
        self.peers.get_mut(&id).unwrap()
    }

    /// Advances the clock, delivers frames and keeps the records of `h1` current.
    pub(crate) fn run(&mut self, seconds: u32) {
        for _ in 0..seconds * 20 {
            self.now += Duration::from_millis(50);
            self.mesh.gossip_mut().handle_timeout(self.now);
            while let Some(transmit) = self.mesh.gossip_mut().poll_transmit() {
                if let Some(peer) = self.peers.get_mut(&transmit.to) {
                    peer.gossip_mut().receive(self.now, self.mesh.me(), &transmit.frame).unwrap();
                }
            }
            for (id, peer) in &mut self.peers {
                peer.gossip_mut().handle_timeout(self.now);
                // The transport reports acknowledgements.
                peer.gossip_mut().link_heard(self.now, self.mesh.me(), self.now);
                self.mesh.gossip_mut().link_heard(self.now, *id, self.now);
                while let Some(transmit) = peer.gossip_mut().poll_transmit() {
                    self.mesh.gossip_mut().receive(self.now, *id, &transmit.frame).unwrap();
                }
            }
            while let Some(event) = self.mesh.gossip_mut().poll_event() {
                if let Event::Changed { origin, .. } = event {
                    self.mesh.reload_record(origin);
                }
            }
        }
    }
}

pub(crate) fn secrets(seed: u8) -> Secrets {
    Secrets::new(vec![Secret::generate([seed; 32])]).unwrap()
}

pub(crate) fn identity(number: u8) -> Arc<Identity> {
    Arc::new(Identity::from_seed([number; 32]))
}

pub(crate) fn host_address(number: u8) -> IpAddr {
    [192, 0, 2, number].into()
}

/// Node `h<number>`, with its record published.
pub(crate) fn node(now: Instant, number: u8, flags: &[&str], secrets: Secrets) -> Mesh {
    let flags = Flags::try_parse_from(["meshd", "--no-dns"].iter().chain(flags)).unwrap();
    let config = flags.resolve(&format!("h{number}")).unwrap();
    let record = PeerRecord {
        nickname: config.nickname.clone(),
        cluster: config.cluster.clone(),
        software: String::new(),
        noise_key: identity(number).noise_public(),
        prefers_aes: false,
        encryption: config.encryption,
        endpoints: vec![(host_address(number), 6783).into()],
        overlay: vec![[10, 32, number, 1].into()],
        clear: local_terms(&config, &[host_address(number)]),
        ranges: Ranges { v4: config.range4, v6: config.range6 },
        node_uid: String::new(),
    };
    let gossip = Gossip::new(identity(number), Incarnation(1), now);
    let mut mesh =
        Mesh::new(now, Arc::new(config), gossip, Trust::new(secrets, BTreeMap::new()), EventLog::new(now, &[]));
    mesh.publish_record(now, &record);
    mesh
}

/// A lease of `10.32.0.<last>`.
pub(crate) fn lease(sandbox: &str, last: u8) -> Lease {
    let name = PodKey { sandbox: sandbox.to_owned(), interface: "eth0".to_owned() };
    let addresses = vec![IpAddr::from([10, 32, 0, last])];
    let pod = PodRecord { namespace: String::new(), name: String::new(), labels: BTreeMap::new(), addresses };
    Lease { name, netns: String::new(), pod, origin: Origin::default() }
}

pub(crate) fn view(all: &[&Lease]) -> View {
    let mut leases = Leases::default();
    all.iter().for_each(|lease| leases.insert((*lease).clone()));
    let (owned, free, allocated, forged, malformed) = (0, 0, 0, 0, 0);
    let (state, reason) = (StatusState::Ready, String::new());
    let status = Status { state, reason, owned, free, allocated, forged, malformed };
    View {
        status,
        ownership: Arc::default(),
        abroad: Arc::default(),
        prefixes6: Arc::default(),
        leases,
        quarantined: BTreeMap::new(),
    }
}

/// A view without leases in which each peer owns one block.
pub(crate) fn ring(blocks: &[(PeerId, &str)]) -> View {
    let ownership = blocks.iter().map(|(owner, block)| (*owner, vec![block.parse().unwrap()]));
    View { ownership: Arc::new(ownership.collect()), ..view(&[]) }
}

/// A new node's first request to an owner.
pub(crate) fn block_request() -> Message {
    let (request, ring) = (Version::default(), Some(RingId::default()));
    Message::Ask(BlockRequest { request, ring, round: None, want_log2: 8, urgent: true, within: None })
}

/// The serialized kinds of all recorded events.
pub(crate) fn kinds(events: &EventLog) -> Vec<String> {
    let kind = |event| serde_json::to_value(event).unwrap()["kind"].as_str().unwrap().to_owned();
    events.list().into_iter().map(kind).collect()
}
