//! The networks and endpoints that Docker has created. It does not repeat its calls after a restart, so they are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use ipnet::Ipv4Net;
use meshwork_api::docker::IN_USE_MARKER;
use meshwork_api::model::PodIdentity;
use meshwork_attach::saved::write_atomically;
use serde::{Deserialize, Serialize};

use crate::driver::lock;
use crate::error::{Error, Result};
use crate::ports::Port;

/// Precedes the namespace in the name of a network's own pool.
pub(crate) const DEFAULT_POOL_PREFIX: &str = "docker-";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    /// By gateway, which is also Docker's pool ID.
    pub(crate) networks: BTreeMap<Ipv4Addr, Network>,
    /// By the sandbox ID of their leases.
    pub(crate) endpoints: BTreeMap<String, Endpoint>,
    /// Networks that await [`crate::replace`], by ID, with the subnet that the user chose.
    pub(crate) replacements: BTreeMap<String, Option<Ipv4Net>>,
    /// The pools of removed networks that `meshd` has not removed yet.
    pub(crate) pool_removals: BTreeSet<String>,
}

impl State {
    /// The endpoints of the container with this network namespace.
    pub(crate) fn endpoints_in(&self, netns: &str) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.values().filter(move |endpoint| endpoint.joined.as_ref().is_some_and(|it| it.netns == netns))
    }

    /// That container's networks, with their gateways.
    pub(crate) fn networks_in(&self, netns: &str) -> impl Iterator<Item = (&Ipv4Addr, &Network)> {
        self.endpoints_in(netns).filter_map(|endpoint| self.networks.get_key_value(&endpoint.gateway))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Network {
    /// Empty between `RequestPool` and `CreateNetwork`.
    pub(crate) id: String,
    /// Its name in Docker. Empty until Docker's API has reported it.
    pub(crate) name: String,
    /// The containers' namespace for DNS and policy. Empty until Docker's API has reported the network's name.
    pub(crate) namespace: String,
    pub(crate) subnet: Option<Ipv4Net>,
    pub(crate) pool: Option<String>,
    pub(crate) isolated: Option<bool>,
    pub(crate) mtu: Option<u32>,
    pub(crate) internal: bool,
    pub(crate) ipv6: bool,
    /// Aliases, which include Compose's service names, are not shared with other hosts.
    pub(crate) local_service_names: bool,
    /// Docker publishes the containers' ports itself, although that bypasses network policy.
    pub(crate) allow_policy_bypass: bool,
}

impl Network {
    /// What messages call it.
    pub(crate) fn label(&self) -> &str {
        if self.name.is_empty() { &self.id } else { &self.name }
    }

    pub(crate) fn pool_name(&self) -> String {
        self.pool.clone().unwrap_or_else(|| format!("{DEFAULT_POOL_PREFIX}{}", self.namespace))
    }
}

/// A container's interface on one network, from `RequestAddress` to `ReleaseAddress`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    /// The key of its network.
    pub(crate) gateway: Ipv4Addr,
    /// Absent while it is being leased.
    pub(crate) address: Option<Ipv4Addr>,
    pub(crate) address6: Option<Ipv6Addr>,
    /// Docker's endpoint ID; empty before `CreateEndpoint`.
    pub(crate) id: String,
    /// The name that `meshd` gave the host end of the link.
    pub(crate) host_interface: Option<String>,
    /// Present between `Join` and `Leave`.
    pub(crate) joined: Option<Joined>,
    pub(crate) container: Option<Container>,
    /// The DNS names, once they include the aliases.
    pub(crate) names: BTreeSet<String>,
    /// Those of them that `meshd` has rejected.
    #[serde(default)]
    pub(crate) rejected_names: BTreeSet<String>,
    /// Known once the container has started, like its aliases.
    pub(crate) hostname: Option<String>,
    #[serde(default)]
    pub(crate) aliases: Vec<String>,
    /// The ports that the driver publishes.
    #[serde(default)]
    pub(crate) ports: Vec<Port>,
}

impl Endpoint {
    pub(crate) fn new(gateway: Ipv4Addr) -> Self {
        let (address, address6, id, host_interface, joined, container, names, rejected_names, hostname, aliases, ports) =
            Default::default();
        Self {
            gateway,
            address,
            address6,
            id,
            host_interface,
            joined,
            container,
            names,
            rejected_names,
            hostname,
            aliases,
            ports,
        }
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.address.map(IpAddr::V4).into_iter().chain(self.address6.map(IpAddr::V6))
    }

