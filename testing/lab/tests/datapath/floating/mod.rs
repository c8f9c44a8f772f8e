//! Floating addresses: pods take them by hand in [`rules`], and with keepalived in [`vrrp`].

mod rules;
mod vrrp;

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use meshwork_api::model::FloatingAddresses;
use meshwork_lab::{Host, Namespace, Ping};

use crate::support::wait_until;

/// In the first host's block.
const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 100);
const PORT: u16 = 8080;

/// A pod that `meshctl` attached, with a TCP listener.
struct Server<'a> {
    host: &'a Host,
    name: String,
    namespace: Namespace,
    address: Ipv4Addr,
    listener: TcpListener,
}

impl<'a> Server<'a> {
    /// A pod in the namespace `shop` that declares [`FLOATING`].
    fn declaring(host: &'a Host, name: &str) -> Self {
        Self::attach(host, name, &["--namespace", "shop", "--floating-ip", &FLOATING.to_string()]).unwrap()
    }

    fn attach(host: &'a Host, name: &str, more: &[&str]) -> Result<Self, String> {
        let netns = host.sandbox(name).netns;
        if !netns.exists() {
            run(&["ip", "netns", "add", netns.file_name().unwrap().to_str().unwrap()]);
        }
        let namespace = host.pod_namespace(name).unwrap();
        let words = [&["attach", namespace.name(), "--pod", name], more].concat();
        let addresses = host.meshctl(&words).map_err(|error| error.to_string())?;
        let address = addresses.split_whitespace().next().unwrap().parse().unwrap();
        let listener = namespace.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))).unwrap().unwrap();
        listener.set_nonblocking(true).unwrap();
        Ok(Self { host, name: name.to_owned(), namespace, address, listener })
    }

    /// Runs `ip address add` or `ip address del` for [`FLOATING`].
    fn ip_address(&self, operation: &str) {
        self.namespace.exec(["ip", "address", operation, &format!("{FLOATING}/32"), "dev", "eth0"]).unwrap();
    }

    fn has_address(&self) -> bool {
        self.namespace.exec(["ip", "-4", "address"]).unwrap().contains(&format!("inet {FLOATING}/"))
    }

    /// Whether a new connection from `client` to [`FLOATING`] arrives here.
    fn serves(&self, client: &Self) -> bool {
        let connect = || TcpStream::connect_timeout(&(FLOATING, PORT).into(), Duration::from_millis(250));
        let stream = client.namespace.run(connect).unwrap();
        // The last packet of the handshake may still be on its way, so any connection of this client counts.
        let accepted: Vec<_> = std::iter::from_fn(|| self.listener.accept().ok()).collect();
        stream.is_ok() && accepted.iter().any(|(_, from)| from.ip() == client.address)
    }

    #[track_caller]
    fn wait_until_serving(&self, clients: &[&Self]) {
        while self.listener.accept().is_ok() {}
        for client in clients {
            wait_until(&format!("a connection from {} to {}", client.name, self.name), || self.serves(client));
        }
    }

    fn reaches(&self, address: Ipv4Addr) -> bool {
        Ping::to(address).run(&self.namespace).unwrap().received > 0
    }
}

/// The holder according to a host, as `shop/NAME`.
fn holder(host: &Host) -> Option<String> {
    let listed = host.get::<FloatingAddresses>("/v1/floating").ok()?;
    Some(listed.addresses.into_iter().find(|floating| floating.address == FLOATING)?.holder?.pod)
}

fn run(line: &[&str]) {
    assert!(Command::new(line[0]).args(&line[1..]).status().unwrap().success(), "{line:?}");
}
