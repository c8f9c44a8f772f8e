//! Sources that need a running daemon: the control API and the metrics endpoints.

use std::io::{Read as _, Write as _};
use std::net::{AddrParseError, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use meshwork_api::client::Client;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::source::MAX_FILE_BYTES;
use super::{Content, ReportArguments, Source};
use crate::table::{self, Width};

/// Routes below `/v1`. Responses are stored unparsed, which keeps the fields of a newer daemon.
const ROUTES: [&str; 19] = [
    "version",
    "status",
    "health",
    "peers",
    "clusters",
    "connections",
    "links",
    "paths",
    "routes",
    "bgp",
    "ipam",
    "ipam/check",
    "pods",
    "floating",
    "dns",
    "services",
    "policy",
    "multicast",
    "events",
];

/// Size limit of the response headers of a metrics endpoint.
const MAX_HEAD_BYTES: usize = 4096;

const MESHD_METRICS_PORT: u16 = 6782;
const NPC_METRICS_PORT: u16 = 6781;

/// Parses `ADDR[:PORT]`. The Helm chart sets the variable to an address without a port.
pub(super) fn meshd_address(text: &str) -> Result<SocketAddr, AddrParseError> {
    text.parse().or_else(|_| Ok(SocketAddr::new(text.trim_matches(['[', ']']).parse()?, MESHD_METRICS_PORT)))
}

pub(super) fn sources(client: &Client, arguments: &ReportArguments) -> Vec<Source> {
    let mut sources = Vec::from(ROUTES.map(|route| json(client, route)));
    sources.extend([
        text(client, "status", table::status),
        text(client, "peers", table::peers),
        text(client, "connections", table::connections),
        text(client, "paths", table::paths),
        text(client, "ipam", table::ipam),
    ]);
    for (program, address, port) in
        [("meshd", arguments.meshd_metrics, MESHD_METRICS_PORT), ("mesh-npc", arguments.npc_metrics, NPC_METRICS_PORT)]
    {
        let address = address.unwrap_or_else(|| (Ipv4Addr::LOCALHOST, port).into());
        let url = format!("http://{address}/metrics");
        sources.push(Source::new(format!("metrics/{program}.txt"), url.clone(), move |timeout| {
            metrics(address, timeout).with_context(|| format!("cannot read {url}"))
        }));
    }
    sources
}

fn content(route: &str) -> Content {
    if matches!(route, "ipam" | "ipam/check" | "pods") { Content::WithContainerIds } else { Content::Text }
}

fn json(client: &Client, route: &str) -> Source {
    let (client, path) = (client.clone(), format!("/v1/{route}"));
    Source::new(format!("api/{}.json", route.replace('/', "-")), format!("GET {path}"), move |_| {
        Ok(format!("{}\n", client.get::<Box<RawValue>>(&path)?).into_bytes())
    })
    .with_content(content(route))
}

/// The table that the subcommand of the same name prints.
fn text<A: DeserializeOwned + 'static>(client: &Client, name: &'static str, table: fn(&A, Width) -> String) -> Source {
    let client = client.clone();
    Source::new(format!("{name}.txt"), format!("meshctl {name} -o wide"), move |_| {
        let text = table(&client.get(&format!("/v1/{name}"))?, Width::Wide);
        Ok(anstream::adapter::strip_str(&text).to_string().into_bytes())
    })
    .with_content(content(name))
}

/// With HTTP/1.0 the body is not chunked and ends with the connection.
fn metrics(address: SocketAddr, timeout: Duration) -> anyhow::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut response = Vec::new();
    stream.take((MAX_HEAD_BYTES + MAX_FILE_BYTES + 1) as u64).read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").context("the response is not HTTP")?;
    ensure!(head.len() < MAX_HEAD_BYTES - 4 && head.split(' ').nth(1) == Some("200"), "the response is not 200 OK");
    Ok(body.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metrics_port_is_optional() {
        for (text, address) in [("192.0.2.1", "192.0.2.1:6782"), ("fd00::1", "[fd00::1]:6782"), ("[::1]:9", "[::1]:9")]
        {
            assert_eq!(meshd_address(text).unwrap().to_string(), address);
        }
        assert!(meshd_address("host").is_err());
    }
}
