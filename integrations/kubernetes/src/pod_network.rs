//! Agrees on the cluster's pod ranges and IP families, and on whether it is a new installation.
//!
//! The first node stores its choice in the ring's ConfigMap by compare-and-swap, and the others adopt it. Each node keeps
//! a copy beside its leases, so neither a reconfigured cluster nor a lost ConfigMap changes the range of a running mesh.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::api::{ApiResource, DynamicObject, ListParams, PostParams};
use kube::{Api, Client};
use meshwork_api::model::DEFAULT_RANGE4;
use meshwork_identity::Invitation;
use meshwork_pod_network::{CONFIG_MAPS, ClusterNetworks, PodNetwork, SYSTEM_NAMESPACE, controller_manager_pod};
use serde_json::json;

use crate::elect::{ENTRY_KEY, RING};
use crate::error::{ClusterError, has_code};
use crate::files::{PUBLIC, put};
use crate::flags::PrepareArgs;

/// The key in the ring's ConfigMap.
pub(crate) const NETWORK_KEY: &str = "network";

/// The node's copy, in the state directory.
const LOCAL_COPY: &str = "pod-network.json";

/// Exists in the state directory once `meshd` has run.
const DATABASE: &str = "meshwork.redb";

/// The ConfigMap with the daemon's environment.
pub(crate) const SETTINGS: &str = "meshwork";

/// Bounds memory use in large clusters.
const NODES_PER_PAGE: u32 = 100;

/// Returns this node's network, choosing the cluster's if it has none yet.
pub(crate) async fn agree(
    client: &Client,
    args: &PrepareArgs,
    service_ranges: &[String],
    invitation: Option<&Invitation>,
) -> Result<PodNetwork, ClusterError> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), &args.place.namespace);
    let local = in_use(&args.state_dir)?;
    let network = loop {
        let mut map = maps.get(RING).await.map_err(ClusterError::request("get ConfigMap meshwork-ring"))?;
        let data = map.data.get_or_insert_default();
        let proposal = match (data.get(NETWORK_KEY), local.clone()) {
            (Some(stored), Some(local)) => match serde_json::from_str::<PodNetwork>(stored) {
                // A joined cluster has no ring entry, so a new node may have mistaken it for a new installation.
                Ok(mut stored)
                    if local == earlier_release()
                        && !data.contains_key(ENTRY_KEY)
                        && (stored.family.is_some() || stored.has_strict_defaults) =>
                {
                    (stored.family, stored.has_strict_defaults) = (None, false);
                    stored
                }
                // Unlike a range, this default can change. A copy may predate the correction above, or have lost it in a rollback.
                Ok(stored) if stored.ranges == local.ranges => {
                    let mut local = local;
                    local.has_strict_defaults = stored.has_strict_defaults;
                    break local;
                }
                _ => {
                    tracing::warn!(
                        stored,
                        "keeping this node's pod network, which differs from ConfigMap {RING}; to adopt that one, drain the node and delete its state directory"
                    );
                    break local;
                }
            },
            (Some(stored), None) => break parse(stored, &format!("ConfigMap {RING}, key `{NETWORK_KEY}`"))?,
            (None, Some(local)) => local,
            (None, None) if data.contains_key(ENTRY_KEY) => earlier_release(),
            (None, None) => {
                let settings = maps.get_opt(SETTINGS).await.map_err(ClusterError::request(
                    "get ConfigMap meshwork (which needs the roles of the current manifest)",
                ))?;
                let settings = settings.and_then(|map| map.data).unwrap_or_default();
                let found = discover(client, service_ranges).await?;
                let seed = map.metadata.uid.as_deref().and_then(|uid| u8::from_str_radix(uid.get(..2)?, 16).ok());
                let chosen = if args.add_on { found.choose_add_on(seed.unwrap_or_default()) } else { found.choose() };
                with_overrides(chosen, &settings, invitation)
            }
        };
        data.insert(NETWORK_KEY.to_owned(), json!(proposal).to_string());
        match maps.replace(RING, &PostParams::default(), &map).await {
            Ok(_) => break local.unwrap_or(proposal),
            Err(error) if has_code(&error, 409) => {}
            Err(error) => return Err(ClusterError::request("update ConfigMap meshwork-ring")(error)),
        }
    };
    if network.external_ranges.is_some() != args.add_on {
        let remedy = "restore the value, or uninstall Meshwork and install it again";
        return Err(ClusterError::Entry(format!("cannot change cni.enabled in an existing installation; {remedy}")));
    }
    put(&args.state_dir.join(LOCAL_COPY), json!(network).to_string().as_bytes(), PUBLIC)?;
    tracing::info!(ranges = ?network.ranges, family = ?network.family, source = network.source, "selected the pod network");
    Ok(network)
}

/// The ranges in `MESHD_IPAM_RANGE`, which override all others.
pub(crate) async fn configured_ranges(client: &Client, namespace: &str) -> Result<Vec<IpNet>, ClusterError> {
    let text = daemon_variables(client, namespace).await?.remove("MESHD_IPAM_RANGE").unwrap_or_default();
    Ok(meshwork_settings::list_items(&text).flat_map(str::parse).collect())
}

/// The environment variables that the ConfigMap gives to `meshd`.
pub(crate) async fn daemon_variables(
    client: &Client,
    namespace: &str,
) -> Result<BTreeMap<String, String>, ClusterError> {
    let map = Api::<ConfigMap>::namespaced(client.clone(), namespace).get_opt(SETTINGS).await;
    Ok(map.map_err(ClusterError::request("get ConfigMap meshwork"))?.and_then(|map| map.data).unwrap_or_default())
}

