//! Floating addresses: gossip entries, the saved state and ARP replies from pods.

use meshwork_router::{floating_seeds, read_floating_input};

pub(super) fn run(bytes: &[u8]) {
    std::hint::black_box(read_floating_input(bytes));
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let seeds = floating_seeds();
    assert!(seeds.iter().any(|seed| read_floating_input(seed)));
    seeds
}
