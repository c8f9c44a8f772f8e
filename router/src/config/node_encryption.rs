//! Settings for encrypting traffic to the nodes' own addresses.

use clap::Args;
use clap::builder::BoolishValueParser;

use super::{ConfigError, help};

/// SSH, etcd, the API server's usual ports, RKE2's supervisor, the kubelet and MicroK8s's equivalents. They have their own
/// encryption, and a node needs them to start or repair `meshd`.
const DEFAULT_EXEMPT_PORTS: [u16; 11] = [22, 443, 2379, 2380, 6443, 8443, 9345, 10250, 16443, 19001, 25000];

/// Each port adds two routing rules per family, which the kernel evaluates in sequence.
const MAX_EXEMPT_PORTS: usize = 32;

/// Whether the tunnel also carries pod-to-node and node-to-node traffic.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::ENCRYPTION)]
pub(crate) struct NodeEncryption {
    /// Also encrypt traffic to the host addresses of this cluster's nodes that set this option
    #[arg(long, env = "MESHD_NODE_ENCRYPTION", value_parser = BoolishValueParser::new())]
    pub(super) node_encryption: bool,

    /// Exempt a port (5000, 51820/udp) from node encryption, besides SSH, HTTPS and Kubernetes' control plane; repeatable
    #[arg(long, env = "MESHD_NODE_ENCRYPTION_EXEMPT", value_name = "PORT", value_delimiter = ',', value_parser = port)]
    node_encryption_exempt: Vec<ExemptPort>,

    /// Also exempt this port of the Kubernetes API server; mesh-cluster detects it
    // A separate setting, so that a list from the environment does not replace the detected port.
    #[arg(long, env = "MESHD_NODE_ENCRYPTION_API_PORT", value_name = "PORT", value_parser = port)]
    node_encryption_api_port: Option<ExemptPort>,
}

impl NodeEncryption {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if self.node_encryption_exempt.len() > MAX_EXEMPT_PORTS {
            return Err(ConfigError::value(
                "--node-encryption-exempt",
                format!("give at most {MAX_EXEMPT_PORTS} ports"),
            ));
        }
        Ok(())
    }

    /// The ports that stay outside the tunnel, including the mesh's own. `None` if node encryption is off.
    pub(crate) fn exempt_ports(&self, mesh_ports: [u16; 2]) -> Option<Vec<ExemptPort>> {
        let (mesh, defaults) = (mesh_ports.map(ExemptPort::udp), DEFAULT_EXEMPT_PORTS.map(ExemptPort::tcp));
        let api_server = self.node_encryption_api_port.as_slice();
        self.node_encryption.then(|| [&mesh[..], &defaults, api_server, &self.node_encryption_exempt].concat())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExemptPort {
    /// IP protocol number.
    pub(crate) protocol: u8,
    pub(crate) number: u16,
}

impl ExemptPort {
    pub(crate) fn tcp(number: u16) -> Self {
        Self { protocol: 6, number }
    }

    fn udp(number: u16) -> Self {
        Self { protocol: 17, number }
    }
}

fn port(text: &str) -> Result<ExemptPort, &'static str> {
    let text = text.trim().to_ascii_lowercase();
    let (number, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
    // Routing rules cannot match port 65535.
    match (number.parse(), protocol) {
        (Ok(number @ 1..=65_534), "tcp") => Ok(ExemptPort::tcp(number)),
        (Ok(number @ 1..=65_534), "udp") => Ok(ExemptPort::udp(number)),
        _ => Err("expected a port from 1 to 65534, optionally followed by /tcp or /udp"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    #[test]
    fn configured_exemptions_add_to_the_defaults() {
        let parse = |text: &str| meshwork_settings::from_toml::<Settings>(text).map(|all| all.host.node_encryption);
        assert_eq!(parse("").unwrap().exempt_ports([1, 2]), None);
        let mut settings =
            parse("node-encryption = true\nnode-encryption-api-port = 7443\nnode-encryption-exempt = [5000, '53/UDP']")
                .unwrap();
        let ports = settings.exempt_ports([1, 2]).unwrap();
        for port in [22, 443, 8443, 7443, 5000].map(ExemptPort::tcp).into_iter().chain([1, 53].map(ExemptPort::udp)) {
            assert!(ports.contains(&port), "{port:?}");
        }
        assert!(!ports.contains(&ExemptPort::tcp(80)) && !ports.contains(&ExemptPort::udp(443)));
        assert!(["0", "65535", "ssh", "22/icmp", ""].iter().all(|text| port(text).is_err()));
        settings.node_encryption_exempt.resize(MAX_EXEMPT_PORTS + 1, ports[0]);
        assert!(settings.validate().is_err());
    }
}
