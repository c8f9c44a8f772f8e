//! A host that is rebuilt with a new identity, under its old name and at its old address.

use std::fs;

use meshwork_api::model::{Peer, PeerState, Peers};
use meshwork_api::rotation::Rotation;
use meshwork_lab::{Host, Lab};

use super::wait_until;
use crate::support::{wait_for_ping, wait_until_healthy};

fn named_h3(host: &Host, state: PeerState) -> Vec<Peer> {
    let peers = host.get::<Peers>("/v1/peers").unwrap().peers.into_iter();
    peers.filter(|peer| peer.nickname == "h3" && peer.state == state).collect()
}

#[test]
fn the_name_of_a_rebuilt_host_means_the_live_peer_once_the_old_one_is_removed() {
    let lab = Lab::build("rebuilt").unwrap().hosts(3).up().unwrap();
    let [remover, other, rebuilt] = [1, 2, 3].map(|number| lab.host(number));
    for generation in 1..=2 {
        let old = named_h3(remover, PeerState::Alive).remove(0).id;
        lab.reboot(3).unwrap();
        fs::remove_dir_all(rebuilt.state()).unwrap();
        rebuilt.start().unwrap();
        wait_until(
            "only the new peer to be alive",
            || matches!(&named_h3(remover, PeerState::Alive)[..], [new] if new.id != old),
        );
        let error = remover.meshctl(&["ping", "h3", "--count", "1"]).unwrap_err().to_string();
        assert!(error.contains("matches several peers") && error.contains(&old.to_string()), "{error}");
        remover.meshctl(&["peer", "remove", "h3", "--force"]).unwrap();
        for host in [remover, other] {
            wait_until("the removal", || named_h3(host, PeerState::Removed).len() == generation);
        }
        wait_until_healthy(rebuilt);
    }
    let (target, live) = (rebuilt.pod("target").unwrap(), named_h3(rebuilt, PeerState::Alive).remove(0));
    let underlay = rebuilt.underlay()[0].to_string();
    for host in [remover, other] {
        wait_for_ping(&host.pod("source").unwrap(), &target);
        for name in ["h3", &underlay] {
            assert!(host.meshctl(&["ping", name, "--count", "3"]).unwrap().contains(&live.id.short()));
            let trace = host.meshctl(&["trace", name, "target", "-o", "json"]).unwrap();
            assert!(trace.contains(&live.overlay[0].to_string()), "{trace}");
        }
        host.meshctl(&["peer", "encryption", "force", "h3"]).unwrap();
        host.meshctl(&["flows", "--node", "h3"]).unwrap();
        wait_until("only the live peer in DNS", || {
            let answer = host.exec(["dig", "+short", "@169.254.67.53", "h3.node.mesh.local"]).unwrap();
            answer.trim() == live.overlay[0].to_string()
        });
    }
    let error = remover.meshctl(&["peer", "remove", "h3", "--force"]).unwrap_err().to_string();
    assert!(error.contains("matches several peers"), "{error}");
    let error = remover.meshctl(&["peer", "remove", "h3"]).unwrap_err().to_string();
    assert!(error.contains(&live.id.short()) && !error.contains("several"), "{error}");
    remover.meshctl(&["peer", "revoke", "h3", "--timeout", "90"]).unwrap();
    assert!(remover.get::<Rotation>("/v1/secret").unwrap().revoked.iter().map(|peer| peer.id).eq([live.id]));
}
