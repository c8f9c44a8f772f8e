//! Who may write what: one row for every gossip store, IPAM message and RPC method.
//!
//! A row names the writers, and what a restricted cluster (one that is admitted by `--cluster-secret`) may write about. Where it
//! has no condition, a value can only describe its writer. Code that reads or writes a store without a row does not compile,
//! nor does a message without one, and a method without one is refused.
//!
//! A connected mesh is restricted too. The function after `=>` first rewrites its entries into local addresses.

#[cfg(test)]
mod arbitrary_tests;
mod import;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use ipnet::IpNet;
use meshwork_credentials::ledger::{EphemeralTokens, IssuedTokens};
use meshwork_credentials::status::SecretStatuses;
use meshwork_ipam::{Message, Promise};
use meshwork_wire::PeerId;
use meshwork_wire::cluster::{Affiliations, Revocations};
use meshwork_wire::host::Hosts;
use meshwork_wire::labels::{LabelRequests, PodLabels};
use meshwork_wire::record::{
    FreeSpace, Groups, Links, NameData, NameRecord, Names, Peers, Pods, Removals, Ring, Seeds, WitnessSets,
};
use meshwork_wire::service::Services;
use meshwork_wire::service_properties::ExportProperties;

use crate::fallback::TcpListeners;
use crate::floating::FloatingEntries;
use crate::ipam::ephemeral::Lifetimes;
use crate::ipam::pods::{Controllers, WithheldLabels};
use crate::ipam::small_blocks::SmallBlockSupport;
use crate::membership::bindings::BoundRanges;
use crate::membership::connected::Announcements;
use crate::membership::{Access, Confinement, Guarded, Importer, Mesh};
use crate::paths::native::NativeRecords;
use crate::pools::{PoolDefinitions, PoolMembers};
use crate::rpc::Callers;
use crate::rpc::message::RpcNonces;
use crate::subnets::{Advertisements, RouteSites};

macro_rules! stores {
    ($($store:ty: $writers:ident $(, |$it:ident, $key:pat_param, $value:pat_param| $condition:expr)? $(=> $import:path)?;)*) => {
        $(impl Guarded for $store {
            const WRITERS: Access = Access::$writers;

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
    Announcements: Anyone;
    // Gossip itself reads these to find routes, which may lead through any node.
    Links: Anyone;
    // Each needs an authenticator under the mesh secret.
    Revocations: Anyone;
    // A peer that has missed a rotation needs these to catch up.
    SecretStatuses: Anyone;
    TcpListeners: Anyone;
    IssuedTokens: MeshSecret;
    EphemeralTokens: MeshSecret;
    BoundRanges: MeshSecret;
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
    PoolDefinitions: Trusted;
    PoolMembers: Trusted;
    FloatingEntries: Member, |it, address, _| it.owns(IpAddr::V4(*address)) => FloatingEntries::translate;

    // Pods and names. Policy and services count an address only on the node that owns it, and the mesh zone ranks a
    // restricted cluster's names last.
    Pods: Member, |it, _, pod| pod.addresses.iter().all(|address| it.may_name(*address)) => import::pod;
    Names: Member, |it, _, records| records.iter().filter_map(address_of).all(|address| it.may_name(address))
        => import::names;
    Services: Member => import::service;
    ExportProperties: Member;
    LabelRequests: Member;
    PodLabels: Member;
    Controllers: Member;
    WithheldLabels: Trusted;
    Groups: Member => import::ignore;

    // Routes. Subnets are routed only as `--accept-route` allows.
    Hosts: Trusted;
    NativeRecords: Trusted;
    Advertisements: Member => import::ignore;
    RouteSites: Member;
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
    METHODS.iter().find_map(|&(name, access)| match name {
        MethodName::Plain(name) => (name == method).then_some(Callers { access, diagnostic: None }),
        MethodName::Diagnostic(name) => (name == method).then_some(Callers { access, diagnostic: Some(name) }),
    })
}

#[derive(Clone, Copy)]
enum MethodName {
    Plain(&'static str),
    /// It sends probes, or reveals rules or flows, so `--remote-diagnostics` narrows its callers.
    Diagnostic(&'static str),
}

const METHODS: [(MethodName, Access); 17] = [
    // Its only packet goes to the caller's own validated endpoint.
    (MethodName::Plain("netcheck"), Access::Member),
    (MethodName::Plain("connection.fetch"), Access::MeshSecret),
    (MethodName::Plain("token.redeem"), Access::Trusted),
    (MethodName::Plain("token.revoke"), Access::Trusted),
    (MethodName::Diagnostic("connectivity"), Access::Trusted),
    (MethodName::Diagnostic("flows.read"), Access::Trusted),
    (MethodName::Diagnostic("flows.map"), Access::Trusted),
    (MethodName::Diagnostic("trace.resolve"), Access::Trusted),
    (MethodName::Diagnostic("trace.source"), Access::Trusted),
    (MethodName::Diagnostic("trace.outside"), Access::Trusted),
    (MethodName::Diagnostic("trace.announcement"), Access::Trusted),
    (MethodName::Diagnostic("trace.watch"), Access::Trusted),
    (MethodName::Diagnostic("trace.observe"), Access::Trusted),
    (MethodName::Diagnostic("trace.loss"), Access::Trusted),
    (MethodName::Diagnostic("trace.close"), Access::Trusted),
    (MethodName::Diagnostic("trace.path"), Access::Trusted),
    (MethodName::Diagnostic("trace.route"), Access::Trusted),
];

const fn address_of(record: &NameRecord) -> Option<IpAddr> {
    if let NameData::Address(address) = record.data { Some(address) } else { None }
}

fn blocks_of(promise: &Promise) -> impl Iterator<Item = IpNet> {
    let owned = promise.deed.iter().flat_map(|record| &record.owned).map(|block| block.prefix);
    let given = promise.deed.iter().flat_map(|record| &record.given).map(|transfer| transfer.prefix);
    owned.chain(given).chain(promise.untold.iter().map(|(prefix, _)| *prefix)).map(IpNet::V4)
}
