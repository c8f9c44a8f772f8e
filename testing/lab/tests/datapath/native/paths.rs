//! The choice between native routing, VXLAN and the tunnel, on an underlay with routers.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use meshwork_api::model::{EncryptionTestResult, NativeSummary, PathsReport, StatusReport};
use meshwork_lab::{Progress, eventually, native, took, took_within};

use super::{
    NATIVE, Pair, Seen, TIMEOUT, TUNNEL, VXLAN, answers, attach, builder, expect, filter, path, sh, wait_for_reason,
};
use crate::support::{wait_until, wait_until_healthy};

const TARGET: Duration = Duration::from_secs(2);

#[test]
fn pods_are_routed_natively_once_the_underlay_delivers_their_addresses() {
    let lab = builder("nativeup", 2).without_daemons().unwrap();
    for host in lab.hosts() {
        sh(
            host.namespace(),
            "sysctl -qw net.ipv4.conf.eth0.rp_filter=1; for tool in iptables-nft ip6tables-nft; do $tool -P FORWARD DROP; \
             $tool -t nat -A POSTROUTING -o eth0 -j MASQUERADE; done",
        );
    }
    let pair = Pair::start(lab);
    let [(h1, client), (_, server)] = pair.ends();
    wait_for_reason(h1, "h2", "source/destination check");
    pair.wait_for(VXLAN);
    pair.expect(Seen::Vxlan);
    wait_until_healthy(h1);

    pair.announce();
    pair.wait_for(NATIVE);
    pair.expect(Seen::Native);
    client.exec(["ping", "-c1", "-Mdo", "-s1372", &server.ipv4().unwrap().to_string()]).unwrap();
    // A node's own address.
    expect(&pair.lab, h1.namespace(), server.addresses(), Seen::Vxlan);

    wait_until("an unencrypted native path", || {
        let path = path(h1, "h2");
        path.is_native() && !path.encrypted
    });
    for (command, expected) in [
        ("paths", "native 198.18.0.10"),
        ("status", "1 of 1 eligible peers"),
        ("ping h2 --count 1", "native 198.18.0.10"),
        (&format!("trace {} {}", client.ipv4().unwrap(), server.ipv4().unwrap()), "by native routing, unencrypted"),
    ] {
        let words = Vec::from_iter(command.split(' '));
        eventually(TIMEOUT, &format!("{expected:?} from {command}"), || {
            Ok(match h1.meshctl(&words) {
                Ok(output) if output.contains(expected) => Progress::Done(()),
                other => Progress::Missing(format!("{other:?}")),
            })
        })
        .unwrap();
    }
    wait_until("the metrics", || {
        let metrics = h1.exec(["curl", "-s", "http://127.0.0.1:6782/metrics"]).unwrap();
        metrics.contains("meshwork_native_peers{state=\"routed\"} 1\n")
            && metrics.lines().any(|line| line.starts_with("meshwork_native_bytes_total") && !line.ends_with(" 0"))
    });
    wait_until("a healthy node with one routed peer", || {
        let report: StatusReport = h1.get("/v1/status").unwrap();
        report.status.healthy && report.native_routing == Some(NativeSummary { eligible: 1, routed: 1 })
    });
    // If the first self-test ran before any unencrypted path was up, the next follows after a minute.
    eventually(Duration::from_secs(120), "an unencrypted test packet", || {
        Ok(match h1.get::<StatusReport>("/v1/status")?.status.wire {
            Some(test) if test.seen == EncryptionTestResult::Clear => Progress::Done(()),
            other => Progress::Missing(format!("{other:?}")),
        })
    })
    .unwrap();
}

#[test]
fn a_source_or_destination_check_leads_to_vxlan_and_then_to_the_tunnel() {
    let pair = Pair::routed(builder("nativecheck", 2));
    let (lab, h1) = (&pair.lab, pair.lab.host(1));
    let check = |interface: &str, field: &str| {
        [format!("ip {field} 10.32.0.0/12"), format!("ip6 {field} fd4d:6573:6877::/48")]
            .map(|addresses| format!("{interface} {addresses} drop"))
            .to_vec()
    };
    let without_vxlan = [check("oifname h2", "daddr"), vec!["udp dport 6784 drop".to_owned()]].concat();
    for (rules, interface, expected) in
        [(check("iifname h2", "saddr"), VXLAN, Seen::Vxlan), (without_vxlan, TUNNEL, Seen::Encrypted)]
    {
        let broken = Instant::now();
        filter(lab, &rules);
        pair.wait_for(interface);
        took_within(&format!("failover from native routing to {interface}"), broken.elapsed(), TARGET);
        pair.expect(expected);
        wait_for_reason(h1, "h2", "no native routing: probes to ");
        wait_until_healthy(h1);

        let repaired = Instant::now();
        // Native routing does not depend on VXLAN.
        filter(lab, &rules[2..]);
        pair.wait_for(NATIVE);
        took("return to native routing", repaired.elapsed());
        pair.expect(Seen::Native);
    }
    assert!(h1.get::<PathsReport>("/v1/paths").unwrap().native.unwrap().failovers >= 4);
}

