//! Publishes ports through a container's mesh link, where network policy applies.
//!
//! Destination NAT carries the traffic, so it keeps its source address and does not depend on the driver's process. A socket
//! reserves each port, and relays TCP connections from the loopback interface, which the kernel does not route to a container.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

use crate::driver::lock;
use crate::error::{Error, Result};
use crate::protocol::{EndpointRequest, PortBinding, TCP, UDP};
use crate::state::Store;
use crate::task::Task;
use crate::{link, nat};

/// Relayed connections per port. Each takes two file descriptors.
const MAX_CONNECTIONS: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Port {
    is_udp: bool,
    host: SocketAddrV4,
    container: SocketAddrV4,
}

impl Port {
    const fn protocol(self) -> &'static str {
        if self.is_udp { "udp" } else { "tcp" }
    }
}

impl Display for Port {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}->{}/{}", self.host, self.container.port(), self.protocol())
    }
}

/// Holds a port until it is dropped.
type Reservation = Box<dyn Send>;

pub(crate) struct Ports {
    runtime: Handle,
    published: Mutex<Published>,
}

#[derive(Default)]
struct Published {
    reserved: BTreeMap<Port, Reservation>,
    /// The ports in the table. `None` at first, when an earlier process may have left one.
    translated: Option<Vec<Port>>,
    /// The table as it was installed.
    listing: Option<String>,
}

impl Ports {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { runtime, published: Mutex::default() }
    }

    /// Replaces an endpoint's ports with those of the request. Docker names them for the endpoint with the default route.
    pub(crate) fn set(&self, store: &Store, request: &EndpointRequest) -> Result<()> {
        let Some((key, endpoint)) = store.find_endpoint(|endpoint| endpoint.id == request.id) else { return Ok(()) };
        let (Some(address), bindings) = (endpoint.address, &request.options.published_ports) else { return Ok(()) };
        if bindings.is_empty() && endpoint.ports.is_empty() {
            return Ok(());
        }
        let mut published = lock(&self.published);
        published.reserved.retain(|port, _| !endpoint.ports.contains(port));
        let reserved: Vec<_> = bindings.iter().map(|binding| self.choose(binding, address)).collect::<Result<_>>()?;
        store.update_endpoint(&key, |endpoint| endpoint.ports = reserved.iter().map(|(port, _)| *port).collect())?;
        published.reserved.extend(reserved);
        published.translate(&wanted(store)?)
    }

    /// Restores the rules and reservations, after a restart of the driver or a flush of the firewall.
    pub(crate) fn reconcile(&self, store: &Store) -> Result<()> {
        let mut published = lock(&self.published);
        let wanted = wanted(store)?;
        published.reserved.retain(|port, _| wanted.contains(port));
        published.translate(&wanted)?;
        let missing = Vec::from_iter(wanted.into_iter().filter(|port| !published.reserved.contains_key(port)));
        let mut result = Ok(());
        for port in missing {
            result = result.and(self.reserve(port).map(|reserved| published.reserved.extend([reserved])));
        }
        result
    }

    /// Reserves the first free port of the binding's range.
    fn choose(&self, binding: &PortBinding, address: Ipv4Addr) -> Result<(Port, Reservation)> {
        let ip = if binding.host_ip.is_empty() { Some(Ipv4Addr::UNSPECIFIED) } else { binding.host_ip.parse().ok() };
        let Some(ip) = ip.filter(|ip| binding.proto == TCP || binding.proto == UDP && !ip.is_loopback()) else {
            return Err(Error::Invalid(format!(
                "cannot publish port {}: SCTP, IPv6 host addresses and UDP on loopback are not supported under network \
                 policy; change --publish, or create the network with --opt allow-policy-bypass=true",
                binding.port
            )));
        };
        let (is_udp, container) = (binding.proto == UDP, SocketAddrV4::new(address, binding.port));
        let reserve = |number| self.reserve(Port { is_udp, host: SocketAddrV4::new(ip, number), container });
        let mut others = (binding.host_port..=binding.host_port_end).skip(1);
        reserve(binding.host_port).or_else(|error| others.find_map(|number| reserve(number).ok()).ok_or(error))
    }

    /// The kernel replaces a host port of 0.
    fn reserve(&self, mut port: Port) -> Result<(Port, Reservation)> {
        let Port { is_udp, host, container } = port;
        let bind = || -> io::Result<(_, Reservation)> {
            if is_udp {
                let socket = UdpSocket::bind(host)?;
                return Ok((socket.local_addr()?, Box::new(socket)));
            }
            let (listener, serve) = (TcpListener::bind(host)?, move |client| relay(client, container));
            Ok((listener.local_addr()?, Box::new(Task::accept(&self.runtime, listener, MAX_CONNECTIONS, serve)?)))
        };
        let (bound, reservation) = bind().map_err(|source| Error::Publish { port: port.to_string(), source })?;
        port.host.set_port(bound.port());
        Ok((port, reservation))
    }
}

