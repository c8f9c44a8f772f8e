//! Counts the users of each rule and element, and turns what changed into a transaction. No I/O.

use std::collections::BTreeMap;

use meshwork_sys::netlink::Batch;

use super::chains;
use crate::datapath::kernel::PROXY_TABLE;
use crate::datapath::kernel::balancer::{self, Item};

#[derive(Debug, Default)]
pub(super) struct Ledger {
    users: BTreeMap<Item, u32>,
    /// Items that are to be added (true) or deleted. `None` while the kernel's contents are unknown.
    pending: Option<BTreeMap<Item, bool>>,
    backends: usize,
}

impl Ledger {
    pub(super) fn replace(&mut self, old: impl IntoIterator<Item = Item>, new: impl IntoIterator<Item = Item>) {
        // Additions come first, so that an item in both lists never becomes pending.
        for item in new {
            let users = self.users.entry(item).or_default();
            *users += 1;
            if *users == 1 {
                self.note(item, true);
            }
        }
        for item in old {
            let Some(users) = self.users.get_mut(&item) else { continue };
            *users -= 1;
            if *users == 0 {
                self.users.remove(&item);
                self.note(item, false);
            }
        }
    }

    fn note(&mut self, item: Item, is_added: bool) {
        if matches!(item, Item::Backend(..)) {
            self.backends = if is_added { self.backends + 1 } else { self.backends - 1 };
        }
        // An item that is pending already had the opposite change.
        if let Some(pending) = &mut self.pending
            && pending.remove(&item).is_none()
        {
            pending.insert(item, is_added);
        }
    }

    pub(super) fn backends(&self) -> usize {
        self.backends
    }

    pub(super) fn needs_reload(&self) -> bool {
        self.pending.is_none()
    }

    /// Makes the next batch replace everything.
    pub(super) fn invalidate(&mut self) {
        self.pending = None;
    }

    /// The transaction that brings the kernel up to date. If it fails, call [`Self::invalidate`].
    pub(super) fn take_batch(&mut self) -> Batch {
        let mut batch = Batch::new(PROXY_TABLE);
        match self.take_pending() {
            Some([removed, added]) => balancer::update(&mut batch, &removed, &added, self.users.keys()),
            None => {
                chains::reset(&mut batch);
                self.users.keys().for_each(|item| item.add_to(&mut batch));
            }
        }
        batch
    }

    /// The items to delete and to add.
    pub(super) fn take_pending(&mut self) -> Option<[Vec<Item>; 2]> {
        let pending = self.pending.replace(BTreeMap::new())?;
        let of_kind = |wanted| pending.iter().filter(move |(_, is_added)| **is_added == wanted).map(|(item, _)| *item);
        Some([false, true].map(|wanted| of_kind(wanted).collect()))
    }
}
