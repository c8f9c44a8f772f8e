//! `meshctl invite`: prints an invitation with which hosts and clusters join this mesh.
//!
//! `kubectl meshwork invite` runs this on one node, so hosts and clusters use the same format.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::Args;
use meshwork_api::client::Client;
use meshwork_api::model::{DEFAULT_PORT, Done, Peer, PeerState, Peers, StatusReport};
use meshwork_api::rotation::ExportedSecrets;
use meshwork_identity::{Invitation, MAX_MEMBERS, Secret};

use crate::output::text_to_stdout;

const MAX_TCP_LISTENERS: usize = 3;

#[derive(Debug, Args)]
pub(crate) struct InviteArguments {
    /// Address at which new nodes reach the mesh, as HOST or HOST:PORT; repeatable [default: live peers and TCP listeners]
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    address: Vec<String>,
    /// File that contains the mesh secret
    #[arg(long, value_name = "FILE", default_value = "/var/lib/meshwork/secret")]
    secret_file: PathBuf,
    /// Omit the checksum, for joining hosts whose release predates it
    #[arg(long)]
    no_checksum: bool,
}

/// Prints the invitation.
pub(crate) fn invite(client: &Client, arguments: &InviteArguments) -> anyhow::Result<()> {
    let file = &arguments.secret_file;
    let secret =
        meshwork_settings::read_file(file).with_context(|| format!("cannot read the secret in {}", file.display()))?;
    let secret =
        Secret::parse_hex(&secret).with_context(|| format!("{} does not contain a valid secret", file.display()))?;
    let report: StatusReport = client.get("/v1/status")?;
    // The file may be read-only and older than a rotation. Daemons of earlier releases lack the route.
    let exported = client.post::<_, ExportedSecrets>("/v1/secret/export", &Done {}).ok();
    let newest =
        exported.and_then(|exported| Secret::parse_hex(&exported.successor(None, secret.key_id())?.secret).ok());
    let secret = newest.unwrap_or(secret);
    let members = match arguments.address.is_empty() {
        true => default_addresses(client, &report)?,
        false => arguments.address.clone(),
    };
    if members.is_empty() {
        bail!("cannot create the invitation: no peer advertises a usable address; set --address");
    }
    let ranges = report.status.ipam.range;
    let invitation = Invitation { secret, members, ranges };
    let text = if arguments.no_checksum { invitation.to_text() } else { invitation.to_checksummed_text() };
    // Never print an invitation that `join` would reject.
    if Invitation::parse(&text).as_ref() != Ok(&invitation) {
        bail!("cannot create the invitation: --address takes up to {MAX_MEMBERS} values of the form HOST or HOST:PORT");
    }
    text_to_stdout(&format!("{}\n", *text))
}

/// Where new nodes reach the mesh, over UDP or TCP.
pub(crate) fn default_addresses(client: &Client, report: &StatusReport) -> anyhow::Result<Vec<String>> {
    let listeners = report.tcp_fallback.as_ref().map(|fallback| fallback.listeners.clone()).unwrap_or_default();
    Ok(with_tcp_listeners(addresses(&client.get::<Peers>("/v1/peers")?.peers), listeners))
}

/// The first IPv4 and IPv6 address of live peers, starting with this node.
fn addresses(peers: &[Peer]) -> Vec<String> {
    let live = peers.iter().filter(|peer| peer.is_self || peer.state == PeerState::Alive);
    let both = live.flat_map(|peer| {
        let of =
            |wants_ipv4| peer.endpoints.iter().find(move |one| one.is_ipv4() == wants_ipv4 && is_routable(one.ip()));
        [of(true), of(false)].into_iter().flatten()
    });
    both.take(MAX_MEMBERS).map(text).collect()
}

/// Appends TCP listeners, through which a site without UDP joins. They displace the last addresses if necessary.
fn with_tcp_listeners(mut members: Vec<String>, mut listeners: Vec<String>) -> Vec<String> {
    listeners.retain(|listener| listener.parse::<SocketAddr>().ok().is_none_or(|address| is_routable(address.ip())));
    listeners.truncate(MAX_TCP_LISTENERS);
    members.truncate(MAX_MEMBERS - listeners.len());
    listeners.retain(|listener| !members.contains(listener));
    [members, listeners].concat()
}

/// Whether other hosts can use the address.
fn is_routable(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !address.is_loopback() && !is_link_local
}

/// Omits the default port, because shells treat the brackets around an IPv6 address as a glob.
fn text(endpoint: &SocketAddr) -> String {
    if endpoint.port() == DEFAULT_PORT { endpoint.ip().to_string() } else { endpoint.to_string() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn peer(is_self: bool, state: &str, endpoints: &[&str]) -> Peer {
        serde_json::from_value(json!({
            "id": "02".repeat(16), "nickname": "", "cluster": "", "self": is_self, "state": state, "endpoints": endpoints,
            "overlay": [], "age_s": 0.0, "incarnation": 1, "version": "",
        }))
        .unwrap()
    }

    #[test]
    fn loopback_and_link_local_listeners_are_omitted() {
        let listeners = ["127.0.0.1:22", "[::1]:22", "169.254.0.1:80", "192.0.2.1:443", "relay.example:443"];
        let kept = with_tcp_listeners(Vec::new(), listeners.map(str::to_owned).to_vec());
        assert_eq!(kept, ["192.0.2.1:443", "relay.example:443"]);
    }

    #[test]
    fn live_peers_contribute_one_address_per_family() {
        let own = peer(true, "alive", &["[fe80::1]:6783", "192.0.2.1:6783", "172.17.0.1:6783", "[2001:db8::1]:6783"]);
        let peers = [own, peer(false, "dead", &["192.0.2.2:6783"]), peer(false, "alive", &["192.0.2.3:7000"])];
        assert_eq!(addresses(&peers), ["192.0.2.1", "2001:db8::1", "192.0.2.3:7000"]);
        let many = vec![peer(false, "alive", &["192.0.2.3:7000"]); 20];
        assert_eq!(addresses(&many).len(), MAX_MEMBERS);
    }
}
