//! Reads what a settled host holds, with `ip`, `nft`, `conntrack` and `/proc`.

use std::fs;

use serde_json::Value;

use super::network::sh;
use super::node::Node;
use super::oracle::leaks::Inventory;
use super::workload::PORT;
use crate::error::{Error, Result};
use crate::faults::recovery::{pod_links, pod_routes};
use crate::host::process;

/// Conntrack entries with no more time left than this, such as those of the health probe, need no removal.
const TRANSIENT_SECONDS: u32 = 300;

pub(super) fn of(node: &Node<'_>) -> Result<Inventory> {
    let list = |script: &str| sh(node.host.namespace(), script);
    let (links, routes) = (list("ip -o link")?, list("ip -4 route show table all; ip -6 route show table all")?);
    let (rules, ruleset) = (list("ip -4 rule; ip -6 rule")?, list("nft --stateless list ruleset")?);
    // The probes' own connections end by the kernel's timers, as do the set elements with which policy revokes them.
    let is_probe = |entry: &&str| entry.contains(&format!("port={PORT} ")) || entry.contains(&format!(" . {PORT}"));
    let is_lasting =
        |entry: &&str| entry.split_whitespace().nth(2).and_then(|it| it.parse().ok()) > Some(TRANSIENT_SECONDS);
    // Native routing has a rule for each block.
    let is_per_block = |rule: &&str| (6787..=6790).any(|table| rule.contains(&format!("lookup {table}")));
    let connections = list("conntrack --dump")?.lines().filter(|entry| is_lasting(entry) && !is_probe(entry)).count();
    let (ipam, status) = (node.get("/v1/ipam")?, node.get("/v1/status")?);
    let owners = items(&ipam["peers"]).filter(|peer| peer["owned"] != 0);
    let addresses = |list: &Value| Vec::from_iter(items(list).filter_map(|address| address.as_str()?.parse().ok()));
    let mut inventory = Inventory {
        host: node.number(),
        is_released: node.is_released(),
        id: status["peer"]["id"].to_string(),
        own: addresses(&status["overlay"]),
        leased: items(&node.get("/v1/pods")?["leases"]).flat_map(|lease| addresses(&lease["addresses"])).collect(),
        routed: pod_routes(&list("ip -4 route; ip -6 route")?),
        pod_links: pod_links(&links),
        owners: owners.map(|peer| (peer["id"].to_string(), peer["owned"].as_u64().unwrap_or_default())).collect(),
        connections,
        cache_failure: status["flow_cache"]["reason"].as_str().map(str::to_owned),
        cached_packets: status["flow_cache"]["packets"].as_u64().unwrap_or_default(),
        objects: [
            ("links", links.lines().count()),
            ("routing rules", rules.lines().filter(|rule| !is_per_block(rule)).count()),
            ("nexthops", list("ip nexthop")?.lines().count()),
            ("nftables chains and sets", ruleset.lines().filter(|line| line.ends_with('{')).count()),
        ]
        .into(),
        listing: [routes, rules, ruleset].concat().split_inclusive('\n').filter(|line| !is_probe(line)).collect(),
        ..Inventory::default()
    };
    for (program, id) in node.processes() {
        let descriptors = fs::read_dir(format!("/proc/{id}/fd")).map_err(Error::io("list descriptors"))?;
        let targets = descriptors.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
        let (ebpf, others): (Vec<_>, Vec<_>) = targets.partition(|target| {
            ["anon_inode:bpf", "anon_inode:btf"].iter().any(|kind| target.to_string_lossy().starts_with(kind))
        });
        inventory.ebpf_descriptors += ebpf.len();
        inventory.descriptors.insert(program, others.len());
        // The pages of the executable come and go with the machine's cache.
        let status = process::read(id, "status")?;
        let kibibytes =
            status.split_once("RssAnon:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        inventory.kibibytes.insert(program, kibibytes.ok_or_else(|| process::unreadable(id, "status"))?);
    }
    Ok(inventory)
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
