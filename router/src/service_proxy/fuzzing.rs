//! The fuzzing entry point for Services and EndpointSlices.

use std::collections::BTreeSet;

use meshwork_kubernetes::WatchEvent;

use super::catalog::Catalog;
use super::objects::{NodeObject, Service, Slice};
use crate::config::ServiceProxyConfig;
use crate::datapath::kernel::balancer::Item;

/// Plans a JSON array of a Node, Services and slices, and returns the number of backends. Panics on an element that the
/// kernel would refuse, because that would fail the transaction of every Service.
pub fn plan_service_objects(json: &[u8]) -> usize {
    let Ok((node, services, slices)) = serde_json::from_slice::<(NodeObject, Vec<Service>, Vec<Slice>)>(json) else {
        return 0;
    };
    let mut catalog = Catalog::new("node".to_owned(), ServiceProxyConfig::DEFAULT_MAX_ELEMENTS);
    [WatchEvent::Put(node), WatchEvent::Listed].into_iter().for_each(|event| catalog.on_node(event));
    services.into_iter().map(WatchEvent::Put).chain([WatchEvent::Listed]).for_each(|event| catalog.on_service(event));
    slices.into_iter().map(WatchEvent::Put).chain([WatchEvent::Listed]).for_each(|event| catalog.on_slice(event));
    catalog.take_changes();
    let mut keys = BTreeSet::new();
    for item in catalog.bindings().flat_map(|binding| binding.items()) {
        let (frontend, address) = match item {
            Item::Backend(scope, frontend, index, backend) => {
                assert!(keys.insert((scope, frontend, index)), "duplicate key: {item:?}");
                (frontend, backend.ip())
            }
            Item::SourceRange(frontend, range) => (frontend, range.addr()),
            _ => continue,
        };
        assert_eq!(frontend.address.is_ipv4(), address.is_ipv4(), "{item:?}");
    }
    keys.len()
}
