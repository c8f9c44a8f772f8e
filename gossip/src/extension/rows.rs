//! Converts between the entries of extensible stores and the rows of an extension.
//!
//! | Row key | Value |
//! |---|---|
//! | [`SHARED`], number | An item that entries refer to |
//! | [`ENTRY`], entry key | A [`Head`] |
//! | [`ENTRY`], entry key, item hash | An item of that entry alone |
//!
//! No encoded key is a prefix of another, so an entry's items follow its head.

use std::collections::{BTreeMap, HashMap};

use meshwork_wire::frame;
use meshwork_wire::record::{Layout, Store, StoreId};
use serde::{Deserialize, Serialize};

use crate::frames::Name;
use crate::hash::{sha256, short_hash};
use crate::limits::{MAX_EXTENSION, MAX_KEY, MAX_SPLIT_VALUE, MAX_STORE, MAX_VALUE};
use crate::store::block::{Block, Bounds, EntryRef, LimitExceeded, cost};

const SHARED: u8 = 0;
const ENTRY: u8 = 1;

/// A row's key adds a tag and a hash to an entry's.
pub(crate) const BOUNDS: Bounds = Bounds { key: 1 + MAX_KEY + 16, size: MAX_EXTENSION };

/// References in all stores, which bounds the memory of many small decoded items: 50 labels for each of 10,000 pods.
const MAX_REFERENCES: usize = 500_000;

/// A value without its items.
#[derive(Default, Serialize, Deserialize)]
struct Head {
    shared: Vec<u64>,
    #[serde(with = "serde_bytes")]
    value: Vec<u8>,
}

/// This node's entries in the extensible stores, and their rows.
#[derive(Debug, Default)]
pub(crate) struct Rows {
    entries: BTreeMap<Name, Vec<u8>>,
    /// The size of each store's entries.
    sizes: BTreeMap<StoreId, usize>,
    rows: BTreeMap<Name, Vec<u8>>,
    rows_size: usize,
    numbers: HashMap<(StoreId, Vec<u8>), u64>,
    /// The references to each shared item.
    references: BTreeMap<u64, usize>,
    all_references: usize,
    next_number: u64,
}

fn shared_row(store: StoreId, number: u64) -> Name {
    Name { store, key: [&[SHARED][..], &number.to_be_bytes()].concat() }
}

fn entry_row(name: &Name, suffix: &[u8]) -> Name {
    Name { store: name.store, key: [&[ENTRY], &name.key[..], suffix].concat() }
}

impl Rows {
    pub(crate) fn value(&self, name: &Name) -> Option<&[u8]> {
        self.entries.get(name).map(Vec::as_slice)
    }

    pub(crate) fn of_store(&self, store: StoreId) -> impl Iterator<Item = (&[u8], &[u8])> {
        let entries = self.entries.range(Name { store, key: Vec::new() }..);
        entries.take_while(move |(name, _)| name.store == store).map(|(name, value)| (&name.key[..], &value[..]))
    }

    pub(super) const fn sizes(&self) -> &BTreeMap<StoreId, usize> {
        &self.sizes
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) const fn rows_size(&self) -> usize {
        self.rows_size
    }

    pub(super) fn block(&self) -> Block {
        Block::from_sorted(self.rows.iter().map(|(name, value)| EntryRef { store: name.store, key: &name.key, value }))
    }

    /// Sets an entry, of whose value `encoded` is the encoding. An error changes nothing.
    pub(super) fn put<S: Store>(
        &mut self,
        name: &Name,
        mut value: S::Value,
        encoded: Vec<u8>,
    ) -> Result<(), LimitExceeded> {
        let items = S::take_items(&mut value);
        let (mut head, mut rows) = (Head { shared: Vec::new(), value: frame::encode(&value) }, Vec::new());
        let mut added = HashMap::new();
        for item in items {
            if S::LAYOUT == Layout::SharedItems {
                let (key, next) = ((S::ID, item), self.next_number + added.len() as u64);
                head.shared.push(self.numbers.get(&key).copied().unwrap_or_else(|| *added.entry(key).or_insert(next)));
            } else {
                rows.push((entry_row(name, &short_hash(&sha256(&[&item]))), item));
            }
        }
        rows.extend(added.iter().map(|((_, item), number)| (shared_row(S::ID, *number), item.clone())));
        rows.push((entry_row(name, &[]), frame::encode(&head)));
        self.check(name, &encoded, &rows)?;
        if self.all_references + head.shared.len() > MAX_REFERENCES {
            return Err(LimitExceeded::Origin);
        }

        // The new references come first, so that the items that both values have keep their rows.
        head.shared.iter().for_each(|number| *self.references.entry(*number).or_default() += 1);
        self.all_references += head.shared.len();
        self.next_number += added.len() as u64;
        self.numbers.extend(added);
        self.remove(name);
        for (row, value) in rows {
            self.remove_row(&row);
            self.rows_size += cost(&row.key, &value);
            self.rows.insert(row, value);
        }
        *self.sizes.entry(S::ID).or_default() += cost(&name.key, &encoded);
        self.entries.insert(name.clone(), encoded);
        Ok(())
    }

