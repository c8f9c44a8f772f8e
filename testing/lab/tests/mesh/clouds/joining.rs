//! `meshctl token create`, `invite` and `join` across networks.

use meshwork_api::model::{Status, StatusReport};
use meshwork_lab::{Lab, Machine, Nat};

use super::{DEADLINE, wait_until};
use crate::support::wait_for_ping;

const JOIN: &str = "meshctl join --timeout 90 --token-file token";

/// Writes a token or an invitation to the file `token`. Returns its parts, and whether the command has warned.
fn create(machine: &Machine<'_>, command: &str) -> (Vec<String>, bool) {
    let has_warned =
        machine.run(&format!("meshctl {command} >token")).unwrap().contains("cannot know its public address");
    (machine.run("cat token").unwrap().trim().split('+').map(str::to_owned).collect(), has_warned)
}

#[test]
fn two_clouds_and_a_dial_out_site_join_by_token() {
    let lab =
        Lab::build("cloudjoin").unwrap().hosts(3).cloud(1).cloud(2).nat(3, Nat::Symmetric).without_daemons().unwrap();
    let [first, second, site] = [1, 2, 3].map(|number| lab.host(number).boot().unwrap());
    let public = [1, 2].map(|number| lab.host(number).underlay()[0]);
    first.run("meshctl join --timeout 90").unwrap();
    for command in ["invite", "token create"] {
        let (parts, has_warned) = create(&first, command);
        assert!(has_warned && parts.contains(&"172.20.1.10".to_owned()), "{command}");
    }
    first.copy("token", &second).unwrap();
    let error = second.run(JOIN).unwrap_err().to_string();
    assert!(error.contains("from 172.20.1.10:6783") && error.contains("give a member's public address"), "{error}");

    second.run(&format!("{JOIN} {}", public[0])).unwrap();
    let targets = lab.host(2).get::<Status>("/v1/status").unwrap().targets;
    assert!(targets.contains(&format!("{}:6783", public[0])), "{targets:?}");

    // Each public address has a single observer.
    for (from, to) in [(1, "h2"), (2, "h1")] {
        wait_until("a path between the clouds", || lab.host(from).meshctl(&["ping", to, "--count", "1"]).is_ok());
    }
    for (machine, command) in [(&second, "token create"), (&first, "invite"), (&first, "token create")] {
        let (parts, has_warned) = create(machine, command);
        let expected = [&public[0].to_string(), &public[1].to_string(), "172.20.1.10", "172.20.2.10"];
        assert!(!has_warned && expected.iter().all(|address| parts.iter().any(|part| part == address)), "{command}");
    }

    // The site can reach only the member that did not issue the token.
    lab.cut(1, 3).unwrap();
    first.copy("token", &site).unwrap();
    site.run(JOIN).unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    let pods = [1, 2, 3].map(|number| lab.host(number).pod("pod").unwrap());
    pods[..2].iter().for_each(|pod| wait_for_ping(&pods[2], pod));
}

#[test]
fn a_site_without_udp_joins_at_the_public_address_of_a_tcp_listener() {
    let lab = Lab::build("cloudtcp").unwrap().hosts(3).cloud(1).cloud(2).nat(3, Nat::Symmetric);
    let lab = lab.flags(2, &["--tcp-listen", "8443"]).without_daemons().unwrap();
    lab.set_udp_blocked(3, true).unwrap();
    let (issuer, listener) = (lab.host(1), format!("{}:8443", lab.host(2).underlay()[0]));
    [1, 2].into_iter().for_each(|number| lab.host(number).start().unwrap());
    wait_until("the listener's public address", || {
        issuer
            .get::<StatusReport>("/v1/status")
            .is_ok_and(|status| status.tcp_fallback.unwrap().listeners.contains(&listener))
    });
    let token = issuer.meshctl(&["token", "create"]).unwrap();
    assert!(token.contains(&listener) && token.contains("172.20.2.10:8443"), "{token}");
    let site = lab.host(3).boot().unwrap();
    site.run(&format!("meshctl join --timeout 90 {token}")).unwrap();
    wait_for_ping(&lab.host(3).pod("pod").unwrap(), &issuer.pod("pod").unwrap());
}
