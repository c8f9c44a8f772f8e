//! The canonical encoding of one origin's entries, as a shared byte buffer.
//!
//! Entries are sorted by store and key. Each consists of the store ID, key length and value length (big-endian `u16`),
//! then the key and value. Equal maps have equal bytes, so the block is both the snapshot format and the input to the
//! root hash. Values stay opaque so that unknown stores can be relayed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use meshwork_wire::record::StoreId;

use crate::frames::Name;
use crate::hash::{EMPTY, Hash, sha256};
use crate::limits::{ENTRY_OVERHEAD, MAX_KEY, MAX_ORIGIN, MAX_VALUE};

/// Domain separation label for the root hash.
const LABEL: &[u8] = b"meshwork entries v1";

/// Size of the store ID and both lengths.
const HEADER: usize = 6;

/// The size limit that was exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitExceeded {
    Entry,
    Origin,
}

/// Why a state was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InvalidState {
    LimitExceeded,
    /// The block is malformed or does not match the signed root hash.
    Root,
}

impl From<LimitExceeded> for InvalidState {
    fn from(_: LimitExceeded) -> Self {
        Self::LimitExceeded
    }
}

/// The limits of a block, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) key: usize,
    pub(crate) size: usize,
}

const BASE: Bounds = Bounds { key: MAX_KEY, size: MAX_ORIGIN };

/// New values by entry name. `None` deletes the entry.
pub(crate) type Changes = BTreeMap<Name, Option<Vec<u8>>>;

/// Sorted entries within the size limits.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Block {
    bytes: Arc<[u8]>,
    size: usize,
}

/// An entry borrowed from a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntryRef<'a> {
    pub(crate) store: StoreId,
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl EntryRef<'_> {
    fn is(&self, name: &Name) -> bool {
        self.store == name.store && self.key == name.key
    }

    fn precedes(&self, name: &Name) -> bool {
        (self.store, self.key) < (name.store, name.key.as_slice())
    }

    fn cost(&self) -> usize {
        cost(self.key, self.value)
    }

    fn write(&self, to: &mut Vec<u8>) {
        to.extend(self.store.0.to_be_bytes());
        // Both lengths are limited to far less than 2^16.
        for part in [self.key, self.value] {
            to.extend(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        }
        to.extend(self.key);
        to.extend(self.value);
    }
}

/// Returns the bytes that an entry counts towards the size limit.
pub(crate) fn cost(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ENTRY_OVERHEAD
}

/// Iterates over a block, stopping at the first truncated entry.
struct Entries<'a>(&'a [u8]);

impl<'a> Iterator for Entries<'a> {
    type Item = EntryRef<'a>;

    fn next(&mut self) -> Option<EntryRef<'a>> {
        let (&[s, t, k, l, v, w], rest) = self.0.split_first_chunk::<HEADER>()?;
        let (key, rest) = rest.split_at_checked(u16::from_be_bytes([k, l]).into())?;
        let (value, rest) = rest.split_at_checked(u16::from_be_bytes([v, w]).into())?;
        self.0 = rest;
        Some(EntryRef { store: StoreId(u16::from_be_bytes([s, t])), key, value })
    }
}

