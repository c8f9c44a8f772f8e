//! Who may write what: one row for every gossip store, IPAM message and RPC method.
//!
//! A row names the writers, and what a restricted cluster (one that is admitted by `--cluster-secret`) may write about. Where it
//! has no condition, a value can only describe its writer. Code that reads or writes a store without a row does not compile,
//! nor does a message without one, and a method without one is refused.
//!
//! A mesh that enforces certificates applies the conditions to every node but its administrators, and also requires the
//! privilege in brackets.
//!
//! A connected mesh is restricted too. The function after `=>` first rewrites its entries into local addresses.

#[cfg(test)]
mod arbitrary_tests;
mod import;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_api::trust::Role::{Inspect, Issue, Pools};
use meshwork_credentials::ledger::{EphemeralTokens, IssuedTokens};
use meshwork_credentials::status::SecretStatuses;
use meshwork_ipam::{Message, Promise};
use meshwork_wire::PeerId;
use meshwork_wire::cluster::{Affiliations, Revocations};
use meshwork_wire::host::Hosts;
use meshwork_wire::labels::{LabelRequests, PodLabels};
use meshwork_wire::record::{
    FreeSpace, Groups, Links, NameData, NameRecord, Names, Peers, PodRecord, Pods, Removals, Ring, Seeds, WitnessSets,
};
use meshwork_wire::service::Services;
use meshwork_wire::service_properties::ExportProperties;

use crate::fallback::TcpListeners;
use crate::floating::FloatingEntries;
use crate::ipam::ephemeral::Lifetimes;
use crate::ipam::pods::{Controllers, WithheldLabels};
use crate::ipam::small_blocks::SmallBlockSupport;
use crate::membership::Privilege::{Administrator, BothUnlimited, Role, SameRange};
use crate::membership::bindings::BoundRanges;
use crate::membership::certified::TrustStates;
use crate::membership::connected::Announcements;
use crate::membership::{Access, Confinement, Guarded, Importer, Mesh, Privilege};
use crate::paths::native::NativeRecords;
use crate::pools::{PoolDefinitions, PoolMembers};
use crate::rpc::Callers;
use crate::rpc::message::RpcNonces;
use crate::subnets::{Advertisements, RouteSites};

macro_rules! stores {
    ($($store:ty: $writers:ident $([$privilege:expr])? $(, |$it:ident, $key:pat_param, $value:pat_param| $condition:expr)? $(=> $import:path)?;)*) => {
        $(impl Guarded for $store {
            const WRITERS: Access = Access::$writers;
            const PRIVILEGE: Option<Privilege> = [$($privilege)?].first().copied();

            fn is_within(_writer: &Confinement<'_>, _key: &Self::Key, _value: &Self::Value) -> bool {
                $(let ($it, $key, $value) = (_writer, _key, _value); if !$condition { return false; })?
                true
            }

            fn import(_importer: &Importer<'_>, _key: &mut Self::Key, _value: &mut Self::Value) -> Option<()> {
                $($import(_importer, _key, _value)?;)?
                Some(())
            }
        })*

        #[cfg(test)]
        fn for_each_store(attacker: &mut tests::Attacker<'_>) {
            $(attacker.write::<$store>();)*
        }
    };
}

stores! {
    // Membership. `Trust` authenticates the first two, and refuses a record whose ranges are outside its cluster's binding.
    Peers: Anyone;
    Affiliations: Anyone;
    // `connections` follows only those of administrators.
    Announcements: Anyone;
    TrustStates: Anyone;
    // Gossip itself reads these to find routes, which may lead through any node.
    Links: Anyone;
    // Each needs an authenticator under the mesh secret.
    Revocations: Anyone [Administrator];
    // A peer that has missed a rotation needs these to catch up.
    SecretStatuses: Anyone;
    TcpListeners: Anyone;
    IssuedTokens: MeshSecret [Role(Issue)];
    EphemeralTokens: MeshSecret [Role(Issue)];
    BoundRanges: MeshSecret [Administrator];
    RpcNonces: Member;

    // IPAM. The allocator discards the claims of former members.
    Ring: Known, |it, prefix, block| it.owns(IpNet::V4(*prefix)) && (it.shares_range() || it.includes(block.owner))
        => Importer::block;
    Removals: Member, |it, peer, _| it.includes(*peer);
    WitnessSets: Known;
    SmallBlockSupport: Known;
    FreeSpace: SameRange;
    Seeds: SameRange;
    // It also shows that the writer's release forgets removed peers, which all relays of gossip must do.
    Lifetimes: Anyone;
    PoolDefinitions: Trusted [Role(Pools)];
    PoolMembers: Trusted;
    FloatingEntries: Member, |it, address, entry| it.owns(IpAddr::V4(*address)) && entry.is_in(|name| it.has_namespace(name))
        => FloatingEntries::translate;

    // Pods and names. Policy and services count an address only on the node that owns it, and the mesh zone ranks a
    // restricted cluster's names last.
    Pods: Member, |it, _, pod| is_in_namespace(it, pod) && pod.addresses.iter().all(|address| it.may_name(*address))
        => import::pod;
    Names: Member, |it, name, records| it.has_name(name)
        && records.iter().filter_map(address_of).all(|address| it.may_name(address))
        => import::names;
    Services: Member, |it, service, _| it.has_namespace(&service.namespace) => import::service;
    ExportProperties: Member, |it, service, _| it.has_namespace(&service.namespace);
    LabelRequests: Member;
    // A namespace's labels would let it match the selectors that are meant for others.
    PodLabels: Member, |it, _, labels| it.has_all_namespaces() || labels.namespace.is_empty();
    Controllers: Member;
    WithheldLabels: Trusted;
    Groups: Member => import::ignore;

    // Routes. Subnets are routed only as `--accept-route` allows.
    Hosts: Trusted [BothUnlimited];
    NativeRecords: Trusted [BothUnlimited];
    Advertisements: Member, |it, (), routes| it.may_route(&routes.prefixes) => import::ignore;
    RouteSites: Member, |it, (), site| it.may_route(&site.prefixes);
}

