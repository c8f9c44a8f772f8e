//! Checks of new declarations, and explanations for addresses that cannot be used.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use meshwork_api::fault::{Fault, code};
use meshwork_api::model::{API_VERSION, FloatingAddress, FloatingAddresses, FloatingPod};
use meshwork_api::quota::{Overflow, may_hold};
use meshwork_gossip::limits::ENTRY_OVERHEAD;
use meshwork_ipam::{Lease, Leases};
use meshwork_wire::PeerId;
use meshwork_wire::record::{PodKey, Pods};

use super::record::{Declarer, MAX_DECLARED, MAX_DECLARED_BYTES, MAX_PODS, MIN_DECLARATION_BYTES, Scope};
use super::{Declaration, Floating};
use crate::ipam::allocator::{Allocator, LocalPool, View};
use crate::ipam::holders::describe_holder;
use crate::ipam::owners::Owners;
use crate::ipam::small_blocks::older_member;
use crate::membership::Mesh;

/// How long a refused pod is reported. The kubelet retries sooner.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a floating address cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FloatingError {
    #[error("cannot declare {0} as floating: it is not a host address of {1}; choose an address in that range")]
    OutsideRange(Ipv4Addr, ipnet::Ipv4Net),
    #[error("cannot use {address} as a floating address: {holder}; release it or choose another address")]
    Leased { address: Ipv4Addr, holder: String },
    #[error(
        "cannot use {address} as a floating address: {pod} declares it, and only pods of one cluster and namespace can \
         share it; choose another address"
    )]
    OtherScope { address: Ipv4Addr, pod: String },
    #[error("cannot lease {address}: it is a floating address of {pod}; request another address")]
    IsFloating { address: Ipv4Addr, pod: String },
    #[error(
        "cannot use {0} as a floating address: it is not in the same pool as the pod; choose one in the pod's pool"
    )]
    OtherPool(Ipv4Addr),
    #[error("cannot use floating addresses: the pod has no IPv4 address of its own; request one with `--ip` or a pool")]
    NoIpv4,
    #[error("cannot declare floating addresses: {0} runs an older release; upgrade or remove it")]
    OlderMember(String),
    #[error(
        "cannot use {address} as a floating address: {owner} has not reserved it; retry later, or remove the owner if \
         it is dead"
    )]
    NotReserved { address: Ipv4Addr, owner: String },
    #[error(
        "cannot declare more floating addresses on this node: the limits are {} addresses and {} pods per address; use \
         another node",
        MAX_DECLARED,
        MAX_PODS
    )]
    TooMany,
    #[error(
        "cannot declare floating addresses: the namespace has used up its share of them on this node; declare fewer, or use \
         another node"
    )]
    OverShare,
    #[error("cannot watch floating addresses: failed to open a packet socket: {0}; grant meshd CAP_NET_RAW")]
    Socket(String),
}

/// Read access to what the checks need.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    mesh: &'a Mesh,
    leases: &'a Leases,
    owners: &'a Owners,
}

impl<'a> Context<'a> {
    pub(crate) fn new(mesh: &'a Mesh, owners: &'a Owners, view: &'a View) -> Self {
        Self { mesh, leases: &view.leases, owners }
    }
}

impl Floating {
    /// Rejects a lease request for a floating address.
    pub(crate) fn check_fixed(&self, mesh: &Mesh, address: Ipv4Addr) -> Result<(), FloatingError> {
        self.name_declarer(mesh, address).map_or(Ok(()), |pod| Err(FloatingError::IsFloating { address, pod }))
    }

