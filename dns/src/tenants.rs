//! The namespaces of the local pods, between which the [concurrency limits](crate::concurrency_limit) are divided.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use meshwork_api::quota::Overflow;

/// How long a refusal is reported.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Tenants(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    pods: HashMap<IpAddr, Pod>,
    namespaces: usize,
}

#[derive(Debug)]
struct Pod {
    namespace: Arc<str>,
    name: String,
    refused_at: Option<Instant>,
}

impl Tenants {
    /// Replaces the pods, each given by an address, its namespace and its name.
    pub(crate) fn set<'a>(&self, pods: impl Iterator<Item = (IpAddr, &'a str, &'a str)>) {
        let mut known = self.known();
        let before = std::mem::take(&mut known.pods);
        for (address, namespace, name) in pods.filter(|(_, namespace, _)| !namespace.is_empty()) {
            let same = before.get(&address).filter(|pod| *pod.namespace == *namespace && pod.name == name);
            let refused_at = same.and_then(|pod| pod.refused_at);
            known.pods.insert(address, Pod { namespace: namespace.into(), name: name.to_owned(), refused_at });
        }
        let namespaces = known.pods.values().map(|pod| &pod.namespace).collect::<HashSet<_>>().len();
        known.namespaces = namespaces;
    }

    /// A client's namespace, and the number of namespaces that have pods on this node.
    pub(crate) fn namespace_of(&self, client: IpAddr) -> (Option<Arc<str>>, usize) {
        let known = self.known();
        (known.pods.get(&client).map(|pod| Arc::clone(&pod.namespace)), known.namespaces)
    }

    pub(crate) fn note_refusal(&self, client: IpAddr) {
        self.known().pods.entry(client).and_modify(|pod| pod.refused_at = Some(Instant::now()));
    }

    pub(crate) fn overflows(&self) -> Vec<Overflow> {
        let known = self.known();
        let refused = known.pods.values().filter(|pod| pod.refused_at.is_some_and(|at| at.elapsed() < REFUSAL_TIMEOUT));
        let message = "DNS queries were refused, because its namespace had used up its share of the node's concurrent \
                       lookups or TCP connections; send fewer at once, or check the upstream servers";
        Overflow::of_node("Pod", refused.map(|pod| (&*pod.namespace, pod.name.as_str())), message)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
