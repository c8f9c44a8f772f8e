//! Record types of the replicated stores. Each store has a permanent numeric id, so that builds can relay unknown stores
//! without decoding them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use crate::compat::record::*;
use crate::{PeerId, Version};

/// Number of a store on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StoreId(pub u16);

/// A replicated store. Each peer writes its own key-value map and reads those of all peers.
pub trait Store {
    /// Number on the wire.
    const ID: StoreId;
    /// Display name.
    const NAME: &'static str;
    /// Key within one origin's map.
    type Key: Serialize + DeserializeOwned + Ord + Clone;
    /// The value type.
    type Value: Serialize + DeserializeOwned + Clone + PartialEq;
    /// How entries are stored on a node that has many. It is part of the wire format.
    const LAYOUT: Layout = Layout::Base;

    /// Moves the items that the layout stores separately out of a value, and encodes them.
    fn take_items(_value: &mut Self::Value) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Returns one of those items to a value, or fails if it is malformed.
    fn add_item(_value: &mut Self::Value, _item: &[u8]) -> Option<()> {
        None
    }
}

/// Where a store's entries are kept. All layouts but the first are extensible: they can outgrow a node's 64 KB base map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Layout {
    /// Always in the base map.
    Base,
    /// A value's items, if any, are replicated one by one. They lose their order and their duplicates.
    SeparateItems,
    /// An item that several values have is replicated once.
    SharedItems,
}

/// Implements [`Store::take_items`] for a collection.
pub fn encode_items<C: Default + IntoIterator<Item: Serialize>>(items: &mut C) -> Vec<Vec<u8>> {
    std::mem::take(items).into_iter().map(|item| crate::frame::encode(&item)).collect()
}

/// Implements [`Store::add_item`] for a collection.
pub fn decode_item<C: IntoIterator<Item: DeserializeOwned> + Extend<C::Item>>(
    items: &mut C,
    item: &[u8],
) -> Option<()> {
    crate::frame::decode(item, item.len()).ok().map(|item| items.extend([item]))
}

/// Implements [`Store`] for a marker type.
macro_rules! impl_store {
    ($store:ty, id: $id:literal, name: $name:literal, key: $key:ty, value: $value:ty
        $(, $layout:ident: |$it:ident| $items:expr)?) => {
        impl $crate::record::Store for $store {
            const ID: $crate::record::StoreId = $crate::record::StoreId($id);
            const NAME: &'static str = $name;
            type Key = $key;
            type Value = $value;
            $(
                const LAYOUT: $crate::record::Layout = $crate::record::Layout::$layout;

                fn take_items($it: &mut $value) -> Vec<Vec<u8>> {
                    $crate::record::encode_items($items)
                }

                fn add_item($it: &mut $value, item: &[u8]) -> Option<()> {
                    $crate::record::decode_item($items, item)
                }
            )?
        }
    };
}
pub(crate) use impl_store;

/// Peer metadata. One entry per origin.
pub struct Peers;

impl_store!(Peers, id: 1, name: "peers", key: (), value: PeerRecord);

/// Control links of a peer, keyed by the neighbour.
pub struct Links;

impl_store!(Links, id: 2, name: "links", key: PeerId, value: LinkRecord);

/// IPv4 address blocks that a peer owns or has transferred, keyed by prefix.
pub struct Ring;

impl_store!(Ring, id: 3, name: "ring", key: Ipv4Net, value: RingBlock);

/// Pods of a peer, keyed by sandbox and interface.
pub struct Pods;

impl_store!(Pods, id: 4, name: "pods", key: PodKey, value: PodRecord, SharedItems: |pod| &mut pod.labels);

/// A coarse hint of a peer's free addresses, separate from ownership.
pub struct FreeSpace;

impl_store!(FreeSpace, id: 5, name: "free-space", key: (), value: FreeSpaceRecord);

/// The witnesses (Paxos acceptors) of each peer's ownership record. One entry per current or former block owner.
pub struct WitnessSets;

impl_store!(WitnessSets, id: 6, name: "deeds", key: (), value: WitnessSetRecord);

/// Pending and completed removals started by a peer, keyed by the removed peer.
pub struct Removals;

impl_store!(Removals, id: 7, name: "removals", key: PeerId, value: RemovalRecord);

/// A peer's voter set for ring bootstrap. One entry per origin, until it has a ring.
pub struct Seeds;

impl_store!(Seeds, id: 8, name: "seeds", key: (), value: SeedsRecord);

/// Static DNS records added on a peer, keyed by name relative to the mesh domain.
pub struct Names;

impl_store!(Names, id: 9, name: "names", key: String, value: Vec<NameRecord>, SeparateItems: |records| records);

/// A peer's multicast subscriptions, keyed by group.
pub struct Groups;

impl_store!(Groups, id: 10, name: "groups", key: IpAddr, value: GroupRecord);

