//! Route tables and network interfaces, as EC2 describes them.

use std::net::IpAddr;

use ipnet::IpNet;

/// A VPC route table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// `rtb-…`
    pub id: String,
    /// `vpc-…`
    pub vpc: String,
    /// The subnets that are explicitly associated with it.
    pub subnets: Vec<String>,
    /// Whether it applies to the subnets without an explicit association.
    pub is_main: bool,
    /// The routes to a CIDR. Those to a prefix list are left out.
    pub routes: Vec<Route>,
}

/// One route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The destination.
    pub destination: IpNet,
    /// The ID of the interface or gateway.
    pub target: String,
    /// How it was created.
    pub origin: Origin,
    /// Whether the target is unavailable, as after its instance was stopped or terminated.
    pub is_blackhole: bool,
}

/// How a route was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// With the table, for the VPC's own addresses.
    Local,
    /// By `CreateRoute`.
    Static,
    /// By a VPN gateway or route server. Such routes have a separate quota.
    Propagated,
}

/// An elastic network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Interface {
    /// `eni-…`
    pub id: String,
    /// `vpc-…`
    pub vpc: String,
    /// `subnet-…`
    pub subnet: String,
    /// Its private IPv4 and its IPv6 addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether the VPC drops packets from and to other addresses.
    pub source_dest_check: bool,
    /// Its position on the instance, if it is attached. The primary interface has 0.
    pub device_index: Option<u32>,
}
