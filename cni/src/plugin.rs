//! Dispatches and executes CNI operations.

use std::io::Read;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use meshwork_api::client::Client;
use meshwork_api::model::PodIdentity;
use meshwork_attach::{AttachRequest, DetachRequest, check_address};

use crate::config::{Config, LATEST, Mode, VERSIONS, named_version};
use crate::environment::{self, Attachment, Lookup};
use crate::error::{CniError, Code};
use crate::result::{CniResult, versions};
use crate::{annotations, maintenance, pod_options};

/// Size limit of the configuration, including `prevResult`.
const MAX_INPUT: u64 = 1 << 20;

/// After this the daemon is considered hung. Runtimes allow minutes per operation, and retry.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What the process prints, and whether it failed.
#[derive(Debug)]
pub struct Outcome {
    /// Standard output; empty for operations without a result.
    pub output: String,
    /// Whether to exit with an error.
    pub failed: bool,
}

/// Executes one invocation.
pub fn run(lookup: Lookup<'_>, input: impl Read) -> Outcome {
    let (version, result) = match read(input) {
        Ok(input) => (response_version(&input), dispatch(lookup, &input)),
        Err(error) => (LATEST.to_owned(), Err(error)),
    };
    match result {
        Ok(output) => Outcome { output, failed: false },
        Err(error) => Outcome { output: error.to_json(&version), failed: true },
    }
}

fn dispatch(lookup: Lookup<'_>, input: &[u8]) -> Result<String, CniError> {
    let done = |()| String::new();
    match environment::command(lookup)?.as_str() {
        "VERSION" => Ok(versions(&response_version(input))),
        "ADD" => add(environment::attachment(lookup)?, &Config::parse(input)?),
        "DEL" => delete(environment::attachment_to_delete(lookup)?, &Config::parse_for_cleanup(input)?).map(done),
        "CHECK" => check(environment::attachment(lookup)?, &Config::parse(input)?).map(done),
        "STATUS" => status(&Config::parse(input)?).map(done),
        "GC" => collect_garbage(&Config::parse_for_cleanup(input)?, input).map(done),
        other => Err(CniError::new(
            Code::InvalidEnvironment,
            "unsupported CNI_COMMAND",
            format!("{other:?} is not one of ADD, DEL, CHECK, STATUS, GC and VERSION"),
        )),
    }
}

fn add(attachment: Attachment, config: &Config) -> Result<String, CniError> {
    pod_options::reject_mac(config, &attachment)?;
    // Validate all input before creating anything.
    let previous = CniResult::previous(config)?.unwrap_or_default();
    let address = pod_options::address(config, &attachment)?;
    let mut request = AttachRequest {
        address,
        claim: config.arguments.claims(address.is_some()),
        pool: pod_options::pool(config)?,
        routes: pod_options::routes(config)?,
        netns: attachment.netns.ok_or_else(missing_netns)?,
        sandbox: attachment.container,
        interface: attachment.interface,
        pod: PodIdentity { labels: config.arguments.labels(), ..attachment.pod },
        mtu: config.mtu(),
        network: Some(config.name.clone()),
        masquerade: config.masquerade(),
    };
    let mut floating = pod_options::floating(config)?;
    let sandbox = annotations::Sandbox::new(attachment.uid.as_deref(), attachment.has_infra_container);
    let applied = annotations::apply(&client(config), config, sandbox, &mut request, &mut floating)?;
    if config.mode == Mode::Addresses {
        if !floating.is_empty() {
            let details = "floating addresses need a link that Meshwork creates; do not use mesh-cni as an IPAM plugin";
            return Err(CniError::new(Code::UnsupportedField, "unsupported field floating", details));
        }
        return add_address(&request, config).map_err(|error| applied.explain(error));
    }
    let attachment = meshwork_attach::attach_with_floating(&client(config), &request, &floating)
        .map_err(|error| applied.explain(error.into()))?;
    for remark in &attachment.remarks {
        eprintln!("mesh-cni: {remark}");
    }
    previous.with_link(config, &attachment).to_json()
}

