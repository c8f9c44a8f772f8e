//! Deletes what a pod network left on this node, and prints each object. Every step can be repeated.

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use ipnet::IpNet;
use meshwork_migration::iptables::Selection;
use meshwork_sys::netlink::{self, Link, Netlink, RouteFilter, RouteKind, TableFamily};
use meshwork_sys::nft;
use serde_json::Value;

use super::{OldCni, configs, entries, file_name};
use crate::error::ClusterError;
use crate::files::remove;
use crate::flags::CniDirectories;

/// The routing protocol of `meshd`'s routes.
const MESH_PROTOCOL: u8 = 83;

/// `Link::kind` of a datapath, which rtnetlink cannot delete.
const OPEN_VSWITCH: &str = "openvswitch";

const MAX_RESULT_BYTES: u64 = 1 << 20;

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Name of the network in its CNI configuration, such as cbr0 or weave
    #[arg(long, value_name = "NAME", value_parser = network_name)]
    network: String,

    /// Remove everything of this pod network [default: only the host port rules of its pods]
    #[arg(long, value_name = "KIND", value_enum, requires = "range")]
    cni: Option<OldCni>,

    /// Pod CIDR of that network; repeatable
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    range: Vec<IpNet>,

    /// A Node's part of that CIDR, whose gateway or blackhole route is removed; repeatable
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    node_subnet: Vec<IpNet>,

    /// Name of flannel's bridge
    #[arg(long, value_name = "NAME", default_value = "cni0")]
    bridge: String,

    #[command(flatten)]
    runtime: CniDirectories,

    /// The host's /var/lib
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/lib")]
    lib_dir: PathBuf,

    /// The host's /run
    #[arg(long, value_name = "DIRECTORY", default_value = "/run")]
    run_dir: PathBuf,
}

/// The CNI specification's syntax, which also makes the name safe in a path.
fn network_name(text: &str) -> Result<String, &'static str> {
    let is_valid = text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.-".contains(letter));
    is_valid.then(|| text.to_owned()).ok_or("expected a letter or digit, followed by letters, digits, `_`, `.` or `-`")
}

pub(crate) fn run(args: &RemoveArgs) -> Result<(), ClusterError> {
    remove_rules(Selection { network: &args.network, cni: args.cni.map(OldCni::kind) })?;
    let Some(cni) = args.cni else { return Ok(()) };
    match cni {
        OldCni::Flannel => remove_flannel_tables()?,
        OldCni::Weave => remove_weave_sets()?,
    }
    let mut netlink = Netlink::connect()?;
    remove_links(&mut netlink, cni, &args.bridge, &args.range)?;
    // Most routes went with the links. A wide pod CIDR may also contain those of a VPN or of Docker.
    for route in netlink.routes(RouteFilter::default())? {
        let is_indirect = route.gateway.is_some() || route.kind == RouteKind::Blackhole;
        let is_node_subnet = args.node_subnet.contains(&route.destination)
            && args.range.iter().any(|range| range.contains(&route.destination));
        if route.protocol != MESH_PROTOCOL && is_indirect && is_node_subnet {
            netlink.delete_route(&route)?;
            report("route", &route.destination.to_string())?;
        }
    }
    for path in files(args, cni).into_iter().filter(|path| path.symlink_metadata().is_ok()) {
        remove(&path)?;
        report("file", &path.to_string_lossy())?;
    }
    Ok(())
}

fn report(kind: &str, name: &str) -> io::Result<()> {
    writeln!(io::stdout(), "removed {kind} {name}")
}

/// Covers both families and both iptables backends.
fn remove_rules(selection: Selection<'_>) -> Result<(), ClusterError> {
    for family in ["ip", "ip6"] {
        // Running a legacy tool would load its kernel module.
        let has_legacy = fs::read(format!("/proc/net/{family}_tables_names")).is_ok_and(|names| !names.is_empty());
        for backend in ["nft"].into_iter().chain(has_legacy.then_some("legacy")) {
            let tool = format!("{family}tables-{backend}");
            let script = selection.removal(&run_tool(&format!("{tool}-save"), &[], "")?);
            if !script.is_empty() {
                run_tool(&format!("{tool}-restore"), &["--noflush", "--wait=30"], &script)?;
            }
            for line in script.lines() {
                match line.split_once(' ') {
                    Some(("-D", rule)) => report(&format!("{tool} rule"), rule)?,
                    Some(("-X", chain)) => report(&format!("{tool} chain"), chain)?,
                    _ => {}
                }
            }
        }
    }
    Ok(())
}

