//! Settings of the service proxy.

use std::env;
use std::net::IpAddr;

use clap::Args;
use clap::builder::BoolishValueParser;
use ipnet::IpNet;
use meshwork_kubernetes::Server;

use super::host::source;
use super::{Config, ConfigError, help};

/// The port at which cloud load balancers expect kube-proxy.
const DEFAULT_HEALTH_PORT: u16 = 10256;

const MAX_NODE_PORT_RANGES: usize = 64;

/// Whether and how this node replaces kube-proxy.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::SERVICE_PROXY)]
pub(crate) struct ServiceProxySettings {
    /// Implement Kubernetes Services in place of kube-proxy; --nickname must be the Node's name
    #[arg(long, env = "MESHD_SERVICE_PROXY", value_parser = BoolishValueParser::new())]
    pub(crate) service_proxy: bool,

    /// Serve node ports on the host's addresses in this CIDR; repeatable [default: the addresses of the Node object]
    #[arg(long, env = "MESHD_NODE_PORT_ADDRESS", value_name = "CIDR", value_delimiter = ',', value_parser = source)]
    node_port_address: Vec<IpNet>,

    /// Answer load balancers' requests for /healthz on this TCP port; 0 disables it [default: 10256]
    #[arg(long, env = "MESHD_SERVICE_PROXY_HEALTH_PORT", value_name = "PORT")]
    service_proxy_health_port: Option<u16>,

    /// Limit the map elements of all Services, of which one namespace may use a quarter [default: 4194304]
    #[arg(long, env = "MESHD_SERVICE_PROXY_MAX_ELEMENTS", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1024..))]
    service_proxy_max_elements: Option<u32>,
}

/// The settings of a service proxy that is on.
#[derive(Debug, Clone)]
pub(crate) struct ServiceProxyConfig {
    pub(crate) server: Server,
    /// Empty for the addresses of the Node object.
    pub(crate) node_port_ranges: Vec<IpNet>,
    pub(crate) health_port: Option<u16>,
    pub(crate) max_elements: usize,
}

impl ServiceProxyConfig {
    /// Lets one namespace have 10,000 Services with 100 endpoints each.
    pub(crate) const DEFAULT_MAX_ELEMENTS: usize = 1 << 22;
}

impl ServiceProxySettings {
    /// `None` if the proxy is off.
    pub(crate) fn resolve(
        &self,
        server: Option<Server>,
        config: &Config,
    ) -> Result<Option<ServiceProxyConfig>, ConfigError> {
        if !self.service_proxy {
            return Ok(None);
        }
        if self.node_port_address.len() > MAX_NODE_PORT_RANGES {
            let message = format!("more than {MAX_NODE_PORT_RANGES} entries; use shorter prefixes");
            return Err(ConfigError::value("--node-port-address", message));
        }
        let Some(server) = server else {
            let message = "there is no API server to read Services from; set --kubeconfig, or run meshd in a pod";
            return Err(ConfigError::value("--service-proxy", message));
        };
        let host = env::var("KUBERNETES_SERVICE_HOST").ok().and_then(|host| host.parse::<IpAddr>().ok());
        let is_cluster_ip = |host: &IpAddr| config.service_ranges.iter().any(|range| range.contains(host));
        if let Some(host) = host.filter(|host| server == Server::Own && is_cluster_ip(host)) {
            let message = format!(
                "the API server's address {host} is a cluster IP, which does not work before the proxy has started; set the \
                 Helm value serviceProxy.apiServer, or KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT in all containers"
            );
            return Err(ConfigError::value("--service-proxy", message));
        }
        Ok(Some(ServiceProxyConfig {
            server,
            node_port_ranges: self.node_port_address.clone(),
            health_port: Some(self.service_proxy_health_port.unwrap_or(DEFAULT_HEALTH_PORT)).filter(|port| *port != 0),
            max_elements: self
                .service_proxy_max_elements
                .map_or(ServiceProxyConfig::DEFAULT_MAX_ELEMENTS, |count| count as usize),
        }))
    }
}
