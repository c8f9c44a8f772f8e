//! A client of the local Docker Engine API.
//!
//! dockerd locks a container while it starts, so inspecting it from a driver call would deadlock. Listing containers and
//! inspecting networks take no such lock.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::client::{Client, ClientError};
use meshwork_sys::subprocess::{self, Limits};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::protocol::nullable;

/// While dockerd starts, it accepts connections and does not answer. Each container that it restores waits this long.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Longer than the 25 s for which `systemctl` waits for a busy systemd. It prints two words.
const SYSTEMCTL_LIMITS: Limits = Limits::new(Duration::from_secs(30), 4096);

/// Starting a container includes the driver's own calls.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Far longer than inspecting an unlocked container takes.
const LOCK_TIMEOUT: Duration = Duration::from_millis(300);

/// Far longer than dockerd takes to reject a request, or to create another network.
const NAME_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

const NOT_FOUND: u16 = 404;

/// Where Docker's `docker.socket` unit listens.
const SYSTEMD_SOCKETS: [&str; 2] = ["/run/docker.sock", "/var/run/docker.sock"];

#[derive(Debug, Clone)]
pub(crate) struct Engine {
    client: Client,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Info {
    server_version: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) default_address_pools: Vec<AddressPool>,
}

impl Info {
    /// Refuses the releases that crash when a container of a remote driver stops.
    pub(crate) fn check_version(&self) -> Result<()> {
        if crashes_with_remote_drivers(&self.server_version) {
            return Err(Error::DockerVersion(self.server_version.clone()));
        }
        Ok(())
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AddressPool {
    pub(crate) base: IpNet,
    pub(crate) size: u8,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NetworkDetails {
    pub(crate) name: String,
    pub(crate) internal: bool,
    #[serde(rename = "EnableIPv6")]
    pub(crate) ipv6: bool,
    pub(crate) attachable: bool,
    pub(crate) options: Value,
    pub(crate) labels: Value,
    #[serde(deserialize_with = "nullable")]
    containers: BTreeMap<String, Member>,
}

#[derive(Debug, Deserialize)]
struct Member {
    #[serde(rename = "Name")]
    name: String,
    #[serde(rename = "EndpointID")]
    endpoint: String,
}

impl NetworkDetails {
    /// The name of the container that has this endpoint.
    pub(crate) fn container_name(&self, endpoint: &str) -> Option<&str> {
        self.containers.values().find(|member| member.endpoint == endpoint).map(|member| member.name.as_str())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ListedContainer {
    pub(crate) id: String,
    #[serde(deserialize_with = "nullable")]
    names: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerDetails {
    pub(crate) state: ContainerState,
    pub(crate) host_config: HostConfig,
    pub(crate) network_settings: NetworkSettings,
    pub(crate) config: ContainerConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerConfig {
    pub(crate) hostname: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerState {
    /// 0 unless it is running.
    pub(crate) pid: u32,
    /// Why it last failed to start.
    pub(crate) error: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HostConfig {
    pub(crate) restart_policy: RestartPolicy,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct RestartPolicy {
    pub(crate) name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NetworkSettings {
    #[serde(deserialize_with = "nullable")]
    pub(crate) networks: BTreeMap<String, EndpointSettings>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointSettings {
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint: String,
    #[serde(rename = "Aliases", deserialize_with = "nullable")]
    pub(crate) aliases: Vec<String>,
}

impl Engine {
    pub(crate) fn new(socket: &Path) -> Self {
        Self { client: Client::new(socket) }
    }

    /// Whether dockerd is stopped or stopping while systemd holds its socket, so that any request would start it again. The
    /// PID file would not do: it exists until the end of a shutdown, during which connections queue up.
    pub(crate) fn is_stopped(&self) -> bool {
        let is_default = SYSTEMD_SOCKETS.iter().any(|socket| self.client.socket() == Path::new(socket));
        if !is_default || !Path::new("/run/systemd/system").exists() {
            return false;
        }
        let units = ["is-active", "docker.socket", "docker.service"];
        let output = subprocess::run(Command::new("systemctl").args(units), b"", SYSTEMCTL_LIMITS);
        output.is_ok_and(|output| awaits_activation(&String::from_utf8_lossy(&output.stdout)))
    }

    pub(crate) fn info(&self) -> Result<Info> {
        Ok(self.get("/info")?.unwrap_or_default())
    }

    /// Whether dockerd holds the lock of this network name. It takes that before it validates a request, and this request is
    /// always invalid, because a configuration cannot be based on another.
    pub(crate) fn is_creating(&self, name: &str) -> bool {
        let waits = |name: &str| {
            let invalid = json!({ "Name": name, "ConfigOnly": true, "ConfigFrom": { "Network": name } }).to_string();
            let asked = Instant::now();
            let _ = self.call("POST", "/networks/create", invalid.as_bytes(), NAME_LOCK_TIMEOUT);
            asked.elapsed() > NAME_LOCK_TIMEOUT / 2
        };
        // An overloaded dockerd is slow for every name, or only once.
        waits(name) && !waits("meshwork-probe") && waits(name)
    }

    pub(crate) fn network(&self, id: &str) -> Result<Option<NetworkDetails>> {
        self.get(&format!("/networks/{id}"))
    }

    pub(crate) fn create_network(&self, definition: &Value) -> Result<()> {
        self.call("POST", "/networks/create", definition.to_string().as_bytes(), WRITE_TIMEOUT).map(drop)
    }

    /// Returns whether the network existed.
    pub(crate) fn remove_network(&self, id: &str) -> Result<bool> {
        Ok(self.call("DELETE", &format!("/networks/{id}"), &[], WRITE_TIMEOUT)?.is_some())
    }

    pub(crate) fn container(&self, id: &str) -> Result<Option<ContainerDetails>> {
        self.get(&format!("/containers/{id}/json"))
    }

    pub(crate) fn container_named(&self, name: &str) -> Result<Option<ListedContainer>> {
        // The filter also matches longer names.
        let (matches, wanted) = (self.containers(&json!({ "name": [name] }))?, format!("/{name}"));
        Ok(matches.into_iter().find(|container| container.names.contains(&wanted)))
    }

    pub(crate) fn stopped_containers(&self, network: &str) -> Result<Vec<ListedContainer>> {
        self.containers(&json!({ "network": [network], "status": ["created", "exited"] }))
    }

    pub(crate) fn start(&self, id: &str) -> Result<()> {
        self.call("POST", &format!("/containers/{id}/start"), &[], WRITE_TIMEOUT).map(drop)
    }

    /// Whether dockerd holds the container's lock; `None` if the container does not exist.
    pub(crate) fn is_locked(&self, id: &str) -> Option<bool> {
        let inspected = self.call("GET", &format!("/containers/{id}/json"), &[], LOCK_TIMEOUT);
        inspected.map_or(Some(true), |found| found.map(|_| false))
    }

    fn containers(&self, filters: &Value) -> Result<Vec<ListedContainer>> {
        let filters: String = filters.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect();
        Ok(self.get(&format!("/containers/json?all=1&filters={filters}"))?.unwrap_or_default())
    }

    fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        let body = self.call("GET", path, &[], READ_TIMEOUT)?;
        let parsed = body.map(|body| serde_json::from_slice(&body)).transpose();
        parsed.map_err(|error| self.failure("GET", path, format!("invalid response: {error}")))
    }

    /// Returns the response's body, or `None` if the object does not exist.
    fn call(&self, method: &str, path: &str, body: &[u8], timeout: Duration) -> Result<Option<Vec<u8>>> {
        let why = match self.client.clone().with_timeout(timeout).raw_request(method, path, body) {
            Ok((NOT_FOUND, _)) => return Ok(None),
            Ok((..400, body)) => return Ok(Some(body)),
            Ok((_, body)) => String::from_utf8_lossy(&body).trim().to_owned(),
            Err(ClientError::Unreachable { why, .. }) => format!("{why}; check dockerd and --docker-socket"),
            Err(error) => error.to_string(),
        };
        Err(self.failure(method, path, why))
    }

    fn failure(&self, method: &str, path: &str, why: String) -> Error {
        let route = path.split('?').next().unwrap_or(path);
        Error::Runtime { what: format!("{method} {route} on {}", self.client.socket().display()), why }
    }
}

fn crashes_with_remote_drivers(version: &str) -> bool {
    matches!(version.split(['+', '-']).next(), Some("29.0.0" | "29.0.1" | "29.0.2"))
}

/// `states` are those of a socket unit and of its service, as `systemctl is-active` prints them.
fn awaits_activation(states: &str) -> bool {
    let mut states = states.split_whitespace();
    states.next() == Some("active") && matches!(states.next(), Some("inactive" | "deactivating" | "failed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_releases_of_docker_29_are_refused() {
        assert_eq!(["29.0.0-rc.1", "29.0.1", "29.0.2+dfsg1"].map(crashes_with_remote_drivers), [true; 3]);
        assert_eq!(["28.5.2+dfsg4", "29.0.3", "29.0.10", ""].map(crashes_with_remote_drivers), [false; 4]);
    }

    #[test]
    fn only_a_stopped_service_behind_an_active_socket_awaits_activation() {
        for states in ["active\ninactive\n", "active\ndeactivating\n", "active\nfailed\n"] {
            assert!(awaits_activation(states), "{states}");
        }
        for states in ["active\nactive\n", "active\nactivating\n", "inactive\ninactive\n", ""] {
            assert!(!awaits_activation(states), "{states}");
        }
    }
}
