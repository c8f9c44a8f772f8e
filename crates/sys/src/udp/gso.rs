//! Remembers the routes on which UDP GSO fails. The kernel decides per route: IPsec and some devices return `EIO`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, Once, PoisonError};
use std::time::{Duration, Instant};

/// GSO is tried again after this long, because the route may have changed.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Further routes cost one failed send per batch.
const MAX_ROUTES: usize = 4096;

/// Destination and source address.
type Route = (IpAddr, Option<IpAddr>);

/// One socket's routes without GSO.
#[derive(Debug, Default)]
pub(super) struct GsoFallback {
    /// Spares the lock and the clock on hosts where GSO never fails.
    has_failed: AtomicBool,
    retry_at: Mutex<BTreeMap<Route, Instant>>,
}

impl GsoFallback {
    pub(super) fn is_disabled(&self, route: Route, now: impl FnOnce() -> Instant) -> bool {
        self.has_failed.load(Relaxed)
            && self.retry_at.lock().unwrap_or_else(PoisonError::into_inner).get(&route).is_some_and(|at| now() < *at)
    }

    pub(super) fn disable(&self, route: Route, now: Instant) {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            tracing::warn!(to = %route.0, "a route does not support UDP GSO; encrypted throughput on it is reduced");
        });
        let mut retry_at = self.retry_at.lock().unwrap_or_else(PoisonError::into_inner);
        retry_at.retain(|_, at| now < *at);
        if retry_at.len() < MAX_ROUTES {
            retry_at.insert(route, now + RETRY_AFTER);
        }
        self.has_failed.store(true, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_affects_one_route_until_the_retry() {
        let (fallback, now) = (GsoFallback::default(), Instant::now());
        let [failed, other] = [1, 2].map(|host| (IpAddr::from([192, 0, 2, host]), None));
        fallback.disable(failed, now);
        assert!(fallback.is_disabled(failed, || now));
        assert!(!fallback.is_disabled(other, || now));
        assert!(!fallback.is_disabled(failed, || now + RETRY_AFTER));
    }
}
