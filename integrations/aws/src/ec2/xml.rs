//! Decodes responses of the EC2 Query API, version 2016-11-15. Unknown elements are ignored.

use std::net::IpAddr;

use ipnet::IpNet;
use quick_xml::DeError;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::table::{Interface, Origin, Route, Table};

/// One page of a listing.
#[derive(Debug)]
pub struct Page<T> {
    /// The items. A page before the last may have none.
    pub items: Vec<T>,
    /// The token of the next page.
    pub next: Option<String>,
}

/// The error in a response.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Fault {
    /// Such as `RouteLimitExceeded`.
    pub code: String,
    /// The description.
    #[serde(default)]
    pub message: String,
}

#[derive(Deserialize)]
struct Set<T> {
    #[serde(default = "Vec::new")]
    item: Vec<T>,
}

impl<T> Default for Set<T> {
    fn default() -> Self {
        Self { item: Vec::new() }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TablesResponse {
    route_table_set: Set<TableItem>,
    next_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TableItem {
    route_table_id: String,
    vpc_id: String,
    route_set: Set<RouteItem>,
    #[serde(default)]
    association_set: Set<Association>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Association {
    subnet_id: Option<String>,
    main: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RouteItem {
    destination_cidr_block: Option<IpNet>,
    destination_ipv6_cidr_block: Option<IpNet>,
    network_interface_id: String,
    gateway_id: String,
    instance_id: String,
    nat_gateway_id: String,
    transit_gateway_id: String,
    vpc_peering_connection_id: String,
    origin: String,
    state: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct InterfacesResponse {
    network_interface_set: Set<InterfaceItem>,
    next_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct InterfaceItem {
    network_interface_id: String,
    vpc_id: String,
    #[serde(default)]
    subnet_id: String,
    source_dest_check: Option<bool>,
    attachment: Option<Attachment>,
    #[serde(default)]
    private_ip_addresses_set: Set<AddressItem>,
    #[serde(default)]
    ipv6_addresses_set: Set<AddressItem>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Attachment {
    device_index: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AddressItem {
    private_ip_address: Option<IpAddr>,
    ipv6_address: Option<IpAddr>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ErrorResponse {
    errors: Errors,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Errors {
    error: Vec<Fault>,
}

/// Decodes a response to `DescribeRouteTables`.
///
/// # Errors
/// It is not such a response.
pub fn tables(body: &[u8]) -> Result<Page<Table>, DeError> {
    let response: TablesResponse = decode(body)?;
    let table = |item: TableItem| Table {
        id: item.route_table_id,
        vpc: item.vpc_id,
        is_main: item.association_set.item.iter().any(|association| association.main == Some(true)),
        subnets: item.association_set.item.into_iter().filter_map(|association| association.subnet_id).collect(),
        routes: item.route_set.item.into_iter().filter_map(route).collect(),
    };
    Ok(page(response.route_table_set.item.into_iter().map(table), response.next_token))
}

/// Decodes a response to `DescribeNetworkInterfaces`.
///
/// # Errors
/// It is not such a response.
pub fn interfaces(body: &[u8]) -> Result<Page<Interface>, DeError> {
    let response: InterfacesResponse = decode(body)?;
    let interface = |item: InterfaceItem| {
        let addresses = item.private_ip_addresses_set.item.into_iter().chain(item.ipv6_addresses_set.item);
        Interface {
            id: item.network_interface_id,
            vpc: item.vpc_id,
            subnet: item.subnet_id,
            addresses: addresses.filter_map(|address| address.private_ip_address.or(address.ipv6_address)).collect(),
            source_dest_check: item.source_dest_check.unwrap_or(true),
            device_index: item.attachment.and_then(|attachment| attachment.device_index),
        }
    };
    Ok(page(response.network_interface_set.item.into_iter().map(interface), response.next_token))
}

/// The first error of an error response.
#[must_use]
pub fn fault(body: &[u8]) -> Option<Fault> {
    decode::<ErrorResponse>(body).ok()?.errors.error.into_iter().next()
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, DeError> {
    quick_xml::de::from_str(&String::from_utf8_lossy(body))
}

fn page<T>(items: impl Iterator<Item = T>, token: Option<String>) -> Page<T> {
    Page { items: items.collect(), next: token.filter(|token| !token.is_empty()) }
}

fn route(item: RouteItem) -> Option<Route> {
    // A route to an instance also names its interface.
    let targets = [
        item.network_interface_id,
        item.gateway_id,
        item.instance_id,
        item.nat_gateway_id,
        item.transit_gateway_id,
        item.vpc_peering_connection_id,
    ];
    Some(Route {
        destination: item.destination_cidr_block.or(item.destination_ipv6_cidr_block)?.trunc(),
        target: targets.into_iter().find(|id| !id.is_empty()).unwrap_or_else(|| "another target".to_owned()),
        origin: match item.origin.as_str() {
            "CreateRouteTable" => Origin::Local,
            "CreateRoute" => Origin::Static,
            _ => Origin::Propagated,
        },
        is_blackhole: item.state == "blackhole",
    })
}
