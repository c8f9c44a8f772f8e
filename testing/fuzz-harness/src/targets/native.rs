//! Native routing: probes, gossip entries and the saved state.

use meshwork_router::{native_routing_seeds, read_native_routing_input};

pub(super) fn run(bytes: &[u8]) {
    std::hint::black_box(read_native_routing_input(bytes));
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let seeds = native_routing_seeds();
    assert!(seeds.iter().all(|seed| read_native_routing_input(seed)));
    seeds
}
