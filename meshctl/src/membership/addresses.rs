//! Chooses the addresses that a token or an invitation carries.
//!
//! The issuer cannot know where a joiner will be, so it lists every address that may work, as far as they fit.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::bail;
use meshwork_api::client::Client;
use meshwork_api::model::{
    Connection, ConnectionState, Connections, DEFAULT_PORT, Direction, Peer, PeerState, Peers, PeersReport,
    StatusReport,
};
use meshwork_credentials::address::{Scope, ip_of, is_private, only_private};
use meshwork_identity::MAX_MEMBERS;

use crate::connection::site::own_mesh;

const MAX_TCP_LISTENERS: usize = 3;

/// Why an address may work, best first. Only the first address of each scope has a node's rank.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// This node, which must be running for a token anyway.
    Own,
    /// This node has dialled it. Other public addresses may belong to a NAT that admits nothing.
    DialledPublic,
    Public,
    DialledPrivate,
    Private,
    /// A further interface of a node.
    Other,
}

/// Returns `given`, or else the mesh's addresses. Warns if those are of no use outside this network.
pub(crate) fn choose(client: &Client, report: &StatusReport, given: &[String]) -> anyhow::Result<Vec<String>> {
    if !given.is_empty() {
        return Ok(given.to_vec());
    }
    let addresses = of_mesh(client, report)?;
    if addresses.is_empty() {
        bail!("no peer advertises a usable address; set --address");
    }
    if let Some(private) = only_private(&addresses) {
        eprintln!(
            "meshctl: warning: this node cannot know its public address until a host has joined from another network, and \
             private addresses ({private}) work only inside this one. For such a host, repeat this command with `--address \
             PUBLIC_ADDRESS`, or run `meshctl join --token-file FILE PUBLIC_ADDRESS` there"
        );
    }
    Ok(addresses)
}

pub(crate) fn of_mesh(client: &Client, report: &StatusReport) -> anyhow::Result<Vec<String>> {
    let (PeersReport { members: Peers { mut peers, .. }, ephemeral, .. }, Connections { connections, .. }) =
        (client.get("/v1/peers")?, client.get("/v1/connections")?);
    // A token outlives workers, and the cloud gives their addresses to other machines.
    peers.retain(|peer| peer.is_self || ephemeral.iter().all(|worker| worker.id != peer.id));
    let peers = own_mesh(client, peers);
    let listeners = report.tcp_fallback.as_ref().map(|fallback| fallback.listeners.clone()).unwrap_or_default();
    Ok(with_tcp_listeners(ranked(&peers, &connections), listeners))
}

/// The addresses of live nodes, and those at which this node has links, best first.
fn ranked(peers: &[Peer], connections: &[Connection]) -> Vec<String> {
    let mut found = Vec::new();
    for peer in peers.iter().filter(|peer| peer.is_self || peer.state == PeerState::Alive && peer.refused.is_empty()) {
        let link =
            connections.iter().find(|link| link.peer == Some(peer.id) && link.state == ConnectionState::Established);
        let linked = link.and_then(|link| link.address.parse::<SocketAddr>().ok());
        let dialled = linked.filter(|_| link.is_some_and(|link| link.direction == Direction::Outbound));
        // The peer may not know that it is behind 1:1 NAT, which keeps the port.
        let source = linked.filter(|linked| peer.endpoints.iter().any(|endpoint| endpoint.port() == linked.port()));
        let mut scopes = BTreeSet::new();
        for endpoint in dialled.iter().chain(&peer.endpoints).chain(&source) {
            let Some(scope) = Scope::of(endpoint.ip()) else { continue };
            let rank = match (Some(*endpoint) == dialled, scope.is_private) {
                _ if !scopes.insert(scope) => Rank::Other,
                _ if peer.is_self => Rank::Own,
                (true, false) => Rank::DialledPublic,
                (false, false) => Rank::Public,
                (true, true) => Rank::DialledPrivate,
                (false, true) => Rank::Private,
            };
            found.push((rank, text(endpoint)));
        }
        // A link over TCP may show a proxy's address, so its configured targets stand for it.
        let targets = link.filter(|_| linked.is_none()).into_iter().flat_map(|link| &link.targets);
        found.extend(targets.filter(|target| is_usable(target)).map(|target| {
            let rank = if is_private(target) { Rank::DialledPrivate } else { Rank::DialledPublic };
            (rank, target.parse().map_or_else(|_| target.clone(), |endpoint| text(&endpoint)))
        }));
    }
    found.sort_by_key(|(rank, _)| *rank);
    let mut seen = BTreeSet::new();
    found.into_iter().map(|(_, address)| address).filter(|address| seen.insert(address.clone())).collect()
}

