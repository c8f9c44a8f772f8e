//! The arguments of `meshctl attach`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use ipnet::IpNet;
use meshwork_npc::names::{self, NameError};

#[derive(Debug, Args)]
pub(crate) struct AttachArgs {
    /// A running Docker, podman or containerd container, an `ip netns` name, or a namespace path. Qualify an ambiguous
    /// name as docker:NAME, podman:NAME, containerd:NAME or netns:NAME
    #[arg(value_name = "NAME")]
    pub(crate) netns: PathBuf,
    /// Request this IPv4 address. Any free address of the range works on any node. A prefix length is ignored
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub(crate) ip: Option<IpAddr>,
    /// Accepted for compatibility: --ip always claims its address
    #[arg(long, requires = "ip")]
    pub(crate) claim: bool,
    /// Let the pod take this floating IPv4 address, for example with keepalived; repeatable or comma-separated
    #[arg(long = "floating-ip", value_name = "ADDRESS", value_delimiter = ',', value_parser = address)]
    pub(crate) floating: Vec<IpAddr>,
    /// Allocate the IPv4 address from this pool
    #[arg(long, value_name = "NAME")]
    pub(crate) pool: Option<String>,
    /// Pod namespace, for DNS and network policy
    #[arg(long, default_value = "", value_parser = |text: &str| optional_name(text, names::namespace))]
    pub(crate) namespace: String,
    /// Pod name, for DNS and `policy explain` [default: the container name; none for a network namespace]
    #[arg(long, value_parser = |text: &str| optional_name(text, names::object))]
    pub(crate) pod: Option<String>,
    /// Pod label, in addition to the container's; repeatable or comma-separated
    #[arg(long = "label", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Interface name [default: mesh0 in a container, otherwise eth0]
    #[arg(long, value_parser = interface)]
    pub(crate) interface: Option<String>,
}

/// Also accepts Weave Net's form, which has a prefix length.
fn address(text: &str) -> Result<IpAddr, String> {
    let parsed = text.parse::<IpAddr>().or_else(|_| text.parse::<IpNet>().map(|net| net.addr()));
    parsed.map_err(|_| "expected an IP address, such as 10.32.0.7".to_owned())
}

fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.trim().split_once('=').ok_or("expected KEY=VALUE")?;
    names::label_key(key).and(names::label_value(value)).map_err(|error| error.to_string())?;
    Ok((key.to_owned(), value.to_owned()))
}

fn optional_name(text: &str, check: fn(&str) -> Result<(), NameError>) -> Result<String, NameError> {
    if text.is_empty() { Ok(String::new()) } else { check(text).map(|()| text.to_owned()) }
}

fn interface(name: &str) -> Result<String, String> {
    let allowed = name.chars().all(|character| !matches!(character, '/' | ':') && !character.is_whitespace());
    if matches!(name, "" | "." | ".." | "lo") || name.len() > 15 || !allowed {
        return Err(
            "an interface name must have 1 to 15 bytes, without `/`, `:` or spaces, and must not be lo".to_owned()
        );
    }
    Ok(name.to_owned())
}
