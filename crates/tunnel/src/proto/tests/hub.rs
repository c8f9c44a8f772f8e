//! Tests of many sites behind symmetric NAT that share one relay.

use std::time::Duration;

use crate::config::PathState;
use crate::proto::tests::mesh::*;

const SECOND: Duration = Duration::from_secs(1);

/// Node 0 is public. No session is opened in advance.
fn sites(count: usize) -> Mesh {
    let nats: Vec<_> = (0..=count).map(|node| (node > 0).then_some(Nat::Symmetric)).collect();
    let mut mesh = Mesh::new(1, &nats);
    mesh.introduce(false);
    // The control links would tell the hub where the sites are.
    (1..=count).for_each(|site| assert!(mesh.time_to_connect(site, 0, SECOND).is_some()));
    mesh
}

#[test]
fn no_packet_is_sent_into_the_closed_circuit_of_an_idle_path() {
    for idle in [20, 33, 38, 45, 70, 100] {
        for (from, to) in [(1, 2), (2, 1)] {
            let mut mesh = sites(2);
            mesh.exchange_traffic(1, 2, SECOND * 2);
            mesh.run(SECOND * idle);
            let (began, delivered) = (mesh.now, mesh.nodes[to].delivered.len());
            // A packet that is not sent would wait in the queue.
            while !mesh.send(from, to) {
                assert!(mesh.now < began + SECOND / 5, "no path after {idle} s: {:?}", mesh.path(from, to));
                mesh.run(SECOND / 100);
            }
            mesh.run(SECOND / 10);
            assert_eq!(mesh.nodes[to].delivered.len(), delivered + 1, "{from} to {to} after {idle} s");
        }
    }
}

#[test]
fn a_suspended_path_is_idle_and_sends_nothing() {
    let mut mesh = sites(2);
    mesh.exchange_traffic(1, 2, SECOND * 2);
    assert_eq!((mesh.path(1, 2).state, mesh.path(1, 2).via), (PathState::Established, vec![mesh.id(0)]));
    mesh.run(SECOND * 45);
    assert_eq!(mesh.path(1, 2).state, PathState::Idle);
    assert!(mesh.nodes[1].machine.idle_peers().any(|peer| peer == mesh.id(2)));
    let sent = mesh.sent;
    mesh.run(SECOND * 300);
    assert_eq!((mesh.sent, mesh.nodes[0].machine.relayed().1), (sent, 0));
}