impl Block {
    /// The caller is responsible for the order and the limits.
    pub(crate) fn from_sorted<'a>(entries: impl Iterator<Item = EntryRef<'a>>) -> Self {
        let mut builder = BlockBuilder { bytes: Vec::new(), size: 0 };
        entries.for_each(|entry| builder.push(&entry));
        Self { bytes: builder.bytes.into(), size: builder.size }
    }

    /// Parses and validates an untrusted base map.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, InvalidState> {
        Self::parse_bounded(bytes, BASE)
    }

    pub(crate) fn parse_bounded(bytes: &[u8], bounds: Bounds) -> Result<Self, InvalidState> {
        let (mut entries, mut size, mut last) = (Entries(bytes), 0, None);
        for entry in entries.by_ref() {
            let place = (entry.store, entry.key);
            if entry.key.len() > bounds.key || entry.value.len() > MAX_VALUE {
                return Err(InvalidState::LimitExceeded);
            }
            if last.replace(place).is_some_and(|last| last >= place) {
                return Err(InvalidState::Root);
            }
            size += entry.cost();
        }
        match size {
            _ if !entries.0.is_empty() => Err(InvalidState::Root),
            _ if size > bounds.size => Err(InvalidState::LimitExceeded),
            _ => Ok(Self { bytes: bytes.into(), size }),
        }
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> {
        Entries(&self.bytes)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the total size, including per-entry overhead.
    pub(crate) const fn size(&self) -> usize {
        self.size
    }

    pub(crate) fn value(&self, name: &Name) -> Option<&[u8]> {
        let mut entries = Entries(&self.bytes);
        entries.find(|entry| !entry.precedes(name)).filter(|entry| entry.is(name)).map(|entry| entry.value)
    }

    /// Returns the encoded keys and values of one store.
    pub(crate) fn of_store(&self, store: StoreId) -> impl Iterator<Item = (&[u8], &[u8])> {
        Entries(&self.bytes)
            .skip_while(move |entry| entry.store < store)
            .take_while(move |entry| entry.store == store)
            .map(|entry| (entry.key, entry.value))
    }

    /// Hash of all entries.
    pub(crate) fn root(&self) -> Hash {
        if self.bytes.is_empty() { EMPTY } else { sha256(&[LABEL, &self.bytes]) }
    }

    /// Returns the current value of each name.
    pub(crate) fn values_of(&self, names: impl IntoIterator<Item = Name>) -> Changes {
        let mut values: Changes = names.into_iter().map(|name| (name, None)).collect();
        let mut entries = self.entries().peekable();
        for (name, value) in &mut values {
            while entries.next_if(|entry| entry.precedes(name)).is_some() {}
            *value = entries.next_if(|entry| entry.is(name)).map(|entry| entry.value.to_vec());
        }
        values
    }

    /// Returns the names whose values differ in two blocks.
    pub(crate) fn changed_names(&self, other: &Self) -> Vec<Name> {
        let mut names = Vec::new();
        let mut sides = [self, other].map(|block| block.entries().peekable());
        while let Some((store, key)) =
            sides.iter_mut().filter_map(|side| side.peek().map(|it| (it.store, it.key))).min()
        {
            let [ours, theirs] = sides.each_mut().map(|side| side.next_if(|it| (it.store, it.key) == (store, key)));
            names.extend((ours != theirs).then(|| Name { store, key: key.to_vec() }));
        }
        names
    }

    /// Returns a copy of a base map with `changes` applied.
    pub(crate) fn with(&self, changes: &Changes) -> Result<Self, LimitExceeded> {
        self.with_bounded(changes, BASE)
    }

    pub(crate) fn with_bounded(&self, changes: &Changes, bounds: Bounds) -> Result<Self, LimitExceeded> {
        let too_long = |(name, value): (&Name, &Option<Vec<u8>>)| {
            value.as_ref().is_some_and(|value| name.key.len() > bounds.key || value.len() > MAX_VALUE)
        };
        if changes.iter().any(too_long) {
            return Err(LimitExceeded::Entry);
        }
        let mut merged = BlockBuilder { bytes: Vec::with_capacity(self.bytes.len() + 256), size: 0 };
        let mut changes = changes.iter().peekable();
        for entry in self.entries() {
            while let Some(change) = changes.next_if(|(name, _)| !entry.precedes(name) && !entry.is(name)) {
                merged.change(change);
            }
            match changes.next_if(|(name, _)| entry.is(name)) {
                Some(change) => merged.change(change),
                None => merged.push(&entry),
            }
        }
        changes.for_each(|change| merged.change(change));
        if merged.size > bounds.size {
            return Err(LimitExceeded::Origin);
        }
        Ok(Self { bytes: merged.bytes.into(), size: merged.size })
    }

    /// Returns the stores in which two blocks differ, sorted.
    pub(crate) fn difference(&self, other: &Self) -> Vec<StoreId> {
        let mut stores = Vec::new();
        let (mut ours, mut theirs) = (self.entries().peekable(), other.entries().peekable());
        while let Some(store) = ours.peek().into_iter().chain(theirs.peek()).map(|entry| entry.store).min() {
            let mut differs = false;
            loop {
                let (one, two) =
                    (ours.next_if(|entry| entry.store == store), theirs.next_if(|entry| entry.store == store));
                differs |= one != two;
                if one.is_none() && two.is_none() {
                    break;
                }
            }
            stores.extend(differs.then_some(store));
        }
        stores
    }
}

/// A block under construction.
struct BlockBuilder {
    bytes: Vec<u8>,
    size: usize,
}

impl BlockBuilder {
    fn push(&mut self, entry: &EntryRef<'_>) {
        entry.write(&mut self.bytes);
        self.size += entry.cost();
    }

    fn change(&mut self, (name, value): (&Name, &Option<Vec<u8>>)) {
        if let Some(value) = value {
            self.push(&EntryRef { store: name.store, key: &name.key, value });
        }
    }
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} entries of {} bytes", self.entries().count(), self.size)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(store: u16, key: &[u8]) -> Name {
        Name { store: StoreId(store), key: key.to_vec() }
    }

    fn put(block: &Block, store: u16, key: &[u8], size: usize) -> Result<Block, LimitExceeded> {
        block.with(&Changes::from([(name(store, key), Some(vec![7; size]))]))
    }

    fn without(block: &Block, store: u16, key: &[u8]) -> Block {
        block.with(&Changes::from([(name(store, key), None)])).expect("removal cannot exceed a limit")
    }

    #[test]
    fn enforces_size_limits_and_reuses_freed_space() {
        let mut block = Block::default();
        assert_eq!(put(&block, 1, &[0; MAX_KEY + 1], 0), Err(LimitExceeded::Entry));
        assert_eq!(put(&block, 1, b"a", MAX_VALUE + 1), Err(LimitExceeded::Entry));
        for key in [b"a", b"b", b"c"] {
            block = put(&block, 1, key, MAX_VALUE).expect("it fits");
        }
        assert_eq!(put(&block, 1, b"d", MAX_VALUE), Err(LimitExceeded::Origin));
        assert!(put(&block, 1, b"a", MAX_VALUE - 1).is_ok());
        assert!(put(&without(&block, 1, b"b"), 1, b"d", MAX_VALUE).is_ok());
    }

    #[test]
    fn size_counts_only_current_entries() {
        let block = put(&Block::default(), 1, b"a", 10).expect("it fits");
        let block = put(&block, 1, b"a", 20).expect("it fits");
        assert_eq!(block.size(), 1 + 20 + ENTRY_OVERHEAD);
        let empty = without(&block, 1, b"a");
        assert_eq!((empty.size(), empty.root()), (0, EMPTY));
    }

    #[test]
    fn reads_one_store_at_a_time() {
        let all = (1..4).map(|store| (name(store, b"k"), Some(vec![1]))).collect();
        let block = Block::default().with(&all).expect("it fits");
        assert_eq!(block.of_store(StoreId(2)).count(), 1);
        assert_eq!(block.of_store(StoreId(9)).count(), 0);
    }

    #[test]
    fn difference_lists_only_changed_stores() {
        let all = (1..4).map(|store| (name(store, b"k"), Some(vec![1]))).collect();
        let block = Block::default().with(&all).expect("it fits");
        assert_eq!(block.difference(&block), []);
        assert_eq!(block.difference(&without(&block, 2, b"k")), [StoreId(2)]);
        assert_eq!(put(&block, 9, b"k", 1).expect("it fits").difference(&block), [StoreId(9)]);
    }

    #[test]
    fn rejects_unsorted_duplicate_and_truncated_entries() {
        let block = put(&put(&Block::default(), 1, b"a", 1).expect("it fits"), 1, b"b", 1).expect("it fits");
        assert_eq!(Block::parse(block.bytes()), Ok(block.clone()));
        let (one, two) = block.bytes().split_at(block.bytes().len() / 2);
        for wrong in [[two, one].concat(), [one, one].concat(), block.bytes()[1..].to_vec(), [one, &two[1..]].concat()]
        {
            assert!(Block::parse(&wrong).is_err());
        }
    }

    proptest! {
        #[test]
        fn block_matches_a_model_map(
            steps in proptest::collection::vec((0u16..3, 0u8..6, proptest::option::of(0usize..9)), 0..40),
        ) {
            let (mut block, mut model) = (Block::default(), BTreeMap::new());
            for (store, key, size) in steps {
                let (name, value) = (name(store, &[key]), size.map(|size| vec![key; size]));
                block = block.with(&Changes::from([(name.clone(), value.clone())])).expect("it fits");
                match value {
                    Some(value) => drop(model.insert(name, value)),
                    None => drop(model.remove(&name)),
                }
            }
            let entry: Vec<_> = block.entries().map(|entry| (entry.store, entry.key.to_vec(), entry.value.to_vec())).collect();
            let wanted: Vec<_> = model.into_iter().map(|(name, value)| (name.store, name.key, value)).collect();
            prop_assert_eq!(entry, wanted);
            prop_assert_eq!(Block::parse(block.bytes()), Ok(block));
        }
    }
}
