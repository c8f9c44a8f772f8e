//! The fields of pods and nodes that policies depend on. Other fields are not validated.

use meshwork_api::trust::LABEL_PREFIX;

use std::net::IpAddr;

use super::field::{Field, Result};
use crate::labels::Labels;
use crate::policy::Protocol;
use crate::world::{NamedPort, Node, Pod};

/// Reads a pod; `None` if it has terminated, because its addresses may have been reused.
pub(super) fn read(mut labels: Labels, object: &Field<'_>) -> Result<Option<Pod>> {
    let (spec, status) = (object.get("spec"), object.get("status"));
    spec.keys().and(status.keys()).map(drop)?;
    if ["Succeeded", "Failed"].contains(&status.get("phase").string()?) {
        return Ok(None);
    }
    // Only the daemon knows which labels a certificate gives.
    labels.retain(|key, _| !key.starts_with(LABEL_PREFIX));
    let mut ports = spec.get("containers").list(named_ports)?;
    // Only sidecars among the init containers keep running.
    let of_sidecar = |container: &Field<'_>| {
        if container.value["restartPolicy"] == "Always" { named_ports(container) } else { Ok(Vec::new()) }
    };
    ports.extend(spec.get("initContainers").list(of_sidecar)?);
    let mut addresses = status.get("podIPs").list(|item| address(item.get("ip").required()?))?;
    addresses.push(address(&status.get("podIP"))?);
    Ok(Some(Pod {
        labels,
        addresses: addresses.into_iter().flatten().collect(),
        ports: ports.concat(),
        node: Some(spec.get("nodeName").string()?.to_owned()).filter(|name| !name.is_empty()),
        host_network: spec.value["hostNetwork"] == true,
    }))
}

fn address(field: &Field<'_>) -> Result<Option<IpAddr>> {
    let text = Some(field.string()?).filter(|text| !text.is_empty());
    text.map(str::parse).transpose().map_err(|error| field.error(error))
}

fn named_ports(container: &Field<'_>) -> Result<Vec<NamedPort>> {
    let mut ports = container.get("ports").list(|port| {
        let protocol = port.get("protocol");
        let protocol = match protocol.string()? {
            "" => Protocol::Tcp,
            name => Protocol::parse(name).ok_or_else(|| protocol.error("expected TCP, UDP or SCTP"))?,
        };
        Ok(NamedPort { name: port.get("name").string()?.to_owned(), protocol, port: port.get("containerPort").port()? })
    })?;
    ports.retain(|port| !port.name.is_empty());
    Ok(ports)
}

pub(super) fn node(labels: Labels, object: &Field<'_>) -> Result<Node> {
    let addresses = object.get("status").get("addresses").list(|item| item.get("address").required()?.string())?;
    // The list also has host names.
    Ok(Node { labels, addresses: addresses.into_iter().filter_map(|address| address.parse().ok()).collect() })
}
