//! `meshctl service`: manual service exports of this host and its pods.

use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use meshwork_api::client::Client;
use meshwork_api::service::{HostExport, HostExportRequest, HostExported};
use meshwork_wire::service::{ServiceEndpoint, ServiceKey, ServicePort, ServiceRecord, protocol_number};
use meshwork_wire::service_properties::ServiceProperties;

use crate::cli::{ExportArgs, Global, ServiceCommand};
use crate::output::print;

/// Namespace of a service whose name has none.
const DEFAULT_NAMESPACE: &str = "default";

/// A service port and its target port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExportedPort {
    port: ServicePort,
    target: u16,
}

/// Lists the services, or sets or removes an export.
pub(crate) fn run(global: &Global, client: &Client, command: &ServiceCommand) -> anyhow::Result<bool> {
    let (name, record) = match command {
        ServiceCommand::List => return crate::commands::show(global, client, crate::table::services),
        ServiceCommand::Export(arguments) => (&arguments.name, Some(record(arguments))),
        ServiceCommand::Unexport { name } => (name, None),
    };
    let is_export = record.is_some();
    let mut properties = ServiceProperties::default();
    properties.spread = matches!(command, ServiceCommand::Export(ExportArgs { spread: true, .. }));
    let request = HostExportRequest::new(HostExport { service: key(name), record }, properties);
    let done: HostExported = client.post("/v1/services/host", &request)?;
    if done.hidden && is_export {
        eprintln!("meshctl: warning: other nodes cannot reach the service until you run `meshctl node expose`");
    }
    print(global.output, &done, |done, _| if is_export { format!("{}\n", done.name) } else { String::new() })?;
    Ok(true)
}

fn record(ExportArgs { ports, addresses, .. }: &ExportArgs) -> ServiceRecord {
    let endpoint = |addresses: Vec<IpAddr>| ServiceEndpoint {
        addresses,
        hostname: String::new(),
        ports: ports.iter().map(|port| port.target).collect(),
    };
    let endpoints = match addresses.as_slice() {
        // The daemon fills in the host's addresses.
        [] => vec![endpoint(Vec::new())],
        addresses => addresses.iter().map(|address| endpoint(vec![*address])).collect(),
    };
    let since_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    ServiceRecord {
        since_s,
        is_headless: false,
        ports: ports.iter().map(|port| port.port.clone()).collect(),
        endpoints,
    }
}

/// `NAME` or `NAME.NAMESPACE`
fn key(name: &str) -> ServiceKey {
    let (name, namespace) = name.split_once('.').unwrap_or((name, DEFAULT_NAMESPACE));
    ServiceKey { namespace: namespace.to_owned(), name: name.to_owned() }
}

/// `PORT[:TARGETPORT][/PROTOCOL]`
pub(crate) fn port(text: &str) -> Result<ExportedPort, String> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol_number(protocol).ok_or("the protocol must be tcp, udp or sctp")?;
    let (port, target) = numbers.split_once(':').unwrap_or((numbers, numbers));
    let number = |text: &str| text.parse::<u16>().ok().filter(|number| *number > 0);
    let (port, target) = number(port).zip(number(target)).ok_or("a port must be a number from 1 to 65535")?;
    Ok(ExportedPort { port: ServicePort { name: String::new(), protocol, port }, target })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_have_an_optional_target_and_protocol() {
        let read = |text| port(text).map(|read| (read.port.port, read.target, read.port.protocol)).ok();
        assert_eq!(
            [read("80"), read("80:8080"), read("53:5353/UDP")],
            [Some((80, 80, 6)), Some((80, 8080, 6)), Some((53, 5353, 17))]
        );
        for wrong in ["", "0", "80:", "80/icmp", "a:80", "80:80:80"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_service_is_in_the_default_namespace_unless_it_names_one() {
        assert_eq!([key("web").namespace, key("web.shop").namespace], ["default", "shop"]);
    }
}
