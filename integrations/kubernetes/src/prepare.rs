//! The init container: writes the daemon's secret and settings, and installs the CNI plugin.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret as SecretObject, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client};
use meshwork_api::annotations::{self, ACCESS, NamespaceAccess, SETTINGS};
use meshwork_api::sidecar::{STRICT_DEFAULTS, Sidecar};
use meshwork_credentials::grant::JoinSettings;
use meshwork_identity::{Invitation, Secret};
use meshwork_kubernetes::{Connection, DiskCache};
use meshwork_pod_network::Family;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::cni::standard;
use crate::elect::RING;
use crate::error::{ClusterError, has_code};
use crate::files::{PRIVATE, PROGRAM, PUBLIC, put, remove};
use crate::flags::{AccessMode, NodeArgs, PrepareArgs};
use crate::secret::{self, Secrets};
use crate::{founding, network, objects, pod_network, rebuilt, trust};

/// File name of the primary secret.
const USED: &str = "secret";

/// Within the state directory.
const CACHE_DIRECTORY: &str = "settings-cache";

/// A file beside the settings that holds their [`revision`] if they came from the cache.
pub(crate) const CACHED_REVISION: &str = "cached-settings";

/// How long the API server is tried before cached settings are used. After a boot, kube-proxy has to start first.
const API_SERVER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a new node waits for others to restore an emptied object. Its error then shows in the pod's status.
const RESTORATION_TIMEOUT: Duration = Duration::from_secs(15);

/// API server ports that `meshd` exempts from node encryption by default.
const USUAL_API_PORTS: [u16; 3] = [443, 6443, 8443];

/// The result of a run, cached for starts during an API server outage.
#[derive(Serialize, Deserialize)]
struct Prepared {
    node: String,
    revision: String,
    secret_files: Vec<PathBuf>,
    /// [`Settings`] as TOML.
    settings: String,
    #[serde(default, alias = "restricts_namespaces")]
    has_strict_defaults: bool,
}

/// Daemon settings derived from the cluster. Flags and environment variables override them.
#[derive(Debug, Serialize, PartialEq)]
#[serde(rename_all = "kebab-case")]
struct Settings {
    nickname: String,
    cluster: String,
    cluster_uid: String,
    node_uid: String,
    service_range: Vec<String>,
    secret_file: Vec<PathBuf>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    cluster_secret: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ipam_range: Vec<IpNet>,
    ip_family: Option<Family>,
    add_on: Option<bool>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    external_pod_range: Vec<IpNet>,
    node_encryption_api_port: Option<u16>,
    #[serde(flatten)]
    joined: Option<Joined>,
}

/// Settings for joining an existing mesh.
#[derive(Debug, Default, Serialize, PartialEq)]
#[serde(rename_all = "kebab-case")]
struct Joined {
    peer: Vec<String>,
    /// Set if the range already has a ring, so that this cluster does not bootstrap one.
    ipam_init: Option<&'static str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    other_range: Vec<IpNet>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ipam_pool: Vec<String>,
    dns_domain: Option<String>,
}

impl From<Invitation> for Joined {
    fn from(invitation: Invitation) -> Self {
        Self { peer: invitation.members, ipam_init: Some("join"), ..Self::default() }
    }
}

impl Joined {
    /// The settings from a token, for a cluster that may have configured its own pod ranges.
    fn granted(granted: &JoinSettings, configured: &[IpNet], service_ranges: &[String]) -> Self {
        let services: Vec<IpNet> = service_ranges.iter().flat_map(|range| range.parse()).collect();
        let shares_ring = configured.iter().all(|range| range.addr().is_ipv6() || granted.ranges.contains(range));
        let settings = granted.clone().with_ranges(configured).without_other_ranges_in(&services);
        Self {
            peer: settings.peers,
            ipam_init: shares_ring.then_some("join"),
            other_range: settings.other_ranges,
            ipam_pool: settings.pools,
            dns_domain: settings.dns_domain,
        }
    }
}

