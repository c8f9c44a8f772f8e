//! Bootstraps the IPAM ring through a ConfigMap.
//!
//! The daemon proposes a new ring or, once it has one, its current ring. The first proposal wins for as long as a Node that
//! holds it exists. Bootstrap therefore survives the loss of the first node, or the replacement of all nodes.

use std::collections::BTreeSet;
use std::io::Read;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::api::{ListParams, PostParams};
use kube::{Api, Client};
use meshwork_pod_network::PodNetwork;
use serde::{Deserialize, Serialize};

use crate::error::{ClusterError, has_code};
use crate::flags::ElectArgs;
use crate::founding;
use crate::pod_network::{self, NETWORK_KEY};

/// The ConfigMap, which the manifest creates empty.
pub(crate) const RING: &str = "meshwork-ring";

/// The key of the election result.
pub(crate) const ENTRY_KEY: &str = "entry";

/// Size limit of a proposal, which is typically a few hundred bytes.
const MAX_PROPOSAL_BYTES: u64 = 4096;

/// The ring's initial entry, in the daemon's format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    ring: String,
    range: String,
    seed: String,
}

/// The stored election result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    entry: Entry,
    /// UIDs of the Nodes that hold the ring or were elected to create it.
    holders: BTreeSet<String>,
}

/// The effect of a proposal on the stored record.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    /// Add this Node to the holders.
    AddHolder,
    /// Remove this Node from the holders.
    RemoveHolder,
    Replace,
}

/// Enough holders that they are unlikely to all disappear while other nodes remain.
const MAX_HOLDERS: usize = 16;

/// Reads a proposal and prints the winning entry.
pub(crate) async fn answer(client: Client, ElectArgs { place, state_dir }: &ElectArgs) -> Result<(), ClusterError> {
    let mut proposal = String::new();
    std::io::stdin().take(MAX_PROPOSAL_BYTES).read_to_string(&mut proposal)?;
    let proposal = parse::<Entry>(&proposal)?;
    let nodes = Nodes { api: Api::all(client.clone()), own_name: place.node.clone() };
    let own = nodes.uid(&place.node).await?;
    let network = pod_network::in_use(state_dir)?;
    let first = agree(&Api::namespaced(client, &place.namespace), &nodes, &proposal, &own, network.as_ref()).await?;
    println!("{}", print(&first)?);
    Ok(())
}

async fn agree(
    maps: &Api<ConfigMap>,
    nodes: &Nodes,
    proposal: &Entry,
    own: &str,
    network: Option<&PodNetwork>,
) -> Result<Entry, ClusterError> {
    loop {
        let found = maps.get(RING).await.map_err(ClusterError::request("get ConfigMap meshwork-ring"))?;
        let stored =
            found.data.as_ref().and_then(|data| data.get(ENTRY_KEY)).map(|text| parse::<Record>(text)).transpose()?;
        let own_alone = BTreeSet::from([own.to_owned()]);
        let next = match stored {
            None => match nodes.other_ring_holders().await? {
                holders if holders.is_empty() => Record { entry: proposal.clone(), holders: own_alone },
                // A holder may have written the entry since it was read.
                _ if has_changed(maps, &found).await? => continue,
                holders => return Err(founding::refusal("the ring entry in the ConfigMap meshwork-ring", &holders)),
            },
            Some(mut stored) => {
                stored.holders = nodes.existing(stored.holders).await?;
                match evaluate(&stored, proposal, own) {
                    Verdict::Keep => return Ok(stored.entry),
                    Verdict::AddHolder => {
                        stored.holders.insert(own.to_owned());
                        stored
                    }
                    Verdict::RemoveHolder => {
                        stored.holders.remove(own);
                        stored
                    }
                    // The list of holders is partial, and outdated in a restored backup.
                    Verdict::Replace if !nodes.other_ring_holders().await?.is_empty() => return Ok(stored.entry),
                    Verdict::Replace => Record { entry: proposal.clone(), holders: own_alone },
                }
            }
        };
        // Compare-and-swap on the resource version: a concurrent write causes a 409.
        match maps.replace(RING, &PostParams::default(), &object(found, &next, network)?).await {
            Err(error) if has_code(&error, 409) => {}
            written => drop(written.map_err(ClusterError::request("update ConfigMap meshwork-ring"))?),
        }
    }
}

async fn has_changed(maps: &Api<ConfigMap>, read: &ConfigMap) -> Result<bool, ClusterError> {
    let now = maps.get_metadata(RING).await.map_err(ClusterError::request("get ConfigMap meshwork-ring"))?;
    Ok(now.metadata.resource_version != read.metadata.resource_version)
}

