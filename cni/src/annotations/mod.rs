//! Applies the annotations of a Kubernetes Pod and its Namespace to an attachment.
//!
//! They configure the default network only, except that a Namespace's [`access`] restricts every interface. If they are
//! invalid or unknown, ADD fails, and the kubelet publishes the error as an event on the Pod.

mod access;
mod files;
mod parse;

use std::net::{IpAddr, Ipv4Addr};

use meshwork_api::annotations::{Annotations, KEEP_IP, KEPT, KEPT_ADDRESSES, KeptAddress, NAMESPACES, PODS};
use meshwork_api::client::Client;
use meshwork_api::link::DEFAULT_INTERFACE;
use meshwork_attach::AttachRequest;

use self::access::Access;
use self::files::Files;
use self::parse::{AddressChoice, FLOATING_IPS, NamespaceSettings, POOL, PodSettings, invalid};
use crate::config::Config;
use crate::error::CniError;

/// The annotations that changed a request, to explain a refusal.
#[derive(Debug, Default)]
pub(crate) struct Applied(Vec<String>);

impl Applied {
    /// Adds the annotations to an error, since the daemon knows only their values.
    pub(crate) fn explain(&self, mut error: CniError) -> CniError {
        if !self.0.is_empty() {
            error.details = format!("{}; requested by {}", error.details, self.0.join(" and "));
        }
        error
    }
}

/// How the runtime identifies a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sandbox<'a> {
    /// A pod of the kubelet, with its UID.
    PodWithUid(&'a str),
    /// A pod of the kubelet, with only its namespace and name. cri-dockerd passes no more.
    PodWithName,
    /// Not a pod of the kubelet, so annotations that are not known are not awaited.
    Other,
}

impl<'a> Sandbox<'a> {
    pub(crate) fn new(uid: Option<&'a str>, has_infra_container: bool) -> Self {
        match uid {
            Some(uid) => Self::PodWithUid(uid),
            None if has_infra_container => Self::PodWithName,
            None => Self::Other,
        }
    }
}

/// Updates a request and its floating addresses.
pub(crate) fn apply(
    client: &Client,
    config: &Config,
    sandbox: Sandbox<'_>,
    request: &mut AttachRequest,
    floating: &mut Vec<IpAddr>,
) -> Result<Applied, CniError> {
    let source = Source { files: Files::open(&config.socket), sandbox };
    let namespace = NamespaceSettings::parse(&request.pod.namespace, &source.namespace(&request.pod.namespace)?)?;
    let (mut applied, mut is_kept) = (Vec::new(), false);
    if request.interface == DEFAULT_INTERFACE {
        let annotations = config.runtime.pod_annotations.clone().map_or_else(|| source.pod(request), Ok)?;
        let pod = PodSettings::parse(&request.pod.name, &annotations)?;
        let of_namespace = namespace.pool.clone().map(|pool| (pool, format!("Namespace {}", request.pod.namespace)));
        if let Some((pool, object)) = pod.pool.map(|pool| (pool, "the Pod".to_owned())).or(of_namespace) {
            request.pool = Some(pool);
            applied.push(format!("the annotation {POOL} on {object}"));
        }
        if let Some((address, origin)) = source.address(pod.address, request)? {
            if let Some(other) = request.address.replace(address.into()).filter(|other| *other != address) {
                return Err(invalid(format!(
                    "{origin} requests {address}, but the network requests {other}; remove one"
                )));
            }
            (request.claim, is_kept) = (true, pod.address == AddressChoice::Kept);
            applied.push(origin);
        }
        if !pod.floating.is_empty() {
            floating.extend(pod.floating.into_iter().map(IpAddr::V4));
            applied.push(format!("the annotation {FLOATING_IPS}"));
        }
    }
    // The scheduler chooses the node, so an address must be obtainable from any node's blocks.
    request.claim |= sandbox != Sandbox::Other && request.address.is_some();
    let applied = Applied(applied);
    let access =
        Access::new(&request.pod.namespace, &namespace, source.files.as_ref().filter(|_| sandbox != Sandbox::Other));
    // A kept address was chosen by the allocator, not by the tenant.
    let chosen = request.address.iter().filter(|_| !is_kept).chain(floating.iter());
    let chosen = chosen.filter_map(|address| if let IpAddr::V4(address) = address { Some(*address) } else { None });
    let allowed = access.check_pool(client, request).and_then(|()| access.check_addresses(&Vec::from_iter(chosen)));
    allowed.map_err(|error| applied.explain(error))?;
    Ok(applied)
}

