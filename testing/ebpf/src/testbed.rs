//! The lab: three nodes with network policy, exported services, an isolated pool and bandwidth limits.
//!
//! Clients run on `h1`. Each node has the same targets, which the clients reach locally, over VXLAN or through the tunnel.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use meshwork_api::model::{PathKind, Paths};
use meshwork_api::policy::PolicyList;
use meshwork_api::service::Services;
use meshwork_lab::{Host, Lab, Namespace, Progress, Running, eventually, interrupt};

use crate::traffic::{self, ACCEPT_PORT, ECHO_PORT, SINK_PORT};

const SETUP_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const LIMIT_BITS_PER_SECOND: f64 = 10e6;

/// `client` may only connect to the servers and accepts nothing. The servers accept only `client`.
const POLICIES: &str = "
{kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: client, namespace: lab}, spec: {
  podSelector: {matchLabels: {app: client}}, policyTypes: [Ingress, Egress],
  egress: [{to: [{podSelector: {matchLabels: {app: server}}}]}]}}
---
{kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: server, namespace: lab}, spec: {
  podSelector: {matchLabels: {app: server}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}
";

const DENY_OPEN_PODS: &str = "---
{kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: open, namespace: lab}, spec: {
  podSelector: {matchLabels: {app: open}}, policyTypes: [Ingress]}}
";

/// A pod that runs the servers of [`traffic`].
pub(crate) struct Pod {
    pub(crate) namespace: Namespace,
    pub(crate) address: IpAddr,
}

impl Pod {
    pub(crate) fn port(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address, port)
    }
}

/// The pods of one node.
pub(crate) struct Targets {
    /// How `h1` reaches the node.
    pub(crate) path: &'static str,
    pub(crate) server: Pod,
    /// The virtual IP of `server`.
    pub(crate) service: IpAddr,
    /// Has no policy.
    pub(crate) open: Pod,
    pub(crate) isolated: Pod,
    /// Has a bandwidth limit in each direction.
    pub(crate) limited: Pod,
}

pub(crate) struct Testbed {
    pub(crate) client: Pod,
    /// Has no policy.
    pub(crate) other: Pod,
    /// Also has the address of `other`, without a lease.
    pub(crate) spoofer: Pod,
    /// Is in the isolated pool.
    pub(crate) member: Pod,
    pub(crate) targets: Vec<Targets>,
    _controllers: Vec<Running>,
    pub(crate) lab: Lab,
}

impl Testbed {
    pub(crate) fn up() -> Result<Self> {
        let vxlan = ["--encryption", "off"];
        let lab = Lab::build("ebpf")?.hosts(3).flags(1, &vxlan).flags(2, &vxlan).up()?;
        interrupt::end_lab_on_signal(lab.name())?;
        let first = lab.host(1);
        first.meshctl(&["pool", "create", "apart", "--isolated"])?;
        let [client, other, spoofer] = ["client", "other", "spoofer"].map(|name| pod(first, name));
        let (client, other, spoofer, member) = (client?, other?, spoofer?, pool_pod(first, "member")?);
        spoofer.namespace.exec(["ip", "address", "add", &other.address.to_string(), "dev", "eth0"])?;
        let paths = lab.hosts().iter().zip(["same node", "VXLAN", "encrypted"]);
        let targets = paths.map(|(host, path)| targets(host, first, path)).collect::<Result<_>>()?;

        let directory = lab.name().directory().join("manifests");
        fs::create_dir(&directory)?;
        write_manifests(&lab, "")?;
        let flags = ["--policies", &directory.to_string_lossy()];
        let controllers = lab.hosts().iter().map(|host| host.start_policy_controller(&flags));
        let _controllers = controllers.collect::<Result<_, _>>()?;
        let testbed = Self { client, other, spoofer, member, targets, _controllers, lab };
        wait("the policies", || Ok(testbed.is_enforced(false).then_some(())))?;
        wait("the VXLAN and tunnel paths", || Ok(testbed.has_expected_paths()?.then_some(())))?;
        for targets in &testbed.targets {
            let service = SocketAddr::new(targets.service, ECHO_PORT);
            for (from, to) in [(&testbed.client, service), (&testbed.member, targets.isolated.port(ECHO_PORT))] {
                wait("a first connection", || Ok(traffic::connect(from, to, Duration::from_secs(1)).ok()))?;
            }
        }
        Ok(testbed)
    }