impl Published {
    fn translate(&mut self, wanted: &[Port]) -> Result<()> {
        let is_current = self.translated.as_deref() == Some(wanted);
        if is_current && (wanted.is_empty() || nat::list().map_err(Error::Nat)? == self.listing) {
            return Ok(());
        }
        if wanted.is_empty() { nat::remove() } else { nat::replace(&rules(wanted)) }.map_err(Error::Nat)?;
        let before = self.translated.as_deref().filter(|_| !is_current).unwrap_or_default();
        let changed = before.iter().chain(wanted).filter(|port| before.contains(port) != wanted.contains(port));
        let numbers = Vec::from_iter(changed.filter(|port| port.is_udp).map(|port| port.host.port()));
        if !numbers.is_empty() {
            let local = meshwork_sys::netlink::Netlink::connect()?.all_addresses()?;
            let is_local = |ip| local.iter().any(|(_, address)| address.net.addr() == ip);
            nat::reset_udp_flows(|to| numbers.contains(&to.port()) && is_local(to.ip())).map_err(Error::Nat)?;
        }
        (self.translated, self.listing) = (Some(wanted.to_vec()), nat::list().map_err(Error::Nat)?);
        Ok(())
    }
}

/// After a reboot, the state still has the endpoints of containers that are gone.
fn wanted(store: &Store) -> Result<Vec<Port>> {
    let mut ports = Vec::new();
    for (key, endpoint) in store.read(|state| state.endpoints.clone()) {
        if !endpoint.ports.is_empty() && link::exists(&key, &endpoint)? {
            ports.extend(endpoint.ports);
        }
    }
    Ok(ports)
}

fn rules(ports: &[Port]) -> String {
    let (mut translations, mut hairpins) = (String::new(), std::collections::BTreeSet::new());
    for port @ Port { host, container, .. } in ports {
        let address = if host.ip().is_unspecified() { String::new() } else { format!("ip daddr {}", host.ip()) };
        translations += &format!("{address} {} dport {} dnat to {container}\n", port.protocol(), host.port());
        hairpins.insert(format!("ip saddr {0} ip daddr {0} masquerade\n", container.ip()));
    }
    let (dispatch, hairpins) = ("ip daddr != 127.0.0.0/8 fib daddr type local goto ports", String::from_iter(hairpins));
    format!(
        "chain ports {{\n{translations}}}
        chain prerouting {{ type nat hook prerouting priority -100; {dispatch}; }}
        chain output {{ type nat hook output priority -100; {dispatch}; }}
        chain hairpin {{ type nat hook postrouting priority 100;\n{hairpins}}}"
    )
}

async fn relay(mut client: TcpStream, container: SocketAddrV4) -> io::Result<()> {
    // Others arrive here while the rules are missing. Policy would take them for the host, which it does not filter.
    if !client.peer_addr()?.ip().is_loopback() {
        return Ok(());
    }
    let mut server = TcpStream::connect(container).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
