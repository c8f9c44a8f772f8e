//! Writes the allocator's effects to gossip.

use std::time::Instant;

use meshwork_gossip::PublishError;
use meshwork_ipam::{Effect, FirstEntry};
use meshwork_wire::frame;
use meshwork_wire::record::{FreeSpace, PodKey, PodRecord, Removals, Ring, Seeds, WitnessSets};

use super::RING_TOPIC;
use crate::membership::{OwnedStore, StoreWriter};

pub(crate) enum Output {
    /// This node's removal records changed.
    RemovalsChanged,
    /// Pass this to [`super::pods::PodPublisher::set`].
    Pod(PodKey, Option<PodRecord>),
    /// Run the `--ipam-elect` program with this proposal.
    Elect(FirstEntry),
}

pub(crate) struct Publisher;

impl OwnedStore for Ring {
    type Writer = Publisher;
}

impl OwnedStore for FreeSpace {
    type Writer = Publisher;
}

impl OwnedStore for WitnessSets {
    type Writer = Publisher;
}

impl OwnedStore for Seeds {
    type Writer = Publisher;
}

impl OwnedStore for Removals {
    type Writer = Publisher;
}

impl Publisher {
    pub(crate) fn apply(now: Instant, mesh: &mut StoreWriter<'_, Self>, effect: Effect) -> Option<Output> {
        let check = |published: Result<(), PublishError>| {
            if let Err(error) = published {
                tracing::error!(%error, "failed to publish an IPAM entry");
            }
        };
        match effect {
            Effect::Send { to, message } => mesh.send(now, to, RING_TOPIC, frame::encode(&message)),
            Effect::Publish { upserts, withdrawals } => {
                for prefix in withdrawals {
                    mesh.remove::<Ring>(now, &prefix);
                }
                check(upserts.iter().try_for_each(|(prefix, block)| mesh.put::<Ring>(now, prefix, block)));
            }
            Effect::PublishFreeSpace(record) => check(mesh.put::<FreeSpace>(now, &(), &record)),
            Effect::PublishDeed(record) => check(mesh.put::<WitnessSets>(now, &(), &record)),
            Effect::PublishSeeds(Some(record)) => check(mesh.put::<Seeds>(now, &(), &record)),
            Effect::PublishSeeds(None) => mesh.remove::<Seeds>(now, &()),
            Effect::PublishRemoval(peer, record) => {
                check(mesh.put::<Removals>(now, &peer, &record));
                return Some(Output::RemovalsChanged);
            }
            Effect::WithdrawRemoval(peer) => {
                mesh.remove::<Removals>(now, &peer);
                return Some(Output::RemovalsChanged);
            }
            Effect::Elect(proposal) => return Some(Output::Elect(proposal)),
            Effect::PublishPod(key, record) => return Some(Output::Pod(key, Some(record))),
            Effect::WithdrawPod(key) => return Some(Output::Pod(key, None)),
            // The allocator thread handles these itself.
            Effect::Granted { .. }
            | Effect::Refused { .. }
            | Effect::Released { .. }
            | Effect::Removed { .. }
            | Effect::Left { .. }
            | Effect::OwnershipChanged => {}
        }
        None
    }
}
