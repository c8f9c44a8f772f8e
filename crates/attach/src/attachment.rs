//! Attaches a pod, from lease to confirmation, and rolls back on failure.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use meshwork_api::client::Client;
use meshwork_api::link::{LinkMacs, Mac};
use meshwork_api::model::{Done, Lease, LeaseName, LeaseRequest, PodIdentity};
use meshwork_sys::netlink::Netlink;
use meshwork_sys::netns::NetNs;

use crate::error::{AttachError, KernelContext};
use crate::link::{self, Pair};
use crate::pod::{PodEnd, default_route};
use crate::{sandbox, source_routing};

/// A request to attach a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachRequest {
    /// Sandbox id given by the container runtime, or [`crate::sandbox_of`] the namespace.
    pub sandbox: String,
    /// Name of the link inside the pod.
    pub interface: String,
    /// Path of the pod's network namespace.
    pub netns: PathBuf,
    /// The pod's name, namespace and labels.
    pub pod: PodIdentity,
    /// Requested MTU. The node's MTU is the default and the maximum.
    pub mtu: Option<u32>,
    /// Requested IPv4 address.
    pub address: Option<IpAddr>,
    /// Whether the pod already owns the requested address, on this or another node.
    pub claim: bool,
    /// Pool to allocate the IPv4 address from.
    pub pool: Option<String>,
    /// Additional routes through the link.
    pub routes: Vec<IpNet>,
    /// The CNI network; `None` for a manual attachment.
    pub network: Option<String>,
    /// Whether to source-NAT traffic leaving the overlay.
    pub masquerade: bool,
}

/// A configured and routed pod link.
#[derive(Debug, Clone, PartialEq)]
pub struct Attachment {
    /// The link's lease.
    pub lease: Lease,
    /// MAC address of the host end.
    pub host_mac: Mac,
    /// MAC address of the pod end.
    pub pod_mac: Mac,
    /// Path of the pod's network namespace.
    pub netns: PathBuf,
    /// The leased addresses, without IPv6 if the pod cannot use it.
    pub addresses: Vec<IpAddr>,
    /// The installed routes: default routes, or only the overlay if the pod already had a default route.
    pub routes: Vec<IpNet>,
    /// Warnings for the user, such as why IPv6 is unavailable.
    pub remarks: Vec<String>,
}

impl Attachment {
    /// The gateway for the family of `address`.
    #[must_use]
    pub fn gateway(&self, address: IpAddr) -> IpAddr {
        gateway(&self.lease, address)
    }
}

/// The steps of [`attach`], in order; each may fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Lease,
    Create,
    Ipv6,
    SetUp,
    Addresses,
    Routes,
    Neighbours,
    Confirm,
    Finish,
}

/// Called before each step, so that tests can inject failures.
pub(crate) type StepHook<'a> = &'a mut dyn FnMut(Step) -> Result<(), AttachError>;

/// Attaches a pod to the mesh and returns once it is reachable.
///
/// # Errors
/// The first failure. A new link and lease are rolled back, or [`AttachError::Undone`] lists what remains.
pub fn attach(client: &Client, request: &AttachRequest) -> Result<Attachment, AttachError> {
    attach_with_floating(client, request, &[])
}

/// Like [`attach`], and declares the floating addresses that the pod may take.
///
/// # Errors
/// As for [`attach`].
pub fn attach_with_floating(
    client: &Client,
    request: &AttachRequest,
    floating: &[IpAddr],
) -> Result<Attachment, AttachError> {
    attach_with_hook(client, request, floating, &mut |_| Ok(()))
}

pub(crate) fn attach_with_hook(
    client: &Client,
    request: &AttachRequest,
    floating: &[IpAddr],
    before_step: StepHook<'_>,
) -> Result<Attachment, AttachError> {
    let netns = sandbox::open_pod(&request.netns)?;
    before_step(Step::Lease)?;
    let lease = client.lease_with_floating(lease_request(request, false), floating)?;
    let mut pending = PendingAttachment { client, netns, lease, created: false };
    pending.make(request, floating, before_step).map_err(|cause| pending.roll_back(cause))
}

/// Builds the daemon's lease request.
pub(crate) fn lease_request(request: &AttachRequest, address_only: bool) -> LeaseRequest {
    LeaseRequest {
        sandbox: request.sandbox.clone(),
        interface: request.interface.clone(),
        netns: request.netns.to_string_lossy().into_owned(),
        pod: request.pod.clone(),
        address: request.address,
        claim: request.claim,
        pool: request.pool.clone(),
        mtu: request.mtu,
        network: request.network.clone(),
        address_only,
        masquerade: request.masquerade,
    }
}

/// An attachment that is leased but not yet confirmed.
struct PendingAttachment<'a> {
    client: &'a Client,
    netns: NetNs,
    lease: Lease,
    /// Whether this call created the link.
    created: bool,
}

