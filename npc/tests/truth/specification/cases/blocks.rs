//! IP block peers. They are meant for external hosts, but also match pods and nodes.

use serde_json::{Value, json};

use super::objects::{EVERYWHERE, all, around, block, block_without, isolate, only, peers};
use super::world::{Addresses, STRANGERS};
use super::{Case, titled};

pub(super) fn cases(addresses: &Addresses<'_>) -> Vec<Case> {
    let [everywhere4, everywhere6] = EVERYWHERE;
    let [stranger4, stranger6] = STRANGERS;
    let [pod4, pod6] = (addresses.pod)("y", "a");
    let [other4, _] = (addresses.pod)("y", "b");
    let [node4, node6] = (addresses.node)("h2");
    let (near4, near6) = (around(pod4, 24), around(pod6, 112));
    let lists = [
        ("all of IPv4", vec![block(everywhere4)]),
        ("all of IPv6", vec![block(everywhere6)]),
        ("all of both families", vec![block(everywhere4), block(everywhere6)]),
        ("a stranger of IPv4", vec![block(only(stranger4))]),
        ("a stranger of IPv6", vec![block(only(stranger6))]),
        ("a pod by its IPv4 address", vec![block(only(pod4))]),
        ("a pod by its IPv6 address", vec![block(only(pod6))]),
        ("pods that are neighbours in IPv4", vec![block(near4)]),
        ("pods that are neighbours in IPv6", vec![block(near6)]),
        ("a node by its IPv4 address", vec![block(only(node4))]),
        ("a node by its IPv6 address", vec![block(only(node6))]),
        ("everywhere but one pod", vec![block_without(everywhere4, &[only(pod4)])]),
        ("everywhere but one pod of IPv6", vec![block_without(everywhere6, &[only(pod6)])]),
        ("everywhere but near a stranger", vec![block_without(everywhere4, &[around(stranger4, 24)])]),
        ("neighbours but for one", vec![block_without(near4, &[only(pod4)])]),
        ("neighbours of IPv6 but for one", vec![block_without(near6, &[only(pod6)])]),
        ("everywhere but two", vec![block_without(everywhere4, &[only(pod4), only(stranger4)])]),
        ("exceptions that overlap", vec![block_without(everywhere4, &[near4, only(pod4)])]),
        ("another block has what one excepts", vec![block_without(everywhere4, &[near4]), block(only(pod4))]),
        ("exceptions of two blocks", vec![block_without(near4, &[only(pod4)]), block_without(near4, &[only(other4)])]),
        ("an empty list of exceptions", vec![block_without(near4, &[])]),
        ("exceptions that are null", vec![json!({ "ipBlock": { "cidr": near4.to_string(), "except": null } })]),
        ("open: bits beyond the prefix", vec![block(format!("{pod4}/24"))]),
    ];
    lists.into_iter().flat_map(|(name, list)| listed(name, &list)).collect()
}

fn listed(name: &str, list: &[Value]) -> Vec<Case> {
    Case::both_directions(&titled("block", name), |direction| [isolate(direction, all(), &[peers(direction, list)])])
}
