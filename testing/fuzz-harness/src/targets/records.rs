//! Keys and values of every replicated store.

use std::collections::BTreeMap;
use std::fmt::Debug;

use meshwork_gossip::limits::{MAX_KEY, MAX_VALUE};
use meshwork_simulator::content;
use meshwork_wire::cluster::{AffiliationRecord, Authenticator, RevocationRecord};
use meshwork_wire::labels::{LabelKeys, LabelRecord, LabelRequest};
use meshwork_wire::record::{
    FreeSpaceRecord, GroupRecord, LinkRecord, PeerRecord, Peers, PodKey, PodRecord, Pods, Ring, RingBlock, SeedsRecord,
    Store,
};
use meshwork_wire::service::{ServiceEndpoint, ServiceKey, ServicePort, ServiceRecord};
use meshwork_wire::{PeerId, frame};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::gossip::publisher;
use crate::input::{Input, of_kind};

pub(super) fn run(bytes: &[u8]) {
    let mut input = Input(bytes);
    match input.byte() {
        0 => again::<PeerRecord>(input.0, MAX_VALUE),
        1 => again::<LinkRecord>(input.0, MAX_VALUE),
        2 => again::<RingBlock>(input.0, MAX_VALUE),
        3 => again::<PodRecord>(input.0, MAX_VALUE),
        4 => again::<FreeSpaceRecord>(input.0, MAX_VALUE),
        5 => again::<PeerId>(input.0, MAX_KEY),
        6 => again::<<Ring as Store>::Key>(input.0, MAX_KEY),
        7 => again::<PodKey>(input.0, MAX_KEY),
        8 => again::<SeedsRecord>(input.0, MAX_VALUE),
        9 => again::<GroupRecord>(input.0, MAX_VALUE),
        10 => again::<ServiceKey>(input.0, MAX_KEY),
        11 => again::<ServiceRecord>(input.0, MAX_VALUE),
        12 => again::<LabelRequest>(input.0, MAX_VALUE),
        13 => again::<LabelRecord>(input.0, MAX_VALUE),
        14 => again::<AffiliationRecord>(input.0, MAX_VALUE),
        15 => again::<RevocationRecord>(input.0, MAX_VALUE),
        _ => again::<()>(input.0, MAX_KEY),
    }
}

/// Checks that a decoded value round-trips without growing.
pub(super) fn again<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8], limit: usize) {
    let Ok(value) = frame::decode::<T>(bytes, limit) else { return };
    let written = frame::encode(&value);
    assert!(written.len() <= bytes.len());
    assert_eq!(frame::decode::<T>(&written, limit).as_ref(), Ok(&value));
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let node = publisher();
    let peer = node.own::<Peers>().map(|(_, record)| of_kind(0, &frame::encode(&record)));
    let parts = node
        .own::<Ring>()
        .flat_map(|(prefix, part)| [of_kind(2, &frame::encode(&part)), of_kind(6, &frame::encode(&prefix))]);
    let pods =
        node.own::<Pods>().flat_map(|(key, pod)| [of_kind(3, &frame::encode(&pod)), of_kind(7, &frame::encode(&key))]);
    let notes = [of_kind(9, &frame::encode(&())), of_kind(1, &frame::encode(&LinkRecord { rtt_us: Some(300_000) }))];
    let names = LabelKeys { pods: ["app".to_owned()].into(), namespaces: ["team".to_owned()].into() };
    let labels = |name: &str, value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
    let few = [
        of_kind(4, &frame::encode(&FreeSpaceRecord { log2: Some(20) })),
        of_kind(9, &frame::encode(&GroupRecord { sources: [[10, 32, 0, 2].into()].into() })),
        of_kind(
            8,
            &frame::encode(&SeedsRecord {
                named: BTreeMap::from([
                    ("node-2:6783".to_owned(), Some(node.peer_id())),
                    ("node-3:6783".to_owned(), None),
                ]),
                votes: true,
            }),
        ),
        of_kind(5, &frame::encode(&node.peer_id())),
        of_kind(3, &frame::encode(&content::pod_of(&mut meshwork_simulator::Random::new(1), 1, 1).1)),
        of_kind(12, &frame::encode(&LabelRequest { asked: names.clone(), told: names })),
        of_kind(13, &frame::encode(&LabelRecord { pod: labels("app", "web"), namespace: labels("team", "shop") })),
    ];
    peer.chain(parts).chain(pods).chain(notes).chain(few).chain(of_clusters()).collect()
}

/// Seeds for multi-cluster records.
fn of_clusters() -> [Vec<u8>; 4] {
    let key = ServiceKey { namespace: "shop".to_owned(), name: "web".to_owned() };
    let endpoint =
        ServiceEndpoint { addresses: vec![[10, 32, 0, 2].into()], hostname: "web-0".to_owned(), ports: vec![8080] };
    let ports = vec![ServicePort { name: "http".to_owned(), protocol: 6, port: 80 }];
    let service = ServiceRecord { since_s: 1_700_000_000, is_headless: true, ports, endpoints: vec![endpoint] };
    let vouchers = vec![Authenticator { key_id: [1; 4], mac: [2; 16] }];
    let services = vec!["10.96.0.0/12".parse().expect("a range")];
    let affiliation = AffiliationRecord { uid: "u".to_owned(), services, vouchers: vouchers.clone() };
    let revocation = RevocationRecord { revision: 3, is_cut: true, vouchers };
    [
        of_kind(10, &frame::encode(&key)),
        of_kind(11, &frame::encode(&service)),
        of_kind(14, &frame::encode(&affiliation)),
        of_kind(15, &frame::encode(&revocation)),
    ]
}