fn run_tool(program: &str, arguments: &[&str], input: &str) -> Result<String, ClusterError> {
    let failed = |cause: String| ClusterError::Firewall { program: program.to_owned(), cause };
    let output = nft::run_tool(program, arguments, input).map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn remove_flannel_tables() -> Result<(), ClusterError> {
    for (family, keyword, name) in [(TableFamily::Ip, "ip", "flannel-ipv4"), (TableFamily::Ip6, "ip6", "flannel-ipv6")]
    {
        if netlink::firewall_table(family, name)?.is_some() {
            nft::delete_table(keyword, name)?;
            report("nftables table", name)?;
        }
    }
    Ok(())
}

const SET_RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const SET_RETRY_INTERVAL: Duration = Duration::from_millis(100);

fn remove_weave_sets() -> Result<(), ClusterError> {
    let mut sets = netlink::ip_sets()?;
    sets.retain(|name| name.starts_with("weave-") || name == "weaver-no-masq-local");
    // With iptables-nft, a deleted rule releases its sets a moment later.
    let deadline = Instant::now() + SET_RELEASE_TIMEOUT;
    while let Err(error) = netlink::delete_ip_sets(&sets) {
        if Instant::now() >= deadline {
            return Err(error.into());
        }
        std::thread::sleep(SET_RETRY_INTERVAL);
    }
    Ok(sets.iter().try_for_each(|name| report("IP set", name))?)
}

fn remove_links(netlink: &mut Netlink, cni: OldCni, bridge: &str, ranges: &[IpNet]) -> Result<(), ClusterError> {
    let (addresses, mut links) = (netlink.all_addresses()?, netlink.links()?);
    let in_range = |link: &Link| {
        let own = addresses.iter().filter(|(index, _)| *index == link.index);
        own.map(|(_, address)| address.net.addr()).any(|address| ranges.iter().any(|range| range.contains(&address)))
    };
    links.retain(|link| {
        owns_link(cni, &link.name, link.kind.as_deref().unwrap_or_default(), link.name == bridge && in_range(link))
    });
    // A datapath takes its ports with it.
    links.sort_by_key(|link| link.kind.as_deref() != Some(OPEN_VSWITCH));
    for link in links {
        if link.kind.as_deref() == Some(OPEN_VSWITCH) {
            netlink::delete_ovs_datapath(&link.name)?;
        } else {
            netlink.delete_link(&link.name)?;
        }
        report("interface", &link.name)?;
    }
    Ok(())
}

/// `is_pod_bridge` tells whether the interface has the bridge's name and an address in the old pod CIDR.
fn owns_link(cni: OldCni, name: &str, kind: &str, is_pod_bridge: bool) -> bool {
    match cni {
        // Other CNI networks use the name `cni0` too.
        OldCni::Flannel => {
            let is_tunnel = name == "flannel0" || name.starts_with("flannel.") || name.starts_with("flannel-");
            if kind == "bridge" { is_pod_bridge } else { is_tunnel && !kind.is_empty() && kind != "vlan" }
        }
        // Its VXLAN ports are named `vxlan-PORT`, and belong to the datapath.
        OldCni::Weave => match kind {
            "bridge" => name == "weave",
            OPEN_VSWITCH => name == "weave" || name == "datapath",
            "veth" | "dummy" => name.starts_with("vethwe"),
            _ => false,
        },
    }
}

/// The configuration is last, because its removal tells the sidecar that the migration is over.
fn files(args: &RemoveArgs, cni: OldCni) -> Vec<PathBuf> {
    let RemoveArgs { network, runtime, lib_dir, run_dir, .. } = args;
    let mut paths = match cni {
        OldCni::Flannel => vec![runtime.plugins.join("flannel"), run_dir.join("flannel"), lib_dir.join("cni/flannel")],
        OldCni::Weave => {
            let versions = entries(&runtime.plugins).filter(|path| file_name(path).starts_with("weave-plugin-"));
            let links = ["weave-net", "weave-ipam"].map(|name| runtime.plugins.join(name));
            links.into_iter().chain(versions).chain([lib_dir.join("weave")]).collect()
        }
    };
    paths.push(lib_dir.join("cni/networks").join(network));
    paths.extend(entries(&lib_dir.join("cni/results")).filter(|path| is_result_of(path, network)));
    paths.extend(configs(&runtime.networks).filter(|path| cni.owns(path)));
    paths
}

/// Whether a file is the runtime's cached result for a pod of this network.
fn is_result_of(path: &Path, network: &str) -> bool {
    let read = |file: File| serde_json::from_reader::<_, Value>(BufReader::new(file.take(MAX_RESULT_BYTES))).ok();
    File::open(path).ok().and_then(read).is_some_and(|result| result["networkName"] == network)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_recognised_by_name_kind_and_address() {
        for (name, kind, in_range, owner) in [
            ("cni0", "bridge", true, Some(OldCni::Flannel)),
            ("cni0", "bridge", false, None),
            ("flannel.1", "vxlan", true, Some(OldCni::Flannel)),
            ("flannel-wg", "wireguard", false, Some(OldCni::Flannel)),
            ("eth0", "", true, None),
            ("datapath", OPEN_VSWITCH, false, Some(OldCni::Weave)),
            ("datapath", "bridge", false, None),
            ("br-int", OPEN_VSWITCH, false, None),
            ("vethwe-bridge", "veth", false, Some(OldCni::Weave)),
        ] {
            for cni in [OldCni::Flannel, OldCni::Weave] {
                assert_eq!(owns_link(cni, name, kind, in_range), owner == Some(cni), "{name} {kind} {cni:?}");
            }
        }
    }

    #[test]
    fn a_network_name_cannot_leave_its_directory() {
        assert!(network_name("cbr0").is_ok() && network_name("k8s-pod.network_1").is_ok());
        assert!(["", "..", "../x", "a/b", "-a"].iter().all(|name| network_name(name).is_err()));
    }
}
