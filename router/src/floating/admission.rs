//! Checks of new declarations, and explanations for addresses that cannot be used.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use meshwork_api::model::{API_VERSION, FloatingAddress, FloatingAddresses, FloatingPod};
use meshwork_ipam::{Lease, Leases};
use meshwork_wire::PeerId;
use meshwork_wire::record::Pods;

use super::record::{Declarer, MAX_DECLARED, MAX_PODS, Scope};
use super::{Declaration, Floating};
use crate::ipam::allocator::{Allocator, View};
use crate::ipam::holders::describe_holder;
use crate::ipam::owners::Owners;
use crate::ipam::small_blocks::older_member;
use crate::membership::Mesh;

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
        if others().chain([new]).flat_map(|pod| &pod.addresses).collect::<BTreeSet<_>>().len() > MAX_DECLARED {
            return Err(FloatingError::TooMany);
        }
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

    /// Why local pods cannot use the addresses that they declared.
    pub(crate) fn faults(&self, context: Context<'_>, allocator: &Allocator) -> BTreeSet<String> {
        let of_pod = |pod| self.readiness(context, pod).and_then(|()| check_pools(allocator, pod)).err();
        let errors = self.state.local.committed().filter_map(of_pod).chain(self.socket_error.clone());
        errors.map(|error| error.to_string()).collect()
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

/// Pools can be isolated, so a pod must not use an address of another pool.
pub(super) fn check_pools(allocator: &Allocator, pod: &Declaration) -> Result<(), FloatingError> {
    let own = allocator.view().leases.get(&pod.key).and_then(Lease::ipv4).ok_or(FloatingError::NoIpv4)?;
    let withheld = allocator.withheld();
    let pool = |address: &Ipv4Addr| withheld.pools.iter().position(|pool| pool.contains(address));
    let foreign = pod.addresses.iter().find(|address| pool(address) != pool(&own));
    foreign.map_or(Ok(()), |address| Err(FloatingError::OtherPool(*address)))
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
