//! Sources about the kernel's network configuration and firewall.
//!
//! The container image has no `ip`. There the same objects are read through netlink, in less detail.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fmt::Display;
use std::process::Command;

use meshwork_sys::netlink::{MAIN_TABLE, Netlink, RouteFilter};
use meshwork_sys::nft;

use super::{Content, Source, source};

/// Lists one type of object, given the interface names by index.
type Listing = fn(&mut Netlink, &Interfaces) -> meshwork_sys::Result<String>;

type Interfaces = BTreeMap<u32, String>;

/// The file, the arguments of `ip` and the substitute.
const OBJECTS: [(&str, &[&[&str]], Listing); 6] = [
    ("links", &[&["-stats", "link"]], links),
    ("addresses", &[&["address"]], addresses),
    ("routes", &[&["-4", "route", "show", "table", "all"], &["-6", "route", "show", "table", "all"]], routes),
    ("rules", &[&["-4", "rule"], &["-6", "rule"]], rules),
    ("nexthops", &[&["nexthop"]], nexthops),
    ("neighbours", &[&["neighbour"]], neighbours),
];

pub(super) fn sources() -> Vec<Source> {
    let has_ip = env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|path| path.join("ip").is_file());
    let mut sources = Vec::from(OBJECTS.map(|(name, commands, listing)| {
        let name = format!("network/{name}.txt");
        if has_ip { from_ip(name, commands) } else { from_netlink(name, listing) }
    }));
    sources.push(Source::new("firewall/nftables.txt", "nft list ruleset", |timeout| {
        let arguments = ["list", "ruleset"];
        let mut output = source::run(nft::tool("nft").args(arguments), timeout)?;
        // An old nft crashes on the sets of a new one. `run_tool` then switches to the image's second nft.
        if output.status.code().is_none() && output.stdout.len() <= source::MAX_FILE_BYTES {
            output = nft::run_tool("nft", &arguments, "")?;
        }
        source::stdout(output)
    }));
    for tool in ["iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy"] {
        let mut save = Command::new(format!("{tool}-save"));
        save.arg("--counters");
        sources.push(Source::command(format!("firewall/{tool}.txt"), Content::Text, save));
    }
    sources
}

fn from_ip(name: String, commands: &'static [&[&str]]) -> Source {
    let origin: Vec<_> = commands.iter().map(|arguments| format!("ip {}", arguments.join(" "))).collect();
    Source::new(name, origin.join("; "), move |timeout| {
        let mut text = Vec::new();
        for arguments in commands {
            match source::stdout(source::run(Command::new("ip").args(*arguments), timeout)?) {
                Ok(output) => text.extend(output),
                // A kernel without IPv6 still has IPv4 routes.
                Err(error) if !text.is_empty() => {
                    text.extend(format!("# ip {}: {error}\n", arguments.join(" ")).bytes());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(text)
    })
}

fn from_netlink(name: String, listing: Listing) -> Source {
    Source::new(name, "netlink, because ip is not installed", move |_| {
        let mut netlink = Netlink::connect()?;
        let interfaces = netlink.links()?.into_iter().map(|link| (link.index, link.name)).collect();
        Ok(listing(&mut netlink, &interfaces)?.into_bytes())
    })
}

/// ` NAME VALUE`, or nothing.
fn field(name: &str, value: Option<impl Display>) -> String {
    value.map(|value| format!(" {name} {value}")).unwrap_or_default()
}

fn device(interfaces: &Interfaces, index: Option<u32>) -> String {
    field("dev", index.and_then(|index| interfaces.get(&index)))
}

fn links(netlink: &mut Netlink, _: &Interfaces) -> meshwork_sys::Result<String> {
    let lines = netlink.links()?.into_iter().map(|link| {
        let state = match (link.up, link.running) {
            (false, _) => "down",
            (true, false) => "no-carrier",
            (true, true) => "up",
        };
        format!("{}: {} {state} mtu {}{}\n", link.index, link.name, link.mtu, field("type", link.kind))
    });
    Ok(lines.collect())
}

fn addresses(netlink: &mut Netlink, interfaces: &Interfaces) -> meshwork_sys::Result<String> {
    let addresses = netlink.all_addresses()?.into_iter();
    Ok(addresses.map(|(index, address)| format!("{}{}\n", address.net, device(interfaces, Some(index)))).collect())
}

fn routes(netlink: &mut Netlink, interfaces: &Interfaces) -> meshwork_sys::Result<String> {
    let mut text = "# Without local routes, multipath next hops, and tables that no rule names.\n".to_owned();
    let tables: BTreeSet<_> = netlink.rules()?.iter().filter_map(|rule| rule.table).chain([MAIN_TABLE]).collect();
    for table in tables {
        for route in netlink.routes_in(table, RouteFilter::default())? {
            let details = [
                field("nhid", route.nexthop),
                field("via", route.gateway),
                device(interfaces, route.output),
                field("src", route.source),
                field("mtu", route.mtu.map(|mtu| mtu.bytes)),
            ];
            let (kind, details) = (format!("{:?}", route.kind).to_lowercase(), details.concat());
            let (destination, protocol, metric) = (route.destination, route.protocol, route.metric);
            text += &format!("{kind} {destination}{details} table {table} proto {protocol} metric {metric}\n");
        }
    }
    Ok(text)
}

fn rules(netlink: &mut Netlink, _: &Interfaces) -> meshwork_sys::Result<String> {
    let lines = netlink.rules()?.into_iter().map(|rule| {
        format!("{}: to {}{} proto {}\n", rule.priority, rule.destination, field("lookup", rule.table), rule.protocol)
    });
    Ok("# Without selectors other than the destination.\n".to_owned() + &lines.collect::<String>())
}

fn nexthops(netlink: &mut Netlink, interfaces: &Interfaces) -> meshwork_sys::Result<String> {
    let lines = netlink.nexthops()?.into_iter().map(|hop| {
        let target = if hop.output.is_some() { device(interfaces, hop.output) } else { " blackhole".to_owned() };
        format!("id {}{}{target} proto {}\n", hop.id, field("via", hop.gateway), hop.protocol)
    });
    Ok(lines.collect())
}

fn neighbours(netlink: &mut Netlink, interfaces: &Interfaces) -> meshwork_sys::Result<String> {
    let lines = netlink.all_neighbours()?.into_iter().map(|(index, neighbour)| {
        let mac = neighbour.mac.map(|byte| format!("{byte:02x}")).join(":");
        format!("{}{} lladdr {mac}\n", neighbour.address, device(interfaces, Some(index)))
    });
    Ok("# Permanent entries only.\n".to_owned() + &lines.collect::<String>())
}
