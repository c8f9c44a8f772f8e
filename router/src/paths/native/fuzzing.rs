//! Entry points for fuzzing the input of native routing.

use std::sync::LazyLock;

use ipnet::IpNet;
use meshwork_api::model::DEFAULT_RANGE4;
use meshwork_identity::{Secret, Secrets};
use meshwork_wire::{PeerId, frame};

use super::Saved;
use super::probe::NativeProbe;
use super::record::{MAX_BLOCKS, NativeRecord};
use crate::datapath::prefixes::intersects;
use crate::paths::vxlan::probe::{Probe, ProbeKeys};

static KEYS: LazyLock<ProbeKeys> =
    LazyLock::new(|| ProbeKeys::new(&Secrets::new(vec![Secret::generate([1; 32])]).expect("one secret is enough")));

/// Reads the bytes as a probe, as a gossip entry and as the saved state. Returns whether they are a probe or list a block.
///
/// # Panics
/// If an entry yields blocks that overlap or that the peer does not own.
#[must_use]
pub fn read_native_routing_input(bytes: &[u8]) -> bool {
    let owned = IpNet::V4(DEFAULT_RANGE4);
    let record = frame::decode::<NativeRecord>(bytes, bytes.len());
    let blocks = record.map(|record| record.checked(&[owned]).blocks).unwrap_or_default();
    assert!(blocks.len() <= MAX_BLOCKS && blocks.iter().all(|block| owned.contains(block)), "{blocks:?}");
    assert!(blocks.windows(2).all(|pair| !intersects(pair[0], pair[1])), "{blocks:?}");
    std::hint::black_box(frame::decode::<Saved>(bytes, bytes.len()).is_ok());
    NativeProbe::decode(&KEYS, bytes).is_some() || !blocks.is_empty()
}

/// A probe of each family, and a gossip entry.
#[must_use]
pub fn native_routing_seeds() -> Vec<Vec<u8>> {
    let probe = Probe { answer: false, from: PeerId([1; 16]), to: PeerId([2; 16]), token: 7 };
    let pairs = [([10, 32, 0, 1].into(), [10, 40, 0, 1].into()), ([0xfd_u8; 16].into(), [0xfc_u8; 16].into())];
    let probes = pairs.map(|(source, destination)| NativeProbe { probe, source, destination }.encode(&KEYS, 0));
    let macs = vec![([192, 0, 2, 1].into(), [2; 6])];
    let record = NativeRecord { macs, blocks: vec![DEFAULT_RANGE4.into(); 2], mtu: 1400 };
    probes.into_iter().flatten().chain([frame::encode(&record)]).collect()
}
