//! `meshctl token create --ephemeral`.

use meshwork_api::credentials::NewToken;
use meshwork_api::model::{PeerState, Peers};
use meshwork_lab::{Host, Lab};

use super::DEADLINE;
use crate::support::{wait_until, wait_until_healthy};

fn is_member(observer: &Host, nickname: &str) -> bool {
    let peers = observer.get::<Peers>("/v1/peers").unwrap().peers;
    peers.iter().any(|peer| peer.nickname == nickname && peer.state != PeerState::Removed)
}

/// h1 issues the tokens. h2 joins as a permanent host, and then serves the token of h3.
#[test]
fn a_host_that_joins_with_an_ephemeral_token_leaves_when_it_shuts_down() {
    let lab = Lab::build("tokenephemeral").unwrap().hosts(3).without_daemons().unwrap();
    let issuer = lab.host(1);
    issuer.start().unwrap();
    wait_until_healthy(issuer);
    let create = |flags: &[&str]| {
        let created = issuer.meshctl(&[&["token", "create", "-o", "json"], flags].concat()).unwrap();
        serde_json::from_str::<NewToken>(&created).unwrap()
    };
    let tokens = [create(&[]), create(&["--ephemeral", "--address", &lab.host(2).underlay()[0].to_string()])];
    issuer.restart().unwrap();
    wait_until_healthy(issuer);

    let machines = [2, 3].map(|number| lab.host(number).boot().unwrap());
    for ((machine, created), kind) in machines.iter().zip(&tokens).zip(["permanent", "ephemeral"]) {
        machine.run(&format!("meshctl join --timeout 90 {}", created.token)).unwrap();
        let config = machine.run("cat /etc/meshwork/meshd.toml").unwrap();
        assert_eq!(config.contains("\nephemeral = true\n"), kind == "ephemeral", "{config}");
        for host in [issuer, lab.host(2)] {
            wait_until("the token in the list", || {
                let list = host.meshctl(&["token", "list"]).unwrap();
                list.lines().any(|line| line.starts_with(&created.report.info.id) && line.trim_end().ends_with(kind))
            });
        }
    }
    lab.wait_until_ready(DEADLINE).unwrap();

    machines[1].run("systemctl stop meshwork").unwrap();
    wait_until("the ephemeral host to be removed", || !is_member(issuer, "h3"));
    machines[0].run("systemctl stop meshwork").unwrap();
    assert!(is_member(issuer, "h2"));
}
