//! The stored connections of this mesh. No I/O.
//!
//! A connection is never edited and a removal is final, so nodes converge by taking the union of both.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use meshwork_api::connection::{ConnectedCluster, Profile, Terms};
use meshwork_api::fault::{Fault, code};
use meshwork_identity::{Secret, Secrets};
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::datapath::prefixes::subtract_all;
use crate::membership::connected::{Connected, SideId};

/// Twice the number that can be active, because each side of a partition can add its own.
const MAX_CONNECTIONS: usize = 2 * meshwork_identity::MAX_CLUSTER_SECRETS;

/// More than the terms of a connection can have.
const MAX_AWAITED_RANGES: usize = 32;

/// A node that stays offline for more removals than this brings the earlier connections back.
const MAX_REMOVED: usize = 128;

/// How long a disconnected mesh's ranges stay blocked. Pods keep sending on open connections, and those packets would follow
/// the default route unencrypted. TCP gives up within this time.
const BLOCKED_S: u64 = 3600;

/// The file `connections` as JSON.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Table {
    pub(super) connections: BTreeMap<SideId, Connection>,
    /// The latest first.
    removed: Vec<Removed>,
    /// The ranges of the connections that peers have and this node has not fetched. They are blocked meanwhile.
    awaited: BTreeMap<SideId, Vec<IpNet>>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Connection {
    pub(super) terms: Terms,
    /// As 64 hex digits. The keychain has its successors.
    pub(super) secret: String,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Removed {
    id: SideId,
    name: String,
    is_released: bool,
    blocked: Vec<IpNet>,
    /// Unix time on this node.
    until_s: u64,
}

/// The connections that suit this node, and why the others do not.
pub(crate) struct Usable {
    pub(crate) secrets: Secrets,
    pub(crate) connected: Connected,
    pub(crate) faults: Vec<Fault>,
}

impl Table {
    pub(super) fn has_room_for(&self, id: SideId) -> bool {
        self.connections.len() < MAX_CONNECTIONS
            && !self.connections.contains_key(&id)
            && self.removed.iter().all(|it| it.id != id)
    }

    pub(super) fn remove(&mut self, now_s: u64, is_selected: impl Fn(SideId, &Terms) -> bool) {
        for (id, Connection { terms, .. }) in self.connections.extract_if(.., |id, it| is_selected(*id, &it.terms)) {
            self.removed.insert(
                0,
                Removed {
                    id,
                    blocked: terms.routed_ranges().collect(),
                    name: terms.remote.name,
                    is_released: false,
                    until_s: now_s + BLOCKED_S,
                },
            );
        }
        self.removed.truncate(MAX_REMOVED);
        self.removed.iter_mut().filter(|it| now_s >= it.until_s).for_each(|it| it.blocked.clear());
    }

    /// Adopts a peer's removals. Those of connections that this node never had displace no others, or nodes would not converge.
    pub(super) fn merge_removed(&mut self, now_s: u64, announced: &BTreeMap<SideId, bool>) {
        self.remove(now_s, |id, _| announced.contains_key(&id));
        for &id in announced.keys() {
            if self.removed.len() < MAX_REMOVED && self.removed.iter().all(|it| it.id != id) {
                self.removed.push(Removed {
                    id,
                    name: String::new(),
                    is_released: false,
                    blocked: Vec::new(),
                    until_s: 0,
                });
            }
        }
        self.release(|id, _| announced.get(&id) == Some(&true));
    }

    /// Adds the connections that peers announce, and forgets those that have arrived, have ended or are `forbidden`.
    pub(super) fn update_awaited(&mut self, announced: BTreeMap<SideId, Vec<IpNet>>, forbidden: &BTreeSet<SideId>) {
        let mut all = std::mem::take(&mut self.awaited);
        all.extend(announced.into_iter().filter(|(_, ranges)| ranges.len() <= MAX_AWAITED_RANGES));
        self.awaited = all
            .into_iter()
            .filter(|(id, _)| self.has_room_for(*id) && !forbidden.contains(id))
            .take(MAX_CONNECTIONS)
            .collect();
    }

    /// Unblocks the ranges of removed connections, which are selected by ID and name. Returns whether there are any.
    pub(super) fn release(&mut self, is_selected: impl Fn(SideId, &str) -> bool) -> bool {
        let selected = self.removed.iter_mut().filter(|it| is_selected(it.id, &it.name));
        selected.fold(false, |_, it| {
            (it.is_released, it.blocked) = (true, Vec::new());
            true
        })
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let is_routed =
            |range: &IpNet| self.connections.values().any(|it| it.terms.routed_ranges().any(|it| it == *range));
        let blocked =
            self.removed.iter().filter_map(|it| Some((&it.name, it.blocked.iter().find(|range| !is_routed(range))?)));
        let warnings = BTreeMap::from_iter(blocked).into_iter().map(|(name, range)| format!(
"{range} stays blocked for an hour after the disconnection from {name}; if this network uses those addresses, run \
                 `meshctl cluster disconnect {name} --release`"));
        warnings.collect()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.connections.is_empty() && self.removed.iter().all(|it| it.blocked.is_empty())
    }

    /// Adds the connections to the secrets in `files`. Of two that conflict, every node uses the one with the lower ID.
    pub(crate) fn usable(&self, config: &Config, files: &Secrets) -> Usable {
        let mut usable = Usable { secrets: files.clone(), connected: Connected::default(), faults: Vec::new() };
        let mut own = Profile::default();
        (own.cluster, own.ranges) = (config.cluster.clone(), vec![config.range4.into(), config.range6.into()]);
        own.networks.clone_from(&config.other_ranges);
        for (id, Connection { terms, secret }) in &self.connections {
            (own.mesh, own.external_ranges) = (terms.local.mesh.clone(), terms.local.external_ranges.clone());
            let secrets = || with_secret(&usable.secrets, *id, secret).map_err(|error| error.to_string());
            match own.accepts(terms).map_err(|error| error.to_string()).and_then(|()| secrets()) {
                Ok(secrets) => {
                    let mut cluster = ConnectedCluster::default();
                    (usable.secrets, cluster.terms) = (secrets, terms.clone());
                    own.connections.push(cluster);
                    usable.connected.active.push((*id, terms.clone()));
                }
                Err(error) => {
                    let cause = format!("cannot apply the connection to {}: {error}", terms.remote.name);
                    usable.faults.push(Fault::from_error(code::CONNECTION_NOT_APPLIED, cause));
                }
            }
        }
        let blocked = self.removed.iter().flat_map(|it| &it.blocked).chain(self.awaited.values().flatten()).copied();
        // Other nodes may resolve names into the ranges of a connection that this one cannot apply.
        let ranges = self.connections.values().flat_map(|it| it.terms.routed_ranges()).chain(blocked);
        usable.connected.ranges = IpNet::aggregate(&subtract_all(ranges, &config.overlay_ranges()));
        usable.connected.removed = self.removed.iter().map(|it| (it.id, it.is_released)).collect();
        usable
    }
}

fn with_secret(secrets: &Secrets, id: SideId, secret: &str) -> Result<Secrets, meshwork_identity::SecretError> {
    let limited = secrets.iter().filter_map(|it| Some((secrets.limit(it.key_id())?.to_owned(), it.clone())));
    secrets.clone().with_limited(limited.chain([(id.scope(), Secret::parse_hex(secret)?)]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Fixture, secrets};

    #[test]
    fn announced_ranges_are_blocked_through_a_restart_until_the_connection_ends() {
        let (net, id) = (Fixture::new(&[]), SideId::new(&Secret::generate([9; 32]), &Terms::default()));
        let blocked = |table: &Table| table.usable(net.mesh.config(), &secrets(1)).connected.ranges;
        let (mut table, ranges) = (Table::default(), vec!["244.16.0.0/12".parse::<IpNet>().unwrap()]);
        table.update_awaited([(id, ranges.clone())].into(), &BTreeSet::new());
        table = serde_json::from_slice(&serde_json::to_vec(&table).unwrap()).unwrap();
        table.update_awaited(BTreeMap::new(), &BTreeSet::new());
        assert_eq!(blocked(&table), ranges);
        table.merge_removed(0, &[(id, false)].into());
        table.update_awaited([(id, ranges)].into(), &BTreeSet::new());
        assert_eq!(blocked(&table), []);
    }
}
