//! Passes the changes of one kind to another thread without waiting for it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use meshwork_kubernetes::{Listener, ObjectKey, WatchEvent};
use tokio::sync::Notify;

/// Holds only the latest change of each object, which bounds its size.
#[derive(Default)]
pub(crate) struct Inbox<K> {
    /// The changes, and whether a list has been completed.
    pending: Mutex<(BTreeMap<ObjectKey, WatchEvent<K>>, bool)>,
    changed: Notify,
}

impl<K> Inbox<K> {
    pub(crate) fn listener(&self, key_of: fn(&K) -> ObjectKey) -> impl Listener<K> {
        move |event: WatchEvent<K>| {
            let (changes, is_listed) = &mut *self.pending.lock().unwrap_or_else(PoisonError::into_inner);
            match &event {
                WatchEvent::Put(object) => drop(changes.insert(key_of(object), event)),
                WatchEvent::Gone(key) => drop(changes.insert(key.clone(), event)),
                WatchEvent::Listed => *is_listed = true,
            }
            self.changed.notify_one();
            ControlFlow::Continue(())
        }
    }

    /// Waits for changes. They are reordered, so they must take effect together. Cancelling the wait loses none.
    pub(crate) async fn take(&self) -> impl Iterator<Item = WatchEvent<K>> {
        self.changed.notified().await;
        let (changes, is_listed) = std::mem::take(&mut *self.pending.lock().unwrap_or_else(PoisonError::into_inner));
        changes.into_values().chain(is_listed.then_some(WatchEvent::Listed))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use meshwork_kubernetes::WatchEvent::{Gone, Listed, Put};

    use super::*;

    #[test]
    fn a_slow_consumer_gets_the_latest_changes_before_the_end_of_the_list() {
        let (inbox, key) = (Inbox::default(), |it: &(char, u8)| ObjectKey { namespace: None, name: it.0.into() });
        let events = [Put(('a', 1)), Put(('b', 1)), Listed, Gone(key(&('b', 1))), Put(('a', 2))];
        assert!(events.into_iter().try_for_each(inbox.listener(key)).is_continue());
        let taken = Vec::from_iter(inbox.take().now_or_never().unwrap());
        assert!(matches!(taken[..], [Put(('a', 2)), Gone(_), Listed]), "{taken:?}");
        assert!(inbox.take().now_or_never().is_none());
    }
}