/// The stores in which a node has entries that its operator has made, and that exceed its certificate.
pub(crate) fn exceeded_stores(mesh: &Mesh, node: PeerId) -> impl Iterator<Item = &'static str> {
    let gossip = mesh.gossip();
    let counts = [
        ("pods", gossip.count_excess::<Pods>(node)),
        ("namespace labels", gossip.count_excess::<PodLabels>(node)),
        ("DNS records", gossip.count_excess::<Names>(node)),
        ("exports", gossip.count_excess::<Services>(node)),
        ("floating addresses", gossip.count_excess::<FloatingEntries>(node)),
        ("subnet routes", gossip.count_excess::<Advertisements>(node) + gossip.count_excess::<RouteSites>(node)),
    ];
    counts.into_iter().filter(|(_, count)| *count > 0).map(|(name, _)| name)
}

/// Whether an IPAM message counts.
pub(crate) fn admits_message(mesh: &Mesh, from: PeerId, message: &Message) -> bool {
    let row = |senders, condition: &dyn Fn(&Confinement<'_>) -> bool| {
        mesh.gossip().grants(from, senders) && mesh.gossip().confinement(from).is_none_or(|it| condition(&it))
    };
    match message {
        // Transfers and bootstrap.
        Message::Ask(_)
        | Message::Gift { .. }
        | Message::Denied { .. }
        | Message::Taken(_)
        | Message::Closed(_)
        | Message::Refused { .. }
        | Message::Recall
        | Message::Agree { .. } => row(Access::SameRange, &|_| true),
        // Writing a peer's ownership record removes that peer.
        Message::Seize { ward, .. } | Message::Record { ward, .. } => row(Access::SameRange, &|it| it.includes(*ward)),
        // A witness's replies, which also go to a remover in another range.
        Message::Recorded { ward, .. } | Message::Outvoted { ward, .. } => {
            row(Access::Member, &|it| it.shares_range() || it.includes(*ward))
        }
        Message::Testimony { ward, testimony, .. } => row(Access::Member, &|it| {
            it.shares_range()
                || (testimony.deed.is_none() || it.includes(*ward)) && blocks_of(testimony).all(|block| it.owns(block))
        }),
    }
}

/// Who may call an RPC method.
pub(crate) fn callers_of(method: &str) -> Option<Callers> {
    METHODS.iter().find_map(|&(name, access, privilege)| match name {
        MethodName::Plain(name) => (name == method).then_some(Callers { access, privilege, diagnostic: None }),
        MethodName::Diagnostic(name) => {
            (name == method).then_some(Callers { access, privilege, diagnostic: Some(name) })
        }
    })
}

#[derive(Clone, Copy)]
enum MethodName {
    Plain(&'static str),
    /// It sends probes, or reveals rules or flows, so `--remote-diagnostics` narrows its callers.
    Diagnostic(&'static str),
}

const METHODS: [(MethodName, Access, Option<Privilege>); 19] = [
    // Its only packet goes to the caller's own validated endpoint.
    (MethodName::Plain("netcheck"), Access::Member, None),
    // The joiner and the issuer authenticate each other, so any member may relay it.
    (MethodName::Plain("token.certify"), Access::Member, None),
    (MethodName::Plain("token.limits"), Access::Trusted, Some(Role(Issue))),
    (MethodName::Plain("connection.fetch"), Access::MeshSecret, Some(SameRange)),
    (MethodName::Plain("token.redeem"), Access::Trusted, Some(Administrator)),
    (MethodName::Plain("token.revoke"), Access::Trusted, Some(Administrator)),
    (MethodName::Diagnostic("connectivity"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("flows.read"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("flows.map"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.resolve"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.source"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.outside"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.announcement"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.watch"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.observe"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.loss"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.close"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.path"), Access::Trusted, Some(Role(Inspect))),
    (MethodName::Diagnostic("trace.route"), Access::Trusted, Some(Role(Inspect))),
];

/// A pod in `default` also resolves by its bare name, which could end with another namespace.
fn is_in_namespace(writer: &Confinement<'_>, pod: &PodRecord) -> bool {
    writer.has_namespace(&pod.namespace) && (!matches!(&*pod.namespace, "" | "default") || writer.has_name(&pod.name))
}

const fn address_of(record: &NameRecord) -> Option<IpAddr> {
    if let NameData::Address(address) = record.data { Some(address) } else { None }
}

fn blocks_of(promise: &Promise) -> impl Iterator<Item = IpNet> {
    let owned = promise.deed.iter().flat_map(|record| &record.owned).map(|block| block.prefix);
    let given = promise.deed.iter().flat_map(|record| &record.given).map(|transfer| transfer.prefix);
    owned.chain(given).chain(promise.untold.iter().map(|(prefix, _)| *prefix)).map(IpNet::V4)
}