/// The metadata that a peer publishes about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecord {
    /// Display name; defaults to the host name.
    pub nickname: String,
    /// Cluster that the node belongs to.
    pub cluster: String,
    /// Version of the software.
    pub software: String,
    /// X25519 public key of the encrypted path, bound to the identity by the signature over the record.
    pub noise_key: [u8; 32],
    /// Whether AES-GCM is the faster cipher on this node.
    pub prefers_aes: bool,
    /// The node's encryption mode.
    pub encryption: Encryption,
    /// Underlay addresses for control and tunnel traffic, in order of preference.
    pub endpoints: Vec<SocketAddr>,
    /// Overlay addresses of the node itself, one per family once leased.
    pub overlay: Vec<IpAddr>,
    /// VXLAN settings, used if `encryption` allows unencrypted traffic.
    pub clear: VxlanSettings,
    /// The configured overlay ranges.
    pub ranges: Ranges,
    /// UID of the Kubernetes Node, or empty.
    pub node_uid: String,
}

/// A node's configured overlay ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranges {
    /// Divided among peers by the IPAM ring.
    pub v4: Ipv4Net,
    /// Contains a /112 for each node.
    pub v6: Ipv6Net,
}

impl Ranges {
    /// Both, IPv4 first.
    #[must_use]
    pub fn of_each_family(self) -> [IpNet; 2] {
        [self.v4.into(), self.v6.into()]
    }
}

/// When pod traffic may be unencrypted. The stricter mode of two peers applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Encryption {
    /// Never.
    #[default]
    Required,
    /// Between trusted subnets.
    Trusted,
    /// With any peer that also allows it.
    Off,
}

/// A node's settings for unencrypted VXLAN traffic.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VxlanSettings {
    /// UDP port of its VXLAN device.
    pub port: u16,
    /// Interface addresses, in order of preference. VXLAN does not traverse NAT.
    pub addresses: Vec<IpAddr>,
    /// Subnets whose nodes it trusts.
    pub trusted: Vec<IpNet>,
}

/// One end's view of a control link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRecord {
    /// Smoothed round-trip time, republished only after a significant change.
    pub rtt_us: Option<u32>,
}

/// An ownership claim for an address block. For each address, the greatest `(epoch, version, owner)` over all origins wins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingBlock {
    /// The ring id, chosen randomly at bootstrap. Different rings never merge.
    pub ring: [u8; 16],
    /// Raised only by a peer removal.
    pub epoch: u32,
    /// Incremented by the owner. A transfer carries the donor's next version.
    pub version: Version,
    /// The peer that may allocate from the block.
    pub owner: PeerId,
    /// For a transferred block, the donor and its signature over [`RingBlock::signed_bytes`].
    pub gift: Option<TransferProof>,
}

/// Proof of a block transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferProof {
    /// The donor.
    pub giver: PeerId,
    /// The donor's 64-byte Ed25519 signature.
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

impl RingBlock {
    /// The bytes that a donor signs: a domain label, ring, prefix, epoch, version, new owner and donor.
    #[must_use]
    pub fn signed_bytes(&self, prefix: Ipv4Net, giver: PeerId) -> Vec<u8> {
        let label = b"meshwork ring gift v1";
        crate::frame::encode(&(&label[..], self.ring, prefix, self.epoch, self.version, self.owner, giver))
    }
}

/// Key of a pod's entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PodKey {
    /// Sandbox id given by the container runtime.
    pub sandbox: String,
    /// Interface inside the sandbox.
    pub interface: String,
}

/// A pod's replicated metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodRecord {
    /// Namespace of the pod, empty when unknown.
    pub namespace: String,
    /// Name of the pod, empty when unknown.
    pub name: String,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// Overlay addresses.
    pub addresses: Vec<IpAddr>,
}

/// Locates a peer's ownership record, in which its witnesses store its blocks and transfers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WitnessSetRecord {
    /// The peer's current Paxos round. It supersedes removals from earlier rounds.
    pub round: u32,
    /// Up to three other block owners that store the record.
    pub witnesses: Vec<PeerId>,
    /// Whether the peer is draining and accepts no more blocks.
    pub leaves: bool,
}

/// The removal of a dead peer. Its blocks pass to the peer that removes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalRecord {
    /// The Paxos round in which its ownership record was taken over.
    pub round: u32,
    /// Whether all of its blocks and pending transfers have been resolved.
    pub settled: bool,
}

/// A peer's voter set for ring bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SeedsRecord {
    /// The configured seeds, with their peer ids where known.
    pub named: BTreeMap<String, Option<PeerId>>,
    /// Whether the peer itself votes, even if it is not listed.
    pub votes: bool,
}

/// A static DNS record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRecord {
    /// The record data.
    pub data: NameData,
    /// TTL in seconds.
    pub ttl_s: u32,
    /// The address's owner. The record is valid while the owner holds the address.
    pub owner: Option<NameOwner>,
}

/// The owner of an overlay address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NameOwner {
    /// A pod on the given node.
    Pod(PeerId, PodKey),
    /// The node itself.
    Node(PeerId),
}