    /// The names that stand for this one container: its name, short ID and host name.
    pub(crate) fn own_names(&self) -> impl Iterator<Item = &str> {
        let container = self.container.as_ref();
        let (name, id) = (container.map(|it| it.pod.name.as_str()), container.and_then(|it| it.id.get(..12)));
        [name, id, self.hostname.as_deref()].into_iter().flatten()
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Joined {
    pub(crate) netns: String,
    /// The destinations routed through this link. Docker fails if two links of a container have the same one.
    pub(crate) routes: BTreeSet<Ipv4Net>,
    /// Docker publishes the container's ports, and its network does not allow that beside a policy controller.
    #[serde(default)]
    pub(crate) bypasses_policy: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) pod: PodIdentity,
}

/// The state and its file.
#[derive(Debug)]
pub(crate) struct Store {
    path: PathBuf,
    state: Mutex<State>,
    /// Orders the changes, so that DNS queries can read the state while one is written to disk.
    writing: Mutex<()>,
}

impl Store {
    pub(crate) fn open(directory: &Path) -> Result<Self> {
        let path = directory.join("networks.json");
        let read = || {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            match fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(State::default()),
                bytes => serde_json::from_slice(&bytes?).map_err(|error| {
                    io::Error::other(format!("{error}; restore the file, or remove it and create the networks again"))
                }),
            }
        };
        let state = read().map_err(Error::io(format!("read {}", path.display())))?;
        Ok(Self { path, state: Mutex::new(state), writing: Mutex::default() })
    }

    pub(crate) fn in_use_marker(&self) -> PathBuf {
        self.path.with_file_name(IN_USE_MARKER)
    }

    /// Waits for a write in progress, so that a stalled disk also stops the caller.
    pub(crate) fn snapshot(&self) -> State {
        let _writing = lock(&self.writing);
        self.read(State::clone)
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&lock(&self.state))
    }

    /// Applies a change only if it can be written.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> Result<T> {
        let _writing = lock(&self.writing);
        let mut changed = self.read(State::clone);
        let result = change(&mut changed);
        if self.read(|state| changed != *state) {
            write_atomically(&self.path, &changed).map_err(Error::io(format!("write {}", self.path.display())))?;
            *lock(&self.state) = changed;
        }
        Ok(result)
    }

    pub(crate) fn update_endpoint(&self, key: &str, change: impl FnOnce(&mut Endpoint)) -> Result<()> {
        self.update(|state| state.endpoints.get_mut(key).map(change))?.ok_or(Error::Unknown("container"))
    }

    pub(crate) fn network(&self, gateway: Ipv4Addr) -> Result<Network> {
        self.read(|state| state.networks.get(&gateway).cloned()).ok_or(Error::Unknown("network"))
    }

    pub(crate) fn endpoint(&self, key: &str) -> Result<Endpoint> {
        self.read(|state| state.endpoints.get(key).cloned()).ok_or(Error::Unknown("container"))
    }

    /// The first matching endpoint, with its key.
    pub(crate) fn find_endpoint(&self, matches: impl Fn(&Endpoint) -> bool) -> Option<(String, Endpoint)> {
        self.read(|state| {
            let found = state.endpoints.iter().find(|(_, endpoint)| matches(endpoint));
            found.map(|(key, endpoint)| (key.clone(), endpoint.clone()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_that_cannot_be_written_is_not_applied_and_a_damaged_file_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let (path, gateway) = (directory.path().join("state"), Ipv4Addr::new(169, 254, 2, 1));
        let store = Store::open(&path).unwrap();
        store.update(|state| state.networks.insert(gateway, Network::default())).unwrap();
        assert!(Store::open(&path).unwrap().network(gateway).is_ok());

        fs::write(path.join("networks.json"), "{").unwrap();
        assert!(Store::open(&path).unwrap_err().to_string().contains("restore the file"));
        fs::remove_dir_all(&path).unwrap();
        assert!(store.update(|state| state.networks.clear()).is_err());
        assert!(store.network(gateway).is_ok());
    }
}
