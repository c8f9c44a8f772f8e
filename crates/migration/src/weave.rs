//! Translates the settings of Weave Net's DaemonSet.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde_json::Value;

use crate::container::{Container, is_false, options};
use crate::error::{Error, Result};
use crate::source::{ConfigMaps, Kind, OldNetwork, Setting, containers, image};
use crate::text;

const DEFAULT_RANGE: &str = "10.32.0.0/12";

/// Variables that the launch script passes to the router, with the option that each becomes.
const VARIABLES: [(&str, &str); 8] = [
    ("IPALLOC_RANGE", "ipalloc-range"),
    ("IPALLOC_INIT", "ipalloc-init"),
    ("CONN_LIMIT", "conn-limit"),
    ("NO_MASQ_LOCAL", "no-masq-local"),
    ("WEAVE_MTU", "mtu"),
    ("WEAVE_NO_FASTDP", "no-fastdp"),
    ("WEAVE_METRICS_ADDR", "metrics-addr"),
    ("WEAVE_PASSWORD", "password"),
];

/// Variables that the manifest sets for Weave's own scripts, or that are handled separately.
const INTERNAL: [&str; 6] = ["HOSTNAME", "INIT_CONTAINER", "HOST_ROOT", "DB_PREFIX", "EXTRA_ARGS", "EXPECT_NPC"];

/// A setting of the router, from a variable or an option.
struct Given {
    /// As the user wrote it.
    name: String,
    option: String,
    value: String,
}

pub(crate) fn read(daemon_set: &Value, router: &Container, config_maps: ConfigMaps<'_>) -> Result<OldNetwork> {
    let given = given(router)?;
    // A later setting overrides an earlier one.
    let by_option: BTreeMap<&str, &Given> = given.iter().map(|given| (given.option.as_str(), given)).collect();
    let last = |option: &str| by_option.get(option).copied();
    let range = last("ipalloc-range").map_or(DEFAULT_RANGE, |given| given.value.as_str());
    let range = range.parse::<IpNet>().map_err(|_| Error::NotCidr("IPALLOC_RANGE", range.to_owned()))?.trunc();
    let encrypted = last("password").is_some();
    let effective = given.iter().filter(|one| last(&one.option).is_some_and(|last| std::ptr::eq(last, *one)));
    let mut settings: Vec<Setting> = effective.filter_map(|given| translate(given, encrypted, router)).collect();
    if router.variables.contains_key("EXTRA_ARGS") && router.variable("EXTRA_ARGS").is_err() {
        settings.push(Setting::new("EXTRA_ARGS", "not read from its Secret; translate it yourself"));
    }
    if last("metrics-addr").is_none() {
        settings.push(
            Setting::new("metrics on all addresses", "the metrics have other names").with("metrics.exposed", true),
        );
    }
    if !encrypted {
        settings.push(Setting::new("no password", "Meshwork encrypts; MESHD_ENCRYPTION=off would turn that off"));
    }
    let controller =
        containers(daemon_set).find(|one| one["name"] == "weave-npc" || image(one).starts_with("weave-npc"));
    let enforces_policy = router.variable("EXPECT_NPC")? != Some("0");
    if !enforces_policy {
        settings.push(Setting::new("EXPECT_NPC=0", "").with("policy.enabled", false));
    } else if let Some(spec) = controller {
        let note = "`restricted` would apply it there, as on new installations";
        settings.push(Setting::new("no egress policy for a pod's own node", note).with("policy.nodeEgress", "open"));
        let controller = Container::read(spec, text(&daemon_set["metadata"]["namespace"]), config_maps)?;
        let words = extra_args(&controller).chain(controller.words.iter().map(String::as_str));
        settings.extend(options(words).into_iter().map(|(name, value)| match (name.as_str(), value.as_str()) {
            ("allow-mcast", value) if is_false(value) => {
                Setting::new("weave-npc --allow-mcast=false", "").with_variable("MULTICAST", "off")
            }
            _ => Setting::unknown(format!("weave-npc --{name}")),
        }));
    }
    settings.push(ports(last("port").and_then(|port| port.value.parse().ok()).unwrap_or(6783)));
    Ok(OldNetwork {
        kind: Kind::Weave,
        daemon_sets: Vec::new(),
        ranges: vec![range],
        network: "weave".to_owned(),
        bridge: "weave".to_owned(),
        encrypted,
        enforces_policy,
        settings,
    })
}

