//! The addresses of Kubernetes Services that this node should attract. The service proxy forwards their traffic.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures_util::future::LocalBoxFuture;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use meshwork_api::model::BgpPrefixKind as Kind;
use meshwork_api::quota::{Overflow, divide};
use meshwork_kubernetes::{Churn, DiskCache, Mirror, Monitor, ObjectKey, Server, Watch, WatchEvent};
use serde_json::Value;

use crate::cluster_watch::{Consumer, Inbox};
use crate::config::{Config, OutsideAccess};

/// In the state directory. With it, a restart during an API server outage keeps the routes.
pub(super) const CACHE_DIRECTORY: &str = "bgp-cache";

/// Enough for 10,000 dual-stack Services with a load balancer each.
const MAX_ADDRESSES: usize = 40_000;

/// A Node with this label, whatever its value, attracts no traffic for Services.
const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

const SERVICE_FIELDS: &[&str] = &[
    "spec.type",
    "spec.clusterIPs",
    "spec.externalIPs",
    "spec.externalTrafficPolicy",
    "spec.internalTrafficPolicy",
    "status.loadBalancer.ingress.ip",
    "status.loadBalancer.ingress.ipMode",
];
const SLICE_FIELDS: &[&str] = &["metadata.labels", "addressType", "endpoints.nodeName", "endpoints.conditions.ready"];

/// An address of a Service that lies in a configured range.
#[derive(Debug, PartialEq, Eq)]
struct Address {
    kind: Kind,
    address: IpAddr,
    needs_local_endpoint: bool,
}

/// Holds only the objects that can lead to a route. No I/O.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    access: OutsideAccess,
    node: String,
    services: BTreeMap<ObjectKey, Vec<Address>>,
    /// The slices with a ready endpoint on this node: their Service, and whether they are IPv6.
    local_slices: BTreeMap<ObjectKey, (ObjectKey, bool)>,
    is_excluded: bool,
    /// Whether Services, slices and the Node have been listed.
    listed: [bool; 3],
    has_changed: bool,
}

impl Catalog {
    pub(super) fn new(access: OutsideAccess, node: String) -> Self {
        Self { access, node, ..Self::default() }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.listed == [true; 3]
    }

    pub(super) const fn take_changed(&mut self) -> bool {
        std::mem::replace(&mut self.has_changed, false)
    }

    /// The addresses within each namespace's share, and the Services that exceed it. Load balancers come first and external
    /// IPs, which any tenant can add, last. An address may be repeated.
    pub(super) fn addresses(&self) -> (Vec<(IpAddr, Kind)>, Vec<Overflow>) {
        if self.is_excluded || !self.listed[2] {
            return Default::default();
        }
        let local: BTreeSet<_> = self.local_slices.values().map(|(service, is_v6)| (service, *is_v6)).collect();
        let mut addresses = Vec::new();
        for (service, candidates) in &self.services {
            let name = (service.namespace.as_deref().unwrap_or_default(), service.name.as_str());
            let is_served =
                |it: &&Address| !it.needs_local_endpoint || local.contains(&(service, it.address.is_ipv6()));
            addresses.extend(candidates.iter().filter(is_served).map(|it| (name, it)));
        }
        let priority = |(_, it): &((&str, &str), &Address)| (it.kind != Kind::LoadBalancer, it.kind);
        addresses.sort_by_key(priority);
        let (mut granted, refused) = divide(&mut { MAX_ADDRESSES }, addresses, |((namespace, _), _)| (*namespace, 1));
        granted.sort_by_key(priority);
        let message = format!(
            "BGP does not announce all its addresses, because its namespace has used up its share of {MAX_ADDRESSES} routes; \
             use fewer addresses, or narrow the announced ranges"
        );
        (
            granted.iter().map(|(_, it)| (it.address, it.kind)).collect(),
            Overflow::of_cluster("Service", refused.iter().map(|(name, _)| *name), &message),
        )
    }

    fn service(&mut self, event: WatchEvent<Value>) {
        self.has_changed |= match event {
            WatchEvent::Put(object) => {
                let addresses = Some(self.addresses_of(&object)).filter(|addresses| !addresses.is_empty());
                update(&mut self.services, ObjectKey::of_json(&object), addresses)
            }
            WatchEvent::Gone(key) => update(&mut self.services, key, None),
            WatchEvent::Listed => !std::mem::replace(&mut self.listed[0], true),
        };
    }

