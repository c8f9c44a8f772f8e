//! `meshctl attach`, `detach` and `ps`: manual attachment of containers and network namespaces, and the list of leases.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use meshwork_api::client::Client;
use meshwork_api::model::{Lease, Leases, PodIdentity};
use meshwork_attach::{
    AttachError, AttachRequest, DetachRequest, SANDBOX_PREFIX, attach_with_floating, detach, sandbox_of,
};
use serde::Serialize;

use crate::cli::AttachArgs;
use crate::namespaces::{self, Container, Namespace};
use crate::reattachment;
use crate::units::sanitize;

/// Default interface name in a plain namespace.
const NAMESPACE_INTERFACE: &str = "eth0";

/// Default interface name in a container, where the runtime may have created `eth0`.
const CONTAINER_INTERFACE: &str = "mesh0";

/// The addresses that `detach` released.
#[derive(Debug, Serialize)]
pub(crate) struct Detached {
    pub(crate) addresses: Vec<IpAddr>,
    #[serde(skip)]
    pub(crate) netns: PathBuf,
}

/// Lists the leases whose pod name, `NAMESPACE/POD`, `ip netns` name or sandbox ID prefix is in `names`, or all if it
/// is empty.
pub(crate) fn list(client: &Client, names: &[String]) -> anyhow::Result<Leases> {
    let matches = |Lease { pod, sandbox, netns, .. }: &Lease, name: &str| {
        pod.name == name
            || name.split_once('/') == Some((&pod.namespace, &pod.name))
            || sandbox.starts_with(name)
            || namespaces::bare(Path::new(name)).is_some_and(|path| path == Path::new(netns))
    };
    let mut list: Leases = client.get("/v1/pods")?;
    if let Some(name) = names.iter().find(|name| !list.leases.iter().any(|lease| matches(lease, name))) {
        bail!("{name} is not attached on this node; `meshctl ps` lists the attached pods");
    }
    list.leases.retain(|lease| names.is_empty() || names.iter().any(|name| matches(lease, name)));
    Ok(list)
}

/// Attaches a namespace and returns its lease.
pub(crate) fn attach_namespace(client: &Client, arguments: &AttachArgs) -> anyhow::Result<Lease> {
    let Namespace { path: netns, container } = namespaces::find(&arguments.netns)?;
    if let Some(container) = container.as_ref().filter(|container| !container.is_running()) {
        bail!("cannot attach {}: the container is not running; start it first", container.reference);
    }
    if container.is_none() && namespaces::bare(&arguments.netns).is_some() && matches!(netns.try_exists(), Ok(false)) {
        bail!(
            "cannot attach {}: found no container or network namespace with that name; check `docker ps` or `ip netns`",
            arguments.netns.display()
        );
    }
    let default_interface = if container.is_some() { CONTAINER_INTERFACE } else { NAMESPACE_INTERFACE };
    let request = AttachRequest {
        sandbox: sandbox_of(&netns)?,
        interface: arguments.interface.clone().unwrap_or_else(|| default_interface.to_owned()),
        pod: identity(arguments, container.as_ref()),
        netns,
        mtu: None,
        address: arguments.ip,
        claim: arguments.claim || arguments.ip.is_some(),
        pool: arguments.pool.clone(),
        routes: Vec::new(),
        network: None,
        masquerade: true,
    };
    let saved = container.as_ref().and_then(|_| reattachment::open());
    let locked = reattachment::lock(saved.as_ref())?;
    // If the daemon is unreachable, attaching reports that.
    let leases = client.get::<Leases>("/v1/pods").map(|list| list.leases).unwrap_or_default();
    let previous = leases.iter().find(|lease| lease.sandbox == request.sandbox && lease.interface == request.interface);
    let attachment =
        attach_with_floating(client, &request, &arguments.floating).context("cannot attach the namespace")?;
    if let Some(container) = &container {
        reattachment::save(locked.as_ref(), container, arguments, &attachment.lease)?;
    }
    for remark in &attachment.remarks {
        eprintln!("meshctl: {remark}");
    }
    if let Some(dropped) = previous.and_then(|previous| dropped_identity(&previous.pod, &attachment.lease.pod)) {
        eprintln!(
            "meshctl: warning: attaching again replaced the pod's identity and dropped `{}`; to restore it, repeat the \
             command with those options",
            sanitize(&dropped)
        );
    }
    if attachment.lease.pod.name.is_empty() && !arguments.namespace.is_empty() {
        eprintln!("meshctl: the pod has no name and gets no DNS record; repeat the command with --pod NAME");
    }
    if let Some(remark) = container.and_then(|container| dns_hint(&container, &attachment.lease)) {
        eprintln!("meshctl: {remark}");
    }
    Ok(Lease { addresses: attachment.addresses, ..attachment.lease })
}