    /// Rejects a declaration that waiting cannot satisfy.
    pub(super) fn check(&self, context: Context<'_>, new: &Declaration) -> Result<(), FloatingError> {
        let (mesh, range) = (context.mesh, context.mesh.config().range4);
        let others = || self.state.local.all().filter(|other| other.key != new.key);
        check_share(others(), new)?;
        for &address in &new.addresses {
            if !range.contains(&address) || [range.network(), range.broadcast()].contains(&address) {
                return Err(FloatingError::OutsideRange(address, range));
            }
            let sharing = || others().filter(|other| other.addresses.contains(&address));
            if sharing().count() >= MAX_PODS {
                return Err(FloatingError::TooMany);
            }
            if let Some(other) = sharing().find(|other| other.namespace != new.namespace) {
                let pod = Declarer { key: other.key.clone(), name: other.name.clone(), generation: None };
                return Err(FloatingError::OtherScope {
                    address,
                    pod: format!("pod {}", pod.describe(&other.namespace)),
                });
            }
            match self.problem(context, address, &own_scope(mesh, &new.namespace)) {
                None => {}
                Some(FloatingError::NotReserved { .. }) => {
                    older_member(mesh).map_or(Ok(()), |peer| Err(FloatingError::OlderMember(mesh.label(peer))))?;
                }
                Some(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Succeeds once all addresses are reserved for the pod's namespace.
    pub(crate) fn readiness(&self, context: Context<'_>, declaration: &Declaration) -> Result<(), FloatingError> {
        let scope = own_scope(context.mesh, &declaration.namespace);
        declaration.addresses.iter().find_map(|address| self.problem(context, *address, &scope)).map_or(Ok(()), Err)
    }

    /// Why the pods of `scope` cannot use an address.
    fn problem(&self, context: Context<'_>, address: Ipv4Addr, scope: &Scope) -> Option<FloatingError> {
        let Context { mesh, leases, owners } = context;
        if self.state.table.scope(address) == Some(scope) {
            return None;
        }
        if let Some(pod) = self.name_declarer(mesh, address) {
            return Some(FloatingError::OtherScope { address, pod });
        }
        let owner = owners.owner(address.into());
        let holder = owner.filter(|owner| is_leased(context, *owner, address.into()));
        Some(match holder.and_then(|_| describe_holder(mesh, leases, address, address.into())) {
            Some(holder) => FloatingError::Leased { address, holder },
            None => {
                let owner =
                    owner.map_or_else(|| "its owner".to_owned(), |owner| format!("its owner {}", mesh.label(owner)));
                FloatingError::NotReserved { address, owner }
            }
        })
    }

    /// Names a pod for which the address is reserved.
    fn name_declarer(&self, mesh: &Mesh, address: Ipv4Addr) -> Option<String> {
        let (scope, (node, pod)) = self.state.table.scope(address).zip(self.state.table.eligible(address).next())?;
        Some(format!("pod {} on {}", pod.describe(&scope.namespace), mesh.label(node)))
    }

    /// Why floating addresses that this node declares or reserves do not work everywhere.
    pub(crate) fn faults(&self, context: Context<'_>, allocator: &Allocator) -> BTreeSet<Fault> {
        let of_pod = |pod| self.readiness(context, pod).and_then(|()| check_pools(allocator, pod)).err();
        let errors = self.state.local.committed().filter_map(of_pod).chain(self.socket_error.clone());
        let is_tenants =
            |address: &Ipv4Addr| self.state.table.declarers(*address).all(|(_, scope, _)| !scope.namespace.is_empty());
        let unpublished = Vec::from_iter(self.unpublished.iter().filter(|address| !is_tenants(address)));
        let unpublished = unpublished.first().map(|address| {
            let cause = format!(
                "cannot publish {} floating address(es), such as {address}: this node's gossip entries are at their \
                 size limit",
                unpublished.len()
            );
            Fault::new(code::GOSSIP_QUOTA_FULL, cause)
                .with_remedy("run fewer pods on it, or declare fewer addresses in its blocks")
        });
        let declared = self.state.local.committed().find_map(|pod| pod.addresses.first());
        let unreachable = declared.and_then(|address| {
            let peer = context.mesh.label(older_member(context.mesh)?);
            let cause = format!("{peer} runs an older release and cannot reach the floating address {address}");
            Some(Fault::new(code::PEER_INCOMPATIBLE, cause).with_remedy("upgrade it"))
        });
        let errors = errors.map(|error| Fault::from_error(code::FLOATING_ADDRESS_FAILED, error));
        errors.chain(unpublished).chain(unreachable).chain(self.files.faults()).collect()
    }

    /// Remembers one pod per namespace that got [`FloatingError::OverShare`].
    pub(super) fn note_refusal(&mut self, now: Instant, pod: &Declaration) {
        self.refused.retain(|_, (_, until)| now < *until);
        self.refused.insert(pod.namespace.clone(), (pod.name.clone(), now + REFUSAL_TIMEOUT));
    }

    /// The pods that were refused recently, and those whose addresses this node cannot publish or reserve.
    pub(crate) fn overflows(&self, now: Instant) -> Vec<Overflow> {
        let refused = self.refused.iter().filter(|(_, (_, until))| now < *until);
        let refused = refused.map(|(namespace, (name, _))| (namespace.as_str(), name.as_str()));
        let waiting = self.unpublished.iter().flat_map(|address| self.state.table.declarers(*address));
        let waiting = waiting.map(|(_, scope, pod)| (scope.namespace.as_str(), pod.name.as_str()));
        let message = "cannot use a floating address, because its namespace has used up its share of them on the pod's node \
                       or on the node that owns the address; declare fewer";
        Overflow::of_node("Pod", refused.chain(waiting), message)
    }

    /// `GET /v1/floating`
    pub(crate) fn report(&self, context: Context<'_>) -> FloatingAddresses {
        let table = &self.state.table;
        let model = |(node, scope, pod): (PeerId, &Scope, &Declarer)| FloatingPod {
            pod: pod.describe(&scope.namespace),
            node: context.mesh.peer_name(node),
        };
        let describe = |address: Ipv4Addr| {
            let held = self.assignments.get(&address).filter(|assigned| assigned.is_held);
            let mut pods = table.declarers(address);
            let holder = pods.find(|(node, _, pod)| held.is_some_and(|held| held.node == *node && held.pod == pod.key));
            let problem = table.declarers(address).find_map(|(_, scope, _)| self.problem(context, address, scope));
            FloatingAddress {
                address: address.into(),
                holder: holder.map(model),
                pods: table.declarers(address).map(model).collect(),
                problem: problem.map(|problem| problem.to_string()),
            }
        };
        FloatingAddresses { api: API_VERSION, addresses: table.declared().map(describe).collect() }
    }
}

/// Checks the limits on a node's declarations. Pods without a namespace are the operator's, and need not leave room.
pub(super) fn check_share<'a>(
    others: impl Iterator<Item = &'a Declaration>,
    new: &'a Declaration,
) -> Result<(), FloatingError> {
    // A pod that is attached again has a committed and a pending declaration.
    let pods: BTreeMap<_, _> = others.chain([new]).map(|pod| (&pod.key, pod)).collect();
    let (own, others): (Vec<_>, Vec<_>) = pods.into_values().partition(|pod| pod.namespace == new.namespace);
    let cost = |pod: &&Declaration| {
        const FIXED_FIELDS: usize = 24;
        let names = pod.namespace.len() + pod.name.len() + pod.key.sandbox.len() + pod.key.interface.len();
        pod.addresses.len() * MIN_DECLARATION_BYTES.max(ENTRY_OVERHEAD + FIXED_FIELDS + names)
    };
    if !new.namespace.is_empty()
        && !may_hold(MAX_DECLARED_BYTES, others.iter().map(cost).sum(), own.iter().map(cost).sum())
    {
        return Err(FloatingError::OverShare);
    }
    let addresses: BTreeSet<_> = own.iter().flat_map(|pod| &pod.addresses).collect();
    if addresses.len() > MAX_DECLARED { Err(FloatingError::TooMany) } else { Ok(()) }
}

/// Pools can be isolated, so a pod must not use an address of another pool.
pub(super) fn check_pools(allocator: &Allocator, pod: &Declaration) -> Result<(), FloatingError> {
    let own = allocator.view().leases.get(&pod.key).and_then(Lease::ipv4).ok_or(FloatingError::NoIpv4)?;
    let withheld = allocator.withheld();
    let pool = |address: &Ipv4Addr| withheld.pools.iter().position(|pool| pool.contains(address));
    let isolated = allocator.local_pools();
    let is_foreign =
        |address: &&Ipv4Addr| pool(address) != pool(&own) || crosses_isolation(&isolated, &pod.key, **address);
    let foreign = pod.addresses.iter().find(is_foreign);
    foreign.map_or(Ok(()), |address| Err(FloatingError::OtherPool(*address)))
}

/// Whether an address and a pod are on different sides of an isolated pool. A pod that is older than the pool is no
/// member, even with an address inside it.
pub(super) fn crosses_isolation(isolated: &[LocalPool], pod: &PodKey, address: Ipv4Addr) -> bool {
    isolated.iter().any(|pool| pool.cidr.contains(&address) != pool.members.contains_key(pod))
}

fn own_scope(mesh: &Mesh, namespace: &str) -> Scope {
    Scope { range: mesh.config().range4, cluster: mesh.config().cluster.clone(), namespace: namespace.to_owned() }
}

/// Whether the owner of an address uses it for itself or for a pod.
fn is_leased(Context { mesh, leases, .. }: Context<'_>, owner: PeerId, address: IpAddr) -> bool {
    if owner == mesh.me() {
        return leases.values().any(|lease| lease.pod.addresses.contains(&address));
    }
    mesh.record(owner).is_some_and(|record| record.overlay.contains(&address))
        || mesh.gossip().entries_of::<Pods>(owner).any(|(_, pod)| pod.addresses.contains(&address))
}