/// Evaluates a proposal. Deleted Nodes must already have been removed from the holders.
fn evaluate(stored: &Record, proposal: &Entry, own: &str) -> Verdict {
    if stored.entry.ring == proposal.ring {
        let is_new = !stored.holders.contains(own) && stored.holders.len() < MAX_HOLDERS;
        return if is_new { Verdict::AddHolder } else { Verdict::Keep };
    }
    // A node that proposes a different ring does not hold the stored one.
    match (stored.holders.iter().any(|holder| holder != own), stored.holders.contains(own)) {
        (false, _) => Verdict::Replace,
        (true, true) => Verdict::RemoveHolder,
        (true, false) => Verdict::Keep,
    }
}

struct Nodes {
    api: Api<Node>,
    own_name: String,
}

impl Nodes {
    async fn other_ring_holders(&self) -> Result<BTreeSet<String>, ClusterError> {
        founding::other_ring_holders(&self.api.clone().into_client(), &self.own_name).await
    }

    async fn uid(&self, name: &str) -> Result<String, ClusterError> {
        let node = self.api.get_metadata(name).await.map_err(ClusterError::request("get this host's Node"))?;
        Ok(node.metadata.uid.unwrap_or_default())
    }

    async fn existing(&self, uids: BTreeSet<String>) -> Result<BTreeSet<String>, ClusterError> {
        let nodes =
            self.api.list_metadata(&ListParams::default()).await.map_err(ClusterError::request("list Nodes"))?;
        let existing: BTreeSet<String> = nodes.items.into_iter().filter_map(|node| node.metadata.uid).collect();
        Ok(uids.intersection(&existing).cloned().collect())
    }
}

fn object(mut object: ConfigMap, record: &Record, network: Option<&PodNetwork>) -> Result<ConfigMap, ClusterError> {
    let data = object.data.get_or_insert_default();
    data.insert(ENTRY_KEY.to_owned(), print(record)?);
    // Restore both keys of an emptied ConfigMap: an entry alone denotes a mesh with the daemon's default ranges.
    if let Some(network) = network {
        data.entry(NETWORK_KEY.to_owned()).or_insert(print(network)?);
    }
    Ok(object)
}

fn parse<T: for<'a> Deserialize<'a>>(text: &str) -> Result<T, ClusterError> {
    let wrong =
        |error| ClusterError::Entry(format!("invalid IPAM ring entry {text:?}: {error}; check ConfigMap {RING}"));
    serde_json::from_str(text).map_err(wrong)
}

fn print(value: &impl Serialize) -> Result<String, ClusterError> {
    serde_json::to_string(value).map_err(|error| ClusterError::Entry(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(ring: &str, seed: &str) -> Entry {
        Entry { ring: ring.into(), range: "10.32.0.0/12".into(), seed: seed.into() }
    }

    #[test]
    fn the_first_entry_wins_while_another_node_has_its_ring() {
        let held =
            |by: &[&str]| Record { entry: entry("r1", "a"), holders: by.iter().map(|&uid| uid.to_owned()).collect() };
        let other = entry("r2", "b");
        assert_eq!(evaluate(&held(&["node-a"]), &other, "node-b"), Verdict::Keep);
        assert_eq!(evaluate(&held(&[]), &other, "node-b"), Verdict::Replace, "the holder is gone");
        assert_eq!(evaluate(&held(&["node-a"]), &other, "node-a"), Verdict::Replace, "its maker lost its disk");
        assert_eq!(
            evaluate(&held(&["node-a", "node-b"]), &other, "node-a"),
            Verdict::RemoveHolder,
            "no node has it in the end"
        );
        assert_eq!(evaluate(&held(&["node-a"]), &entry("r1", "b"), "node-b"), Verdict::AddHolder);
        assert_eq!(evaluate(&held(&["node-a"]), &entry("r1", "a"), "node-a"), Verdict::Keep);
    }

    #[test]
    fn an_entry_passes_as_the_daemon_writes_it() {
        let text = r#"{"ring":"01","range":"10.32.0.0/12","seed":"02"}"#;
        let entry: Entry = parse(text).unwrap();
        assert_eq!(print(&entry).unwrap(), text);
        let kept = print(&Record { entry, holders: BTreeSet::from(["u".into()]) }).unwrap();
        assert!(parse::<Record>(&kept).unwrap().holders.contains("u"));
        assert!(parse::<Entry>("{}").is_err());
    }
}
