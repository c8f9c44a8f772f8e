//! The smallest mesh that has the path of a row.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::model::{PathKind, StatusReport};
use meshwork_api::policy::PolicyList;
use meshwork_api::service::Services;

use super::Row;
use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::{tcp, write};
use crate::error::{Error, Result};
use crate::host::binaries::Binaries;
use crate::host::pod::Pod;
use crate::host::{Host, Settings};
use crate::lab::Lab;
use crate::net::namespace::Running;
use crate::net::topology::{HOST_LINK, LabName};
use crate::traffic::{native, switching};
use crate::wait::{Progress, eventually};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Isolates both pods in both directions, and lets only the client connect to the server.
const MANIFESTS: &str = "
{kind: Pod, apiVersion: v1, metadata: {name: client, namespace: lab, labels: {app: client}}}
---
{kind: Pod, apiVersion: v1, metadata: {name: server, namespace: lab, labels: {app: server}}}
---
{kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: client, namespace: lab}, spec: {
  podSelector: {matchLabels: {app: client}}, policyTypes: [Ingress, Egress],
  egress: [{to: [{podSelector: {matchLabels: {app: server}}}]}]}}
---
{kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: server, namespace: lab}, spec: {
  podSelector: {matchLabels: {app: server}}, policyTypes: [Ingress, Egress],
  ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}
";

/// What distinguishes the two meshes.
pub(super) struct Variant {
    pub(super) name: LabName,
    pub(super) binaries: Binaries,
    /// A variable in the daemons' environment.
    pub(super) setting: Option<(&'static str, &'static str)>,
}

pub(super) struct Mesh {
    pub(super) ends: Endpoints,
    row: Row,
    pods: [Pod; 2],
    controller: Option<Running>,
    lab: Lab,
}

impl Mesh {
    pub(super) fn up(variant: &Variant, row: Row) -> Result<Self> {
        let (hosts, flags): (u16, &[&str]) = match row {
            Row::Encrypted | Row::RoundTrip | Row::Translated => (2, &[]),
            Row::SameNode | Row::Service | Row::Connections => (1, &[]),
            Row::Vxlan => (2, &["--encryption", "off"]),
            Row::Native => (2, native::FLAGS),
        };
        let mut builder = Lab::build(variant.name.as_str())?.hosts(hosts);
        for host in 1..=hosts {
            builder = builder.flags(host, flags).daemon(host, &variant.binaries.meshd);
            if let Some((name, value)) = variant.setting {
                builder = builder.environment(host, name, value);
            }
        }
        let lab = if row == Row::Translated { connected(builder)? } else { builder.up()? };
        // The builder replaces only the daemon. These handles also use the variant's plugin and controller.
        let [first, last] = [1, hosts]
            .map(|host| Host::new(lab.name(), lab.host(host).number(), variant.binaries.clone(), Settings::default()));
        let (client, server) = (first.pod("client")?, last.pod("server")?);
        let (mut ends, mut controller) = (Endpoints::between(&client, &server)?, None);
        if row == Row::Native {
            native::announce(&lab, &first, (&last, &server))?;
            native::announce(&lab, &last, (&first, &client))?;
        } else if row == Row::Translated {
            ends.address = last.alias_of(ends.address)?;
        } else if row == Row::Service {
            ends.address = export(&first, ends.address)?;
            controller = Some(enforce_policies(&first, &client, &server)?);
        }
        let mesh = Self { ends, row, pods: [client, server], controller, lab };
        mesh.wait_for_path()?;
        Ok(mesh)
    }

    /// Waits until traffic takes the row's path, which an overloaded node can leave for the tunnel.
    pub(super) fn wait_for_path(&self) -> Result<()> {
        let ([one, two], [client, server]) = (self.lab.hosts(), &self.pods) else { return Ok(()) };
        let kind = match self.row {
            Row::Native => return native::wait_for((one, client), (two, server), HOST_LINK),
            Row::Vxlan => PathKind::Vxlan,
            // Connected meshes have no other path.
            Row::Translated => return Ok(()),
            _ => PathKind::Direct,
        };
        switching::wait_for(one, two, server, kind)?;
        switching::wait_for(two, one, client, kind)
    }

    /// Whether the first node's flow cache has forwarded any packet.
    pub(super) fn has_used_cache(&self) -> Result<bool> {
        let report: StatusReport = self.lab.host(1).get("/v1/status")?;
        Ok(report.flow_cache.is_some_and(|cache| cache.packets > 0))
    }

    pub(super) fn down(self) -> Result<()> {
        drop(self.controller);
        self.lab.down()
    }
}

/// Two meshes of one host each.
fn connected(builder: crate::Builder) -> Result<Lab> {
    let lab = builder.begins(2, &[]).secret(2, &"2".repeat(64)).without_daemons()?;
    for host in lab.hosts() {
        host.start()?;
        host.meshctl(&["status", "--wait"])?;
    }
    lab.host(1).connect_mesh(lab.host(2))?;
    Ok(lab)
}

/// Exports a service and returns its virtual IP.
fn export(host: &Host, server: IpAddr) -> Result<IpAddr> {
    host.meshctl(&["service", "export", "server", &tcp::PORT.to_string(), "--address", &server.to_string()])?;
    eventually(TIMEOUT, "a virtual IP", || {
        let services = host.get::<Services>("/v1/services")?.services;
        let address = services.iter().flat_map(|service| &service.addresses).copied().find(IpAddr::is_ipv4);
        Ok(address.map_or_else(|| Progress::Missing(format!("{services:?}")), Progress::Done))
    })
}

fn enforce_policies(host: &Host, client: &Pod, server: &Pod) -> Result<Running> {
    let directory = host.directory().join("manifests");
    fs::create_dir(&directory).map_err(Error::io(format!("create {}", directory.display())))?;
    write(&directory.join("all.yaml"), MANIFESTS)?;
    let controller = host.start_policy_controller(&["--policies", &directory.to_string_lossy()])?;
    eventually(TIMEOUT, "policies that isolate the pods", || {
        let is_loaded =
            host.get::<PolicyList>("/v1/policy").is_ok_and(|list| list.enforced && list.policies.len() == 2);
        let is_isolated = is_loaded && server.ping(client.ipv4()?)?.received == 0;
        Ok(if is_isolated { Progress::Done(()) } else { Progress::Missing(controller.printed()) })
    })?;
    Ok(controller)
}
