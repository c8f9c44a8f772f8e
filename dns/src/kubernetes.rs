//! Populates the cluster zone from Services, EndpointSlices and Namespaces.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Service as ServiceObject, ServicePort};
use k8s_openapi::api::discovery::v1::{EndpointPort, EndpointSlice};
use kube::Api;
use meshwork_kubernetes::{
    Churn, DiskCache, ENDPOINT_SLICE_FIELDS, Mirror, Monitor, ObjectKey, Server, Watch, WatchEvent, decoded,
};
use tokio::sync::Notify;

use crate::name::WireName;
use crate::zones::ZoneStore;
use crate::zones::cluster::{ClusterZone, Endpoint, Port, Service, ServiceKey, Slice, service_key};

/// Names the Service to which a slice belongs.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// The conventional label and namespace of the cluster DNS Service.
const DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");
const DNS_NAMESPACE: &str = "kube-system";

/// The `clusterIP` of a headless Service.
const HEADLESS: &str = "None";

const SERVICE_FIELDS: &[&str] = &[
    "metadata.labels.k8s-app",
    "spec.type",
    "spec.externalName",
    "spec.clusterIP",
    "spec.clusterIPs",
    "spec.ports.name",
    "spec.ports.port",
    "spec.ports.protocol",
];

/// What the watches share with the server. They may run on another thread.
#[derive(Clone)]
pub(crate) struct Feed {
    pub(crate) book: Arc<ZoneStore>,
    /// Notified after the cluster DNS Service may have changed.
    pub(crate) changed: Arc<Notify>,
    pub(crate) monitor: Monitor,
}

/// The watches that keep the zone up to date.
pub(crate) async fn mirror<'a>(server: &Server, feed: &'a Feed, cache: Option<PathBuf>) -> Mirror<'a> {
    let Feed { book, changed, monitor } = feed;
    let connection = monitor.connect(server).await;
    let lists = Rc::new(Cell::new(0u8));
    let listed = move |which: u8| {
        lists.set(lists.get() | which);
        if lists.get() == 7 {
            change(book, |zone| zone.is_complete = true);
            changed.notify_one();
        }
        ControlFlow::Continue(())
    };
    let (namespaces_listed, services_listed) = (listed.clone(), listed.clone());
    let namespaces = decoded("namespaces", monitor, move |event: WatchEvent<Namespace>| {
        match event {
            WatchEvent::Put(namespace) => put_namespace(book, namespace.metadata.name.as_deref(), true),
            WatchEvent::Gone(key) => put_namespace(book, Some(&key.name), false),
            WatchEvent::Listed => return namespaces_listed(1),
        }
        ControlFlow::Continue(())
    });
    let services = decoded("services", monitor, move |event: WatchEvent<ServiceObject>| {
        match event {
            WatchEvent::Put(object) => {
                let (key, service) = (key_of(&object.metadata.namespace, &object.metadata.name), service(&object));
                let is_dns = service.is_dns;
                change(book, |zone| zone.put_service(&key, Some(service)));
                if is_dns {
                    changed.notify_one();
                }
            }
            WatchEvent::Gone(ObjectKey { namespace, name }) => {
                change(book, |zone| zone.put_service(&key_of(&namespace, &Some(name)), None));
                changed.notify_one();
            }
            WatchEvent::Listed => return services_listed(2),
        }
        ControlFlow::Continue(())
    });
    // A deletion event has only the slice's name, so remember each slice's Service.
    let mut owners = BTreeMap::<ObjectKey, ServiceKey>::new();
    let slices = decoded("endpointslices", monitor, move |event: WatchEvent<EndpointSlice>| {
        let (key, now) = match event {
            WatchEvent::Put(object) => (ObjectKey::of(&object), owner(&object).map(|owner| (owner, slice(object)))),
            WatchEvent::Gone(key) => (key, None),
            WatchEvent::Listed => return listed(4),
        };
        let before = match &now {
            Some((owner, _)) => owners.insert(key.clone(), owner.clone()),
            None => owners.remove(&key),
        };
        let left = before.filter(|before| now.as_ref().is_none_or(|(owner, _)| owner != before));
        let changes = left.map(|owner| (owner, None)).into_iter().chain(now.map(|(owner, slice)| (owner, Some(slice))));
        for (owner, slice) in changes {
            let is_dns = change(book, |zone| {
                zone.put_slice(&owner, &key.name, slice);
                zone.is_dns(&owner)
            });
            if is_dns == Some(true) {
                changed.notify_one();
            }
        }
        ControlFlow::Continue(())
    });
    let mut mirror = Mirror::new(monitor, cache.map(|directory| DiskCache::new(directory, &connection)));
    let client = || connection.client.clone();
    mirror.add(Watch::new(Api::<Namespace>::all(client())).fields(&[]).heartbeat(), Churn::Low, namespaces);
    mirror.add(Watch::new(Api::<ServiceObject>::all(client())).fields(SERVICE_FIELDS), Churn::Low, services);
    mirror.add(Watch::new(Api::<EndpointSlice>::all(client())).fields(ENDPOINT_SLICE_FIELDS), Churn::High, slices);
    mirror
}

