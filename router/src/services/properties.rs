//! Decides whose [`ServiceProperties`] apply to each service, and derives session affinity from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use meshwork_gossip::limits::ENTRY_OVERHEAD;
use meshwork_wire::service::{ServiceKey, ServicePort};
use meshwork_wire::service_properties::ServiceProperties;
use meshwork_wire::{PeerId, frame};

use super::{Directory, Export, Frontend, Frontends, MAX_CONFLICTS, Provider, SERVICE_QUOTA};

/// The properties of one node's exports.
pub(super) type Published = BTreeMap<ServiceKey, ServiceProperties>;

/// The outcome for each service of which any export has properties.
pub(super) type Resolutions = BTreeMap<ServiceKey, Resolution>;

/// The frontends that have session affinity.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Affinities {
    pub(crate) by_frontend: BTreeMap<Frontend, Affinity>,
    /// A starting daemon may not know all backends yet, so it must not end any client's affinity.
    pub(crate) is_provisional: bool,
}

/// The winning cluster's definition of a service, and how the others differ from it.
#[derive(Debug)]
pub(super) struct Resolution {
    pub(super) is_headless: bool,
    pub(super) properties: ServiceProperties,
    pub(super) conflicts: BTreeSet<String>,
}

/// The session affinity of one frontend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Affinity {
    pub(crate) timeout_s: u32,
    /// The backends that keep their clients. They include reachable ones that new clients are not sent to.
    pub(crate) backends: BTreeSet<SocketAddr>,
}

/// The bytes that an entry takes in gossip.
pub(super) fn published_size(key: &ServiceKey, properties: &ServiceProperties) -> usize {
    frame::length(key) + frame::length(properties) + ENTRY_OVERHEAD
}

/// Drops a node's invalid entries, and those beyond its quota.
pub(super) fn sanitize(entries: impl Iterator<Item = (ServiceKey, ServiceProperties)>) -> Published {
    let mut used = 0;
    let fitting = entries.take_while(|(key, properties)| {
        used += published_size(key, properties);
        used <= SERVICE_QUOTA
    });
    fitting.filter(|(_, properties)| properties.validate().is_ok()).collect()
}

/// One cluster's definition of a service.
struct Definition<'a> {
    since_s: u64,
    is_headless: bool,
    /// Nodes of earlier releases publish none, so these are from the oldest export that has any.
    properties: Option<&'a ServiceProperties>,
    ports: BTreeSet<&'a ServicePort>,
}

/// Definitions by whether their cluster is restricted, and by its name.
type Definitions<'a> = BTreeMap<(bool, &'a str), Definition<'a>>;

/// Resolves the services for a node of `cluster`.
pub(super) fn resolve(
    cluster: &str,
    providers: &[Provider],
    published: &BTreeMap<PeerId, Published>,
    is_trusted: impl Fn(PeerId) -> bool,
) -> Resolutions {
    let mut services: BTreeMap<&ServiceKey, Vec<Export<'_>>> =
        published.values().flat_map(Published::keys).map(|key| (key, Vec::new())).collect();
    for provider in providers {
        for (key, record) in &provider.services {
            services.entry(key).and_modify(|exports| exports.push((provider, record)));
        }
    }
    let resolved = services.into_iter().filter_map(|(key, mut exports)| {
        exports.sort_by_key(|(provider, record)| (record.since_s, provider.peer));
        let mut definitions = Definitions::new();
        for (provider, record) in exports {
            let definition = definitions.entry((!is_trusted(provider.peer), &provider.cluster)).or_insert(Definition {
                since_s: record.since_s,
                is_headless: record.is_headless,
                properties: None,
                ports: BTreeSet::new(),
            });
            definition.properties = definition.properties.or_else(|| published.get(&provider.peer)?.get(key));
            definition.ports.extend(&record.ports);
        }
        Some((key.clone(), choose(cluster, &definitions)?))
    });
    resolved.collect()
}

/// The local cluster wins unless it exports by ServiceExport. Otherwise the oldest definition does, but those of restricted
/// clusters come last, because any member can claim an old timestamp.
fn choose(cluster: &str, definitions: &Definitions<'_>) -> Option<Resolution> {
    let is_service_export = |it: &Definition<'_>| it.properties.is_some_and(|it| it.is_service_export);
    let (&(is_restricted, winning_cluster), winner) =
        definitions.iter().min_by_key(|((is_restricted, name), it)| {
            (*is_restricted, *name != cluster || is_service_export(it), it.since_s)
        })?;
    let (defaults, must_match_ports) = (ServiceProperties::default(), definitions.values().any(is_service_export));
    let mut properties = winner.properties.unwrap_or(&defaults).clone();
    let conflicts = definitions.iter().flat_map(|((_, name), other)| {
        let ports = (must_match_ports && other.ports != winner.ports).then_some("Ports");
        let differences = other.properties.unwrap_or(&defaults).differences(&properties).chain(ports);
        differences.map(move |what| format!("cluster {name}: differs from cluster {winning_cluster} in {what}"))
    });
    let conflicts = conflicts.take(MAX_CONFLICTS).collect();
    if is_restricted {
        // Other controllers act on labels and annotations, and a restricted cluster must not direct them.
        properties.labels.clear();
        properties.annotations.clear();
    }
    Some(Resolution { is_headless: winner.is_headless, properties, conflicts })
}

/// Whether a service's clients use the endpoints of all clusters.
pub(super) fn is_spread(resolutions: &Resolutions, key: &ServiceKey) -> bool {
    resolutions.get(key).is_some_and(|resolution| resolution.properties.spread)
}

/// Adds the frontends that have backends. Those that are already there gain backends.
pub(super) fn add_affinities(
    affinities: &mut Affinities,
    directory: &Directory,
    resolutions: &Resolutions,
    frontends: &Frontends,
) {
    let sticky = resolutions.iter().filter_map(|(key, it)| directory.services.get(key).zip(it.properties.affinity_s));
    for (service, timeout_s) in sticky {
        let of_clusters = || service.clusters.values().flatten();
        for &address in service.addresses.iter().chain(of_clusters()) {
            for port in &service.ports {
                let frontend = |address| Frontend { address, protocol: port.protocol, port: port.port };
                let Some(preferred) = frontends.answering.get(&frontend(address)) else { continue };
                let empty = Affinity { timeout_s, backends: BTreeSet::new() };
                let backends = &mut affinities.by_frontend.entry(frontend(address)).or_insert(empty).backends;
                backends.extend(preferred);
                // A session must survive when another cluster becomes the preferred one.
                if service.addresses.contains(&address) {
                    let others = of_clusters().filter(|other| other.is_ipv4() == address.is_ipv4());
                    let others = others.filter_map(|other| frontends.answering.get(&frontend(*other))).flatten();
                    backends.extend(others.filter(|backend| !frontends.silent.contains(backend)));
                }
            }
        }
    }
}
