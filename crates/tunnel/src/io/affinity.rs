//! Keeps each flow on one TUN queue, and thereby on one worker and lane.
//!
//! The kernel hashes a new flow to a queue, but moves it to whichever queue its replies are written to. A move could
//! reorder it, so replies go to the queue on which the flow was last read.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use crate::lane::{LANES, Lane};
use crate::packet::flow_hash;

const SLOTS: usize = 1 << 14;
/// A slot holds a flow hash whose low bits, which the slot's index implies, are replaced by the lane.
const LANE_MASK: u32 = LANES as u32 - 1;

/// A direct-mapped cache of the lanes of outbound flows. An evicted flow rarely moves, because peers reply on its lane.
pub(crate) struct FlowAffinity {
    seed: u64,
    slots: Box<[AtomicU32]>,
}

impl FlowAffinity {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, slots: (0..SLOTS).map(|_| AtomicU32::new(0)).collect() }
    }

    /// Identifies a packet's flow.
    pub(crate) fn flow(&self, packet: &[u8]) -> u32 {
        flow_hash(packet, self.seed)
    }

    /// Records an outbound packet. Only a change is written, so workers do not contend.
    pub(crate) fn record(&self, flow: u32, lane: Lane) {
        let (slot, value) = (&self.slots[flow as usize % SLOTS], flow & !LANE_MASK | lane.index() as u32);
        if slot.load(Relaxed) != value {
            slot.store(value, Relaxed);
        }
    }

    /// Records the lane of an inbound packet, unless its flow is known.
    pub(crate) fn suggest(&self, packet: &[u8], lane: Lane) {
        let flow = self.flow(packet);
        if self.queue(flow).is_none() {
            self.record(flow, lane);
        }
    }

    /// The TUN queue on which a flow was last read.
    pub(crate) fn queue(&self, flow: u32) -> Option<usize> {
        let value = self.slots[flow as usize % SLOTS].load(Relaxed);
        ((value & LANE_MASK) as usize).checked_sub(1).filter(|_| (value ^ flow) & !LANE_MASK == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_find_the_queue_of_their_flow() {
        let affinity = FlowAffinity::new(1);
        let flow = |[from, to]: [u8; 2], [source, destination]: [u8; 2]| {
            let ip = [0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0, 10, 0, 0, from, 10, 0, 0, to];
            affinity.flow(&[&ip[..], &[0, source, 0, destination, 0, 8, 0, 0]].concat())
        };
        affinity.record(flow([1, 2], [7, 9]), Lane::of_queue(14));
        assert_eq!(affinity.queue(flow([2, 1], [9, 7])), Some(14));
        assert_eq!(affinity.queue(flow([2, 1], [7, 9])), None);
        assert_eq!(affinity.queue(flow([1, 2], [7, 9]) ^ SLOTS as u32), None, "another flow in the same slot");
    }
}
