//! Flags, the configuration file, peer addresses, log filters and resolver configuration.

use std::collections::BTreeMap;

use ipnet::IpNet;
use meshwork_router::config::{Flags, Target, canonical_accept_rule};
use meshwork_router::{datapath::kernel, log};
use meshwork_sys::netlink::Route;

use crate::input::{Input, of_kind};

pub(super) fn run(bytes: &[u8]) {
    let mut input = Input(bytes);
    let kind = input.byte();
    let Ok(text) = std::str::from_utf8(input.0) else { return };
    match kind % 5 {
        0 => {
            target(text);
            accept_rule(text);
        }
        1 => filter(text),
        2 => {
            if let Ok(flags) = Flags::parse_file(text) {
                resolve(flags);
            }
        }
        3 => {
            let arguments = std::iter::once("meshd").chain(text.split('\n'));
            // The file is a target of its own, and a generated path must not be opened.
            let arguments = arguments.filter(|word| !word.starts_with("--config"));
            if let Ok(flags) = meshwork_settings::try_parse_from(arguments, |_| None) {
                resolve(flags);
            }
        }
        _ => resolvers(text),
    }
}

/// Checks that a parsed peer address round-trips.
pub(super) fn target(text: &str) {
    let Ok(target) = Target::parse(text) else { return };
    assert_eq!(Target::parse(&target.to_string()).as_ref(), Ok(&target));
}

/// Checks that an entry of `--accept-route` round-trips.
fn accept_rule(text: &str) {
    let Some(rule) = canonical_accept_rule(text) else { return };
    assert_eq!(canonical_accept_rule(&rule), Some(rule));
}

pub(super) fn filter(text: &str) {
    let _ = log::parse(text);
}

fn resolve(flags: Flags) {
    match flags.resolve("host") {
        Ok(config) => {
            assert!(!config.nickname.is_empty() && config.nickname.len() <= 253 && config.vxlan_port > 0);
            assert!((48..=64).contains(&config.range6.prefix_len()) && config.range4.prefix_len() >= 8);
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

fn resolvers(text: &str) {
    let ranges = ["10.32.0.0/12", "fd4d:6573:6877::/48"].map(|range| range.parse::<IpNet>().expect("a range"));
    let routes: Vec<Route> = text.lines().filter_map(|line| line.parse().ok()).map(Route::new).collect();
    let found = kernel::overlaps(&ranges, &routes, &BTreeMap::new(), &[], text);
    assert!(found.len() <= text.lines().count());
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let file = "nickname = \"n\"\ncluster = \"c\"\npeer = [\"a\", \"b:1\"]\nmtu = 1400\nlisten = \"[::]:6783\"\n\
                ipam-range = [\"10.0.0.0/8\"]\nencryption = \"trusted\"\ntrusted-subnet = [\"10.0.0.0/8\"]\nno-discovery = true\n";
    let flags = "--nickname\nn\n--peer\na,b:1\n--ipam-range\n10.0.0.0/8,fd00::/48\n--mtu=1400\n--no-discovery";
    vec![
        of_kind(0, b"node-1"),
        of_kind(0, b"[2001:db8::1%eth0]:7000"),
        of_kind(0, b"10.1.0.0/16@cluster:east"),
        of_kind(0, b"fd00:1::/64@gw-1"),
        of_kind(1, b"warn,meshwork_tunnel=trace"),
        of_kind(1, b"info,meshwork[span{field=value}]=debug"),
        of_kind(2, file.as_bytes()),
        of_kind(3, flags.as_bytes()),
        of_kind(3, b"--peer\na,b\n--ipam-init\nconsensus=3"),
        of_kind(3, b"--ipam-init\nconsensus=a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5,b:1"),
        of_kind(4, b"nameserver 10.33.0.53\n# x\nnameserver fe80::1%eth0\n10.40.0.0/24\nsearch a b"),
    ]
}

pub(super) fn bgp_peer_seeds() -> Vec<Vec<u8>> {
    let full = "fd00::1 as=1.10;local-as=AS64512 node=10.1.0.0/24 node=n1 multihop=2 community=1:2:3 community=no-export \
                password-file=/p source=fd00::/64 next-hop=192.0.2.2 port=1179";
    vec!["192.0.2.1 as=64512".into(), full.into()]
}