impl PendingAttachment<'_> {
    fn make(
        &mut self,
        request: &AttachRequest,
        floating: &[IpAddr],
        before_step: StepHook<'_>,
    ) -> Result<Attachment, AttachError> {
        let macs = check_lease(&self.lease, request)?;
        let mut host = Netlink::connect().context("open netlink")?;
        let mut pod = Netlink::connect_in(&self.netns).context("open netlink in the pod")?;
        before_step(Step::Create)?;
        let pair = self.link(&mut host, &mut pod, macs)?;
        let mut end = PodEnd { netlink: &mut pod, netns: &self.netns, lease: &self.lease, link: pair.pod };
        before_step(Step::Ipv6)?;
        let (addresses, mut remarks) = end.usable_addresses()?;
        before_step(Step::SetUp)?;
        end.set_up()?;
        before_step(Step::Addresses)?;
        end.add_addresses(&addresses)?;
        before_step(Step::Routes)?;
        let mut routes = end.destinations(self.client, &addresses)?;
        remarks.extend(add_requested_routes(&mut routes, &request.routes, &addresses));
        end.add_routes(&routes)?;
        let lacks_default_route = addresses.iter().any(|address| !routes.contains(&default_route(*address)));
        end.route_by_source(request.network.is_some() && lacks_default_route)?;
        // A network that is attached later cannot know these addresses.
        for address in floating.iter().filter(|_| request.network.is_some()) {
            source_routing::add_address(end.netlink, end.lease, end.link.index, *address)?;
        }
        before_step(Step::Neighbours)?;
        end.add_neighbours(&addresses, macs.host)?;
        let pod_mac = end.link.mac.map_or(macs.pod, Mac);
        before_step(Step::Confirm)?;
        // Keep the requested MTU: the confirmation reports the node's default.
        let mut lease = Lease { mtu: self.lease.mtu, ..self.confirm()? };
        retain_reachable(&mut lease.resolver.nameservers, &addresses, &mut host)?;
        link::await_running(&mut host, &mut pod, &self.lease)?;
        before_step(Step::Finish)?;
        Ok(Attachment { lease, host_mac: macs.host, pod_mac, netns: request.netns.clone(), addresses, routes, remarks })
    }

    /// Finds or creates the veth pair.
    fn link(&mut self, host: &mut Netlink, pod: &mut Netlink, macs: LinkMacs) -> Result<Pair, AttachError> {
        if let Some(pair) = link::find(host, pod, &self.lease)? {
            return Ok(pair);
        }
        link::create(host, pod, &self.netns, &self.lease, macs)?;
        self.created = true;
        let pair = link::find(host, pod, &self.lease)?
            .ok_or_else(|| AttachError::Wrong("the veth pair disappeared immediately after creation".to_owned()))?;
        link::limit_gso(host, pod, &pair)?;
        Ok(pair)
    }

    fn confirm(&self) -> Result<Lease, AttachError> {
        let confirmed: Lease = self.client.post("/v1/pods/confirm", &self.name())?;
        match confirmed.routed {
            true => Ok(confirmed),
            false => Err(AttachError::BadLease("the link was confirmed but not routed".to_owned())),
        }
    }

    /// Rolls back, and adds anything that could not be removed to the error.
    fn roll_back(&self, cause: AttachError) -> AttachError {
        let mut left = Vec::new();
        if self.created {
            let deleted = Netlink::connect().and_then(|mut host| host.delete_link(&self.lease.host_interface));
            left.extend(deleted.err().map(|error| format!("link {} ({error})", self.lease.host_interface)));
        }
        // A lease that was routed before this call is still in use.
        if !self.lease.routed {
            let released = self.client.post::<_, Done>("/v1/pods/release", &self.name());
            left.extend(released.err().map(|error| format!("the lease ({error})")));
        }
        if left.is_empty() { cause } else { AttachError::Undone { cause: Box::new(cause), left } }
    }

    fn name(&self) -> LeaseName {
        LeaseName { sandbox: self.lease.sandbox.clone(), interface: Some(self.lease.interface.clone()) }
    }
}

/// Drops the resolvers that cannot answer, because the pod lacks their family or the host has lost the IPv6 address.
fn retain_reachable(resolvers: &mut Vec<IpAddr>, pod: &[IpAddr], host: &mut Netlink) -> Result<(), AttachError> {
    let pod_has_ipv6 = pod.iter().any(IpAddr::is_ipv6);
    let assigned = host.all_addresses().context("list the host's addresses")?;
    let is_assigned = |resolver: &IpAddr| assigned.iter().any(|(_, address)| address.net.addr() == *resolver);
    let pod_has_ipv4 = pod.iter().any(IpAddr::is_ipv4);
    resolvers.retain(|resolver| if resolver.is_ipv4() { pod_has_ipv4 } else { pod_has_ipv6 && is_assigned(resolver) });
    Ok(())
}

/// Adds the requested routes, and returns a warning for each one that is skipped.
fn add_requested_routes(routes: &mut Vec<IpNet>, requested: &[IpNet], addresses: &[IpAddr]) -> Vec<String> {
    let mut remarks = Vec::new();
    for route in requested.iter().map(IpNet::trunc) {
        if !addresses.iter().any(|address| address.is_ipv4() == route.addr().is_ipv4()) {
            remarks.push(format!("skipped the route to {route}: the pod has no address of that family"));
        } else if !routes.contains(&route) {
            routes.push(route);
        }
    }
    remarks
}

/// Validates a lease from the daemon.
fn check_lease(lease: &Lease, request: &AttachRequest) -> Result<LinkMacs, AttachError> {
    let bad = |why: &str| AttachError::BadLease(why.to_owned());
    if lease.sandbox != request.sandbox || lease.interface != request.interface {
        return Err(bad("it belongs to another sandbox"));
    }
    let of_family = |wanted: bool| lease.addresses.iter().filter(|address| address.is_ipv4() == wanted).count();
    if lease.addresses.is_empty() || of_family(true) > 1 || of_family(false) > 1 {
        return Err(bad("expected one address per family"));
    }
    if !lease.gateway4.is_ipv4() || !lease.gateway6.is_ipv6() {
        return Err(bad("a gateway has the wrong address family"));
    }
    LinkMacs::of(lease).ok_or_else(|| bad("the host interface name is not `mw` followed by 11 hex digits"))
}

/// The gateway of a lease for the family of `address`.
pub(crate) fn gateway(lease: &Lease, address: IpAddr) -> IpAddr {
    if address.is_ipv4() { lease.gateway4 } else { lease.gateway6 }
}
