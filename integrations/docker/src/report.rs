//! Writes the report that `meshctl status`, `ps` and `trace` show.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use meshwork_api::client::Client;
use meshwork_api::docker::{DockerContainer, DockerNetwork, DockerStatus};
use meshwork_api::link::Mac;
use meshwork_api::model::StatusReport;
use meshwork_api::policy::PolicyList;
use meshwork_sys::file::{self, Durability};
use meshwork_sys::netlink::{Link, Netlink, Scope};
use meshwork_sys::netns::NetNs;

use crate::driver::Driver;
use crate::error::{Error, Result};
use crate::state::{Endpoint, State};

/// Shorter failures are normal while a container or a network is created or removed.
const MIN_PROBLEM_AGE: Duration = Duration::from_secs(2);

/// Keeps the status on one screen.
const MAX_LISTED: usize = 8;

pub(crate) struct Reporter {
    path: PathBuf,
    marker: PathBuf,
    /// When each current problem began.
    problems: BTreeMap<String, Instant>,
    warnings: Vec<String>,
    written: Option<DockerStatus>,
}

impl Reporter {
    pub(crate) fn new(driver: &Driver) -> Self {
        let (path, marker) = (DockerStatus::path(driver.mesh.socket()), driver.store.in_use_marker());
        Self { path, marker, problems: BTreeMap::new(), warnings: Vec::new(), written: None }
    }

    /// Whether a problem is too recent to be reported.
    pub(crate) fn has_new_problems(&self) -> bool {
        self.problems.values().any(|since| since.elapsed() < MIN_PROBLEM_AGE)
    }

    /// Adds a warning to the next report.
    pub(crate) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    /// `node` is `None` while `meshd` is down.
    pub(crate) fn update(
        &mut self,
        mesh: &Client,
        state: &State,
        node: Option<&StatusReport>,
        mut problems: Vec<String>,
    ) -> Result<()> {
        let mut report = DockerStatus::default();
        for (gateway, stored) in state.networks.iter().filter(|(_, network)| !network.id.is_empty()) {
            let mut network = DockerNetwork::default();
            (network.name, network.pool) = (stored.label().to_owned(), stored.pool_name());
            network.local_service_names = stored.local_service_names;
            for (key, endpoint) in state.endpoints.iter().filter(|(_, endpoint)| endpoint.gateway == *gateway) {
                match inspect(state, key, endpoint) {
                    Ok(container) => network.containers.extend(container),
                    Err(error) => problems.push(error.to_string()),
                }
            }
            report.networks.push(network);
        }
        if node.is_some_and(|node| node.policy_controller == Some(true)) {
            problems.extend(unenforced(mesh, state, &report));
        }
        let since = |problem: &String| self.problems.get(problem).copied().unwrap_or_else(Instant::now);
        self.problems = problems.iter().map(|problem| (problem.clone(), since(problem))).collect();
        let lasting = self.problems.iter().filter(|(_, since)| since.elapsed() >= MIN_PROBLEM_AGE);
        report.problems = lasting.map(|(problem, _)| problem.clone()).take(MAX_LISTED).collect();
        report.warnings = node.map(|node| warnings(&report, node)).unwrap_or_default();
        report.warnings.append(&mut self.warnings);
        let failed = |path: &PathBuf| Error::io(format!("update {}", path.display()));
        // meshd takes a marker without a report for a driver that has not started.
        if report.networks.is_empty() {
            return [&self.marker, &self.path]
                .into_iter()
                .try_for_each(|path| file::remove(path).map_err(failed(path)));
        }
        self.write(report).map_err(failed(&self.path))?;
        if !self.marker.exists() {
            file::replace(&self.marker, b"", file::PRIVATE, Durability::Durable).map_err(failed(&self.marker))?;
        }
        Ok(())
    }

    fn write(&mut self, report: DockerStatus) -> io::Result<()> {
        if self.written.as_ref() != Some(&report) || !self.path.exists() {
            file::replace(&self.path, &serde_json::to_vec(&report)?, file::PRIVATE, Durability::Volatile)?;
            self.written = Some(report);
        }
        Ok(())
    }
}

