//! Parses the annotations of a Pod and of its Namespace. An empty value counts as absent, as templates produce it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use meshwork_api::annotations::{
    Annotations, KEEP_IP, PREFIX, RESERVED_IPS, list_items, ordinal, parse_bool, parse_ranges,
};

use crate::error::{CniError, Code};
use crate::pod_options;

pub(super) const POOL: &str = "meshwork/pool";
pub(super) const ALLOWED_POOLS: &str = "meshwork/allowed-pools";
pub(super) const IP: &str = "meshwork/ip";
pub(super) const IPS_BY_ORDINAL: &str = "meshwork/ips-by-ordinal";
pub(super) const FLOATING_IPS: &str = "meshwork/floating-ips";

const POD_KEYS: &[&str] = &[POOL, IP, IPS_BY_ORDINAL, KEEP_IP, FLOATING_IPS];
const NAMESPACE_KEYS: &[&str] = &[POOL, ALLOWED_POOLS, RESERVED_IPS];

/// An unknown key that starts like this is a misspelling or on the wrong kind. Other keys belong to other features.
const KEY_STEMS: [&str; 7] = ["pool", "allowed", "ip", "address", "keep", "floating", "reserved"];

/// How a Pod chooses its IPv4 address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressChoice {
    Any,
    /// An address, and the annotation that requests it.
    Fixed(Ipv4Addr, &'static str),
    Kept,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct PodSettings {
    pub(super) pool: Option<String>,
    pub(super) address: AddressChoice,
    pub(super) floating: Vec<Ipv4Addr>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NamespaceSettings {
    pub(super) pool: Option<String>,
    /// The pools that pods may use besides `pool`; `None` does not limit them.
    pub(super) allowed_pools: Option<BTreeSet<String>>,
    /// The addresses that only its pods may request.
    pub(super) reserved: Vec<Ipv4Net>,
}

impl PodSettings {
    pub(super) fn parse(name: &str, annotations: &Annotations) -> Result<Self, CniError> {
        let object = Object::new("the Pod".to_owned(), annotations, POD_KEYS)?;
        let mut choices = Vec::new();
        match object.addresses(IP)?[..] {
            [] => {}
            [address] => choices.push(AddressChoice::Fixed(address, IP)),
            _ => return Err(object.invalid(IP, format!("give one address, or use {IPS_BY_ORDINAL} in a StatefulSet"))),
        }
        let by_ordinal = object.addresses(IPS_BY_ORDINAL)?;
        if !by_ordinal.is_empty() {
            let no_ordinal = || format!("the name {name} has no ordinal; outside a StatefulSet, use {IP}");
            let ordinal = ordinal(name).ok_or_else(|| object.invalid(IPS_BY_ORDINAL, no_ordinal()))?;
            let too_short = || {
                let last = by_ordinal.len() - 1;
                format!("it ends at ordinal {last}, and {name} has ordinal {ordinal}; list one address per replica")
            };
            let address =
                by_ordinal.get(ordinal as usize).ok_or_else(|| object.invalid(IPS_BY_ORDINAL, too_short()))?;
            choices.push(AddressChoice::Fixed(*address, IPS_BY_ORDINAL));
        }
        if let Some(value) = object.value(KEEP_IP) {
            let not_boolean = || object.invalid(KEEP_IP, format!("{} is neither \"true\" nor \"false\"", quote(value)));
            choices.extend(parse_bool(value).ok_or_else(not_boolean)?.then_some(AddressChoice::Kept));
        }
        if choices.len() > 1 {
            return Err(invalid(format!(
                "the Pod has more than one of {IP}, {IPS_BY_ORDINAL} and {KEEP_IP}; keep one"
            )));
        }
        let address = choices.pop().unwrap_or(AddressChoice::Any);
        Ok(Self { pool: object.pool()?, address, floating: object.addresses(FLOATING_IPS)? })
    }
}

impl NamespaceSettings {
    pub(super) fn parse(name: &str, annotations: &Annotations) -> Result<Self, CniError> {
        let object = Object::new(format!("Namespace {name}"), annotations, NAMESPACE_KEYS)?;
        // An empty list allows nothing more, which fails closed.
        let allowed_pools = annotations.get(ALLOWED_POOLS).map(|list| list_items(list).map(str::to_owned).collect());
        let reserved = parse_ranges(object.value(RESERVED_IPS).unwrap_or_default()).map_err(|item| {
            let cause = format!("{} is not an IPv4 address or CIDR; write one such as 10.32.9.0/28", quote(item));
            object.invalid(RESERVED_IPS, cause)
        })?;
        Ok(Self { pool: object.pool()?, allowed_pools, reserved })
    }

    /// Whether an annotation names this pool.
    pub(super) fn names(&self, pool: &str) -> bool {
        self.pool.as_deref() == Some(pool) || self.allowed_pools.as_ref().is_some_and(|allowed| allowed.contains(pool))
    }

    /// Whether an interface may have an address of this pool, or one outside all pools.
    pub(super) fn allows(&self, pool: Option<&str>) -> bool {
        let Some(allowed) = &self.allowed_pools else { return true };
        pool == self.pool.as_deref() || pool.is_some_and(|pool| allowed.contains(pool))
    }
}

struct Object<'a> {
    /// Names the object in errors.
    description: String,
    annotations: &'a Annotations,
}

impl<'a> Object<'a> {
    fn new(description: String, annotations: &'a Annotations, known: &[&str]) -> Result<Self, CniError> {
        let resembles_ours = |key: &str| {
            let name = key.strip_prefix(PREFIX).unwrap_or_default().to_ascii_lowercase();
            KEY_STEMS.iter().any(|stem| name.starts_with(stem))
        };
        match annotations.keys().find(|key| resembles_ours(key) && !known.contains(&key.as_str())) {
            Some(key) => Err(invalid(format!("{key} is not supported on {description}; use {}", known.join(", ")))),
            None => Ok(Self { description, annotations }),
        }
    }

    fn value(&self, key: &str) -> Option<&'a str> {
        self.annotations.get(key).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    fn pool(&self) -> Result<Option<String>, CniError> {
        let Some(value) = self.value(POOL) else { return Ok(None) };
        match list_items(value).collect::<Vec<_>>()[..] {
            [pool] => Ok(Some(pool.to_owned())),
            _ => Err(self.invalid(POOL, format!("{} is not the name of one pool", quote(value)))),
        }
    }

    fn addresses(&self, key: &str) -> Result<Vec<Ipv4Addr>, CniError> {
        let Some(value) = self.value(key) else { return Ok(Vec::new()) };
        let mut seen = BTreeSet::new();
        let parse = |item: &str| match pod_options::parse(item) {
            Some(IpAddr::V4(address)) if seen.insert(address) => Ok(address),
            Some(IpAddr::V4(address)) => Err(format!("{address} is listed twice; remove one")),
            Some(IpAddr::V6(address)) => Err(format!("{address} is an IPv6 address; only IPv4 can be requested")),
            None => Err(format!("{} is not an IP address; write one such as 10.32.0.9", quote(item))),
        };
        list_items(value).map(parse).collect::<Result<_, _>>().map_err(|cause| self.invalid(key, cause))
    }

    fn invalid(&self, key: &str, cause: String) -> CniError {
        invalid(format!("{key} on {}: {cause}", self.description))
    }
}

/// Shortens a value, because events are truncated at 1 KiB and the remedy comes last.
fn quote(value: &str) -> String {
    format!("{:?}", format!("{value:.64}"))
}

pub(super) fn invalid(details: String) -> CniError {
    CniError::new(Code::InvalidConfig, "invalid annotation", details)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn annotations(pairs: &[(&str, &str)]) -> Annotations {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn lists_are_accepted_in_the_usual_forms() {
        for list in [
            "10.32.0.8,10.32.0.9",
            " 10.32.0.8, 10.32.0.9,",
            "10.32.0.8\r\n10.32.0.9/12\n",
            r#"["10.32.0.8", "10.32.0.9"]"#,
        ] {
            let pod =
                PodSettings::parse("db-1", &annotations(&[(IPS_BY_ORDINAL, list), (FLOATING_IPS, list)])).unwrap();
            assert_eq!(pod.address, AddressChoice::Fixed(Ipv4Addr::new(10, 32, 0, 9), IPS_BY_ORDINAL), "{list}");
            assert_eq!(pod.floating.len(), 2, "{list}");
        }
    }

    #[test]
    fn empty_values_and_other_features_annotations_are_ignored() {
        let pairs = [(POOL, " "), (IP, ""), (KEEP_IP, "False"), ("meshwork/export", "true"), ("other/ip", "x")];
        let expected = PodSettings { pool: None, address: AddressChoice::Any, floating: Vec::new() };
        assert_eq!(PodSettings::parse("web", &annotations(&pairs)).unwrap(), expected);
    }

    #[test]
    fn an_error_names_the_annotation_and_the_cause() {
        let long = "x".repeat(100_000);
        for (name, pairs, cause) in [
            ("web", &[(IP, "10.32.0")][..], "is not an IP address"),
            ("web", &[(IP, long.as_str())], "is not an IP address"),
            ("web", &[(IP, "fd00::1")], "only IPv4"),
            ("web", &[(IP, "10.32.0.8,10.32.0.9")], "give one address"),
            ("web", &[(IPS_BY_ORDINAL, "10.32.0.8")], "has no ordinal"),
            ("db-1", &[(IPS_BY_ORDINAL, "10.32.0.8")], "one address per replica"),
            ("db-0", &[(IPS_BY_ORDINAL, "10.32.0.8 10.32.0.8")], "listed twice"),
            ("db-0", &[(KEEP_IP, "always")], "neither"),
            ("db-0", &[(IP, "10.32.0.8"), (KEEP_IP, "true")], "keep one"),
            ("web", &[(POOL, "a,b")], "one pool"),
            ("web", &[("meshwork/IPs", "10.32.0.8")], "not supported on the Pod"),
            ("web", &[(ALLOWED_POOLS, "a")], "not supported on the Pod"),
            ("web", &[(RESERVED_IPS, "10.32.0.8")], "not supported on the Pod"),
        ] {
            let details = PodSettings::parse(name, &annotations(pairs)).unwrap_err().details;
            assert!(details.contains(pairs[0].0) && details.contains(cause) && details.len() < 300, "{details}");
        }
    }

    #[test]
    fn a_namespace_allows_its_own_pool_and_the_listed_ones() {
        let allowed = |pairs: &[(&str, &str)]| {
            let namespace = NamespaceSettings::parse("shop", &annotations(pairs)).unwrap();
            [None, Some("web"), Some("db")].map(|pool| namespace.allows(pool))
        };
        assert_eq!(allowed(&[(POOL, "web")]), [true, true, true]);
        assert_eq!(allowed(&[(POOL, "web"), (ALLOWED_POOLS, "")]), [false, true, false]);
        assert_eq!(allowed(&[(ALLOWED_POOLS, "db")]), [true, false, true]);
    }

    #[test]
    fn a_namespace_reserves_addresses_and_exact_cidrs() {
        let parse = |list| NamespaceSettings::parse("shop", &annotations(&[(RESERVED_IPS, list)]));
        let expected = ["10.32.0.9/32", "10.32.9.0/28"].map(|range| range.parse::<Ipv4Net>().unwrap());
        assert_eq!(parse("10.32.0.9, 10.32.9.0/28").unwrap().reserved, expected);
        for list in ["10.32.0.9/24", "fd00::/64", "all"] {
            assert!(parse(list).unwrap_err().details.contains(list));
        }
    }
}
