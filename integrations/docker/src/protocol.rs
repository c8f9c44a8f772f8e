//! Messages of libnetwork's remote network and IPAM driver protocols. Go encodes empty maps and lists as `null`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// The name of both drivers, and of the IPAM driver's address space.
pub(crate) const DRIVER: &str = "meshwork";

/// The key of a pool's gateway, and the type of a request for it.
pub(crate) const GATEWAY: &str = "com.docker.network.gateway";

/// IP protocol numbers.
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

/// Reads `null` as the default value.
pub(crate) fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct PoolRequest {
    pub(crate) pool: String,
    pub(crate) sub_pool: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) options: BTreeMap<String, String>,
    pub(crate) v6: bool,
}

/// The request of `RequestAddress`, `ReleaseAddress` and `ReleasePool`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AddressRequest {
    /// The network's gateway.
    #[serde(rename = "PoolID")]
    pub(crate) pool_id: IpAddr,
    #[serde(default)]
    pub(crate) address: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) options: BTreeMap<String, String>,
}

/// The request of `CreateNetwork` and `DeleteNetwork`.
#[derive(Debug, Deserialize)]
pub(crate) struct NetworkRequest {
    #[serde(rename = "NetworkID")]
    pub(crate) id: String,
    #[serde(rename = "Options", default, deserialize_with = "nullable")]
    pub(crate) options: NetworkOptions,
    #[serde(rename = "IPv4Data", default, deserialize_with = "nullable")]
    pub(crate) ipv4: Vec<IpamData>,
    #[serde(rename = "IPv6Data", default, deserialize_with = "nullable")]
    pub(crate) ipv6: Vec<Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NetworkOptions {
    /// The `--opt` flags.
    #[serde(rename = "com.docker.network.generic", deserialize_with = "nullable")]
    pub(crate) driver: BTreeMap<String, String>,
    #[serde(rename = "com.docker.network.internal")]
    pub(crate) internal: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct IpamData {
    pub(crate) address_space: String,
    pub(crate) pool: Ipv4Net,
    #[serde(default)]
    pub(crate) gateway: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) aux_addresses: BTreeMap<String, Value>,
}

/// The request of `CreateEndpoint`, `Join`, `Leave` and the calls for external connectivity.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct EndpointRequest {
    #[serde(rename = "NetworkID")]
    pub(crate) network: String,
    #[serde(rename = "EndpointID")]
    pub(crate) id: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) interface: Interface,
    /// Path of the container's network namespace, which may not exist yet.
    #[serde(default)]
    pub(crate) sandbox_key: String,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) options: EndpointOptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Interface {
    pub(crate) address: String,
    #[serde(rename = "AddressIPv6")]
    pub(crate) address6: String,
    pub(crate) mac_address: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointOptions {
    #[serde(rename = "com.docker.network.portmap", deserialize_with = "nullable")]
    pub(crate) published_ports: Vec<PortBinding>,
}

/// One port of `--publish`. A host port of 0 stands for any.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct PortBinding {
    pub(crate) proto: u8,
    pub(crate) port: u16,
    #[serde(rename = "HostIP", deserialize_with = "nullable")]
    pub(crate) host_ip: String,
    pub(crate) host_port: u16,
    pub(crate) host_port_end: u16,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct JoinResponse {
    pub(crate) interface_name: InterfaceName,
    /// Without one, Docker adds an interface on `docker_gwbridge` for the default route and published ports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gateway: Option<Ipv4Addr>,
    #[serde(rename = "GatewayIPv6", skip_serializing_if = "Option::is_none")]
    pub(crate) gateway6: Option<Ipv6Addr>,
    pub(crate) static_routes: Vec<StaticRoute>,
    pub(crate) disable_gateway_service: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct InterfaceName {
    pub(crate) src_name: String,
    pub(crate) dst_prefix: &'static str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct StaticRoute {
    destination: IpNet,
    route_type: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_hop: Option<IpAddr>,
}

impl StaticRoute {
    /// A route through a next hop, or else directly on the link.
    pub(crate) fn new(destination: IpNet, next_hop: Option<IpAddr>) -> Self {
        Self { destination, route_type: u8::from(next_hop.is_none()), next_hop }
    }
}
