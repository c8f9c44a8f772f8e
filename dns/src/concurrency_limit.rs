//! A concurrency limit with a cap per client and a share per namespace, so that neither can starve the others.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::tenants::Tenants;

/// Counts the permits in use.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimit {
    max: usize,
    max_per_client: usize,
    /// What several namespaces divide.
    shared: usize,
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
    /// Creates a limiter with a total and a per-client maximum. Several namespaces together get at most `shared` permits.
    pub(crate) fn new(max: usize, max_per_client: usize, shared: usize, tenants: Arc<Tenants>) -> Arc<Self> {
        Arc::new(Self { max, max_per_client, shared, tenants, taken: Mutex::default() })
    }

    /// Acquires a permit; `None` if a limit is reached.
    pub(crate) fn take(self: &Arc<Self>, client: IpAddr) -> Option<Permit> {
        let mut taken = self.taken();
        let its = taken.by_client.get(&client).copied().unwrap_or(0);
        if taken.all >= self.max || its >= self.max_per_client {
            return None;
        }
        let (namespace, namespaces) = self.tenants.namespace_of(client);
        if let Some(namespace) = &namespace {
            let own = taken.by_namespace.get(namespace).copied().unwrap_or(0);
            if namespaces > 1 && !self.leaves_room(&taken, own + 1, namespaces) {
                self.tenants.note_refusal(client);
                return None;
            }
            taken.by_namespace.insert(Arc::clone(namespace), own + 1);
        }
        taken.all += 1;
        taken.by_client.insert(client, its + 1);
        Some(Permit { limit: Arc::clone(self), client, namespace })
    }

    /// Whether a namespace that grows to `own` permits leaves a margin for the host and for each namespace that has fewer.
    /// The margins total at most a quarter. Permits are short-lived, so busy namespaces converge on equal shares.
    fn leaves_room(&self, taken: &Taken, own: usize, namespaces: usize) -> bool {
        let margin = (self.shared / (4 * namespaces).max(16)).max(1);
        let larger = taken.by_namespace.values().filter(|count| **count >= own).count();
        let margins = (namespaces.saturating_sub(larger) * margin).min(self.shared / 4);
        // A namespace needs no margin of others to reach its own.
        let margins = if own <= margin { 0 } else { margins };
        taken.by_namespace.values().sum::<usize>() + margins < self.shared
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
        let limit = ConcurrencyLimit::new(3, 2, 3, Arc::default());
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

    fn address(last: u8) -> IpAddr {
        [10, 32, 0, last].into()
    }

    /// A limit of 256 on a node whose pods 0 to 99 belong to `greedy`, and pod 100 to `last`.
    fn limit_with(last: &str) -> Arc<ConcurrencyLimit> {
        let tenants = Arc::<Tenants>::default();
        tenants.set((0..=100).map(|pod| (address(pod), if pod == 100 { last } else { "greedy" }, "pod")));
        ConcurrencyLimit::new(256, 256, 256, tenants)
    }

    fn take_all(limit: &Arc<ConcurrencyLimit>, pod: u8) -> Vec<Permit> {
        std::iter::from_fn(|| limit.take(address(pod))).collect()
    }

    #[test]
    fn a_nodes_only_namespace_can_use_the_whole_limit() {
        let limit = limit_with("greedy");
        assert_eq!((take_all(&limit, 0).len(), limit.tenants.overflows()), (256, Vec::new()));
    }

    #[test]
    fn a_namespace_with_many_pods_leaves_room_for_another() {
        let limit = limit_with("shop");
        let mut greedy = take_all(&limit, 0);
        assert_eq!((greedy.len(), take_all(&limit, 1).len()), (224, 0));
        assert!(limit.tenants.overflows().iter().all(|overflow| overflow.namespace == "greedy"));
        assert_eq!(limit.tenants.overflows().len(), 1);
        let mut shop = take_all(&limit, 100);
        assert_eq!((shop.len(), take_all(&limit, 200).len()), (16, 16), "the host has a margin too");

        // The larger namespace asks first for each permit that it returns.
        for _ in 0..256 {
            greedy.pop();
            greedy.extend(take_all(&limit, 0));
            shop.extend(take_all(&limit, 100));
        }
        assert!(shop.len() >= 112 && greedy.len() >= 112, "{} and {}", shop.len(), greedy.len());
        drop((greedy, shop));
        assert!(limit.taken().by_namespace.is_empty());
    }
}
