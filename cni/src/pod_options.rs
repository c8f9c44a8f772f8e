//! Per-pod options: requested IP and MAC addresses, routes and labels. They come from the configuration, `args`,
//! `runtimeConfig` and `CNI_ARGS`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::annotations::Annotations;
use serde::{Deserialize, Deserializer};

use crate::config::{Config, Route};
use crate::environment::Attachment;
use crate::error::{CniError, Code};

/// `args`: the conventional `cni` section and the `meshwork` section.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Arguments {
    #[serde(default)]
    cni: Option<Section>,
    #[serde(default)]
    meshwork: Option<Section>,
}

#[derive(Debug, Default, Deserialize)]
struct Section {
    #[serde(default)]
    labels: Option<Labels>,
    #[serde(default)]
    ips: Option<Vec<String>>,
    #[serde(default)]
    mac: Option<String>,
    #[serde(default)]
    routes: Option<Vec<Route>>,
    #[serde(default)]
    pool: Option<String>,
    #[serde(default)]
    claim: Option<bool>,
    #[serde(default)]
    floating: Option<Vec<String>>,
}

/// `runtimeConfig`: values for the capabilities that the configuration enables.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct RuntimeConfig {
    #[serde(default)]
    ips: Option<Vec<String>>,
    #[serde(default)]
    mac: Option<String>,
    #[serde(default)]
    pool: Option<String>,
    /// `None` if the runtime does not pass them.
    #[serde(default, rename = "io.kubernetes.cri.pod-annotations", deserialize_with = "null_as_empty")]
    pub(crate) pod_annotations: Option<Annotations>,
}

/// Go writes an empty map as `null`.
fn null_as_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Annotations>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}

/// The CNI conventions specify a list, but users often write an object.
#[derive(Debug, Clone, Deserialize)]
#[serde(untagged)]
enum Labels {
    Map(BTreeMap<String, String>),
    List(Vec<Label>),
}

#[derive(Debug, Clone, Deserialize)]
struct Label {
    key: String,
    #[serde(default)]
    value: String,
}

impl Arguments {
    /// Labels from both sections; `meshwork` takes precedence.
    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        self.sections().filter_map(|section| section.labels.clone()).flat_map(Labels::into_map).collect()
    }

    /// Whether a requested address may come from another node's blocks. That is the default.
    pub(crate) fn claims(&self, has_address: bool) -> bool {
        self.sections().filter_map(|section| section.claim).max().unwrap_or(has_address)
    }

    fn sections(&self) -> impl Iterator<Item = &Section> {
        [&self.cni, &self.meshwork].into_iter().flatten()
    }
}

impl Labels {
    fn into_map(self) -> BTreeMap<String, String> {
        match self {
            Self::Map(map) => map,
            Self::List(list) => list.into_iter().map(|label| (label.key, label.value)).collect(),
        }
    }
}

/// The requested IPv4 address, if any. Several sources may request the same one.
pub(crate) fn address(config: &Config, attachment: &Attachment) -> Result<Option<IpAddr>, CniError> {
    let in_arguments = config.arguments.sections().filter_map(|section| section.ips.as_ref()).flatten();
    let supplied = config.runtime.ips.iter().flatten().chain(in_arguments);
    let supplied = supplied.map(|text| parse(text).ok_or_else(|| not_an_address(text)));
    let requested: BTreeSet<IpAddr> =
        supplied.chain(attachment.requested.iter().copied().map(Ok)).collect::<Result<_, _>>()?;
    if let Some(address) = requested.iter().find(|address| address.is_ipv6()) {
        let details =
            format!("cannot request {address}: IPv6 addresses are derived from the node; request an IPv4 address");
        return Err(CniError::new(Code::UnsupportedField, "unsupported field ips", details));
    }
    let mut requested = requested.into_iter();
    match (requested.next(), requested.next()) {
        (Some(one), Some(other)) => {
            let details = format!("both {one} and {other} are requested; a pod can have only one address per family");
            Err(CniError::new(Code::InvalidConfig, "invalid network configuration", details))
        }
        (address, _) => Ok(address),
    }
}

