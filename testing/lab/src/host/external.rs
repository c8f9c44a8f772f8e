//! Stands in for another CNI and for `mesh-cluster` on a plain host in add-on mode.

use std::net::IpAddr;

use meshwork_api::model::Leases;
use serde_json::{Value, json};

use super::Host;
use crate::{Error, Namespace, Pod, Result};

impl Host {
    /// Creates a pod with a routed link, and the addresses `10.200.HOST.INDEX` and `fd00:200:HOST::INDEX`.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn external_pod(&self, name: &str, index: u8) -> Result<Pod> {
        let (sandbox, number) = (self.sandbox(name), self.number().get());
        let namespace = Namespace::create(self.lab.pod(self.number(), name))?;
        let (v4, v6) = (
            IpAddr::from([10, 200, number as u8, index]),
            IpAddr::from([0xfd00, 0x200, number, 0, 0, 0, 0, index.into()]),
        );
        let script = format!(
            "ip link add ext{index} up type veth peer eth0 netns $0; ip -n $0 link set eth0 up
            ip address add 169.254.2.1 scope link dev ext{index}; ip address add fe80::2/64 dev ext{index} nodad
            ip route add {v4} dev ext{index}; ip route add {v6} dev ext{index}
            ip -n $0 address add {v4} dev eth0; ip -n $0 route add default via 169.254.2.1 dev eth0 onlink
            ip -n $0 address add {v6} dev eth0 nodad; ip -n $0 route add default via fe80::2 dev eth0"
        );
        self.exec(["sh", "-ec", &script, namespace.name()])?;
        Ok(Pod { namespace, cni: self.cni(), sandbox, addresses: vec![v4, v6], attached_in: Default::default() })
    }

    /// Reports all such pods of this host. Each has its name as the label `app`.
    ///
    /// # Errors
    /// If the daemon refuses them.
    pub fn report_external<'a>(&self, pods: impl IntoIterator<Item = &'a Pod>) -> Result<()> {
        let pods = Vec::from_iter(pods.into_iter().map(|pod| {
            let identity = json!({ "namespace": "lab", "name": pod.name(), "labels": { "app": pod.name() } });
            json!({ "id": pod.name(), "pod": identity, "addresses": pod.addresses() })
        }));
        let reported = self.api().post::<_, Value>("/v1/pods/external", &json!({ "pods": pods }));
        reported.map(drop).map_err(|error| Error::Unproven(error.to_string()))
    }

    /// The mesh addresses of a reported pod.
    ///
    /// # Errors
    /// If it has no lease.
    pub fn leased_to(&self, pod: &Pod) -> Result<Vec<IpAddr>> {
        let lease = self.get::<Leases>("/v1/pods")?.leases.into_iter().find(|lease| lease.sandbox == pod.name());
        lease.map(|lease| lease.addresses).ok_or_else(|| Error::Unproven(format!("pod {} has no lease", pod.name())))
    }
}
