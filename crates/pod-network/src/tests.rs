use serde_json::{Value, json};

use super::*;

/// The ranges and the family. Each object is offered to every reader.
fn choose(objects: &[Value], services: &str) -> String {
    let mut networks = ClusterNetworks::default();
    for object in objects {
        networks.add_config_map(object);
        networks.add_node(object);
        networks.add_controller_manager(object);
    }
    networks.add_service_range(services);
    let PodNetwork { ranges, family, .. } = networks.choose();
    format!("{ranges:?} {}", family.map_or_else(|| "dual".to_owned(), |family| format!("{family:?}")))
}

fn kube_proxy(cidr: &str) -> Value {
    json!({ "data": { "config.conf": format!("bindAddress: 0.0.0.0\r\nclusterCIDR: {cidr} # pods\r\n") } })
}

fn node(cidrs: &[&str], address: &str) -> Value {
    json!({ "spec": { "podCIDRs": cidrs }, "status": { "addresses": [{ "address": "n1" }, { "address": address }] } })
}

#[test]
fn a_declared_cidr_is_fitted_to_a_supported_and_free_range() {
    for (cidr, services, expected) in [
        ("10.244.0.0/16", "10.96.0.0/12", "[10.244.0.0/16] Ipv4"),
        ("'fd00:10:244::/56, 10.244.0.1/16'", "10.96.0.1", "[10.244.0.0/16, fd00:10:244::/56] dual"),
        ("fd00:10:244::/64", "fd00:10:96::/112", "[10.32.0.0/12, fd00:10:244::/64] Ipv6"),
        ("10.244.0.0/16,fd00::/8", "fd00::/108", "[10.244.0.0/16, fd00:0:1::/48] dual"),
        ("10.244.0.0/16,fd00::/104", "10.96.0.1", "[10.244.0.0/16] dual"),
        ("10.0.0.0/8", "10.96.0.0/12", "[10.128.0.0/9] Ipv4"),
        ("192.168.0.0/16", "10.96.0.0/12", "[192.168.128.0/17] Ipv4"),
        ("10.100.0.0/16", "10.96.0.0/12", "[10.32.0.0/12] Ipv4"),
    ] {
        assert_eq!(choose(&[kube_proxy(cidr), node(&[], "192.168.1.5")], services), expected, "{cidr}");
    }
}

#[test]
fn sources_apply_in_order_and_unusable_ones_are_passed_over() {
    let sources = [
        kube_proxy("10.0.0.0/16"),
        json!({ "data": { "ClusterConfiguration": "networking:\n  podSubnet: 10.1.0.0/16\n" } }),
        json!({ "spec": { "containers": [{ "command": ["manager"], "args": ["--cluster-cidr=10.2.0.0/16"] }] } }),
        node(&["10.3.7.0/24"], ""),
    ];
    let unusable = ["\"\"", "null", "[", "7", "pods", "0.0.0.0/0"].map(kube_proxy);
    for first in 0..sources.len() {
        assert_eq!(choose(&[&unusable, &sources[first..]].concat(), ""), format!("[10.{first}.0.0/16] Ipv4"));
    }
}

#[test]
fn k3s_and_rke2_use_the_servers_arguments_or_their_default() {
    for key in ["k3s.io/node-args", "rke2.io/node-args"] {
        let with = |line: &str| json!({ "metadata": { "annotations": { key: Value::from_iter(line.split(' ')).to_string() } } });
        for (server, expected) in [
            ("server --flannel-backend none", "[10.42.0.0/16] Ipv4"),
            ("server --cluster-cidr 10.8.0.0/14,fd00:42::/56", "[10.8.0.0/14, fd00:42::/56] dual"),
            ("server --cluster-cidr 10.8.0.0/20 --cluster-cidr fd00:42::/56", "[10.8.0.0/20, fd00:42::/56] dual"),
        ] {
            assert_eq!(choose(&[with("agent"), with(server)], "10.43.0.0/16"), expected);
        }
    }
}

#[test]
fn node_cidrs_are_widened_without_reaching_other_networks() {
    for (cidrs, expected) in [
        (["10.244.3.0/24", "fd00:10:244:3::/64"], "[10.244.0.0/16, fd00:10:244::/56] dual"),
        (["10.6.0.0/24", "10.4.1.0/24"], "[10.4.0.0/14] Ipv4"),
        (["10.96.0.0/24", "10.96.1.0/24"], "[10.96.0.0/17] Ipv4"),
        (["172.16.16.0/24", "172.16.17.0/24"], "[172.16.16.0/20] Ipv4"),
    ] {
        assert_eq!(choose(&cidrs.map(|cidr| node(&[cidr], "172.16.0.9")), "10.96.128.0/17"), expected);
    }
}

#[test]
fn a_cluster_without_a_pod_cidr_gets_a_free_range_and_the_families_of_its_services() {
    assert_eq!(choose(&[], "10.96.0.0/12,fd00:96::/112"), "[10.32.0.0/12] dual");
    assert_eq!(choose(&[], "10.43.0.1"), "[10.208.0.0/12] Ipv4");
    assert_eq!(choose(&[node(&[], "10.210.0.1")], "10.43.0.0/16"), "[172.24.0.0/14] Ipv4");
}