/// The floating addresses that the pod declares in either section.
pub(crate) fn floating(config: &Config) -> Result<Vec<IpAddr>, CniError> {
    let supplied = config.arguments.sections().filter_map(|section| section.floating.as_ref()).flatten();
    let invalid = |text: &str| {
        let details = format!("{text:?} in floating is not an IP address");
        CniError::new(Code::InvalidConfig, "invalid network configuration", details)
    };
    supplied.map(|text| parse(text).ok_or_else(|| invalid(text))).collect()
}

/// The pool requested for the pod, or else the network's default.
pub(crate) fn pool(config: &Config) -> Result<Option<String>, CniError> {
    let in_arguments = config.arguments.sections().filter_map(|section| section.pool.as_ref());
    let supplied: BTreeSet<&String> = config.runtime.pool.iter().chain(in_arguments).collect();
    match supplied.iter().collect::<Vec<_>>()[..] {
        [] => Ok(config.settings.pool.clone()),
        [pool] => Ok(Some((*pool).clone())),
        [one, other, ..] => {
            let details = format!("both pool {one} and pool {other} are requested; specify only one");
            Err(CniError::new(Code::InvalidConfig, "invalid network configuration", details))
        }
    }
}

/// Rejects a requested MAC address.
pub(crate) fn reject_mac(config: &Config, attachment: &Attachment) -> Result<(), CniError> {
    let in_arguments = config.arguments.sections().filter_map(|section| section.mac.as_deref());
    let supplied = config.runtime.mac.as_deref().into_iter().chain(in_arguments).chain(attachment.mac.as_deref());
    match supplied.into_iter().find(|mac| !mac.is_empty()) {
        None => Ok(()),
        Some(mac) => Err(CniError::new(
            Code::UnsupportedField,
            "unsupported field mac",
            format!("cannot request {mac}: MAC addresses are derived from the lease; remove the mac setting"),
        )),
    }
}

/// Additional routes through the link's gateway.
pub(crate) fn routes(config: &Config) -> Result<Vec<IpNet>, CniError> {
    let in_arguments = config.arguments.sections().filter_map(|section| section.routes.as_ref()).flatten();
    let routes = config.settings.routes.iter().flatten().chain(in_arguments);
    routes.map(|route| plain(route).map(|()| route.dst.trunc())).collect()
}

fn plain(route: &Route) -> Result<(), CniError> {
    match route.more.iter().find(|(_, value)| !value.is_null()) {
        None => Ok(()),
        Some((key, _)) => Err(CniError::new(
            Code::UnsupportedField,
            "unsupported field in routes",
            format!(
                "cannot set {key:?} on the route to {}: pod routes always use the link's gateway; specify only dst",
                route.dst
            ),
        )),
    }
}

/// Parses an address. A prefix length is ignored, because pods get host addresses.
pub(crate) fn parse(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| text.parse::<IpNet>().ok().map(|net| net.addr()))
}

