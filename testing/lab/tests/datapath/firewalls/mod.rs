//! Coexistence with the host's firewall and other networks, tested with the real iptables, ufw and firewalld.

mod host_firewall;
mod perimeter;

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use meshwork_lab::{Host, Lab, Namespace, Progress, eventually};

const TIMEOUT: Duration = Duration::from_secs(40);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);
const PORT: u16 = 8080;

#[track_caller]
fn sh(namespace: &Namespace, script: &str) -> String {
    namespace.exec(["sh", "-ec", script]).unwrap()
}

#[track_caller]
fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(TIMEOUT, what, || Ok(if condition() { Progress::Done(()) } else { Progress::Missing(what.to_owned()) }))
        .unwrap();
}

fn listen(namespace: &Namespace) -> TcpListener {
    namespace.run(|| TcpListener::bind(("::", PORT))).unwrap().unwrap()
}

fn connects(from: &Namespace, to: IpAddr) -> bool {
    from.run(|| TcpStream::connect_timeout(&SocketAddr::new(to, PORT), CONNECT_TIMEOUT)).unwrap().is_ok()
}

#[track_caller]
fn assert_reachable(from: &Namespace, addresses: &[IpAddr]) {
    for to in addresses {
        wait_until(&format!("a connection from {} to {to}", from.name()), || connects(from, *to));
    }
}

#[track_caller]
fn assert_blocked(from: &Namespace, addresses: &[IpAddr]) {
    for to in addresses {
        assert!(!connects(from, *to), "{} connected to {to}", from.name());
    }
}

fn restart_with(lab: &Lab, host: &Host, flags: &[&str]) {
    host.stop().unwrap();
    host.start_with(flags).unwrap();
    lab.wait_until_ready(TIMEOUT).unwrap();
}
