//! Holds the cluster's Services and slices, and recomputes the frontends of those that changed. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use meshwork_api::fault::{Fault, code};
use meshwork_api::quota::Overflow;
use meshwork_kubernetes::{ObjectKey, WatchEvent};
use serde::{Deserialize, Serialize};

use super::objects::{NodeObject, Service, Slice};
use super::plan::{self, Binding, Site};
use super::quota::{Demand, Quota};
use crate::services::Frontend;

/// Each address multiplies the elements of every node port.
const MAX_NODE_PORT_ADDRESSES: usize = 32;

/// What a Service's health-check node port reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HealthCheck {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) local_endpoints: usize,
}

/// By port.
pub(super) type HealthChecks = BTreeMap<u16, HealthCheck>;

/// A frontend whose binding was replaced.
pub(super) struct Change {
    pub(super) frontend: Frontend,
    pub(super) before: Option<Arc<Binding>>,
    pub(super) after: Option<Arc<Binding>>,
}

/// The result of [`Catalog::take_changes`].
#[derive(Default)]
pub(super) struct Changes {
    pub(super) frontends: Vec<Change>,
    /// All health checks, if any has changed.
    pub(super) health_checks: Option<HealthChecks>,
}

#[derive(Default)]
struct Entry {
    /// Slices can arrive before their Service, and outlive it.
    service: Option<Arc<Service>>,
    slices: Vec<Slice>,
    claims: Vec<Arc<Binding>>,
    health_port: Option<u16>,
}

pub(super) struct Catalog {
    site: Site,
    node: Option<NodeObject>,
    /// Replace the addresses of the Node object.
    selected_addresses: Option<BTreeSet<IpAddr>>,
    /// Whether Services, slices and the Node have been listed.
    listed: [bool; 3],
    entries: BTreeMap<ObjectKey, Entry>,
    /// The Service of each slice, which a deletion event does not name.
    owners: BTreeMap<ObjectKey, ObjectKey>,
    dirty: BTreeSet<ObjectKey>,
    /// The bindings of each frontend, the one in force first.
    claims: BTreeMap<Frontend, Vec<Arc<Binding>>>,
    health_checks: HealthChecks,
    service_count: usize,
    quota: Quota,
}

impl Catalog {
    pub(super) fn new(node_name: String, max_elements: usize) -> Self {
        let (site, quota) = (Site { name: node_name, ..Site::default() }, Quota::new(max_elements));
        let (node, selected_addresses, listed, entries, owners, dirty, claims, health_checks) = Default::default();
        Self {
            site,
            node,
            selected_addresses,
            listed,
            entries,
            owners,
            dirty,
            claims,
            health_checks,
            service_count: 0,
            quota,
        }
    }

    pub(super) fn on_service(&mut self, event: WatchEvent<Service>) {
        match event {
            WatchEvent::Put(service) => {
                let entry = self.touch(service.metadata.key());
                entry.service = Some(Arc::new(service));
            }
            WatchEvent::Gone(key) => self.touch(key).service = None,
            WatchEvent::Listed => self.listed[0] = true,
        }
    }

    pub(super) fn on_slice(&mut self, event: WatchEvent<Slice>) {
        match event {
            WatchEvent::Put(mut slice) => {
                let key = slice.metadata.key();
                self.remove_slice(&key);
                if let Some(owner) = slice.take_owner() {
                    self.owners.insert(key, owner.clone());
                    let slices = &mut self.touch(owner).slices;
                    // Most Services have one slice, and the default growth would reserve four.
                    slices.reserve_exact(1);
                    slices.push(slice);
                }
            }
            WatchEvent::Gone(key) => self.remove_slice(&key),
            WatchEvent::Listed => self.listed[1] = true,
        }
    }

    pub(super) fn on_node(&mut self, event: WatchEvent<NodeObject>) {
        match event {
            WatchEvent::Put(node) => self.node = Some(node),
            WatchEvent::Gone(_) => self.node = None,
            WatchEvent::Listed => self.listed[2] = true,
        }
        self.update_site();
    }

