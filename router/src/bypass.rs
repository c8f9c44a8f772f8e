//! Keeps the connections that carry the mesh, and the lookups of their names, out of accepted subnet routes.
//!
//! Such a route needs the mesh, so it must not capture what the mesh needs. The exemption belongs to a socket, by its
//! [`BYPASS_MARK`], and not to an address: other traffic to a proxy, listener or name server still uses the route.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use hickory_server::proto::op::{Message, Query};
use hickory_server::proto::rr::{Name, RecordType};
use meshwork_dns::ResolvConf;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpSocket, TcpStream, UdpSocket, lookup_host};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::datapath::kernel::layout::BYPASS_MARK;
use crate::datapath::kernel::underlay::resolver_configuration;

/// The system's resolver goes first, because only it knows `/etc/hosts` and split DNS.
const SYSTEM_HEAD_START: Duration = Duration::from_millis(250);

/// As in glibc. The caller's next attempt repeats a lost query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits of classic resolvers.
const MAX_SERVERS: usize = 3;
const MAX_SEARCH_DOMAINS: usize = 6;
const MAX_RESPONSE_BYTES: usize = 512;

const DNS_PORT: u16 = 53;

/// Exempts a socket, and the connections that it accepts.
pub(crate) fn exempt(socket: &impl AsFd) {
    // A joiner may lack CAP_NET_ADMIN. Its connection then follows the ordinary routes.
    if let Err(error) = SockRef::from(socket).set_mark(BYPASS_MARK) {
        tracing::debug!(%error, "failed to exempt a socket from subnet routes");
    }
}

pub(crate) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    exempt(&socket);
    socket.connect(address).await
}

/// Like [`lookup_host`], but also asks the host's name servers that an accepted route hides from the system's resolver.
pub(crate) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let mut direct = std::pin::pin!(async {
        sleep(SYSTEM_HEAD_START).await;
        let addresses = ask_captured_servers(host).await?;
        Some(addresses.into_iter().map(|address| SocketAddr::new(address, port)).collect())
    });
    let mut system = std::pin::pin!(async { lookup_host((host, port)).await.map(Vec::from_iter) });
    tokio::select! {
        found = &mut system => match found {
            Ok(found) => Ok(found),
            Err(error) => direct.await.ok_or(error),
        },
        found = &mut direct => match found {
            Some(found) => Ok(found),
            None => system.await,
        },
    }
}

async fn ask_captured_servers(host: &str) -> Option<Vec<IpAddr>> {
    let configuration = ResolvConf::parse(&spawn_blocking(resolver_configuration).await.ok()?);
    let servers = configuration.addresses().into_iter().map(|address| SocketAddr::new(address, DNS_PORT));
    let mut lookups = JoinSet::new();
    for server in servers.filter(|server| is_captured(*server)).take(MAX_SERVERS) {
        let names = candidates(host, &configuration.search_domains());
        lookups.spawn(async move {
            for name in names {
                let (v4, v6) =
                    tokio::join!(query(server, &name, RecordType::A), query(server, &name, RecordType::AAAA));
                // A server that answers neither query is not asked for further names.
                let addresses = Vec::from_iter(v4.iter().chain(&v6).flatten().copied());
                if !addresses.is_empty() || v4.or(v6).is_none() {
                    return addresses;
                }
            }
            Vec::new()
        });
    }
    while let Some(found) = lookups.join_next().await {
        if let Some(addresses) = found.ok().filter(|addresses| !addresses.is_empty()) {
            return Some(addresses);
        }
    }
    None
}

/// The names to try, in the order of `ndots:1`.
fn candidates(host: &str, search: &[String]) -> Vec<Name> {
    let search = search.iter().take(if host.ends_with('.') { 0 } else { MAX_SEARCH_DOMAINS });
    let mut names = Vec::from_iter(search.map(|domain| format!("{host}.{domain}")));
    names.insert(if host.contains('.') { 0 } else { names.len() }, host.to_owned());
    names.iter().filter_map(|name| Name::from_ascii(format!("{}.", name.trim_end_matches('.'))).ok()).collect()
}

/// Whether the exemption changes the route to `server`. A route into the tunnel has its own source address.
fn is_captured(server: SocketAddr) -> bool {
    let source = |is_exempt| Some(udp_socket(server, is_exempt).ok()?.local_addr().ok()?.ip());
    source(true).is_some_and(|direct| source(false) != Some(direct))
}

fn udp_socket(server: SocketAddr, is_exempt: bool) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(server), Type::DGRAM.nonblocking(), None)?;
    if is_exempt {
        exempt(&socket);
    }
    socket.connect(&server.into())?;
    Ok(socket.into())
}

/// `None` if the server does not answer.
async fn query(server: SocketAddr, name: &Name, kind: RecordType) -> Option<Vec<IpAddr>> {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(Query::query(name.clone(), kind));
    let socket = UdpSocket::from_std(udp_socket(server, true).ok()?).ok()?;
    socket.send(&request.to_vec().ok()?).await.ok()?;
    let mut buffer = [0; MAX_RESPONSE_BYTES];
    let length = timeout(QUERY_TIMEOUT, socket.recv(&mut buffer)).await.ok()?.ok()?;
    let response = Message::from_vec(&buffer[..length]).ok().filter(|it| it.metadata.id == request.metadata.id)?;
    Some(response.answers.iter().filter_map(|record| record.data.ip_addr()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_domains_come_first_only_for_a_single_label() {
        let names = |host| Vec::from_iter(candidates(host, &["corp.".to_owned()]).iter().map(Name::to_string));
        assert_eq!(names("proxy"), ["proxy.corp.", "proxy."]);
        assert_eq!(names("proxy.test"), ["proxy.test.", "proxy.test.corp."]);
        assert_eq!(names("proxy."), ["proxy."]);
    }
}