pub(crate) async fn prepare(connection: &Connection, args: &PrepareArgs) -> Result<(), ClusterError> {
    let prepared = settings(connection, args).await?;
    put(&args.settings, prepared.settings.as_bytes(), PUBLIC)?;
    let access = match (args.namespace_access, prepared.has_strict_defaults) {
        (Some(AccessMode::Restricted), _) | (None, true) => NamespaceAccess::Restricted,
        (Some(AccessMode::Open), _) => NamespaceAccess::Open,
        (None, false) => NamespaceAccess::OpenSinceUpgrade,
    };
    // From now on the plugin waits for annotations instead of assuming that there are none.
    let path = annotations::directory(&args.settings).join(SETTINGS).join(ACCESS);
    put(&path, serde_json::json!(access).to_string().as_bytes(), PUBLIC)?;
    let marker = Sidecar::Policy.socket(&args.settings).with_file_name(STRICT_DEFAULTS);
    if prepared.has_strict_defaults { put(&marker, b"", PUBLIC).map(drop) } else { remove(&marker) }?;
    let plugin = fs::read(&args.plugin).map_err(|source| ClusterError::File { path: args.plugin.clone(), source })?;
    put(&args.runtime.plugins.join(network::PLUGIN), &plugin, PROGRAM)?;
    // In add-on mode, our plugin serves only Multus, and the others belong to the cluster's CNI.
    if !args.add_on {
        standard::install(&args.runtime.standard_plugins, &args.runtime.plugins)?;
    }
    tracing::info!(node = %args.place.node, "wrote the meshd settings and installed the CNI plugin");
    Ok(())
}

/// Returns the current settings, or the cached ones during an outage.
async fn settings(connection: &Connection, args: &PrepareArgs) -> Result<Prepared, ClusterError> {
    let cache = DiskCache::new(args.state_dir.join(CACHE_DIRECTORY), connection);
    let marker = args.settings.with_file_name(CACHED_REVISION);
    let cached = cache.load::<Prepared>().unwrap_or_else(|error| {
        tracing::warn!(%error, path = %cache.path().display(), "cannot use the cached settings");
        None
    });
    let is_usable =
        |cached: &Prepared| cached.node == args.place.node && cached.secret_files.iter().all(|file| file.exists());
    let prepared = match cached.filter(is_usable) {
        None => fetch(connection.client.clone(), args, &cache).await?,
        Some(cached) => match timeout(API_SERVER_TIMEOUT, fetch_with_retries(&connection.client, args, &cache)).await {
            Ok(prepared) => prepared?,
            Err(_) => {
                tracing::warn!("the API server is unavailable; using cached settings");
                put(&marker, cached.revision.as_bytes(), PUBLIC)?;
                return Ok(cached);
            }
        },
    };
    if let Err(error) = cache.save(&prepared) {
        tracing::warn!(%error, path = %cache.path().display(), "cannot cache the settings; the next start needs the API server");
    }
    remove(&marker)?;
    Ok(prepared)
}

