//! A concurrency limit with a cap per client and a share per namespace, so that neither can starve the others.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use meshwork_api::quota::may_hold;

use crate::tenants::Tenants;

/// Counts the permits in use.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimit {
    max: usize,
    max_per_client: usize,
    tenants: Arc<Tenants>,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by_client: HashMap<IpAddr, usize>,
    by_namespace: HashMap<Arc<str>, usize>,
}

/// A permit, released on drop.
pub(crate) struct Permit {
    limit: Arc<ConcurrencyLimit>,
    client: IpAddr,
    namespace: Option<Arc<str>>,
}

impl ConcurrencyLimit {
    /// Creates a limiter with a total and a per-client maximum.
    pub(crate) fn new(max: usize, max_per_client: usize, tenants: Arc<Tenants>) -> Arc<Self> {
        Arc::new(Self { max, max_per_client, tenants, taken: Mutex::default() })
    }

    /// Acquires a permit; `None` if a limit is reached.
    pub(crate) fn take(self: &Arc<Self>, client: IpAddr) -> Option<Permit> {
        let mut taken = self.taken();
        let its = taken.by_client.get(&client).copied().unwrap_or(0);
        if taken.all >= self.max || its >= self.max_per_client {
            return None;
        }
        let namespace = self.tenants.namespace_of(client);
        if let Some(namespace) = &namespace {
            let own = taken.by_namespace.get(namespace).copied().unwrap_or(0);
            // The last quarter stays for the host. One namespace then cannot occupy all upstream sockets either.
            if !may_hold(self.max / 4 * 3, taken.by_namespace.values().sum::<usize>() - own, own + 1) {
                self.tenants.note_refusal(client);
                return None;
            }
            taken.by_namespace.insert(Arc::clone(namespace), own + 1);
        }
        taken.all += 1;
        taken.by_client.insert(client, its + 1);
        Some(Permit { limit: Arc::clone(self), client, namespace })
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.limit.taken();
        taken.all -= 1;
        decrement(&mut taken.by_client, self.client);
        if let Some(namespace) = self.namespace.take() {
            decrement(&mut taken.by_namespace, namespace);
        }
    }
}

fn decrement<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: K) {
    let left = counts.remove(&key).unwrap_or(0).saturating_sub(1);
    if left > 0 {
        counts.insert(key, left);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_exhaust_the_limit() {
        let limit = ConcurrencyLimit::new(3, 2, Arc::default());
        let [one, other]: [IpAddr; 2] = [[10, 32, 0, 2].into(), [10, 32, 0, 3].into()];
        let taken = [limit.take(one), limit.take(one)];
        assert!(taken.iter().all(Option::is_some) && limit.take(one).is_none());
        let last = limit.take(other);
        assert!(last.is_some() && limit.take(other).is_none(), "all are taken");
        drop(taken);
        assert!(limit.take(other).is_some());
        drop(last);
        assert_eq!(limit.taken().by_client.len(), 0);
    }

    #[test]
    fn a_namespace_with_many_pods_leaves_room_for_another() {
        let (tenants, address) = (Arc::<Tenants>::default(), |last: u8| IpAddr::from([10, 32, 0, last]));
        tenants.set((0..=100).map(|last| (address(last), if last == 100 { "shop" } else { "greedy" }, "pod")));
        let limit = ConcurrencyLimit::new(256, 16, Arc::clone(&tenants));
        let held = Vec::from_iter((0..100).flat_map(|last| [last; 16]).filter_map(|last| limit.take(address(last))));
        assert_eq!(
            (held.len(), (0..16).map(|_| limit.take(address(100))).collect::<Option<Vec<_>>>().is_some()),
            (96, true)
        );
        assert!(tenants.overflows().iter().map(|overflow| &overflow.namespace).eq(["greedy"]));
        drop(held);
        assert!(limit.taken().by_namespace.is_empty());
    }
}
