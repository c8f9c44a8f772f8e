//! Translates the settings of flannel's DaemonSet and ConfigMap.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde_json::Value;

use crate::container::{Container, is_false, options};
use crate::error::{Error, Result};
use crate::source::{ConfigMaps, Kind, OldNetwork, Setting, containers};
use crate::{items, text};

const DEFAULT_CONFIG_PATH: &str = "/etc/kube-flannel/net-conf.json";

/// The ConfigMap's key for the CNI configuration.
const CNI_KEY: &str = "cni-conf.json";

/// What Meshwork's encapsulation takes from the underlay's MTU, which is what flannel's `MTU` states.
const OVERHEAD_BYTES: u64 = 100;

pub(crate) fn read(
    daemon_set: &Value,
    spec: &Value,
    flanneld: &Container,
    config_maps: ConfigMaps<'_>,
) -> Result<OldNetwork> {
    // Every option is also a variable, and options take precedence.
    let variables = flanneld.variables.iter().filter_map(|(name, value)| {
        Some((
            name.strip_prefix("FLANNELD_")?.to_ascii_lowercase().replace('_', "-"),
            value.clone().unwrap_or_default(),
        ))
    });
    let given: BTreeMap<String, String> = variables.chain(options(flanneld.words.iter().map(String::as_str))).collect();
    let is_on = |option: &str| given.get(option).is_some_and(|value| !is_false(value));
    if !is_on("kube-subnet-mgr") {
        return Err(Error::Etcd);
    }
    let path = given.get("net-config-path").map_or(DEFAULT_CONFIG_PATH, String::as_str);
    let (map, key) = mounted(daemon_set, spec, path).ok_or_else(|| Error::NotMounted(path.to_owned()))?;
    let data = &config_maps(text(&daemon_set["metadata"]["namespace"]), map)?["data"];
    let parse = |key: &str| {
        serde_json::from_str::<Value>(text(&data[key]))
            .map_err(|why| Error::NotJson(key.to_owned(), map.to_owned(), why))
    };
    let config = parse(key)?;
    let backend = field(&config, "Backend");
    let kind = field(backend, "Type").as_str().unwrap_or("udp").to_ascii_lowercase();
    let encrypted = matches!(kind.as_str(), "wireguard" | "ipsec");
    let mut settings = vec![Setting::new(
        format!("Backend.Type={kind}"),
        if encrypted {
            "encryption is the default; the nodes generate a new secret"
        } else {
            "Meshwork encrypts; MESHD_ENCRYPTION=off would use plain VXLAN"
        },
    )];
    settings.extend(backend.as_object().into_iter().flatten().filter_map(|(key, value)| backend_setting(key, value)));
    settings.extend(config.as_object().into_iter().flatten().filter_map(|(key, _)| network_setting(key)));
    settings.extend(given.keys().filter_map(|option| option_setting(option)));
    settings.push(if is_on("ip-masq") {
        Setting::new("--ip-masq", "always on")
    } else {
        Setting::new("no --ip-masq", "no equivalent: traffic that leaves the pod network is masqueraded")
    });
    // The names in it select what is deleted, so the defaults do not stand in for a damaged file.
    let cni = if text(&data[CNI_KEY]).trim().is_empty() { Value::Null } else { parse(CNI_KEY)? };
    let plugin = cni["plugins"].get(0).unwrap_or(&cni);
    let chained = items(&cni["plugins"]).skip(1).map(|plugin| text(&plugin["type"]));
    let dropped = chained.filter(|plugin| !["portmap", "bandwidth"].contains(plugin));
    settings.extend(dropped.map(|plugin| Setting::unknown(format!("chained CNI plugin {plugin}"))));
    Ok(OldNetwork {
        kind: Kind::Flannel,
        daemon_sets: Vec::new(),
        ranges: ranges(&config)?,
        network: cni["name"].as_str().unwrap_or("cbr0").to_owned(),
        bridge: plugin["delegate"]["bridge"].as_str().unwrap_or("cni0").to_owned(),
        encrypted,
        enforces_policy: containers(daemon_set).any(|container| container["name"] == "kube-network-policies"),
        settings,
    })
}

/// The ConfigMap and key that a container sees at `path`.
fn mounted<'a>(daemon_set: &'a Value, container: &'a Value, path: &'a str) -> Option<(&'a str, &'a str)> {
    items(&container["volumeMounts"]).find_map(|mount| {
        let file = match path.strip_prefix(text(&mount["mountPath"]).trim_end_matches('/'))? {
            "" => mount["subPath"].as_str()?,
            rest => rest.strip_prefix('/')?,
        };
        let mut volumes = items(&daemon_set["spec"]["template"]["spec"]["volumes"]);
        let map = &volumes.find(|volume| volume["name"] == mount["name"])?["configMap"];
        let renamed = items(&map["items"]).find(|item| item["path"] == file);
        Some((map["name"].as_str()?, renamed.map_or(file, |item| text(&item["key"]))))
    })
}

/// Go matches JSON keys in any letter case.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let found = object.as_object().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map_or(&Value::Null, |(_, value)| value)
}

fn ranges(config: &Value) -> Result<Vec<IpNet>> {
    let mut ranges = Vec::new();
    for (switch, default, key) in [("EnableIPv4", true, "Network"), ("EnableIPv6", false, "IPv6Network")] {
        if field(config, switch).as_bool().unwrap_or(default) {
            let range = text(field(config, key));
            ranges.push(range.parse::<IpNet>().map_err(|_| Error::NotCidr(key, range.to_owned()))?.trunc());
        }
    }
    if ranges.is_empty() {
        return Err(Error::NoFamily);
    }
    Ok(ranges)
}

fn backend_setting(key: &str, value: &Value) -> Option<Setting> {
    let name = format!("Backend.{key}");
    Some(match key.to_ascii_lowercase().as_str() {
        "type" => return None,
        "mtu" => Setting::mtu(format!("{name}={value}"), value.as_u64().map(|mtu| mtu.saturating_sub(OVERHEAD_BYTES))),
        "psk" => Setting::new(name, "not reused"),
        "port" | "listenport" | "listenportv6" => Setting::new(name, "not reused; open UDP 6783 between nodes"),
        _ => Setting::unknown(name),
    })
}

fn network_setting(key: &str) -> Option<Setting> {
    Some(match key.to_ascii_lowercase().as_str() {
        "backend" | "network" | "ipv6network" | "enableipv4" | "enableipv6" => return None,
        "enablenftables" => Setting::new(key, "not needed: rules are in nftables"),
        lower if lower.contains("subnet") => Setting::new(key, "not needed: nodes get address blocks on demand"),
        _ => Setting::unknown(key),
    })
}

fn option_setting(option: &str) -> Option<Setting> {
    let name = format!("--{option}");
    Some(match option {
        "kube-subnet-mgr" | "ip-masq" | "net-config-path" => return None,
        "iface" | "iface-regex" | "iface-can-reach" | "public-ip" | "public-ipv6" => {
            Setting::new(name, "no equivalent: nodes probe all of each other's addresses")
        }
        _ => Setting::unknown(name),
    })
}