    /// An overloaded node can leave VXLAN for the tunnel, which would falsify a sample.
    pub(crate) fn has_expected_paths(&self) -> Result<bool> {
        for host in self.lab.hosts() {
            for path in host.get::<Paths>("/v1/paths")?.paths {
                let is_encrypted = host.number().get() == 3 || path.nickname == "h3";
                if !path.up || path.kind != if is_encrypted { PathKind::Direct } else { PathKind::Vxlan } {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Adds or removes a policy that denies all ingress of the open pods, without waiting for it.
    pub(crate) fn deny_open_pods(&self, is_denied: bool) -> Result<()> {
        write_manifests(&self.lab, if is_denied { DENY_OPEN_PODS } else { "" })
    }

    /// Whether all nodes have installed the policies, with or without that of [`Self::deny_open_pods`].
    pub(crate) fn is_enforced(&self, is_denied: bool) -> bool {
        let is_current = |list: PolicyList| list.enforced && list.policies.len() == 2 + usize::from(is_denied);
        self.lab.hosts().iter().all(|host| host.get("/v1/policy").is_ok_and(is_current))
    }
}

/// Polls until there is a value.
pub(crate) fn wait<T>(what: &str, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    Ok(eventually(SETUP_TIMEOUT, what, || {
        Ok(match poll() {
            Ok(Some(value)) => Progress::Done(value),
            Ok(None) => Progress::Missing("not there yet".into()),
            Err(error) => Progress::Missing(format!("{error:#}")),
        })
    })?)
}

fn write_manifests(lab: &Lab, more: &str) -> Result<()> {
    let pods = ["client", "server-h1", "server-h2", "server-h3", "open-h1", "open-h2", "open-h3"].map(|name| {
        let app = name.split('-').next().unwrap_or(name);
        format!(
            "{{kind: Pod, apiVersion: v1, metadata: {{name: {name}, namespace: lab, labels: {{app: {app}}}}}}}\n---\n"
        )
    });
    let directory = lab.name().directory();
    fs::write(directory.join("new.yaml"), pods.concat() + POLICIES + more)?;
    Ok(fs::rename(directory.join("new.yaml"), directory.join("manifests/all.yaml"))?)
}

fn targets(host: &Host, clients: &Host, path: &'static str) -> Result<Targets> {
    let name = |role: &str| format!("{role}-{}", host.number());
    let server = pod(host, &name("server"))?;
    let ports = format!("{ECHO_PORT} {ECHO_PORT}/udp {SINK_PORT} {ACCEPT_PORT}");
    let export = format!("service export {} {ports} --address {}", name("server"), server.address);
    host.meshctl(&export.split(' ').collect::<Vec<_>>())?;
    let service = wait("a virtual IP", || {
        let services = clients.get::<Services>("/v1/services")?.services;
        let found = services.into_iter().find(|service| service.name == name("server"));
        Ok(found.and_then(|service| service.addresses.into_iter().find(IpAddr::is_ipv4)))
    })?;
    let limited = pod(host, &name("limited"))?;
    limit_bandwidth(host, &limited)?;
    Ok(Targets {
        path,
        server,
        service,
        open: pod(host, &name("open"))?,
        isolated: pool_pod(host, &name("pool"))?,
        limited,
    })
}

fn pod(host: &Host, name: &str) -> Result<Pod> {
    let pod = host.pod(name)?;
    traffic::serve(Pod { namespace: pod.namespace().clone(), address: pod.ipv4()? })
}

fn pool_pod(host: &Host, name: &str) -> Result<Pod> {
    let netns = format!("{}-{name}", host.namespace().name());
    host.exec(["ip", "netns", "add", &netns])?;
    let attach = ["attach", &netns, "--pod", name, "--pool", "apart"];
    let printed = wait("a lease in the pool", || Ok(Some(host.meshctl(&attach)?)))?;
    let address = printed.split_whitespace().filter_map(|word| word.parse().ok()).find(IpAddr::is_ipv4);
    let address = address.with_context(|| format!("meshctl attach printed no IPv4 address: {printed}"))?;
    traffic::serve(Pod { namespace: host.pod_namespace(name)?, address })
}

/// Shapes like the CNI `bandwidth` plugin: TBF on the host end of the link, and on an IFB device for the pod's egress.
fn limit_bandwidth(host: &Host, pod: &Pod) -> Result<()> {
    let route = host.exec(["ip", "route", "get", &pod.address.to_string()])?;
    let link = route.split_whitespace().skip_while(|word| *word != "dev").nth(1).context("no route to a local pod")?;
    let tbf = format!("root tbf rate {LIMIT_BITS_PER_SECOND}bit burst 32k latency 25ms");
    for line in [
        format!("tc qdisc add dev {link} {tbf}"),
        "ip link add limit0 up type ifb".to_owned(),
        format!("tc qdisc add dev limit0 {tbf}"),
        format!("tc qdisc add dev {link} ingress"),
        format!("tc filter add dev {link} ingress u32 match u32 0 0 action mirred egress redirect dev limit0"),
    ] {
        host.exec(line.split(' '))?;
    }
    Ok(())
}
