//! Multicast from a host with jumbo frames to receivers with smaller MTUs. The receivers' kernels verify the reassembly.

use std::net::UdpSocket;
use std::time::Duration;

use meshwork_api::model::Status;
use meshwork_lab::{Lab, Link, Pod, Progress, eventually};

use super::{DEADLINE, GROUPS, Listener, PORT, unspecified};

#[test]
fn large_datagrams_reach_receivers_with_a_smaller_mtu() {
    let lab = Lab::build("mcmixed").unwrap().hosts(2).link(1, Link::default().mtu(9000)).up().unwrap();
    let [sender, local] = ["sender", "local"].map(|name| lab.host(1).pod(name).unwrap());
    local.exec(["ip", "link", "set", "eth0", "mtu", "1280"]).unwrap();
    assert_delivered(&sender, &lab.host(2).pod("remote").unwrap());
    assert_delivered(&sender, &local);
}

#[test]
fn large_datagrams_arrive_after_the_senders_mtu_was_raised() {
    let lab = Lab::build("mcraised").unwrap().hosts(2).up().unwrap();
    lab.link(1, &Link::default().mtu(9000)).unwrap();
    eventually(DEADLINE, "the new MTU", || {
        let mtu = lab.host(1).get::<Status>("/v1/status")?.mtu;
        Ok(if mtu == 8900 { Progress::Done(()) } else { Progress::Missing(mtu.to_string()) })
    })
    .unwrap();
    assert_delivered(&lab.host(1).pod("sender").unwrap(), &lab.host(2).pod("remote").unwrap());
}

fn assert_delivered(sender: &Pod, receiver: &Pod) {
    assert!(sender.exec(["ip", "link", "show", "eth0"]).unwrap().contains("mtu 8900"));
    for group in GROUPS {
        let listener = Listener::join(receiver.namespace(), group);
        let socket = sender.namespace().run(|| UdpSocket::bind((unspecified(group), 0))).unwrap().unwrap();
        eventually(DEADLINE, "the subscription", || {
            socket.send_to(b"?", (group, PORT)).unwrap();
            let received = listener.drain(Duration::from_millis(50));
            Ok(if received > 0 { Progress::Done(()) } else { Progress::Missing(group.to_string()) })
        })
        .unwrap();
        listener.0.set_read_timeout(Some(DEADLINE)).unwrap();
        // The sender's kernel has already fragmented the last two.
        for size in [1352, 1353, 1372, 1373, 1377, 4001, 8852, 8873, 30_000] {
            let sent: Vec<u8> = (0..size).map(|index| (index % 251) as u8).collect();
            socket.send_to(&sent, (group, PORT)).unwrap();
            let mut buffer = vec![0; size + 1];
            let length = std::iter::from_fn(|| listener.0.recv(&mut buffer).ok()).find(|length| *length > 1);
            assert!(length == Some(size) && buffer[..size] == sent, "{size} bytes to {group} in {}", receiver.name());
        }
    }
}