    fn slice(&mut self, event: WatchEvent<Value>) {
        self.has_changed |= match event {
            WatchEvent::Put(object) => {
                let (key, node) = (ObjectKey::of_json(&object), self.node.as_str());
                // An endpoint without the condition counts as ready.
                let is_local =
                    items(&object["endpoints"]).any(|it| it["nodeName"] == node && it["conditions"]["ready"] != false);
                let name = object["metadata"]["labels"]["kubernetes.io/service-name"].as_str().filter(|_| is_local);
                let service = name.map(|name| ObjectKey { namespace: key.namespace.clone(), name: name.to_owned() });
                update(&mut self.local_slices, key, service.map(|service| (service, object["addressType"] == "IPv6")))
            }
            WatchEvent::Gone(key) => update(&mut self.local_slices, key, None),
            WatchEvent::Listed => !std::mem::replace(&mut self.listed[1], true),
        };
    }

    fn own_node(&mut self, event: WatchEvent<Value>) {
        let before = (self.is_excluded, self.listed);
        match event {
            WatchEvent::Put(object) => self.is_excluded = object["metadata"]["labels"].get(EXCLUDED_LABEL).is_some(),
            WatchEvent::Gone(_) => {}
            WatchEvent::Listed => self.listed[2] = true,
        }
        self.has_changed |= before != (self.is_excluded, self.listed);
    }

    /// The label is deliberate on some nodes, but if all have it, no Service is reachable from outside.
    pub(super) fn warning(&self) -> Option<String> {
        self.is_excluded
            .then(|| format!("BGP announces no Service addresses while the Node has the label {EXCLUDED_LABEL}"))
    }