fn not_an_address(text: &str) -> CniError {
    let details = format!("{text:?} in ips is not an IP address");
    CniError::new(Code::InvalidConfig, "invalid network configuration", details)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(keys: &str) -> Config {
        Config::parse(format!(r#"{{"cniVersion":"1.0.0","name":"mesh"{keys}}}"#).as_bytes()).unwrap()
    }

    fn attachment() -> Attachment {
        Attachment {
            container: "0abc".to_owned(),
            interface: "eth0".to_owned(),
            netns: None,
            pod: Default::default(),
            uid: None,
            has_infra_container: false,
            requested: vec![],
            mac: None,
        }
    }

    #[test]
    fn an_address_can_be_requested_from_every_source() {
        let requested = Some("10.32.0.9".parse().unwrap());
        for keys in [
            r#","runtimeConfig":{"ips":["10.32.0.9"]}"#,
            r#","runtimeConfig":{"ips":["10.32.0.9/24"]}"#,
            r#","args":{"cni":{"ips":["10.32.0.9"]}}"#,
            r#","args":{"meshwork":{"ips":["10.32.0.9"]}},"runtimeConfig":{"ips":["10.32.0.9"]}"#,
        ] {
            assert_eq!(address(&config(keys), &attachment()).unwrap(), requested, "{keys}");
        }
        let by_environment = Attachment { requested: vec!["10.32.0.9".parse().unwrap()], ..attachment() };
        assert_eq!(address(&config(""), &by_environment).unwrap(), requested);
        assert_eq!(address(&config(""), &attachment()).unwrap(), None);
        let claims = |keys: &str| config(keys).arguments.claims(true);
        assert!(claims(r#","args":{"meshwork":{"ips":["10.32.0.9"],"claim":true}}"#));
        assert!(!claims(r#","args":{"cni":{"ips":["10.32.0.9"],"claim":false}}"#));
        assert!(claims("") && !config("").arguments.claims(false));
    }

    #[test]
    fn unsupported_options_get_the_specified_error_code() {
        for (keys, code) in [
            (r#","runtimeConfig":{"ips":["10.32.0.9","10.32.0.10"]}"#, Code::InvalidConfig),
            (r#","runtimeConfig":{"ips":["10.32.0.9"]},"args":{"cni":{"ips":["10.32.0.8"]}}"#, Code::InvalidConfig),
            (r#","runtimeConfig":{"ips":["web-0"]}"#, Code::InvalidConfig),
            (r#","runtimeConfig":{"ips":["fd4d::5"]}"#, Code::UnsupportedField),
        ] {
            assert_eq!(address(&config(keys), &attachment()).unwrap_err().code, code, "{keys}");
        }
    }

    #[test]
    fn a_pods_pool_overrides_the_networks() {
        let named = |keys: &str| pool(&config(keys)).map_err(|error| error.code);
        assert_eq!(named(""), Ok(None));
        assert_eq!(named(r#","pool":"web""#), Ok(Some("web".to_owned())));
        for keys in [
            r#","pool":"web","runtimeConfig":{"pool":"db"}"#,
            r#","args":{"cni":{"pool":"db"}}"#,
            r#","args":{"meshwork":{"pool":"db"}},"runtimeConfig":{"pool":"db"}"#,
        ] {
            assert_eq!(named(keys), Ok(Some("db".to_owned())), "{keys}");
        }
        let two = r#","args":{"meshwork":{"pool":"db"}},"runtimeConfig":{"pool":"web"}"#;
        assert_eq!(named(two), Err(Code::InvalidConfig));
    }

    #[test]
    fn a_requested_mac_address_is_rejected() {
        for keys in [
            r#","runtimeConfig":{"mac":"02:00:00:00:00:01"}"#,
            r#","args":{"cni":{"mac":"02:00:00:00:00:01"}}"#,
            r#","args":{"meshwork":{"mac":"x"}}"#,
        ] {
            assert_eq!(reject_mac(&config(keys), &attachment()).unwrap_err().code, Code::UnsupportedField, "{keys}");
        }
        let by_environment = Attachment { mac: Some("02:00:00:00:00:01".to_owned()), ..attachment() };
        assert_eq!(reject_mac(&config(""), &by_environment).unwrap_err().code, Code::UnsupportedField);
        assert!(reject_mac(&config(r#","runtimeConfig":{"mac":""}"#), &attachment()).is_ok());
    }

    #[test]
    fn routes_from_configuration_and_args_use_the_link_gateway() {
        let both =
            r#","routes":[{"dst":"192.0.2.7/24"}],"args":{"cni":{"routes":[{"dst":"2001:db8::/32","gw":null}]}}"#;
        assert_eq!(routes(&config(both)).unwrap(), ["192.0.2.0/24".parse().unwrap(), "2001:db8::/32".parse().unwrap()]);
        for more in [r#""gw":"192.0.2.1""#, r#""mtu":1400"#, r#""table":7"#] {
            let keys = format!(r#","routes":[{{"dst":"192.0.2.0/24",{more}}}]"#);
            assert_eq!(routes(&config(&keys)).unwrap_err().code, Code::UnsupportedField, "{more}");
        }
    }

    #[test]
    fn labels_may_be_a_list_or_a_map_and_our_own_win() {
        let keys = r#","args":{"cni":{"labels":[{"key":"app","value":"web"},{"key":"bare"}]},"meshwork":{"labels":{"app":"shop"}}}"#;
        let labels = BTreeMap::from([("app".to_owned(), "shop".to_owned()), ("bare".to_owned(), String::new())]);
        assert_eq!(config(keys).arguments.labels(), labels);
    }
}
