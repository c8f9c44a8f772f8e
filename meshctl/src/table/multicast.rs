//! `meshctl route multicast`.

use meshwork_api::model::{Group, GroupSender, Multicast};

use super::{Width, columns, list};
use crate::units::{age, bytes};

/// One line per group, followed by drops and exceeded limits.
pub(crate) fn multicast(response: &Multicast, _: Width) -> String {
    if !response.enabled {
        return "multicast is disabled on this node (--multicast off)\n".to_owned();
    }
    let mut table = columns(
        ["GROUP", "LOCAL SUBSCRIBERS", "NODES", "LOCAL SENDERS"],
        response.groups.iter().map(|Group { group, pods, nodes, senders }| {
            [
                group.to_string(),
                list(pods.iter().cloned()),
                list(nodes.iter().cloned()),
                list(senders.iter().map(sender)),
            ]
        }),
    );
    let dropped = response.drops.iter().filter(|(_, count)| **count > 0);
    table.extend(
        dropped.map(|(reason, count)| format!("dropped: {count} {}\n", reason.trim_start_matches("multicast_"))),
    );
    let over_limit = response.refused.keys();
    table.extend(
        over_limit.map(|pod| format!("{pod} exceeds the group limit of a pod; its further joins are ignored\n")),
    );
    if response.untold > 0 {
        table.push_str(&format!("groups not published because this node exceeds its limit: {}\n", response.untold));
    }
    table
}

/// `pod default/a 1200 packets, 1.2 MB, 3 s ago`
fn sender(sender: &GroupSender) -> String {
    let name = if sender.pod.is_empty() { sender.address.to_string() } else { sender.pod.clone() };
    format!("{name} {} packets, {}, {} ago", sender.packets, bytes(sender.bytes), age(sender.age_s))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn groups_show_subscribers_and_senders() {
        let sender = GroupSender {
            address: [10, 32, 0, 2].into(),
            pod: "pod default/a".to_owned(),
            packets: 1200,
            bytes: 1_200_000,
            age_s: 3.0,
        };
        let group = Group {
            group: [239, 1, 2, 3].into(),
            pods: vec!["pod default/b".to_owned(), "host".to_owned()],
            nodes: vec!["node-1".to_owned(), "node-2".to_owned()],
            senders: vec![sender],
        };
        let mut response = Multicast {
            api: 1,
            enabled: true,
            groups: vec![group],
            drops: BTreeMap::from([("multicast_limit".to_owned(), 7), ("multicast_denied".to_owned(), 0)]),
            refused: BTreeMap::from([("pod default/c".to_owned(), 99)]),
            untold: 3,
        };
        insta::assert_snapshot!(multicast(&response, Width::Normal));
        response.enabled = false;
        assert!(multicast(&response, Width::Normal).contains("--multicast off"));
    }
}
