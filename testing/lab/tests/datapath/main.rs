//! Packet forwarding: encrypted and VXLAN paths, relays, multicast, services and kernel objects.

#![allow(clippy::unwrap_used, reason = "a test fails at the line that cannot continue")]

#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/racks.rs"]
mod racks;
#[allow(dead_code, reason = "shared with other test binaries")]
#[path = "../fixtures/support.rs"]
mod support;

mod bgp;
mod checksum_offload;
mod encrypted_path;
mod expose;
mod fail_closed;
mod firewalls;
mod floating;
mod flow_cache;
mod health;
mod host_network;
mod migration;
mod missing_offloads;
mod multicast;
mod native;
mod node_traffic;
mod paths;
mod repairs;
mod rogue_pod;
mod services;
mod subnet_routes;
mod underlay;
mod vxlan;
mod vxlan_spoofing;
mod workers;