fn extra_args(container: &Container) -> impl Iterator<Item = &str> {
    container.variable("EXTRA_ARGS").ok().flatten().unwrap_or_default().split_whitespace()
}

/// In the order in which the launch script passes them. It always passes a range, which hides one in `EXTRA_ARGS`.
fn given(router: &Container) -> Result<Vec<Given>> {
    let of_option = |(option, value): (String, String)| Given { name: format!("--{option}"), option, value };
    // The router treats an empty password as none.
    let is_set = |(option, value): &(String, String)| option != "password" || !value.is_empty();
    let extra = options(extra_args(router)).into_iter().filter(|(option, _)| option != "ipalloc-range");
    let mut given: Vec<Given> = extra.filter(is_set).map(of_option).collect();
    router.variable("IPALLOC_RANGE")?;
    for (name, value) in router.variables.iter().filter(|(name, _)| !INTERNAL.contains(&name.as_str())) {
        let option =
            VARIABLES.iter().find(|(variable, _)| variable == name).map_or(name.as_str(), |(_, option)| option);
        let value = value.as_deref().unwrap_or_default().trim().to_owned();
        given.push(Given { name: name.clone(), option: option.to_owned(), value });
    }
    given.extend(options(router.words.iter().map(String::as_str)).into_iter().filter(is_set).map(of_option));
    Ok(given)
}

fn translate(Given { name, option, value }: &Given, encrypted: bool, router: &Container) -> Option<Setting> {
    let shown = if value.is_empty() { name.clone() } else { format!("{name}={value}") };
    let note = |note: &str| Setting::new(&shown, note);
    Some(match option.as_str() {
        // The plan has rows for these.
        "ipalloc-range" | "port" => return None,
        "password" => {
            let place = router.secrets.get(name).map(|secret| format!(" in Secret {secret}")).unwrap_or_default();
            Setting::new(format!("{name}{place}"), "encryption is the default; the nodes generate a new secret")
        }
        "trusted-subnets" if !encrypted => note("no effect without a password"),
        "trusted-subnets" if value.split(',').all(|subnet| subnet.parse::<IpNet>().is_ok()) => {
            note("").with_variable("ENCRYPTION", "trusted").with_variable("TRUSTED_SUBNET", value)
        }
        "trusted-subnets" => note("not a list of CIDRs; all traffic will be encrypted"),
        "mtu" => Setting::mtu(shown.clone(), value.parse().ok()),
        "log-level" => match value.to_ascii_lowercase().as_str() {
            level @ ("debug" | "info" | "warn" | "error") => note("").with_variable("LOG", level),
            "warning" => note("").with_variable("LOG", "warn"),
            _ => note("no equivalent"),
        },
        "metrics-addr" => note("the metrics have other names")
            .with("metrics.exposed", !value.starts_with("127.") && !value.starts_with("localhost")),
        "no-masq-local" if is_false(value) => {
            note("no equivalent: externalTrafficPolicy Local always keeps the client's address")
        }
        "no-masq-local" => note("always on"),
        "conn-limit" => note("not needed: a node keeps about eight control links"),
        "ipalloc-init" => note("not needed: the API server elects the first node"),
        "KUBE_PEERS" | "no-discovery" => note("not needed: peers are found through the Nodes"),
        "no-fastdp" => note("not needed: Open vSwitch is not used"),
        "HAIRPIN_MODE" => note("not needed: there is no bridge"),
        "IPTABLES_BACKEND" => note("not needed: rules are in nftables"),
        "CHECKPOINT_DISABLE" => note("not needed: there is no version check"),
        "ipalloc-default-subnet" => note("no equivalent: use an address pool"),
        "WEAVE_EXPOSE_IP" => note("no equivalent: each node leases its own address"),
        "WEAVE_STATUS_ADDR" | "WEAVE_HTTP_ADDR" => note("no equivalent: use `kubectl meshwork status`"),
        _ => Setting::unknown(name),
    })
}

/// Meshwork's default ports are Weave's, and both run on each node. Weave uses `port` and the next one.
fn ports(port: u16) -> Setting {
    let ours = if (6784..=6786).contains(&port) { 6789 } else { 6785 };
    Setting::new("ports 6781 to 6784", format!("Weave Net occupies our defaults; open UDP {ours} between nodes"))
        .with_variable("LISTEN", format!("0.0.0.0:{ours}"))
        .with_variable("VXLAN_PORT", ours + 1)
        .with("metrics.policyPort", 6787)
        .with("metrics.daemonPort", 6788)
}