/// Parses annotations as those of a Pod and of a Namespace, for fuzzing.
pub(crate) fn validate(name: &str, annotations: &Annotations) -> Result<(), CniError> {
    NamespaceSettings::parse(name, annotations).map(drop).and(PodSettings::parse(name, annotations).map(drop))
}

/// The sidecar's view of the cluster.
struct Source<'a> {
    files: Option<Files>,
    sandbox: Sandbox<'a>,
}

impl Source<'_> {
    fn namespace(&self, name: &str) -> Result<Annotations, CniError> {
        match (&self.files, self.sandbox) {
            (Some(files), Sandbox::Other) => Ok(files.read(NAMESPACES, name)?.unwrap_or_default()),
            (Some(files), _) => files.wait_for(NAMESPACES, name, &format!("Namespace {name}")),
            (None, _) => Ok(Annotations::new()),
        }
    }

    /// The files and the Pod's UID, if the kubelet runs the pod and the sidecar manages this host.
    fn locate(&self, request: &AttachRequest) -> Result<Option<(&Files, String)>, CniError> {
        let Some(files) = &self.files else { return Ok(None) };
        let uid = match self.sandbox {
            Sandbox::PodWithUid(uid) => uid.to_owned(),
            Sandbox::PodWithName => files.wait_for_uid(&request.pod.namespace, &request.pod.name)?,
            Sandbox::Other => return Ok(None),
        };
        Ok(Some((files, uid)))
    }

    fn pod(&self, request: &AttachRequest) -> Result<Annotations, CniError> {
        let known = self.locate(request)?;
        known.map_or_else(|| Ok(Annotations::new()), |(files, uid)| files.wait_for(PODS, &uid, "this Pod"))
    }

    /// The address to request, and a description of what requests it.
    fn address(&self, choice: AddressChoice, request: &AttachRequest) -> Result<Option<(Ipv4Addr, String)>, CniError> {
        match choice {
            AddressChoice::Any => Ok(None),
            AddressChoice::Fixed(address, key) => Ok(Some((address, format!("the annotation {key}")))),
            AddressChoice::Kept => {
                let key = format!("{}.{}", request.pod.namespace, request.pod.name);
                let origin = format!("{KEEP_IP} (for a new address, remove {key} from the ConfigMap {KEPT_ADDRESSES})");
                Ok(self.kept(request)?.map(|address| (address, origin)))
            }
        }
    }

    fn kept(&self, request: &AttachRequest) -> Result<Option<Ipv4Addr>, CniError> {
        let refuse = |cause: &str| Err(invalid(format!("{KEEP_IP} on the Pod: {cause}; use {} instead", parse::IP)));
        let Some((files, uid)) = self.locate(request)? else {
            return refuse("it needs the kubelet and mesh-cluster on this node");
        };
        match files.wait_for(KEPT, &uid, &format!("this Pod or the ConfigMap {KEPT_ADDRESSES}"))? {
            KeptAddress::Unassigned => Ok(None),
            KeptAddress::Stored(address) => Ok(Some(address)),
            KeptAddress::NotInStatefulSet => refuse("the Pod does not belong to a StatefulSet"),
            _ => refuse(&format!("its Namespace has used up its share of the ConfigMap {KEPT_ADDRESSES}")),
        }
    }
}
