//! Network policies on plain hosts: a directory of manifests, a controller on each host, and real connections. As a
//! control, each blocked connection succeeds once its policy is removed.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/support.rs"]
mod support;

mod bad_input;
mod changes;
mod clusters;
mod first_packet;
mod flows;
mod flush;
mod health;
mod manifests;
mod many_pods;
mod nodes;
mod outdated;
mod restricted_socket;

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use meshwork_api::policy::PolicyList;
use meshwork_lab::{Host, Namespace, Pod, Progress, eventually};

const DEADLINE: Duration = Duration::from_secs(20);

/// The server port that the policies refer to.
const PORT: u16 = 5432;

/// Blocked connections time out, because their packets are dropped.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);

/// Listens in both families. The kernel completes handshakes without `accept`.
fn listen(place: &Namespace) -> TcpListener {
    place.run(|| TcpListener::bind(("::", PORT))).unwrap().unwrap()
}

fn connect(from: &Namespace, to: IpAddr) -> Option<TcpStream> {
    from.run(|| TcpStream::connect_timeout(&SocketAddr::new(to, PORT), CONNECT_TIMEOUT)).unwrap().ok()
}

/// Connects over IPv4 and IPv6 with a long timeout, for connections that depend on a daemon being scheduled.
#[track_caller]
fn wait_for_connections(from: &Namespace, to: &Pod) -> [TcpStream; 2] {
    let connect = |to| from.run(|| TcpStream::connect_timeout(&SocketAddr::new(to, PORT), DEADLINE)).unwrap();
    [connect(to.ipv4().unwrap()).unwrap(), connect(to.ipv6().unwrap()).unwrap()]
}

/// Whether connections to a pod succeed. Asserts that both families agree.
#[track_caller]
fn reaches(from: &Namespace, to: &Pod) -> bool {
    let made: Vec<bool> = to.addresses().iter().map(|address| connect(from, *address).is_some()).collect();
    assert!(made.len() == 2 && made[0] == made[1], "both families alike: {made:?} from {}", from.name());
    made[0]
}

/// Waits until a host enforces exactly these policies, whatever their order.
fn enforces(host: &Host, names: &[&str]) {
    eventually(DEADLINE, "the policies to be in force", || {
        let list = host.get::<PolicyList>("/v1/policy");
        let found =
            list.map(|list| (list.enforced, list.policies.into_iter().map(|policy| policy.name).collect::<Vec<_>>()));
        let reached = matches!(&found, Ok((true, found)) if found == names);
        Ok(if reached { Progress::Done(()) } else { Progress::Missing(format!("{found:?}")) })
    })
    .unwrap();
}