/// The network that this node's daemon has already run with.
pub(crate) fn in_use(state_dir: &Path) -> Result<Option<PodNetwork>, ClusterError> {
    if !state_dir.join(DATABASE).exists() {
        return Ok(None);
    }
    let path = state_dir.join(LOCAL_COPY);
    match fs::read_to_string(&path) {
        Ok(text) => parse(&text, &path.to_string_lossy()).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(earlier_release())),
        Err(source) => Err(ClusterError::File { path, source }),
    }
}

/// Releases that recorded no network left it to the daemon's settings.
fn earlier_release() -> PodNetwork {
    let mut network = PodNetwork::default();
    "the existing mesh".clone_into(&mut network.source);
    network
}

fn parse(text: &str, location: &str) -> Result<PodNetwork, ClusterError> {
    serde_json::from_str(text).map_err(|error| {
        ClusterError::Entry(format!(
            "cannot read the pod network in {location}: {error}; restore it from another node's {LOCAL_COPY}"
        ))
    })
}

async fn discover(client: &Client, service_ranges: &[String]) -> Result<ClusterNetworks, ClusterError> {
    let mut networks = ClusterNetworks::default();
    service_ranges.iter().for_each(|range| networks.add_service_range(range));
    let maps = Api::<ConfigMap>::namespaced(client.clone(), SYSTEM_NAMESPACE);
    for name in CONFIG_MAPS {
        let map =
            maps.get_opt(name).await.map_err(ClusterError::request("get the ConfigMaps of kube-proxy and kubeadm"))?;
        networks.add_config_map(&json!(map));
    }
    // Untyped, because the server accepts status conditions that the typed forms reject.
    let (nodes, pods) = (
        Api::<DynamicObject>::all_with(client.clone(), &ApiResource::erase::<Node>(&())),
        Api::<DynamicObject>::namespaced_with(client.clone(), SYSTEM_NAMESPACE, &ApiResource::erase::<Pod>(&())),
    );
    let mut params = ListParams::default().limit(NODES_PER_PAGE);
    loop {
        let page = nodes.list(&params).await.map_err(ClusterError::request("list Nodes"))?;
        for node in page.items.iter().map(|node| json!(node)) {
            networks.add_node(&node);
            if let Some(name) = controller_manager_pod(&node) {
                let pod =
                    pods.get_opt(&name).await.map_err(ClusterError::request("get kube-controller-manager's Pod"))?;
                networks.add_controller_manager(&json!(pod));
            }
        }
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(networks);
        }
    }
}

/// Gives way to an invitation, and to settings that name a range or rely on the default one.
fn with_overrides(
    mut network: PodNetwork,
    settings: &BTreeMap<String, String>,
    invitation: Option<&Invitation>,
) -> PodNetwork {
    let setting = |name: &str| settings.get(name).map_or("", |value| value.trim());
    let mut pools = setting("MESHD_IPAM_POOL").split([',', '=']).flat_map(|word| word.trim().parse::<IpNet>());
    let is_fixed = ["MESHD_IPAM_RANGE", "MESHD_OTHER_RANGE", "MESHD_PEER"].iter().any(|name| !setting(name).is_empty())
        || setting("MESHD_IPAM_INIT") == "join"
        || pools.any(|pool| {
            IpNet::V4(DEFAULT_RANGE4).contains(&pool) && !network.ranges.iter().any(|range| range.contains(&pool))
        });
    if let Some(invitation) = invitation {
        (network.ranges, network.source) = (invitation.ranges.clone(), "the invitation".to_owned());
    } else if is_fixed {
        (network.ranges, network.source) = (Vec::new(), format!("the settings in ConfigMap {SETTINGS}"));
    }
    let names_both_families = ['.', ':'].into_iter().all(|separator| setting("MESHD_IPAM_RANGE").contains(separator));
    network.family = network.family.filter(|_| !names_both_families);
    network
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_settings_and_invitations_override_the_cluster() {
        let cluster = parse(r#"{"ranges": ["10.42.0.0/16"], "family": "ipv4"}"#, "").unwrap();
        for (name, value, adopts_range, adopts_family) in [
            ("MESHD_IPAM_RANGE", " ", true, true),
            ("MESHD_IPAM_RANGE", "10.48.0.0/12", false, true),
            ("MESHD_IPAM_RANGE", "10.48.0.0/12,fd00:1::/48", false, false),
            ("MESHD_IPAM_POOL", "db=10.42.9.0/24", true, true),
            ("MESHD_IPAM_POOL", "db=10.40.0.0/24", false, true),
            ("MESHD_IPAM_INIT", "join", false, true),
            ("MESHD_PEER", "192.0.2.1", false, true),
        ] {
            let network = with_overrides(cluster.clone(), &[(name.into(), value.into())].into(), None);
            let adopted = (network.ranges == cluster.ranges, network.family == cluster.family);
            assert_eq!(adopted, (adopts_range, adopts_family), "{name}={value}");
        }
        let invitation = Invitation::parse(&format!("meshwork+{}+192.0.2.1+10.48.0.0/12", "a5".repeat(32))).unwrap();
        assert_eq!(with_overrides(cluster, &BTreeMap::new(), Some(&invitation)).ranges, invitation.ranges);
    }
}