/// The container's name and labels, overridden by the arguments.
fn identity(arguments: &AttachArgs, container: Option<&Container>) -> PodIdentity {
    let (name, labels) =
        container.map(|container| (container.name.clone(), container.labels.clone())).unwrap_or_default();
    PodIdentity {
        namespace: arguments.namespace.clone(),
        name: arguments.pod.clone().unwrap_or(name),
        labels: labels.into_iter().chain(arguments.labels.iter().cloned()).collect(),
    }
}

/// The options that would restore what `old` has and `new` lacks.
fn dropped_identity(old: &PodIdentity, new: &PodIdentity) -> Option<String> {
    let mut options = Vec::new();
    for (option, before, after) in [("--pod", &old.name, &new.name), ("--namespace", &old.namespace, &new.namespace)] {
        if !before.is_empty() && after.is_empty() {
            options.push(format!("{option} {before}"));
        }
    }
    let labels = old.labels.iter().filter(|(key, _)| !new.labels.contains_key(key.as_str()));
    options.extend(labels.map(|(key, value)| format!("--label {key}={value}")));
    (!options.is_empty()).then(|| options.join(" "))
}

/// A hint for a container that does not use the mesh's DNS server. Its runtime would overwrite changes to
/// `resolv.conf`.
fn dns_hint(container: &Container, lease: &Lease) -> Option<String> {
    let (configured, ours) = (container.nameservers.as_ref()?, &lease.resolver.nameservers);
    let first = ours.first().filter(|_| !ours.iter().any(|server| configured.contains(server)))?;
    Some(format!("{} cannot resolve mesh names; create it with `--dns {first}`", container.reference))
}

/// Undoes [`attach_namespace`], even if the namespace no longer exists. Prints a notice if nothing is attached.
///
/// # Errors
/// A container runtime owns the attachment.
pub(crate) fn detach_namespace(client: &Client, reference: &Path, interface: Option<&str>) -> anyhow::Result<Detached> {
    let Namespace { path: netns, container } = namespaces::find(reference)?;
    let name: String =
        container.as_ref().map_or_else(|| reference.to_string_lossy().into(), |container| container.name.clone());
    let is_id = container.is_none() && is_sandbox_id(&name) && !netns.exists();
    let current = if is_id { Ok(name.clone()) } else { sandbox_of(&netns) };
    let netns = if is_id { reference.to_owned() } else { netns };
    let forgotten = reattachment::forget(|saved| {
        let is_same = container.as_ref().is_some_and(|container| container.id == saved.container)
            || current.as_ref().is_ok_and(|id| *id == saved.sandbox && sandbox_of(&saved.netns).is_ok());
        is_same && interface.is_none_or(|interface| interface == saved.interface)
    })?;
    let leases = client.get::<Leases>("/v1/pods")?.leases;
    let wanted = leases.into_iter().filter(|lease| interface.is_none_or(|interface| interface == lease.interface));
    let (ours, others): (Vec<_>, Vec<_>) =
        wanted.partition(|lease| belongs_to(lease, &netns, current.as_deref().ok()) || is_stale(lease, &name));
    if ours.is_empty() && forgotten.is_empty() {
        let notice = match container.filter(|container| !container.is_running()) {
            Some(container) => format!("nothing is attached to {}, which is not running", container.reference),
            None => not_attached(&netns, &others, current.err().as_ref())?,
        };
        eprintln!("meshctl: {}", sanitize(&notice));
    }
    let mut addresses = Vec::new();
    for lease in ours {
        let path = if is_id {
            // The recorded path may lead to another namespace by now.
            Some(PathBuf::from(&lease.netns)).filter(|path| sandbox_of(path).is_ok_and(|id| id == lease.sandbox))
        } else {
            Some(netns.clone())
        };
        let request = DetachRequest { sandbox: lease.sandbox, interface: Some(lease.interface), netns: path };
        detach(client, &request).context("cannot detach the namespace")?;
        addresses.extend(lease.addresses);
    }
    Ok(Detached { addresses, netns })
}

/// Whether the text has the form of a manual attachment's sandbox ID.
fn is_sandbox_id(text: &str) -> bool {
    let numbers = text.strip_prefix(SANDBOX_PREFIX).and_then(|rest| rest.split_once('-'));
    numbers.is_some_and(|(device, inode)| device.parse::<u64>().is_ok() && inode.parse::<u64>().is_ok())
}

/// Removes all manual attachments on this host.
pub(crate) fn detach_all(client: &Client) -> anyhow::Result<Vec<Lease>> {
    reattachment::forget(|_| true)?;
    let leases = client.get::<Leases>("/v1/pods")?.leases;
    let manual: Vec<_> = leases.into_iter().filter(|lease| lease.sandbox.starts_with(SANDBOX_PREFIX)).collect();
    for lease in &manual {
        let (sandbox, interface) = (lease.sandbox.clone(), Some(lease.interface.clone()));
        detach(client, &DetachRequest { sandbox, interface, netns: Some(PathBuf::from(&lease.netns)) })
            .with_context(|| format!("cannot detach {}", lease.netns))?;
    }
    Ok(manual)
}

