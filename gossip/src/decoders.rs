//! Entry points for the fuzz harnesses.

use std::time::Instant;

use meshwork_identity::Identity;
use meshwork_wire::record::{NameData, NameRecord, Names, PodKey, PodRecord, Pods};
use meshwork_wire::service::Services;
use meshwork_wire::{Incarnation, PeerId, frame};
use serde_bytes::ByteBuf;

use crate::extension::rows;
use crate::frames::{Base, Delta, Frame, Manifest, Part, PulledDelta, ShortVersion, Summary, Version};
use crate::gossip::Gossip;
use crate::hash::Hash;
use crate::limits::MAX_FRAME;
use crate::store::block::{Block, Changes};

/// Parses a block and returns its bytes and accounted size.
#[must_use]
pub fn block(bytes: &[u8]) -> Option<(Vec<u8>, usize)> {
    let block = Block::parse(bytes).ok()?;
    // An empty update and a diff against itself must both be no-ops.
    assert_eq!(block.with(&Changes::new()), Ok(block.clone()));
    assert!(block.difference(&block).is_empty());
    Some((block.bytes().to_vec(), block.size()))
}

/// Decodes and re-encodes a frame.
#[must_use]
pub fn again(bytes: &[u8]) -> Option<Vec<u8>> {
    let decoded: Frame = frame::decode(bytes, MAX_FRAME).ok()?;
    Some(frame::encode(&decoded))
}

/// Converts a frame of deltas into the matching announcement, request and response.
#[must_use]
pub fn asked(bytes: &[u8]) -> Option<[Vec<u8>; 3]> {
    let Frame::Changes(changes) = frame::decode(bytes, MAX_FRAME).ok()? else { return None };
    let deltas: Vec<Delta> = changes.iter().filter_map(|change| frame::decode(change, MAX_FRAME).ok()).collect();
    let named = |delta: &Delta| (delta.manifest.origin.peer_id(), delta.manifest.version.short_version());
    let summary = |(origin, short_version): (PeerId, ShortVersion)| Summary { origin, short_version, size: 9 };
    let told = Frame::Announce(deltas.iter().map(|delta| summary(named(delta))).collect());
    let base = |(origin, short_version): (PeerId, ShortVersion)| Base { origin, short_version };
    let since = Frame::Since(deltas.iter().map(|delta| base(named(delta))).collect());
    let answers =
        Frame::PulledDeltas(changes.into_iter().map(|change| PulledDelta { low_priority: true, change }).collect());
    Some([told, since, answers].map(|frame| frame::encode(&frame)))
}

/// Re-signs the snapshots and deltas in a frame with `identities`, as a malicious member could. Signatures become valid
/// and root hashes match where possible.
#[must_use]
pub fn signed(bytes: &[u8], identities: &[Identity]) -> Option<Vec<u8>> {
    let mut decoded: Frame = frame::decode(bytes, MAX_FRAME).ok()?;
    match &mut decoded {
        Frame::Hello(hello) => {
            hello.echo.iter_mut().for_each(|echo| *echo = sign(*echo, None, identities));
        }
        Frame::Changes(changes) => changes.iter_mut().for_each(|change| sign_change(change, identities)),
        Frame::PulledDeltas(answers) => {
            answers.iter_mut().for_each(|answer| sign_change(&mut answer.change, identities));
        }
        Frame::States(parts) => parts.iter_mut().for_each(|part| sign_part(part, identities)),
        _ => {}
    }
    Some(frame::encode(&decoded))
}

fn sign_change(change: &mut ByteBuf, identities: &[Identity]) {
    let Ok(mut delta) = frame::decode::<Delta>(change, MAX_FRAME) else { return };
    let removed = delta.removals.iter().map(|name| (name.clone(), None));
    let put = delta.upserts.iter().map(|entry| (entry.name.clone(), Some(entry.value.clone())));
    let changes: Changes = removed.chain(put).collect();
    let root = Block::default().with(&changes).ok().map(|block| block.root());
    delta.manifest = sign(delta.manifest, root, identities);
    *change = ByteBuf::from(frame::encode(&delta));
}

fn sign_part(part: &mut Part, identities: &[Identity]) {
    let root = Block::parse(&part.bytes).ok().map(|block| block.root());
    part.manifest = sign(part.manifest, root, identities);
}

/// The first byte of the origin's key selects the signer.
fn sign(manifest: Manifest, root: Option<Hash>, identities: &[Identity]) -> Manifest {
    let number = manifest.origin.0.first().copied().map_or(0, usize::from);
    let Some(identity) = identities.get(number % identities.len().max(1)) else { return manifest };
    Manifest::sign(identity, Version { root: root.unwrap_or(manifest.version.root), ..manifest.version })
}

/// Reads the input as the rows of an extension, and as a transfer message to a node that awaits one.
pub fn extension(bytes: &[u8]) {
    if let Ok(block) = Block::parse_bounded(bytes, rows::BOUNDS) {
        let counts = [
            rows::read::<Pods>(&block, None).count(),
            rows::read::<Names>(&block, None).count(),
            rows::read::<Services>(&block, None).count(),
        ];
        assert!(counts.iter().sum::<usize>() <= block.entries().count());
        assert_eq!(
            Block::default().with_bounded(&block.values_of(block.changed_names(&Block::default())), rows::BOUNDS),
            Ok(block)
        );
    }
    let ([mut origin, mut reader], _) = fetching();
    let _ = (origin.on_transfer(reader.id, bytes), reader.on_transfer(origin.id, bytes));
    assert!(reader.entries::<Pods>().eq(origin.entries::<Pods>()), "no message alters an extension");
}

/// A request, its answer, and the extension in that.
#[must_use]
pub fn extension_seeds() -> Vec<Vec<u8>> {
    let ([origin, mut reader], mut seeds) = fetching();
    seeds.iter().for_each(|payload| drop(reader.on_transfer(origin.id, payload)));
    seeds.push(reader.extensions.block(origin.id).expect("the answer is complete").bytes().to_vec());
    seeds
}

/// An origin and a neighbour to which the answer to its request has not been delivered, with both payloads.
fn fetching() -> ([Gossip; 2], Vec<Vec<u8>>) {
    let now = Instant::now();
    let [mut origin, mut reader] = [1, 2].map(|seed| {
        let mut node = Gossip::new(Identity::from_seed([seed; 32]).into(), Incarnation(1), now);
        node.enable_extensions(now).expect("it fits");
        node
    });
    for name in ('a'..='p').map(String::from) {
        let (labels, addresses) = ([("notes".to_owned(), "x".repeat(500))].into(), Vec::new());
        let key = PodKey { sandbox: name.clone(), interface: String::new() };
        origin
            .put::<Pods>(now, &key, &PodRecord { namespace: String::new(), name, labels, addresses })
            .expect("it fits");
    }
    let records = vec![NameRecord { data: NameData::Text(String::new()), ttl_s: 1, owner: None }];
    origin.put::<Names>(now, &"db".to_owned(), &records).expect("it fits");
    origin.link_up(now, reader.id, reader.public_key());
    reader.link_up(now, origin.id, origin.public_key());
    let (mut nodes, mut payloads) = ([origin, reader], Vec::new());
    for _ in 0..8 {
        let [from, to] = &mut nodes;
        while let Some(transmit) = from.poll_transmit() {
            if let Ok(Frame::Message(message)) = frame::decode(&transmit.frame, MAX_FRAME) {
                payloads.push(message.payload);
            }
            if payloads.len() < 2 {
                to.receive(now, from.id, &transmit.frame).expect("honest nodes behave");
            }
        }
        nodes.reverse();
    }
    (nodes, payloads)
}
