//! Divides the node's map elements among namespaces and Services. No I/O.
//!
//! Namespaces get max-min fair shares, so that large ones cannot displace small ones. Within a namespace the oldest Services come
//! first. The result depends only on the objects, and not on the order in which they arrived.

use std::collections::BTreeMap;

use meshwork_api::quota::Overflow;
use meshwork_kubernetes::ObjectKey;

use super::plan::MAX_ELEMENTS;

/// One namespace may use the total divided by this.
const NAMESPACE_DIVISOR: usize = 4;

/// What a Service needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Demand {
    /// As in its metadata.
    pub(super) created: Option<String>,
    /// Counted only until they exceed [`MAX_ELEMENTS`].
    pub(super) elements: usize,
}

impl Demand {
    fn capped(&self) -> usize {
        self.elements.min(MAX_ELEMENTS)
    }
}

#[derive(Default)]
struct Namespace {
    services: BTreeMap<String, Demand>,
    /// The sum of the capped demands.
    elements: usize,
    /// Services above [`MAX_ELEMENTS`].
    oversized: usize,
}

pub(super) struct Quota {
    total: usize,
    namespaces: BTreeMap<Option<String>, Namespace>,
    /// The limit of a namespace at the last call of [`Self::settle`].
    share: usize,
    /// The grants that are below their Service's capped demand.
    reduced: BTreeMap<ObjectKey, usize>,
    has_changed: bool,
}

impl Quota {
    pub(super) fn new(total: usize) -> Self {
        Self { total, namespaces: BTreeMap::new(), share: 0, reduced: BTreeMap::new(), has_changed: false }
    }

    /// `None` removes the Service. Takes effect with the next [`Self::settle`].
    pub(super) fn set(&mut self, key: &ObjectKey, demand: Option<Demand>) {
        let namespace = self.namespaces.entry(key.namespace.clone()).or_default();
        let old = namespace.services.remove(&key.name);
        self.has_changed |= old != demand;
        let [(old_elements, old_oversized), (elements, oversized)] = [&old, &demand]
            .map(|demand| demand.as_ref().map_or((0, 0), |it| (it.capped(), usize::from(it.elements > MAX_ELEMENTS))));
        namespace.elements = namespace.elements + elements - old_elements;
        namespace.oversized = namespace.oversized + oversized - old_oversized;
        namespace.services.extend(demand.map(|demand| (key.name.clone(), demand)));
        if namespace.services.is_empty() {
            self.namespaces.remove(&key.namespace);
        }
    }

    /// Divides the elements again, and returns the Services whose grant has changed.
    pub(super) fn settle(&mut self) -> Vec<ObjectKey> {
        if !std::mem::take(&mut self.has_changed) {
            return Vec::new();
        }
        self.share = self.fair_share();
        let before = std::mem::take(&mut self.reduced);
        for (name, namespace) in self.namespaces.iter().filter(|(_, namespace)| namespace.elements > self.share) {
            let (mut services, mut room) = (Vec::from_iter(&namespace.services), self.share);
            services.sort_by_key(|(_, demand)| &demand.created);
            for (service, demand) in services {
                if demand.capped() > room {
                    self.reduced.insert(ObjectKey { namespace: name.clone(), name: service.clone() }, room);
                }
                room = room.saturating_sub(demand.capped());
            }
        }
        let keys = before.keys().chain(self.reduced.keys());
        keys.filter(|key| before.get(key) != self.reduced.get(key)).cloned().collect()
    }

    /// The highest limit per namespace under which all namespaces fit in the total.
    fn fair_share(&self) -> usize {
        let limit = self.total / NAMESPACE_DIVISOR;
        let mut demands = Vec::from_iter(self.namespaces.values().map(|namespace| namespace.elements.min(limit)));
        demands.sort_unstable();
        let mut room = self.total;
        for (served, demand) in demands.iter().enumerate() {
            let share = room / (demands.len() - served);
            if *demand > share {
                // Rounded down to four binary digits, or every small change would replan a Service in each large namespace.
                let dropped_bits = share.checked_ilog2().unwrap_or(0).saturating_sub(3);
                let largest_served = demands[..served].last().copied().unwrap_or(0);
                return (share >> dropped_bits << dropped_bits).max(largest_served);
            }
            room -= demand;
        }
        limit
    }

    /// The elements that a Service may have.
    pub(super) fn grant(&self, key: &ObjectKey) -> usize {
        self.reduced.get(key).copied().unwrap_or(MAX_ELEMENTS)
    }

    /// The incomplete Services.
    pub(super) fn overflows(&self) -> Vec<Overflow> {
        let reduced = self.reduced.keys().map(|key| (key.namespace.as_deref().unwrap_or_default(), key.name.as_str()));
        let over_share = "the service proxy serves it only in part or not at all, because its namespace has used up its share \
                          of the map elements; use fewer addresses and ports, or raise --service-proxy-max-elements";
        let namespaces = self.namespaces.iter().filter(|(_, namespace)| namespace.oversized > 0);
        let oversized = namespaces.flat_map(|(name, namespace)| {
            let services = namespace.services.iter().filter(|(_, demand)| demand.elements > MAX_ELEMENTS);
            services.map(move |(service, _)| (name.as_deref().unwrap_or_default(), service.as_str()))
        });
        let too_large = format!(
            "the service proxy serves it only in part, because it needs more than {MAX_ELEMENTS} map elements; give it fewer \
             addresses and ports"
        );
        [Overflow::of_cluster("Service", reduced, over_share), Overflow::of_cluster("Service", oversized, &too_large)]
            .concat()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn grants_are_bounded_fair_and_independent_of_history(
            steps in prop::collection::vec((0..8_u8, 0..4_u8, prop::option::weighted(0.8, 0..200_usize)), 0..80),
        ) {
            let (mut quota, mut demands, mut planned) = (Quota::new(1000), BTreeMap::new(), BTreeMap::new());
            for (namespace, name, elements) in steps {
                let key = ObjectKey { namespace: Some(namespace.to_string()), name: name.to_string() };
                let demand = elements.map(|elements| Demand { created: Some((9 - name).to_string()), elements });
                quota.set(&key, demand.clone());
                demands.insert(key.clone(), demand);
                for key in quota.settle().into_iter().chain([key]) {
                    planned.insert(key.clone(), quota.grant(&key).min(demands[&key].as_ref().map_or(0, Demand::capped)));
                }
            }
            let (mut fresh, mut usage) = (Quota::new(1000), BTreeMap::<_, (usize, usize)>::new());
            demands.iter().for_each(|(key, demand)| fresh.set(key, demand.clone()));
            fresh.settle();
            for (key, elements) in demands.iter().map(|(key, demand)| (key, demand.as_ref().map_or(0, Demand::capped))) {
                prop_assert_eq!(planned[key], fresh.grant(key).min(elements));
                let (wanted, granted) = usage.entry(&key.namespace).or_default();
                (*wanted, *granted) = (*wanted + elements, *granted + planned[key]);
            }
            prop_assert!(usage.values().map(|(_, granted)| granted).sum::<usize>() <= 1000);
            prop_assert!(usage.values().all(|(wanted, granted)| *granted <= 250 && (*wanted > 1000 / 8 || granted == wanted)));
            prop_assert_eq!(quota.overflows().is_empty(), usage.values().all(|(wanted, granted)| granted == wanted));
        }
    }
}