    fn check(&self, name: &Name, encoded: &[u8], rows: &[(Name, Vec<u8>)]) -> Result<(), LimitExceeded> {
        let has_long_row = rows.iter().any(|(_, value)| value.len() > MAX_VALUE);
        if name.key.len() > MAX_KEY || encoded.len() > MAX_SPLIT_VALUE || has_long_row {
            return Err(LimitExceeded::Entry);
        }
        let replaced = self.value(name).map_or(0, |value| cost(&name.key, value));
        let store_size = self.sizes.get(&name.store).unwrap_or(&0) - replaced + cost(&name.key, encoded);
        let replaced: usize = self.rows_of(name).map(|(row, value)| cost(&row.key, value)).sum();
        let added: usize = rows.iter().map(|(row, value)| cost(&row.key, value)).sum();
        match store_size > MAX_STORE || self.rows_size - replaced + added > MAX_EXTENSION {
            true => Err(LimitExceeded::Origin),
            false => Ok(()),
        }
    }

    /// Returns whether the entry existed.
    pub(super) fn remove(&mut self, name: &Name) -> bool {
        let Some(value) = self.entries.remove(name) else { return false };
        self.sizes.entry(name.store).and_modify(|size| *size -= cost(&name.key, &value));
        let head = self.remove_row(&entry_row(name, &[])).and_then(|head| frame::decode::<Head>(&head, MAX_VALUE).ok());
        for row in Vec::from_iter(self.rows_of(name).map(|(row, _)| row.clone())) {
            self.remove_row(&row);
        }
        for number in head.unwrap_or_default().shared {
            self.all_references -= 1;
            if let Some(count @ 2..) = self.references.remove(&number) {
                self.references.insert(number, count - 1);
            } else if let Some(item) = self.remove_row(&shared_row(name.store, number)) {
                self.numbers.remove(&(name.store, item));
            }
        }
        true
    }

    fn rows_of(&self, name: &Name) -> impl Iterator<Item = (&Name, &Vec<u8>)> {
        let head = entry_row(name, &[]);
        self.rows
            .range(head.clone()..)
            .take_while(move |(row, _)| row.store == head.store && row.key.starts_with(&head.key))
    }

    fn remove_row(&mut self, row: &Name) -> Option<Vec<u8>> {
        self.rows.remove(row).inspect(|value| self.rows_size -= cost(&row.key, value))
    }
}

/// Reads a store from an untrusted extension, or only the entry with an encoded key. An undecodable entry yields `None`.
pub(crate) fn read<'a, S: Store>(
    block: &'a Block,
    only: Option<&'a [u8]>,
) -> impl Iterator<Item = Option<(S::Key, S::Value)>> {
    let mut rows = block.of_store(S::ID).filter_map(|(key, value)| Some((key.split_first()?, value))).peekable();
    let shared = std::iter::from_fn(|| rows.next_if(|((tag, _), _)| **tag == SHARED));
    let shared: BTreeMap<&[u8], &[u8]> = shared.map(|((_, number), item)| (number, item)).collect();
    // References could otherwise expand a small extension without bound. The factor covers the items' own framing.
    let (mut room, mut references) = (2 * MAX_STORE, MAX_REFERENCES);
    std::iter::from_fn(move || {
        let ((_, key), head) = rows.find(|((tag, key), _)| **tag == ENTRY && only.is_none_or(|only| only == *key))?;
        let listed = std::iter::from_fn(|| rows.next_if(|((_, row), _)| row.starts_with(key)));
        let listed = Vec::from_iter(listed.map(|(_, item)| Some(item)));
        let entry = || {
            let head: Head = frame::decode(head, MAX_VALUE).ok()?;
            let mut value = frame::decode(&head.value, MAX_VALUE).ok()?;
            references = references.checked_sub(head.shared.len())?;
            let referenced = head.shared.iter().map(|number| shared.get(&number.to_be_bytes()[..]).copied());
            for item in referenced.chain(listed) {
                room = room.checked_sub(item?.len())?;
                S::add_item(&mut value, item?)?;
            }
            Some((frame::decode(key, MAX_KEY).ok()?, value))
        };
        Some(entry())
    })
}