/// The containers that a policy selects, and that have an unfiltered interface although their network does not allow that.
fn unenforced(mesh: &Client, state: &State, report: &DockerStatus) -> Vec<String> {
    let open = report.containers().filter(|container| !container.unfiltered.is_empty());
    let open = Vec::from_iter(open.filter_map(|container| {
        let endpoint = state.endpoints.get(&container.sandbox)?;
        let network = state.networks.get(&endpoint.gateway).filter(|network| !network.allow_policy_bypass)?;
        // mesh-npc reports those that published ports before it started.
        endpoint.joined.as_ref().filter(|joined| !joined.bypasses_policy)?;
        Some((format!("{}/{}", network.namespace, container.name), container.unfiltered.join(" and ")))
    }));
    if open.is_empty() {
        return Vec::new();
    }
    let policies = match mesh.get::<PolicyList>("/v1/policy").map_err(|error| Error::Mesh(error).classify()) {
        Ok(list) => list.policies,
        // meshd reports a controller that is down.
        Err(error) if error.is_temporary() => Vec::new(),
        Err(error) => return vec![format!("cannot check the policies of containers on other networks: {error}")],
    };
    let selected = BTreeSet::from_iter(policies.into_iter().filter(|policy| !policy.staged).flat_map(|it| it.pods));
    let describe = |(pod, interfaces): (String, String)| {
        format!(
            "network policy selects the container {pod}, but is not enforced on {interfaces}; disconnect the container from \
             networks of other drivers, or accept the gap by creating its meshwork network with --opt allow-policy-bypass=true"
        )
    };
    open.into_iter().filter(|(pod, _)| selected.contains(pod)).map(describe).collect()
}

/// `None` unless the container has started.
fn inspect(state: &State, key: &str, endpoint: &Endpoint) -> Result<Option<DockerContainer>> {
    let (Some(joined), Some(container), Some(_)) = (&endpoint.joined, &endpoint.container, &endpoint.hostname) else {
        return Ok(None);
    };
    let name = container.pod.name.clone();
    let list = || Netlink::connect().and_then(|mut netlink| Ok((netlink.links()?, netlink.all_addresses()?)));
    let (links, addresses) = match NetNs::open(&joined.netns).and_then(|netns| netns.run(list)?) {
        Ok(listed) => listed,
        // The host has rebooted.
        Err(_) if !crate::link::exists(key, endpoint)? => return Ok(None),
        Err(source) => return Err(Error::Namespace { container: name, source }),
    };
    let addresses_of = |link: &Link| {
        let own = addresses.iter().filter(|(index, address)| *index == link.index && address.scope == Scope::Global);
        Vec::<IpAddr>::from_iter(own.map(|(_, address)| address.net.addr()))
    };
    let serves = |link: &Link, endpoint: &Endpoint| endpoint.addresses().any(|it| addresses_of(link).contains(&it));
    let Some(link) = links.iter().find(|link| serves(link, endpoint)) else { return Ok(None) };
    // The container's own tunnels and bridges lead out only through these.
    let outward = links.iter().filter(|link| matches!(link.kind.as_deref(), Some("veth" | "macvlan" | "ipvlan")));
    let is_in_mesh = |link: &Link| state.endpoints.values().any(|other| serves(link, other));
    let others =
        outward.filter(|other| other.index != link.index && !addresses_of(other).is_empty() && !is_in_mesh(other));
    let mut report = DockerContainer::default();
    (report.name, report.sandbox, report.interface) = (name, key.to_owned(), link.name.clone());
    (report.mac, report.addresses) = (link.mac.map(|mac| Mac(mac).to_string()).unwrap_or_default(), addresses_of(link));
    report.ports = endpoint.ports.iter().map(ToString::to_string).collect();
    report.unfiltered = others.map(|link| link.name.clone()).collect();
    Ok(Some(report))
}

fn warnings(report: &DockerStatus, node: &StatusReport) -> Vec<String> {
    let mut warnings = Vec::new();
    if node.status.dns.listen.is_empty() {
        warnings.push("containers cannot resolve names on other hosts; start meshd without --no-dns".to_owned());
    }
    let open = report.containers().filter(|container| !container.unfiltered.is_empty());
    let open = BTreeMap::from_iter(open.map(|container| (&container.name, container.unfiltered.join(", "))));
    if node.policy_controller == Some(true) && !open.is_empty() {
        let named = open.iter().take(MAX_LISTED).map(|(name, interfaces)| format!("{name} ({interfaces})"));
        let others = (open.len() > MAX_LISTED).then(|| format!("and {} more", open.len() - MAX_LISTED));
        warnings.push(format!(
            "network policy does not filter these interfaces outside the mesh: {}; use only meshwork networks without \
             allow-policy-bypass",
            Vec::from_iter(named.chain(others)).join(", ")
        ));
    }
    warnings
}