    fn addresses_of(&self, service: &Value) -> Vec<Address> {
        let spec = &service["spec"];
        // The service proxy leaves the address of a proxying load balancer alone.
        let ingress = items(&service["status"]["loadBalancer"]["ingress"])
            .filter(|ingress| spec["type"] == "LoadBalancer" && ingress["ipMode"] != "Proxy");
        let all = (items(&spec["clusterIPs"]).map(|address| (Kind::ClusterIp, address)))
            .chain(items(&spec["externalIPs"]).map(|address| (Kind::ExternalIp, address)))
            .chain(ingress.map(|ingress| (Kind::LoadBalancer, &ingress["ip"])));
        let in_range = |(kind, address): (Kind, &Value)| {
            let address = address.as_str()?.parse().ok().filter(|address| self.access.covers(kind, *address))?;
            let policy = if kind == Kind::ClusterIp { "internalTrafficPolicy" } else { "externalTrafficPolicy" };
            Some(Address { kind, address, needs_local_endpoint: spec[policy] == "Local" })
        };
        all.filter_map(in_range).collect()
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns whether the entry changed.
fn update<T: PartialEq>(map: &mut BTreeMap<ObjectKey, T>, key: ObjectKey, value: Option<T>) -> bool {
    let has_changed = map.get(&key) != value.as_ref();
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
    has_changed
}

/// Carries objects from the cluster watch to the speaker's thread.
#[derive(Default)]
pub(super) struct Feed {
    server: Option<Server>,
    pub(super) monitor: Monitor,
    services: Inbox<Value>,
    slices: Inbox<Value>,
    node: Inbox<Value>,
}

impl Feed {
    pub(super) fn new(server: Option<Server>) -> Self {
        Self { monitor: server.as_ref().map(Monitor::new).unwrap_or_default(), server, ..Self::default() }
    }

    /// Keeps the catalog up to date. Never returns.
    pub(super) async fn run(&self, catalog: &RefCell<Catalog>) {
        loop {
            tokio::select! {
                events = self.services.take() => events.for_each(|event| catalog.borrow_mut().service(event)),
                events = self.slices.take() => events.for_each(|event| catalog.borrow_mut().slice(event)),
                events = self.node.take() => events.for_each(|event| catalog.borrow_mut().own_node(event)),
            }
            // A stream of changes must not delay keepalives.
            tokio::task::yield_now().await;
        }
    }
}

impl Consumer for Feed {
    fn mirror<'a>(&'a self, config: &'a Config) -> LocalBoxFuture<'a, Option<Mirror<'a>>> {
        Box::pin(async move {
            let connection = self.monitor.connect(self.server.as_ref()?).await;
            let client = || connection.client.clone();
            let cache = DiskCache::new(config.state_dir.join(CACHE_DIRECTORY), &connection);
            let mut mirror = Mirror::new(&self.monitor, Some(cache));
            let services = Watch::new(Api::<Service>::all(client())).fields(SERVICE_FIELDS).heartbeat();
            mirror.add(services, Churn::Low, self.services.listener(ObjectKey::of_json));
            let slices = Watch::new(Api::<EndpointSlice>::all(client())).fields(SLICE_FIELDS);
            mirror.add(slices, Churn::High, self.slices.listener(ObjectKey::of_json));
            let node = Watch::new(Api::<Node>::all(client())).object(&config.nickname).fields(&["metadata.labels"]);
            mirror.add_recent(node.skip_if_forbidden(), Churn::Low, self.node.listener(ObjectKey::of_json));
            Some(mirror)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_address_needs_its_own_range_and_with_a_local_policy_an_endpoint_of_its_family() {
        let range = |text: &str| text.split(' ').map(|range| range.parse().unwrap()).collect();
        let (external_ips, load_balancer_ips) = (range("192.0.2.0/24"), range("203.0.113.0/24 2001:db8::/64"));
        let access =
            OutsideAccess { cluster_ips: range("10.96.0.0/12"), external_ips, load_balancer_ips, ..Default::default() };
        let mut catalog = Catalog::new(access, "n1".to_owned());
        catalog.own_node(WatchEvent::Listed);
        let ingress =
            json!([{ "ip": "203.0.113.1" }, { "ip": "2001:db8::1" }, { "ip": "203.0.113.2", "ipMode": "Proxy" }, {}]);
        catalog.service(WatchEvent::Put(json!({
            "metadata": { "namespace": "shop", "name": "web" },
            "spec": {
                "type": "LoadBalancer", "externalTrafficPolicy": "Local", "clusterIPs": ["10.96.0.9", "None"],
                "externalIPs": ["192.0.2.1", "203.0.113.9", "8.8.8.8", 7],
            },
            "status": { "loadBalancer": { "ingress": ingress } },
        })));
        let mut with_endpoint = |namespace: &str, endpoint: Value| {
            let metadata =
                json!({ "namespace": namespace, "name": "a", "labels": { "kubernetes.io/service-name": "web" } });
            catalog.slice(WatchEvent::Put(
                json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": [endpoint] }),
            ));
            Vec::from_iter(catalog.addresses().0.iter().map(|(address, _)| address.to_string())).join(" ")
        };
        assert_eq!(with_endpoint("blog", json!({ "nodeName": "n1" })), "10.96.0.9");
        assert_eq!(with_endpoint("shop", json!({ "nodeName": "n2" })), "10.96.0.9");
        assert_eq!(with_endpoint("shop", json!({ "nodeName": "n1" })), "203.0.113.1 10.96.0.9 192.0.2.1");
        assert_eq!(with_endpoint("shop", json!({ "nodeName": "n1", "conditions": { "ready": false } })), "10.96.0.9");
    }

    #[test]
    fn one_namespaces_addresses_do_not_displace_anothers() {
        let access = OutsideAccess { external_ips: vec!["198.18.0.0/15".parse().unwrap()], ..Default::default() };
        let mut catalog = Catalog::new(access, "n1".to_owned());
        catalog.own_node(WatchEvent::Listed);
        let many = Vec::from_iter((0..MAX_ADDRESSES).map(|number| format!("198.18.{}.{}", number / 256, number % 256)));
        for (namespace, addresses) in [("greedy", json!(many)), ("shop", json!(["198.19.0.1"]))] {
            let metadata = json!({ "namespace": namespace, "name": "web" });
            catalog.service(WatchEvent::Put(json!({ "metadata": metadata, "spec": { "externalIPs": addresses } })));
        }
        let (addresses, overflows) = catalog.addresses();
        assert!(addresses.len() == MAX_ADDRESSES && addresses.contains(&([198, 19, 0, 1].into(), Kind::ExternalIp)));
        assert!(overflows.iter().map(|overflow| &overflow.namespace).eq(["greedy"]));
    }
}