/// Appends TCP listeners, through which a site without UDP joins. They displace the last addresses if necessary.
fn with_tcp_listeners(mut members: Vec<String>, mut listeners: Vec<String>) -> Vec<String> {
    listeners.retain(|listener| is_usable(listener));
    listeners.truncate(MAX_TCP_LISTENERS);
    members.retain(|member| !listeners.contains(member));
    members.truncate(MAX_MEMBERS - listeners.len());
    [members, listeners].concat()
}

/// Whether other hosts can use `HOST:PORT`.
fn is_usable(target: &str) -> bool {
    ip_of(target).is_none_or(|address| Scope::of(address).is_some())
}

/// Omits the default port, because shells treat the brackets around an IPv6 address as a glob.
fn text(endpoint: &SocketAddr) -> String {
    if endpoint.port() == DEFAULT_PORT { endpoint.ip().to_string() } else { endpoint.to_string() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::table::samples;

    /// Node 1 is this one.
    fn peer(number: u8, state: &str, endpoints: &[&str]) -> Peer {
        serde_json::from_value(json!({
            "id": format!("{number:02x}").repeat(16), "nickname": "", "cluster": "", "self": number == 1, "state": state,
            "endpoints": endpoints, "overlay": [], "age_s": 0.0, "incarnation": 1, "version": "",
        }))
        .unwrap()
    }

    fn link(peer: &Peer, direction: Direction, address: &str) -> Connection {
        let (peer, address, state) = (Some(peer.id), address.to_owned(), ConnectionState::Established);
        Connection {
            peer,
            address,
            direction,
            state,
            targets: Vec::new(),
            ..samples::connections().connections.remove(0)
        }
    }

    #[test]
    fn loopback_and_link_local_listeners_are_omitted() {
        let listeners = ["127.0.0.1:22", "[::1]:22", "169.254.0.1:80", "192.0.2.1:443", "relay.example:443"];
        let kept = with_tcp_listeners(Vec::new(), listeners.map(str::to_owned).to_vec());
        assert_eq!(kept, ["192.0.2.1:443", "relay.example:443"]);
    }

    #[test]
    fn live_peers_contribute_one_address_per_scope_before_their_others() {
        let own = ["[fe80::1]:6783", "10.0.0.1:6783", "192.0.2.1:6783", "172.17.0.1:6783", "[2001:db8::1]:6783"];
        let other = peer(3, "alive", &["10.0.0.3:7000", "192.0.2.3:7000"]);
        let peers = [peer(1, "alive", &own), peer(2, "dead", &["192.0.2.2:6783"]), other];
        let expected = ["10.0.0.1", "192.0.2.1", "2001:db8::1", "192.0.2.3:7000", "10.0.0.3:7000", "172.17.0.1"];
        assert_eq!(ranked(&peers, &[]), expected);
    }

    #[test]
    fn addresses_that_only_this_node_knows_are_not_crowded_out_by_sites() {
        let site = |number| peer(number, "alive", &["192.168.1.2:6783", &format!("198.51.100.{number}:6783")]);
        let mut peers: Vec<Peer> = (1..30).map(site).collect();
        peers.extend([30, 31].map(|number| peer(number, "alive", &["10.0.0.2:6783"])));
        let over_tcp = link(&peers[30], Direction::Outbound, "tcp://10.9.9.9:3128");
        let links = [
            link(&peers[29], Direction::Outbound, "192.0.2.30:6783"),
            Connection { targets: vec!["hub.example:443".to_owned()], ..over_tcp },
        ];
        let chosen = with_tcp_listeners(ranked(&peers, &links), Vec::new());
        assert_eq!(chosen[..4], ["192.168.1.2", "198.51.100.1", "192.0.2.30", "hub.example:443"]);
        assert_eq!(chosen.len(), MAX_MEMBERS);
    }

    #[test]
    fn the_source_of_an_inbound_link_counts_if_the_nat_kept_its_port() {
        let peers = [peer(2, "alive", &["10.0.0.2:6783"])];
        let from = |address| ranked(&peers, &[link(&peers[0], Direction::Inbound, address)]);
        assert_eq!(from("192.0.2.2:6783"), ["192.0.2.2", "10.0.0.2"]);
        assert_eq!(from("192.0.2.2:1024"), ["10.0.0.2"]);
    }
}