/// DNS record data. Names are fully qualified, without a trailing dot.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NameData {
    /// An A or AAAA record.
    Address(IpAddr),
    /// A CNAME record.
    Alias(String),
    /// An SRV record (RFC 2782).
    Service {
        /// Lower values are tried first.
        priority: u16,
        /// Relative weight within a priority.
        weight: u16,
        /// The target port.
        port: u16,
        /// The target host.
        target: String,
    },
    /// A TXT record.
    Text(String),
}

impl NameData {
    /// The DNS record type.
    #[must_use]
    pub const fn record_type(&self) -> &'static str {
        match self {
            Self::Address(IpAddr::V4(_)) => "A",
            Self::Address(IpAddr::V6(_)) => "AAAA",
            Self::Alias(_) => "CNAME",
            Self::Service { .. } => "SRV",
            Self::Text(_) => "TXT",
        }
    }
}

impl std::fmt::Display for NameData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Alias(target) => f.write_str(target),
            Self::Service { priority, weight, port, target } => write!(f, "{priority} {weight} {port} {target}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// A peer's source filter for one multicast group.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GroupRecord {
    /// The accepted sources (RFC 4607). Empty accepts any source.
    pub sources: BTreeSet<IpAddr>,
}

/// Free addresses, rounded down to a power of two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreeSpaceRecord {
    /// `floor(log2(free))`, or `None` if there are no free addresses.
    pub log2: Option<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;

    const PEER: PeerId = PeerId([0xaa; 16]);

    fn hex(value: &impl Serialize) -> String {
        data_encoding::HEXLOWER.encode(&frame::encode(value))
    }

    /// Pins the wire encoding. Fields may only be appended, with a new format version.
    #[test]
    fn record_encoding_is_stable() {
        let peer = PeerRecord {
            nickname: "n".to_owned(),
            cluster: "c".to_owned(),
            software: "1".to_owned(),
            noise_key: [0xbb; 32],
            prefers_aes: true,
            encryption: Encryption::Trusted,
            endpoints: vec!["192.0.2.1:6783".parse().expect("an endpoint")],
            overlay: vec![[10, 32, 0, 1].into()],
            clear: VxlanSettings {
                port: 6784,
                addresses: vec![[192, 0, 2, 1].into()],
                trusted: vec!["192.0.2.0/24".parse().expect("a subnet")],
            },
            ranges: Ranges {
                v4: "10.32.0.0/12".parse().expect("a range"),
                v6: "fd4d:6573:6877::/48".parse().expect("a range"),
            },
            node_uid: "u".to_owned(),
        };
        let version = Version { incarnation: crate::Incarnation(2), counter: 3 };
        let signature = vec![0xcc; 64];
        let gift = Some(TransferProof { giver: PEER, signature });
        let part = RingBlock { ring: [0xdd; 16], epoch: 1, version, owner: PEER, gift };
        let key = PodKey { sandbox: "s".to_owned(), interface: "eth0".to_owned() };
        let pod = PodRecord {
            namespace: "ns".to_owned(),
            name: "pod".to_owned(),
            labels: BTreeMap::from([("k".to_owned(), "v".to_owned())]),
            addresses: vec![[10, 32, 0, 2].into()],
        };
        insta::assert_snapshot!(hex(&peer), @"01016e01630131bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb01010100c0000201ff3401000a20000180350100c00002010100c0000200180a2000000cfd4d6573687700000000000000000000300175");
        insta::assert_snapshot!(hex(&LinkRecord { rtt_us: Some(300) }), @"0101ac02");
        insta::assert_snapshot!(hex(&part), @"01dddddddddddddddddddddddddddddddd010203aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa01aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa40cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc");
        insta::assert_snapshot!(hex(&key), @"0101730465746830");
        insta::assert_snapshot!(hex(&pod), @"01026e7303706f6401016b017601000a200002");
        insta::assert_snapshot!(hex(&FreeSpaceRecord { log2: Some(10) }), @"01010a");
        insta::assert_snapshot!(hex(&WitnessSetRecord { round: 4, witnesses: vec![PEER], leaves: true }), @"010401aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa01");
        insta::assert_snapshot!(hex(&RemovalRecord { round: 4, settled: true }), @"010401");
        let name = |data, owner| NameRecord { data, ttl_s: 5, owner };
        let address = name(NameData::Address([192, 0, 2, 1].into()), Some(NameOwner::Pod(PEER, key.clone())));
        let host = || "h".to_owned();
        let service = name(NameData::Service { priority: 1, weight: 2, port: 53, target: host() }, None);
        insta::assert_snapshot!(hex(&address), @"010000c0000201050100aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa01730465746830");
        insta::assert_snapshot!(hex(&service), @"010201023501680500");
        insta::assert_snapshot!(hex(&[NameData::Alias(host()), NameData::Text(host())]), @"01010168030168");
        insta::assert_snapshot!(hex(&GroupRecord { sources: [[10, 32, 0, 2].into()].into() }), @"0101000a200002");
        let named = BTreeMap::from([("a:1".to_owned(), Some(PEER)), ("b:1".to_owned(), None)]);
        insta::assert_snapshot!(hex(&SeedsRecord { named, votes: true }), @"010203613a3101aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa03623a310001");
    }
}