async fn fetch_with_retries(client: &Client, args: &PrepareArgs, cache: &DiskCache) -> Result<Prepared, ClusterError> {
    loop {
        match fetch(client.clone(), args, cache).await {
            Err(error) if error.is_outage() => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// Reads the settings from the cluster and writes the secret files.
async fn fetch(client: Client, args: &PrepareArgs, cache: &DiskCache) -> Result<Prepared, ClusterError> {
    let (place, cluster_uid) = (&args.place, cluster_uid(client.clone()).await?);
    let socket = args.settings.with_file_name("meshd.sock");
    rebuilt::adopt(&args.state_dir, &cache.path(), &socket, &cluster_uid)?;
    if args.locked {
        rebuilt::bind_to_node(&args.state_dir, &socket, &cluster_uid, &node_uid(&client, place).await?)?;
        trust::node::pin_root(&client, &place.namespace, &args.state_dir, &socket).await?;
    } else {
        remove(&args.state_dir.join(rebuilt::CERTIFIED_NODE))?;
    }
    objects::restore_for_start(&client, &place.namespace, &args.state_dir).await?;
    if !args.state_dir.join(USED).exists() {
        founding::disclaim(&client, &place.node).await?;
        wait_for_restoration(&client, place).await?;
    }
    let secrets = secret::of_cluster(client.clone(), &place.namespace, &args.state_dir.join(USED)).await?;
    let revision = revision(&client, place).await?;
    let service_range = service_ranges(client.clone()).await?;
    let (invitation, joined) = match &secrets.granted {
        None => (secrets.invitation.clone(), secrets.invitation.clone().map(Joined::from)),
        Some(granted) => {
            let configured = pod_network::configured_ranges(&client, &place.namespace).await?;
            let JoinSettings { peers: members, ranges, .. } = granted.clone().with_ranges(&configured);
            let invitation = Invitation { secret: secrets.used.clone(), members, ranges };
            (Some(invitation), Some(Joined::granted(granted, &configured, &service_range)))
        }
    };
    let (invitation, named) =
        (invitation.as_ref(), secrets.granted.as_ref().and_then(|granted| granted.cluster.clone()));
    let network = pod_network::agree(&client, args, &service_range, invitation).await?;
    let settings = Settings {
        nickname: place.node.clone(),
        cluster: named.unwrap_or_else(|| cluster_name(&cluster_uid)),
        cluster_uid,
        node_uid: node_uid(&client, place).await?,
        service_range,
        ipam_range: invitation.map_or(network.ranges, |invitation| invitation.ranges.clone()),
        ip_family: network.family,
        add_on: args.add_on.then_some(true),
        external_pod_range: network.external_ranges.unwrap_or_default(),
        node_encryption_api_port: unusual_api_port(client).await?,
        // After all requests, so that an outage leaves the files that the cached settings refer to.
        secret_file: write_secrets(&secrets, &args.state_dir)?,
        cluster_secret: write_cluster_secrets(&secrets, &args.state_dir)?,
        joined,
    };
    let text = toml::to_string(&settings).map_err(|error| ClusterError::Entry(error.to_string()))?;
    let (node, secret_files) = (settings.nickname, settings.secret_file);
    Ok(Prepared { node, revision, secret_files, settings: text, has_strict_defaults: network.has_strict_defaults })
}

/// Returns once the objects that a node without state needs are filled, or if the cluster has no mesh.
async fn wait_for_restoration(client: &Client, place: &NodeArgs) -> Result<(), ClusterError> {
    let (started_at, mut pause) = (Instant::now(), RETRY_INTERVAL);
    while empty_object(client, &place.namespace).await?.is_some() {
        let members = founding::members(client, place).await?;
        let Some(object) = empty_object(client, &place.namespace).await?.filter(|_| !members.is_empty()) else { break };
        if started_at.elapsed() >= RESTORATION_TIMEOUT {
            return Err(founding::refusal(object, &members));
        }
        // Each round lists all Nodes.
        sleep(pause).await;
        pause *= 2;
    }
    Ok(())
}

async fn empty_object(client: &Client, namespace: &str) -> Result<Option<&'static str>, ClusterError> {
    let found = Api::<SecretObject>::namespaced(client.clone(), namespace).get_opt(secret::SECRET).await;
    let data = found.map_err(ClusterError::request("get Secret meshwork"))?.and_then(|found| found.data);
    if data.is_none_or(|data| !data.contains_key(secret::USED)) {
        return Ok(Some("the Secret meshwork"));
    }
    let ring = Api::<ConfigMap>::namespaced(client.clone(), namespace).get_opt(RING).await;
    let data = ring.map_err(ClusterError::request("get ConfigMap meshwork-ring"))?.and_then(|ring| ring.data);
    Ok(data.is_none_or(|data| data.is_empty()).then_some("the ConfigMap meshwork-ring"))
}

/// Changes when the Secret is edited or the Node is recreated.
pub(crate) async fn revision(client: &Client, place: &NodeArgs) -> Result<String, ClusterError> {
    let secret = Api::<SecretObject>::namespaced(client.clone(), &place.namespace).get_metadata(secret::SECRET).await;
    let version = secret.map_err(ClusterError::request("get Secret meshwork"))?.metadata.resource_version;
    let uid = node_uid(client, place).await?;
    Ok(format!("{uid} {}", version.unwrap_or_default()))
}

async fn node_uid(client: &Client, place: &NodeArgs) -> Result<String, ClusterError> {
    let node = Api::<Node>::all(client.clone()).get_metadata(&place.node).await;
    Ok(node.map_err(ClusterError::request("get this host's Node"))?.metadata.uid.unwrap_or_default())
}

/// Writes the secret files and returns their paths.
fn write_secrets(secrets: &Secrets, folder: &Path) -> Result<Vec<PathBuf>, ClusterError> {
    let [used, accepted] = [USED, "secret-accepted"].map(|name| folder.join(name));
    let write = |file: &Path, secret: &Secret| put(file, format!("{}\n", *secret.to_hex()).as_bytes(), PRIVATE);
    if write(&used, &secrets.used)? {
        tracing::info!(path = %used.display(), "wrote the mesh's secret");
    }
    let Some(other) = &secrets.accepted else { return remove(&accepted).map(|()| vec![used]) };
    write(&accepted, other)?;
    Ok(vec![used, accepted])
}

/// Writes the other clusters' secrets and returns the values of `--cluster-secret`.
fn write_cluster_secrets(secrets: &Secrets, folder: &Path) -> Result<Vec<String>, ClusterError> {
    let mut values = Vec::new();
    for (number, shared) in secrets.of_other_clusters.iter().enumerate() {
        let file = folder.join(format!("cluster-secret-{number}"));
        put(&file, format!("{}\n", shared.secret).as_bytes(), PRIVATE)?;
        values.push(format!("{}={}", shared.cluster.as_deref().unwrap_or_default(), file.display()));
    }
    Ok(values)
}

/// Identifies the cluster by the UID of `kube-system`, which lasts as long as the cluster.
async fn cluster_uid(client: Client) -> Result<String, ClusterError> {
    let system = Api::<Namespace>::all(client).get_metadata("kube-system").await;
    Ok(system.map_err(ClusterError::request("get Namespace kube-system"))?.metadata.uid.unwrap_or_default())
}

/// The name must be unique, because a cluster removes peers of its name that have no Node.
fn cluster_name(uid: &str) -> String {
    format!("k8s-{}", uid.split('-').next().unwrap_or_default())
}

/// The port behind the Service `kubernetes`, if node encryption has to be told to exempt it.
async fn unusual_api_port(client: Client) -> Result<Option<u16>, ClusterError> {
    let slices = Api::<DynamicObject>::namespaced_with(client, "default", &ApiResource::erase::<EndpointSlice>(&()));
    // The role allows `list` but not `get`.
    let list = slices.list(&ListParams::default().fields("metadata.name=kubernetes")).await;
    let list = list.map_err(ClusterError::request("list the API server's EndpointSlice"))?;
    let port = list.iter().find_map(|slice| u16::deserialize(&slice.data["ports"][0]["port"]).ok());
    // meshd rejects the ports that routing rules cannot match.
    Ok(port.filter(|port| (1..u16::MAX).contains(port) && !USUAL_API_PORTS.contains(port)))
}

/// The Service CIDRs, or only the API server's Service IP on versions without ServiceCIDR objects.
async fn service_ranges(client: Client) -> Result<Vec<String>, ClusterError> {
    // Untyped, because the server accepts status conditions that the typed form rejects.
    let ranges = Api::<DynamicObject>::all_with(client.clone(), &ApiResource::erase::<ServiceCIDR>(&()));
    let cidrs = |range: &DynamicObject| Vec::<String>::deserialize(&range.data["spec"]["cidrs"]).unwrap_or_default();
    match ranges.list(&ListParams::default()).await {
        Ok(list) => Ok(list.iter().flat_map(cidrs).collect()),
        Err(error) if has_code(&error, 404) => {
            // Not `KUBERNETES_SERVICE_HOST`, which names the server itself in a cluster without kube-proxy.
            let services =
                Api::<DynamicObject>::namespaced_with(client, "default", &ApiResource::erase::<Service>(&()));
            let list = services.list(&ListParams::default().fields("metadata.name=kubernetes")).await;
            let list = list.map_err(ClusterError::request("list the Service kubernetes"))?;
            let addresses = list.iter().flat_map(|service| IpAddr::deserialize(&service.data["spec"]["clusterIP"]));
            Ok(addresses.map(|address| IpNet::from(address).to_string()).collect())
        }
        Err(error) => Err(ClusterError::request("list ServiceCIDRs")(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_keys_of_the_daemons_file() {
        let settings = Settings {
            add_on: None,
            external_pod_range: Vec::new(),
            nickname: "n1".into(),
            cluster: "k8s-1".into(),
            cluster_uid: "1".into(),
            node_uid: "u".into(),
            service_range: vec!["10.96.0.0/16".into()],
            secret_file: vec!["/s".into()],
            cluster_secret: Vec::new(),
            ipam_range: Vec::new(),
            ip_family: None,
            node_encryption_api_port: None,
            joined: None,
        };
        let text = toml::to_string(&settings).unwrap();
        assert_eq!(
            text,
            "nickname = \"n1\"\ncluster = \"k8s-1\"\ncluster-uid = \"1\"\nnode-uid = \"u\"\nservice-range = [\"10.96.0.0/16\"]\nsecret-file = [\"/s\"]\n"
        );
        let invitation = Invitation::parse(&format!("meshwork+{}+192.0.2.1+10.48.0.0/12", "a5".repeat(32))).unwrap();
        let (ipam_range, ip_family) = (invitation.ranges.clone(), Some(Family::Ipv4));
        let joining =
            toml::to_string(&Settings { ipam_range, ip_family, joined: Some(invitation.into()), ..settings }).unwrap();
        let added =
            "ipam-range = [\"10.48.0.0/12\"]\nip-family = \"ipv4\"\npeer = [\"192.0.2.1\"]\nipam-init = \"join\"\n";
        assert_eq!(joining, text + added);
    }
}
