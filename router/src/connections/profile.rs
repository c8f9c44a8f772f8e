//! Describes this mesh for the planning of a connection.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::connection::{ConnectedCluster, Profile};
use meshwork_dns::ResolvConf;
use meshwork_identity::MAX_CLUSTER_SECRETS;
use meshwork_sys::netlink::{Netlink, RouteFilter};
use meshwork_wire::cluster::Affiliations;
use meshwork_wire::record::Ring;

use super::Connections;
use crate::datapath::kernel::ROUTE_PROTOCOL;
use crate::datapath::kernel::underlay::resolver_configuration;
use crate::membership::Mesh;
use crate::membership::connected::Announcements;
use crate::services::addresses::{RANGE4, RANGE6};
use crate::subnets::Advertisements;

/// Keeps a profile within one credential exchange.
const MAX_NETWORKS: usize = 2048;

const MAX_PENDING: usize = 20;

/// The destinations of the host's routes, and its name servers.
pub(crate) fn host_networks() -> meshwork_sys::Result<Vec<IpNet>> {
    let routes = Netlink::connect()?.routes(RouteFilter::default())?;
    let routes = routes.iter().filter(|route| route.protocol != ROUTE_PROTOCOL).map(|route| route.destination);
    Ok(routes.chain(ResolvConf::parse(&resolver_configuration()).addresses().into_iter().map(IpNet::from)).collect())
}

impl Connections {
    pub(crate) fn profile(&self, mesh: &Mesh, mut host_networks: Vec<IpNet>) -> Profile {
        host_networks.extend(mesh.trust().registry().root().map(|root| IpNet::V4(root.edge_range)));
        self.describe(mesh, host_networks)
    }

    /// The networks that the edge range of a locked mesh must avoid.
    pub(crate) fn used_networks(&self, mesh: &Mesh, host_networks: Vec<IpNet>) -> Vec<IpNet> {
        [self.describe(mesh, host_networks).networks, mesh.connected().ranges.clone()].concat()
    }

    fn describe(&self, mesh: &Mesh, host_networks: Vec<IpNet>) -> Profile {
        let (config, gossip, mut profile) = (mesh.config(), mesh.gossip(), Profile::default());
        let own = || {
            mesh.records()
                .iter()
                .filter(|(peer, _)| mesh.is_active(**peer) && mesh.trust().connection_of(**peer).is_none())
        };
        let ring =
            [mesh.me()].into_iter().chain(mesh.ring_peers()).find_map(|node| gossip.entries_of::<Ring>(node).next());
        profile.mesh = ring.map(|(_, block)| data_encoding::HEXLOWER.encode(&block.ring)).unwrap_or_default();
        (profile.cluster, profile.ranges) = (config.cluster.clone(), mesh.pod_ranges().to_vec());
        let names = own().map(|(_, record)| &record.cluster).chain(config.cluster_secrets.iter().map(|(name, _)| name));
        profile.names = Vec::from_iter(BTreeSet::from_iter(names.cloned()));

        // The other mesh could not route such a range into the tunnel and still reach the nodes.
        let has_nodes =
            |range: &IpNet| own().any(|(_, it)| it.endpoints.first().is_some_and(|at| range.contains(&at.ip())));
        profile.external_ranges = self.external_ranges.iter().copied().filter(|range| !has_nodes(range)).collect();

        let mut networks = [
            &host_networks[..],
            &self.configured,
            &self.external_ranges,
            &config.other_ranges,
            &[RANGE4.into(), RANGE6.into()],
        ]
        .concat();
        for (node, record) in own().filter(|(node, _)| mesh.is_trusted(**node)) {
            networks.extend(record.endpoints.iter().map(|endpoint| subnet_of(endpoint.ip())));
            networks.extend(gossip.get::<Affiliations>(*node, &()).unwrap_or_default().services);
            networks.extend(gossip.get::<Advertisements>(*node, &()).into_iter().flat_map(|it| it.prefixes));
        }
        profile.networks = summarize(networks);
        (profile.connections, profile.obstacles) = (connected_clusters(mesh), obstacles(mesh));
        if profile.mesh.is_empty() {
            profile
                .obstacles
                .push("this node has no address ring yet; wait until `meshctl status` succeeds".to_owned());
        }
        profile
    }
}

/// Other nodes' prefix lengths are unknown, so the usual one is assumed.
fn subnet_of(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { 24 } else { 64 }).trunc()
}

/// Omits default routes and their parts, which say nothing about hosts, and widens the rest until it fits.
fn summarize(mut networks: Vec<IpNet>) -> Vec<IpNet> {
    networks.retain(|network| network.prefix_len() >= if network.addr().is_ipv4() { 8 } else { 16 });
    loop {
        networks = IpNet::aggregate(&networks);
        if networks.len() <= MAX_NETWORKS {
            return networks;
        }
        let longest = networks.iter().map(IpNet::prefix_len).max();
        for network in networks.iter_mut().filter(|network| Some(network.prefix_len()) == longest) {
            *network = network.supernet().unwrap_or(*network);
        }
    }
}

fn connected_clusters(mesh: &Mesh) -> Vec<ConnectedCluster> {
    let announced = super::all_announcements(mesh);
    let described = mesh.connected().active.iter().map(|(id, terms)| {
        let (mut cluster, lagging) = (
            ConnectedCluster::default(),
            announced.iter().filter(|(_, is_alive, it)| *is_alive && !it.active.contains_key(id)),
        );
        (cluster.id, cluster.terms, cluster.reachable) =
            (id.connection(), terms.clone(), mesh.reachable_through(*id).count());
        cluster.pending = lagging.map(|(peer, ..)| mesh.nickname_or_id(*peer)).take(MAX_PENDING).collect();
        cluster
    });
    described.collect()
}

fn obstacles(mesh: &Mesh) -> Vec<String> {
    let mut peers = mesh.active().map(|member| member.id).filter(|peer| mesh.record(*peer).is_some());
    let old = peers.find(|peer| mesh.gossip().get::<Announcements>(*peer, &()).is_none());
    let old = old
        .map(|peer| format!("the release on {} does not support connections; upgrade or remove it", mesh.label(peer)));
    let is_full = mesh.connected().active.len() + mesh.config().cluster_secrets.len() >= MAX_CLUSTER_SECRETS;
    let full = is_full
        .then(|| format!("the limit of {MAX_CLUSTER_SECRETS} connections and cluster secrets is reached; remove one"));
    old.into_iter().chain(full).collect()
}
