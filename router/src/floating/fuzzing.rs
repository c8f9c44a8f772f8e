//! Entry points for fuzzing the input of floating addresses.

use std::time::Instant;

use meshwork_api::model::DEFAULT_RANGE4;
use meshwork_wire::record::PodKey;
use meshwork_wire::{PeerId, frame};

use super::arp::parse_reply;
use super::record::{Declarer, Entry, Scope};
use super::saved::{MAX_FILE_BYTES, State};

/// Reads the bytes as an ARP packet, as the saved state and as a gossip entry. Returns whether they assign an address.
#[must_use]
pub fn read_floating_input(bytes: &[u8]) -> bool {
    let (node, address) = (PeerId([1; 16]), parse_reply(bytes).unwrap_or(DEFAULT_RANGE4.network()));
    let State { local, mut table } = frame::decode(bytes, MAX_FILE_BYTES).unwrap_or_default();
    let mut entries = local.entries();
    entries.extend(frame::decode::<Entry>(bytes, MAX_FILE_BYTES).ok().map(|entry| (address, entry)));
    table.replace(node, DEFAULT_RANGE4, "", entries);
    table.review_reservations(Instant::now(), |_| Some(node));
    std::hint::black_box(table.next_generation(address));
    !table.assignments(|_| true).is_empty()
}

/// An entry that assigns an address, a saved state and an ARP reply.
#[must_use]
pub fn floating_seeds() -> Vec<Vec<u8>> {
    let key = PodKey { sandbox: "a".to_owned(), interface: "eth0".to_owned() };
    let scope = Scope { range: DEFAULT_RANGE4, cluster: String::new(), namespace: "shop".to_owned() };
    let pods = vec![Declarer { key, name: "lb".to_owned(), generation: Some(u64::MAX) }];
    let entry = Entry { namespace: scope.namespace.clone(), pods, reserved_for: Some(scope) };
    let mut state = State::default();
    state.table.replace(PeerId([2; 16]), DEFAULT_RANGE4, "", [(DEFAULT_RANGE4.network(), entry.clone())].into());
    let reply = [&[0, 1, 8, 0, 6, 4, 0, 2][..], &[2; 6], &[10, 32, 0, 9], &[0; 10]].concat();
    vec![frame::encode(&entry), frame::encode(&state), reply]
}
