//! A busy port, a wrong secret and bad input on the listener.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};

use meshwork_api::model::Status;
use meshwork_lab::{Host, Lab};
use meshwork_sys::process::Signal;

use super::{TIMEOUT, address, fallback, links_over_tcp, wait_for_reason, wait_on};
use crate::support::wait_until_healthy;

const OTHER_SECRET: &str = "7777777777777777777777777777777777777777777777777777777777777777";

fn connect(from: &Host) -> TcpStream {
    let socket = from.namespace().run(|| TcpStream::connect(address(1, 443))).unwrap().unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Reads until the listener closes the connection.
fn response(mut socket: TcpStream) -> Vec<u8> {
    let mut response = Vec::new();
    let ended = socket.read_to_end(&mut response).map_err(|error| error.kind());
    assert!(matches!(ended, Ok(_) | Err(ErrorKind::ConnectionReset)), "{ended:?}");
    response
}

/// h1 listens, h2 is a member without UDP, and h3 has neither UDP nor the secret.
#[test]
fn the_listener_admits_members_and_nothing_else() {
    let builder = Lab::build("tcpport").unwrap().hosts(3).flags(1, &["--tcp-listen", &address(1, 443)]);
    let lab = builder.secret(3, OTHER_SECRET).without_daemons().unwrap();
    let [relay, member, stranger] = [1, 2, 3].map(|number| lab.host(number));
    [2, 3].into_iter().for_each(|number| lab.set_udp_blocked(number, true).unwrap());

    let deny = "iptables -P INPUT DROP; iptables -A INPUT -p udp -j ACCEPT; iptables -A INPUT -i lo -j ACCEPT";
    relay.exec(["sh", "-ec", deny]).unwrap();
    let firewall = || relay.exec(["iptables-save", "-t", "filter"]).unwrap();
    let occupant = relay.namespace().run(|| TcpListener::bind("0.0.0.0:443")).unwrap().unwrap();
    relay.start().unwrap();
    wait_for_reason(relay, "cannot listen on TCP");
    wait_on(relay, "the withdrawal of the listener", || fallback(relay).listeners.is_empty());
    wait_on(relay, "rules in the host firewall", || firewall().contains("-A MESHWORK-INPUT"));
    assert!(!firewall().contains("--dport 443"), "another program's port was opened");
    drop(occupant);
    let rule = format!("-d {}/32 -p tcp -m tcp --dport 443 -j ACCEPT", relay.underlay()[0]);
    wait_on(relay, "the listener's rule", || firewall().contains(&rule));
    wait_until_healthy(relay);

    stranger.start().unwrap();
    wait_for_reason(stranger, "mesh secret mismatch");
    wait_on(relay, "a rejection", || fallback(relay).rejected > 0);
    assert!(fallback(relay).connections.is_empty());
    stranger.stop().unwrap();

    let bait = member.namespace().run(|| TcpListener::bind("0.0.0.0:8080")).unwrap().unwrap();
    let proxy_request = format!("CONNECT {} HTTP/1.1\r\n\r\n", address(2, 8080));
    for input in [proxy_request.as_bytes(), &[0xff; 70_000], b"\x16\x03\x01\xff\xff", b"\x16\x03\x01\0\x04\x01\0\0\0"] {
        let mut socket = connect(stranger);
        // The listener may close before the input ends.
        let _ = socket.write_all(input);
        assert!(response(socket).len() < 16, "at most a TLS alert");
    }
    bait.set_nonblocking(true).unwrap();
    assert!(bait.accept().is_err());

    let rejected = fallback(relay).rejected;
    let idle: Vec<_> = (0..200).map(|_| connect(stranger)).collect();
    wait_on(relay, "the limit per source", || fallback(relay).rejected >= rejected + 150);
    let descriptors = fs::read_dir(format!("/proc/{}/fd", relay.daemon_id().unwrap())).unwrap().count();
    assert!(descriptors < 200, "{descriptors}");
    member.start().unwrap();
    wait_on(member, "a link", || links_over_tcp(member) == 1);
    assert!(idle.into_iter().all(|socket| response(socket).is_empty()));

    // A datagram cannot pose as coming from a TCP connection.
    lab.set_udp_blocked(3, false).unwrap();
    stranger.exec(["ip", "address", "add", "100::1/128", "dev", "lo", "nodad"]).unwrap();
    let socket = stranger.namespace().run(|| UdpSocket::bind("[100::1]:1")).unwrap().unwrap();
    let forged = || relay.get::<Status>("/v1/status").unwrap().drops.get("forged").copied().unwrap_or_default();
    assert_eq!(forged(), 0);
    wait_on(relay, "a dropped datagram", || {
        socket.send_to(&[0x40; 64], (relay.underlay()[1], 6783)).is_ok() && forged() > 0
    });
    wait_until_healthy(member);

    fs::write(relay.secret(), OTHER_SECRET).unwrap();
    relay.signal(Signal::Hangup).unwrap();
    wait_on(relay, "the end of the connection with the old secret", || fallback(relay).connections.is_empty());
    wait_for_reason(member, "mesh secret mismatch");
}
