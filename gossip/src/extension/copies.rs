//! Chooses the entries of an extension that the base map repeats for earlier releases.

use std::collections::BTreeSet;

use meshwork_wire::record::{Store, StoreId};
use meshwork_wire::service::Services;

use super::rows::Rows;
use crate::frames::Name;
use crate::limits::{MAX_ORIGIN, MAX_VALUE};
use crate::store::block::{Block, Changes, cost};

/// Earlier releases read no more than this of an origin's exports.
const MAX_EXPORT_BYTES: usize = MAX_ORIGIN / 4;

/// Stores get equal shares of `room`, and pass on what they do not need. The entries of `previous` keep their place.
pub(super) fn choose(rows: &Rows, previous: &Block, mut room: usize) -> Changes {
    let readable = |store: StoreId, size: usize| if store == Services::ID { size.min(MAX_EXPORT_BYTES) } else { size };
    let mut stores: BTreeSet<_> = rows.sizes().iter().map(|(store, size)| (readable(*store, *size), *store)).collect();
    let mut copies = Changes::new();
    while let Some((size, store)) = stores.pop_first() {
        let left_to_others = room - size.min(room / (stores.len() + 1));
        let copied: BTreeSet<&[u8]> = previous.of_store(store).map(|(key, _)| key).collect();
        let (old, new): (Vec<_>, Vec<_>) = rows.of_store(store).partition(|(key, _)| copied.contains(key));
        for (key, value) in old.into_iter().chain(new) {
            if value.len() <= MAX_VALUE && left_to_others + cost(key, value) <= room {
                room -= cost(key, value);
                copies.insert(Name { store, key: key.to_vec() }, Some(value.to_vec()));
            }
        }
    }
    copies
}