fn change<T>(book: &ZoneStore, change: impl FnOnce(&mut ClusterZone) -> T) -> Option<T> {
    book.change(|zones| zones.cluster.as_mut().map(change))
}

fn put_namespace(book: &ZoneStore, name: Option<&str>, exists: bool) {
    change(book, |zone| name.map(|name| zone.put_namespace(name, exists)));
}

fn key_of(namespace: &Option<String>, name: &Option<String>) -> ServiceKey {
    service_key(namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
}

/// The Service to which a slice belongs.
fn owner(object: &EndpointSlice) -> Option<ServiceKey> {
    let name = object.metadata.labels.as_ref()?.get(SERVICE_LABEL)?;
    Some(key_of(&object.metadata.namespace, &Some(name.clone())))
}

fn service(object: &ServiceObject) -> Service {
    let metadata = &object.metadata;
    let label = metadata.labels.as_ref().and_then(|labels| labels.get(DNS_LABEL.0));
    let is_dns = metadata.namespace.as_deref() == Some(DNS_NAMESPACE) && label.is_some_and(|app| app == DNS_LABEL.1);
    let Some(spec) = &object.spec else { return Service { is_dns, ..Service::default() } };
    if spec.type_.as_deref() == Some("ExternalName") {
        let external = spec.external_name.as_deref().and_then(|name| WireName::parse(name).ok());
        return Service { external, ..Service::default() };
    }
    let addresses = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip).filter(|address| *address != HEADLESS);
    let mut addresses: Vec<IpAddr> = addresses.filter_map(|address| address.parse().ok()).collect();
    addresses.sort();
    addresses.dedup();
    let port = |port: &ServicePort| Port {
        name: port.name.as_deref().unwrap_or_default().into(),
        protocol: protocol(port.protocol.as_deref()),
        number: u16::try_from(port.port).unwrap_or(0),
    };
    Service { addresses, external: None, ports: spec.ports.iter().flatten().map(port).collect(), is_dns }
}

/// The ready endpoints. With `publishNotReadyAddresses`, Kubernetes marks all endpoints as ready.
fn slice(object: EndpointSlice) -> Slice {
    let ready = object
        .endpoints
        .into_iter()
        .filter(|endpoint| endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true));
    let endpoints = ready.flat_map(|endpoint| {
        let hostname = endpoint.hostname.filter(|name| !name.is_empty()).map(String::into_boxed_str);
        let addresses = endpoint.addresses.into_iter().filter_map(|address| address.parse().ok());
        addresses.map(move |address| Endpoint { address, hostname: hostname.clone() })
    });
    let port = |port: EndpointPort| Port {
        name: port.name.unwrap_or_default().into(),
        protocol: protocol(port.protocol.as_deref()),
        number: port.port.and_then(|port| u16::try_from(port).ok()).unwrap_or(0),
    };
    Slice { endpoints: endpoints.collect(), ports: object.ports.into_iter().flatten().map(port).collect() }
}

fn protocol(name: Option<&str>) -> &'static str {
    match name {
        Some("UDP") => "udp",
        Some("SCTP") => "sctp",
        _ => "tcp",
    }
}
