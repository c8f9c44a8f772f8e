//! Divides the quotas that namespaces share, and describes the objects that do not fit. No I/O.
//!
//! What can be taken back is divided with [`divide`], and what cannot is admitted with [`may_hold`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Objects reported per quota. Each costs a Kubernetes event.
const MAX_OBJECTS: usize = 32;

/// Namespaces per quota that get a line of their own in `meshctl status`. The others share one.
const MAX_WARNINGS: usize = 4;

/// Orders items so that every prefix is max-min fair between namespaces. `demand` gives an item's namespace and cost.
/// The items of one namespace keep their order.
pub fn fair_order<T>(items: impl IntoIterator<Item = T>, demand: impl Fn(&T) -> (&str, usize)) -> Vec<T> {
    let items = Vec::from_iter(items);
    let mut totals = BTreeMap::<&str, usize>::new();
    let ranks = Vec::from_iter(items.iter().map(|item| {
        let (namespace, cost) = demand(item);
        let total = totals.entry(namespace).or_default();
        *total = total.saturating_add(cost);
        *total
    }));
    let mut ranked = Vec::from_iter(ranks.into_iter().zip(items));
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, item)| item).collect()
}

/// Splits items into those that fit in `room`, which is reduced by their cost, and the rest.
///
/// A namespace that needs no more than an equal share gets all its items. One alone can use the whole room.
pub fn divide<T>(
    room: &mut usize,
    items: impl IntoIterator<Item = T>,
    demand: impl Fn(&T) -> (&str, usize),
) -> (Vec<T>, Vec<T>) {
    fair_order(items, &demand).into_iter().partition(|item| {
        let left = room.checked_sub(demand(item).1);
        *room = left.unwrap_or(*room);
        left.is_some()
    })
}

/// Whether a namespace may grow to `own` while the others hold `others`: it must leave as much free as it holds.
#[must_use]
pub const fn may_hold(total: usize, others: usize, own: usize) -> bool {
    own <= total.saturating_sub(others) / 2
}

/// An object that exceeds its namespace's share of a quota.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Overflow {
    /// Its Kubernetes kind: `Pod`, `Service` or `Namespace`.
    pub kind: String,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The effect, the quota and the remedy.
    pub message: String,
    /// Whether all nodes apply this quota to the same objects.
    #[serde(default)]
    pub cluster_wide: bool,
}

impl Overflow {
    /// Describes up to 32 objects, given by namespace and name. Those without a namespace belong to no tenant, and are left out.
    pub fn of_node<'a>(kind: &str, objects: impl IntoIterator<Item = (&'a str, &'a str)>, message: &str) -> Vec<Self> {
        let objects: BTreeSet<_> = objects.into_iter().filter(|(namespace, _)| !namespace.is_empty()).collect();
        let describe = |(namespace, name): (&str, &str)| Self {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            message: message.to_owned(),
            cluster_wide: false,
        };
        fair_order(objects, |(namespace, _)| (*namespace, 1)).into_iter().take(MAX_OBJECTS).map(describe).collect()
    }

    /// Like [`Self::of_node`], for a quota that all nodes apply alike.
    pub fn of_cluster<'a>(
        kind: &str,
        objects: impl IntoIterator<Item = (&'a str, &'a str)>,
        message: &str,
    ) -> Vec<Self> {
        Self::of_node(kind, objects, message).into_iter().map(|one| Self { cluster_wide: true, ..one }).collect()
    }

    /// The lines for `meshctl status`: one per quota and namespace.
    #[must_use]
    pub fn warnings(overflows: &[Self]) -> Vec<String> {
        let mut by_quota = BTreeMap::<&str, BTreeMap<&str, Vec<&Self>>>::new();
        for one in overflows {
            by_quota.entry(&one.message).or_default().entry(&one.namespace).or_default().push(one);
        }
        let line = |objects: &Vec<&Self>| {
            let Self { kind, namespace, name, message, .. } = objects.first()?;
            let name = if kind == "Namespace" { name.clone() } else { format!("{namespace}/{name}") };
            let others = if objects.len() > 1 { " and others" } else { "" };
            Some(format!("{kind} {name}{others}: {message}"))
        };
        let mut lines = Vec::new();
        for (message, quota) in by_quota {
            lines.extend(quota.values().take(MAX_WARNINGS).filter_map(line));
            let further = Vec::from_iter(quota.keys().copied().skip(MAX_WARNINGS));
            lines.extend((!further.is_empty()).then(|| format!("objects in {}: {message}", further.join(", "))));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_within_an_equal_share_gets_everything_whatever_the_others_ask() {
        for (cost, count) in [(1, 1000), (7, 100), (33, 9), (99, 2), (usize::MAX, 2)] {
            let greedy = ["a", "z"].into_iter().flat_map(|namespace| vec![(namespace, cost); count]);
            let mut room = 99;
            let (granted, refused) =
                divide(&mut room, greedy.chain([("m", 30), ("m", 3)]), |(name, cost)| (*name, *cost));
            assert!(granted.contains(&("m", 30)) && granted.contains(&("m", 3)) && !refused.is_empty(), "{cost}");
            assert_eq!(granted.iter().map(|(_, cost)| cost).sum::<usize>() + room, 99);
        }
        assert_eq!(divide(&mut 99, vec![("a", 1); 100], |(name, cost)| (*name, *cost)).0.len(), 99);
    }

    #[test]
    fn a_holder_leaves_room_for_the_next() {
        let mut used = 0;
        let held = [(); 3].map(|()| {
            let own = (1..).take_while(|own| may_hold(64, used, *own)).count();
            used += own;
            own
        });
        assert_eq!(held, [32, 16, 8]);
        assert!(!may_hold(64, 65, 1));
    }

    #[test]
    fn many_objects_of_one_namespace_do_not_hide_those_of_another() {
        let names = Vec::from_iter((0..100).map(|number| number.to_string()));
        let objects = names.iter().map(|name| ("a", name.as_str())).chain([("b", "web"), ("", "host")]);
        let overflows = Overflow::of_node("Pod", objects, "full");
        assert_eq!(overflows.len(), MAX_OBJECTS);
        assert_eq!(Overflow::warnings(&overflows), ["Pod a/0 and others: full", "Pod b/web: full"]);
        let many = Overflow::of_node("Pod", ["a", "b", "c", "d", "e", "f"].map(|namespace| (namespace, "web")), "full");
        assert_eq!(Overflow::warnings(&many)[3..], ["Pod d/web: full", "objects in e, f: full"]);
    }
}