/// IPAM mode. The main plugin installs the returned routes, which are default routes unless configured.
fn add_address(request: &AttachRequest, config: &Config) -> Result<String, CniError> {
    let leased = meshwork_attach::lease_address(&client(config), request)?;
    let everything = || [IpNet::from(Ipv4Net::default()), IpNet::from(Ipv6Net::default())];
    let routes = match config.settings.routes {
        Some(_) => request.routes.clone(),
        None => everything().into_iter().chain(request.routes.iter().copied()).collect(),
    };
    CniResult::of_addresses(config, &leased, &routes).to_json()
}

/// Idempotent. If the daemon is down, removes the link and fails, so that the runtime retries releasing the lease.
fn delete(attachment: Attachment, config: &Config) -> Result<(), CniError> {
    let netns = attachment.netns.filter(|_| config.mode == Mode::Link);
    let request = DetachRequest { sandbox: attachment.container, interface: Some(attachment.interface), netns };
    Ok(meshwork_attach::detach(&client(config), &request)?)
}

fn check(attachment: Attachment, config: &Config) -> Result<(), CniError> {
    config.require("0.4.0", "CHECK")?;
    let Some(previous) = CniResult::previous(config)? else {
        let details = "CHECK requires the result of ADD; the container runtime must pass it as prevResult";
        return Err(CniError::new(Code::InvalidConfig, "missing prevResult", details));
    };
    let netns = attachment.netns.ok_or_else(missing_netns)?;
    let (client, sandbox, interface) = (client(config), &attachment.container, &attachment.interface);
    let expected = previous.expected(interface);
    let known = match config.mode {
        Mode::Addresses => check_address(&client, sandbox, interface, &previous.addresses(interface))?,
        Mode::Link => {
            meshwork_attach::check(&client, sandbox, interface, &netns, &expected.clone().unwrap_or_default())?
        }
    };
    match (known, expected) {
        (false, _) => {
            let details = format!("meshd has no lease for interface {interface} of {sandbox}; recreate the container");
            Err(CniError::new(Code::UnknownContainer, "unknown container", details))
        }
        (true, None) if config.mode == Mode::Link => {
            let details = format!("prevResult has no sandbox interface {interface}; pass the complete result of ADD");
            Err(CniError::new(Code::InvalidConfig, "invalid prevResult", details))
        }
        _ => Ok(()),
    }
}

fn status(config: &Config) -> Result<(), CniError> {
    config.require("1.1.0", "STATUS")?;
    maintenance::status(&client(config))
}

fn collect_garbage(config: &Config, input: &[u8]) -> Result<(), CniError> {
    config.require("1.1.0", "GC")?;
    maintenance::collect_garbage(&client(config), config, input)
}

fn client(config: &Config) -> Client {
    Client::new(&config.socket).with_timeout(TIMEOUT)
}

fn missing_netns() -> CniError {
    let details = "CNI_NETNS is missing; the container runtime must set it";
    CniError::new(Code::InvalidEnvironment, "invalid environment variable", details)
}

/// The request's CNI version if it is supported, otherwise the latest.
fn response_version(input: &[u8]) -> String {
    named_version(input).filter(|version| VERSIONS.contains(&version.as_str())).unwrap_or_else(|| LATEST.to_owned())
}

fn read(input: impl Read) -> Result<Vec<u8>, CniError> {
    let mut bytes = Vec::new();
    input
        .take(MAX_INPUT + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| CniError::new(Code::Io, "cannot read the network configuration", error.to_string()))?;
    if bytes.len() as u64 > MAX_INPUT {
        let details = format!("standard input is longer than {MAX_INPUT} bytes");
        return Err(CniError::new(Code::InvalidConfig, "the network configuration is too long", details));
    }
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
}

#[cfg(test)]
#[path = "plugin_tests.rs"]
mod tests;
