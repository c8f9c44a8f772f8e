//! Restarts, takeovers, changed settings, repairs and `--purge`.

use std::ffi::OsString;

use meshwork_api::model::StatusReport;
use meshwork_lab::sequenced::flow_while;
use meshwork_lab::{Host, Lab, native};

use super::{NATIVE, Pair, Seen, TIMEOUT, TUNNEL, VXLAN, builder, filter, sh, wait_for_reason};
use crate::support::wait_until;

/// Routing rules, routes and chains.
fn has_objects(host: &Host) -> bool {
    let listing = sh(host.namespace(), "ip rule; ip -6 rule; ip route show table all; nft list ruleset");
    listing.contains(" 6787") || listing.contains("native")
}

#[test]
fn takeovers_and_changed_settings_lose_no_packet() {
    let lab = Lab::build("nativeswap").unwrap().hosts(2).flags(2, native::FLAGS);
    let pair =
        Pair::routed(lab.environment(1, "MESHD_ENCRYPTION", "off").environment(1, "MESHD_NATIVE_ROUTING", "true"));
    let (lab, [(h1, client), (h2, server)]) = (&pair.lab, pair.ends());
    let take_over = |flags: &[&str], interface| {
        h1.take_over_with(flags).unwrap();
        lab.wait_until_ready(TIMEOUT).unwrap();
        pair.wait_for(interface);
    };
    let (datagrams, _, ()) = flow_while((server, client), 200, || {
        take_over(&[], NATIVE);
        take_over(&["--native-routing=false"], VXLAN);
        wait_for_reason(h2, "h1", "the peer does not set --native-routing");
        wait_until("the removal of all objects", || !has_objects(h1));
        assert_eq!(h1.get::<StatusReport>("/v1/status")?.native_routing, None);
        take_over(&[], NATIVE);
        take_over(&["--native-routing=false", "--encryption", "required"], TUNNEL);
        Ok(())
    })
    .unwrap();
    assert_eq!(datagrams.lost, 0, "{datagrams:?}");
    pair.expect(Seen::Encrypted);
}

#[test]
fn native_routes_outlive_the_daemon_and_are_repaired_forced_off_and_purged() {
    let pair = Pair::routed(builder("nativelife", 2));
    let (lab, [(h1, client), (h2, server)]) = (&pair.lab, pair.ends());
    // Without VXLAN, only native routing works while a daemon is down.
    filter(lab, &["udp dport 6784 drop".to_owned()]);
    [(h1, "h2"), (h2, "h1")].into_iter().for_each(|(host, peer)| {
        wait_until("the end of VXLAN", || !sh(host.namespace(), "ip nexthop").contains(VXLAN));
        wait_for_reason(host, peer, "the underlay delivers pod addresses");
    });
    let (datagrams, ..) = flow_while((client, server), 200, || {
        h1.kill()?;
        h1.start()?;
        lab.wait_until_ready(TIMEOUT)
    })
    .unwrap();
    assert_eq!(datagrams.lost, 0, "{datagrams:?}");

    sh(h1.namespace(), "nft flush ruleset; ip route flush table 6787; ip -6 route flush table 6787");
    pair.wait_for(NATIVE);
    wait_until("the guard", || sh(h1.namespace(), "nft list chains").contains("native_inbound"));
    pair.expect(Seen::Native);

    for (mode, interface, expected) in [("force", TUNNEL, Seen::Encrypted), ("auto", NATIVE, Seen::Native)] {
        h1.meshctl(&["peer", "encryption", mode, "h2"]).unwrap();
        h2.meshctl(&["peer", "encryption", mode, "h1"]).unwrap();
        pair.wait_for(interface);
        pair.expect(expected);
    }

    h1.stop().unwrap();
    assert!(has_objects(h1));
    h1.exec(h1.daemon_line().into_iter().chain([OsString::from("--purge")])).unwrap();
    assert!(!has_objects(h1) && !h1.socket().with_extension("sock.native").exists());
}

#[test]
fn native_routing_with_required_encryption_is_a_settings_error() {
    let lab = Lab::build("nativebad").unwrap().flags(1, &["--native-routing"]).without_daemons().unwrap();
    let output = lab.host(1).namespace().output(lab.host(1).daemon_line()).unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && message.contains("--encryption is `required`"), "{message}");
}