#[test]
fn only_the_blocks_and_families_that_the_underlay_routes_are_native() {
    let lab = builder("nativepart", 2).without_daemons().unwrap();
    sh(lab.host(2).namespace(), "ip -6 address flush dev eth0 scope global");
    let pair = Pair::start(lab);
    let (lab, [(h1, client), (h2, server)]) = (&pair.lab, pair.ends());
    let (from, to) = (client.ipv4().unwrap(), server.ipv4().unwrap());
    let wait_for = |to: IpAddr, prefix: &str| {
        wait_until(&format!("{to} through {prefix}"), || {
            let used = [native::interface(h1, from, to), native::interface(h2, to, from)];
            used.iter().all(|name| name.as_ref().is_ok_and(|name| name.starts_with(prefix)))
        });
    };
    pair.announce();
    let peer = h1.get::<PathsReport>("/v1/paths").unwrap().native.unwrap().peers.remove(0);
    for block in peer.routed.iter().chain(&peer.encapsulated).filter(|block| block.addr().is_ipv4()) {
        sh(lab.fabric().namespace(), &format!("ip route replace {block} via {}", h2.underlay()[0]));
    }
    sh(lab.fabric().namespace(), &format!("ip route add 10.32.0.0/12 via {}", h1.underlay()[0]));
    wait_for(to, NATIVE);
    expect(lab, client.namespace(), &[to], Seen::Native);
    let (from6, to6) = (client.ipv6().unwrap(), server.ipv6().unwrap());
    wait_until("IPv6 over VXLAN", || native::interface(h1, from6, to6).unwrap().starts_with(VXLAN));
    expect(lab, client.namespace(), &[to6], Seen::Vxlan);
    wait_for_reason(h1, "h2", "no permitted IPv6 route");

    // The fabric still routes this address to h1, with the rest of that node's block.
    let (_fixed, addresses) = attach(h2, "fixed", &["--ip", "10.32.0.77"]);
    let fixed = addresses[0];
    wait_for_reason(h1, "h2", "probes to 10.32.0.77/32 get no reply");
    wait_for_reason(h2, "h1", "probes from 10.32.0.77/32 get no reply");
    wait_for(fixed, VXLAN);
    expect(lab, client.namespace(), &[fixed], Seen::Vxlan);
    expect(lab, client.namespace(), &[to], Seen::Native);

    sh(lab.fabric().namespace(), &format!("ip route add {fixed} via {}", h2.underlay()[0]));
    wait_for(fixed, NATIVE);
    expect(lab, client.namespace(), &[fixed], Seen::Native);
}

#[test]
fn a_forward_rule_that_drops_native_traffic_but_no_probes_makes_the_node_unhealthy() {
    let pair = Pair::routed(builder("nativefwd", 2));
    let [(h1, local), (_, remote)] = pair.ends();
    wait_until_healthy(h1);
    for (rule, client, server, fault) in [
        ("oifname eth0 ip daddr 10.0.0.0/8 drop", local, remote, "cannot reach natively"),
        ("iifname eth0 oifname \"mw*\" ct state new drop", remote, local, "cannot be reached from natively"),
    ] {
        let to = server.ipv4().unwrap();
        wait_until("a reply", || answers(client.namespace(), to));
        let chain = "add table inet host; add chain inet host private { type filter hook forward priority 0; }";
        h1.exec(["nft", &format!("{chain}; flush chain inet host private; add rule inet host private {rule}")])
            .unwrap();
        wait_until("a reason that names the chain and the remedy", || {
            let status = h1.get::<StatusReport>("/v1/status").unwrap().status;
            let expected = [fault, "chain private of nftables table inet host", "turn off --native-routing"];
            !status.healthy && status.reasons.iter().any(|reason| expected.iter().all(|words| reason.contains(words)))
        });
        // The rule does not match VXLAN, which the traffic takes after missed probes.
        wait_until("a dropped ping", || !answers(client.namespace(), to));

        // The drop rule stays, behind the suggested exception.
        for (ip, pods) in [("ip", "10.32.0.0/12"), ("ip6", "fd4d:6573:6877::/48")] {
            sh(
                h1.namespace(),
                &format!("nft insert rule inet host private {ip} saddr {pods} {ip} daddr {pods} accept"),
            );
        }
        wait_until_healthy(h1);
        pair.wait_for(NATIVE);
        pair.expect(Seen::Native);
    }
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_low_mtu_or_a_host_firewall_that_would_drop_pod_traffic_leads_to_vxlan() {
    let pair = Pair::routed(builder("nativemtu", 2));
    let (fabric, h2) = (pair.lab.fabric().namespace(), pair.lab.host(2).namespace());
    let firewall = "nft 'add table inet host; add chain inet host f { type filter hook forward priority 0; }; \
                    add rule inet host f iifname eth0 ct state new drop'";
    for (namespace, fault, repair) in
        [(fabric, "ip link set h2 mtu 1390", "ip link set h2 mtu 1500"), (h2, firewall, "nft delete table inet host")]
    {
        sh(namespace, fault);
        pair.wait_for(VXLAN);
        pair.expect(Seen::Vxlan);
        sh(namespace, repair);
        pair.wait_for(NATIVE);
    }
}