/// The notice that nothing is attached, or an error if a runtime attached the namespace.
fn not_attached(netns: &Path, others: &[Lease], gone: Option<&AttachError>) -> anyhow::Result<String> {
    let of_runtime = |lease: &&Lease| Path::new(&lease.netns) == netns && !lease.sandbox.starts_with(SANDBOX_PREFIX);
    if let Some(lease) = others.iter().find(of_runtime) {
        let network = lease.network.as_deref().unwrap_or("a container runtime");
        bail!(
            "cannot detach {}: it was attached by {network}; remove it through its runtime (CNI DEL)",
            netns.display()
        );
    }
    let why = gone.map(|gone| format!(": {gone}")).unwrap_or_default();
    Ok(format!("nothing is attached to {}{why}", netns.display()))
}

/// Whether a lease is a manual attachment of this namespace. A deleted namespace is matched by its path.
fn belongs_to(lease: &Lease, netns: &Path, current: Option<&str>) -> bool {
    let manual = lease.sandbox.starts_with(SANDBOX_PREFIX);
    manual && current.map_or(Path::new(&lease.netns) == netns, |sandbox| sandbox == lease.sandbox)
}

/// Whether a lease is a manual attachment of a container with this name that was since removed or restarted.
fn is_stale(lease: &Lease, name: &str) -> bool {
    let manual = lease.sandbox.starts_with(SANDBOX_PREFIX) && lease.pod.name == name;
    manual && sandbox_of(Path::new(&lease.netns)).ok().as_ref() != Some(&lease.sandbox)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::samples;

    #[test]
    fn a_container_without_mesh_dns_gets_a_hint() {
        let with_servers = |servers: Option<&[&str]>| Container {
            reference: "docker:web".to_owned(),
            nameservers: servers.map(|servers| servers.iter().map(|server| server.parse().unwrap()).collect()),
            ..Container::default()
        };
        let mut lease = samples::lease();
        assert_eq!(dns_hint(&with_servers(Some(&[])), &lease), None, "DNS is disabled");
        lease.resolver.nameservers = vec!["169.254.67.53".parse().unwrap()];
        assert!(dns_hint(&with_servers(Some(&["192.0.2.1"])), &lease).unwrap().contains("--dns 169.254.67.53"));
        assert_eq!(dns_hint(&with_servers(Some(&["169.254.67.53"])), &lease), None);
        assert_eq!(dns_hint(&with_servers(None), &lease), None, "the runtime does not report DNS servers");
    }

    #[test]
    fn a_dropped_identity_is_listed_as_options() {
        let labels = [("app".to_owned(), "db".to_owned())].into();
        let (named, empty) =
            (PodIdentity { namespace: "shop".into(), name: "g".into(), labels }, PodIdentity::default());
        assert_eq!(dropped_identity(&named, &empty).unwrap(), "--pod g --namespace shop --label app=db");
        assert_eq!((dropped_identity(&named, &named), dropped_identity(&empty, &named)), (None, None));
    }

    #[test]
    fn sandbox_ids_are_distinguished_from_names() {
        assert!(is_sandbox_id(&sandbox_of(Path::new("/proc/self/ns/net")).unwrap()));
        assert!(!is_sandbox_id("netns-1") && !is_sandbox_id("netns-a-b") && !is_sandbox_id("web"));
    }

    #[test]
    fn cni_attachments_cannot_be_detached() {
        let netns = Path::new("/run/netns/web");
        let of_runtime = Lease { netns: "/run/netns/web".to_owned(), ..samples::lease() };
        let manual = Lease { sandbox: "netns-4-17".to_owned(), ..of_runtime.clone() };
        assert!(not_attached(netns, &[of_runtime], None).unwrap_err().to_string().contains("CNI DEL"));
        let gone = AttachError::Wrong("no such namespace".to_owned());
        assert!(not_attached(netns, &[manual], Some(&gone)).unwrap().contains("no such namespace"));
    }

    #[test]
    fn only_manual_leases_of_the_namespace_match() {
        let netns = Path::new("/run/netns/web");
        let of_runtime = samples::lease();
        let manual = Lease { sandbox: "netns-4-17".to_owned(), ..of_runtime.clone() };
        assert!(!belongs_to(&of_runtime, netns, None));
        assert!(
            belongs_to(&manual, netns, None) && belongs_to(&manual, Path::new("/proc/7/ns/net"), Some("netns-4-17"))
        );
        assert!(!belongs_to(&manual, netns, Some("netns-4-18")), "the name now refers to another namespace");
    }

    #[test]
    fn a_stale_lease_is_found_by_container_name() {
        let mut lease =
            Lease { sandbox: "netns-4-17".to_owned(), netns: "/proc/0/ns/net".to_owned(), ..samples::lease() };
        lease.pod.name = "web".to_owned();
        assert!(is_stale(&lease, "web") && !is_stale(&lease, "db"));
        lease.netns = "/proc/self/ns/net".to_owned();
        lease.sandbox = sandbox_of(Path::new(&lease.netns)).unwrap();
        assert!(!is_stale(&lease, "web"), "a running container has that name");
    }
}