    pub(super) fn select_node_port_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        self.selected_addresses = Some(addresses);
        self.update_site();
    }

    fn touch(&mut self, service: ObjectKey) -> &mut Entry {
        self.dirty.insert(service.clone());
        self.entries.entry(service).or_default()
    }

    fn remove_slice(&mut self, key: &ObjectKey) {
        if let Some(owner) = self.owners.remove(key) {
            self.touch(owner).slices.retain(|slice| slice.metadata.name != key.name);
        }
    }

    /// A deleted Node leaves its zone and addresses in force, so that a load balancer can drain it.
    fn update_site(&mut self) {
        let mut site = self.site.clone();
        if let Some(node) = &self.node {
            (site.zone, site.node_port_addresses) = (node.zone().map(str::to_owned), node.addresses().collect());
        }
        let addresses = self.selected_addresses.as_ref().unwrap_or(&site.node_port_addresses);
        site.node_port_addresses = addresses.iter().copied().take(MAX_NODE_PORT_ADDRESSES).collect();
        if site != self.site {
            self.site = site;
            self.dirty.extend(self.entries.keys().cloned());
        }
    }

    /// `None` until all kinds are listed: a partial view would remove Services that work.
    pub(super) fn take_changes(&mut self) -> Option<Changes> {
        if !self.is_listed() {
            return None;
        }
        for (key, entry) in self.dirty.iter().filter_map(|key| self.entries.get_key_value(key)) {
            let demand = entry.service.as_ref().map(|service| Demand {
                created: service.metadata.creation_timestamp.clone(),
                elements: plan::elements(service, &entry.slices, &self.site),
            });
            self.quota.set(key, demand);
        }
        self.dirty.extend(self.quota.settle());
        let (mut before, mut has_new_checks) = (BTreeMap::new(), false);
        for key in std::mem::take(&mut self.dirty) {
            let Some(mut entry) = self.entries.remove(&key) else { continue };
            self.rebind(&key, &mut entry, &mut before);
            has_new_checks |= self.update_health_check(&key, &mut entry);
            if entry.service.is_some() || !entry.slices.is_empty() {
                self.entries.insert(key, entry);
            }
        }
        let change = |(frontend, before)| Change { frontend, before, after: self.binding(frontend).cloned() };
        let frontends = before.into_iter().map(change).collect();
        Some(Changes { frontends, health_checks: has_new_checks.then(|| self.health_checks.clone()) })
    }

    /// Replaces a Service's claims, and records in `before` what was in force at each frontend.
    fn rebind(&mut self, key: &ObjectKey, entry: &mut Entry, before: &mut BTreeMap<Frontend, Option<Arc<Binding>>>) {
        let room = self.quota.grant(key);
        let new = entry.service.iter().flat_map(|service| plan::bindings(service, &entry.slices, &self.site, room));
        let new = new.map(Arc::new).collect();
        let old = std::mem::replace(&mut entry.claims, new);
        self.service_count = self.service_count + usize::from(!entry.claims.is_empty()) - usize::from(!old.is_empty());
        for binding in old.iter().chain(&entry.claims) {
            before.entry(binding.frontend).or_insert_with(|| self.binding(binding.frontend).cloned());
        }
        for binding in &old {
            let claims = self.claims.entry(binding.frontend).or_default();
            claims.retain(|claim| !Arc::ptr_eq(claim, binding));
            if claims.is_empty() {
                self.claims.remove(&binding.frontend);
            }
        }
        for binding in &entry.claims {
            let claims = self.claims.entry(binding.frontend).or_default();
            claims.insert(claims.partition_point(|claim| claim.rank() <= binding.rank()), Arc::clone(binding));
            let rival = claims.iter().find(|claim| !Arc::ptr_eq(&claim.service, &claims[0].service));
            if let Some(rival) = rival.filter(|_| old.iter().all(|known| known.frontend != binding.frontend)) {
                let [used, ignored] = [&claims[0], rival].map(|claim| claim.service.metadata.path());
                let Frontend { address, port, .. } = binding.frontend;
                tracing::warn!(%address, port, used, ignored, "two Services have the same address and port; change one");
            }
        }
    }

    /// Returns whether anything changed.
    fn update_health_check(&mut self, key: &ObjectKey, entry: &mut Entry) -> bool {
        let port = entry.service.as_ref().and_then(|service| service.health_check_port());
        let previous = std::mem::replace(&mut entry.health_port, port).filter(|previous| Some(*previous) != port);
        let namespace = key.namespace.as_deref().unwrap_or_default();
        // Another Service may have the previous port by now.
        let is_own = |check: &HealthCheck| check.namespace == namespace && check.name == key.name;
        let released = previous.filter(|port| self.health_checks.get(port).is_some_and(is_own));
        let was_removed = released.and_then(|port| self.health_checks.remove(&port)).is_some();
        let Some(port) = port else { return was_removed };
        let local_endpoints = plan::ready_local_endpoints(&entry.slices, &self.site);
        let check = HealthCheck { namespace: namespace.to_owned(), name: key.name.clone(), local_endpoints };
        self.health_checks.insert(port, check.clone()) != Some(check) || was_removed
    }

    pub(super) fn binding(&self, frontend: Frontend) -> Option<&Arc<Binding>> {
        self.claims.get(&frontend)?.first()
    }

    /// The bindings in force, by Service.
    pub(super) fn bindings(&self) -> impl Iterator<Item = &Arc<Binding>> {
        let claims = self.entries.values().flat_map(|entry| &entry.claims);
        claims.filter(|claim| self.binding(claim.frontend).is_some_and(|used| Arc::ptr_eq(used, claim)))
    }

    /// The numbers of Services and frontends.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.service_count, self.claims.len())
    }

    fn is_listed(&self) -> bool {
        !self.listed.contains(&false)
    }

    /// Whether load balancers should send traffic to this node.
    pub(super) fn is_node_eligible(&self) -> bool {
        self.node.as_ref().map_or(!self.is_listed(), |node| !node.is_leaving())
    }

    /// Services that lack frontends. They are not faults, or any tenant could make every node unhealthy.
    pub(super) fn overflows(&self) -> Vec<Overflow> {
        self.quota.overflows()
    }

    pub(super) fn fault(&self) -> Option<Fault> {
        let selected = self.selected_addresses.as_ref().map(BTreeSet::len);
        if self.is_listed() && self.node.is_none() {
            let name = &self.site.name;
            let cause = format!("there is no Node {name}, so node ports and Local traffic policies do not work");
            Some(Fault::new(code::NODE_PORTS_UNAVAILABLE, cause).with_remedy("set --nickname to this Node's name"))
        } else if selected == Some(0) {
            let cause = "--node-port-address matches no address of this host, so node ports do not work";
            Some(Fault::new(code::NODE_PORTS_UNAVAILABLE, cause).with_remedy("correct it"))
        } else {
            selected.filter(|count| *count > MAX_NODE_PORT_ADDRESSES).map(|count| {
                let cause = format!(
                    "--node-port-address matches {count} addresses, of which only {MAX_NODE_PORT_ADDRESSES} get node \
                     ports"
                );
                Fault::new(code::NODE_PORTS_UNAVAILABLE, cause).with_remedy("narrow it")
            })
        }
    }
}
