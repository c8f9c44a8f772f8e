//! `meshctl service list`.

use std::net::{IpAddr, SocketAddr};

use meshwork_api::service::{Services, SharedEndpoint, SharedPort, SharedService};
use meshwork_api::service_proxy::{ProxyFrontend, ServicesReport};

use super::{Width, columns, list};

/// The exported services, and then the service proxy's frontends if it has any.
pub(crate) fn services(report: &ServicesReport, width: Width) -> String {
    if report.frontends.is_empty() {
        return exported(&report.exported, width);
    }
    let mut text =
        if report.exported.services.is_empty() { String::new() } else { exported(&report.exported, width) + "\n" };
    text += &columns(["SERVICE", "TYPE", "FRONTEND", "OPTIONS", "ENDPOINTS"], report.frontends.iter().map(frontend));
    if report.unlisted_frontends > 0 {
        text += &format!("and {} more frontends\n", report.unlisted_frontends);
    }
    text
}

fn frontend(frontend: &ProxyFrontend) -> [String; 5] {
    let options = [
        frontend.local_backend_count.map(|count| format!("{count} local")),
        frontend.affinity_s.map(|seconds| format!("affinity {seconds}s")),
        frontend.source_range_count.map(|count| format!("{count} source ranges")),
    ];
    let endpoints = match frontend.backend_count.saturating_sub(frontend.backends.len()) {
        0 if frontend.backends.is_empty() => "none".to_owned(),
        0 => list(&frontend.backends),
        more => format!("{} and {more} more", list(&frontend.backends)),
    };
    [
        format!("{}.{}", frontend.name, frontend.namespace),
        frontend.kind.clone(),
        format!("{}/{}", frontend.address, frontend.protocol),
        list(options.into_iter().flatten()),
        endpoints,
    ]
}

/// One line per endpoint, followed by conflicts between clusters.
fn exported(response: &Services, width: Width) -> String {
    let rows = response.services.iter().flat_map(|service| rows(service, width));
    let mut table = columns(["SERVICE", "ADDRESS", "PORTS", "CLUSTER", "NODE", "ENDPOINT", "USED"], rows);
    for service in &response.services {
        let conflicts = service.conflicts.iter().map(|conflict| format!("{}: {conflict}\n", name(service)));
        table.extend(conflicts.map(|line| crate::units::sanitize(line.trim_end()) + "\n"));
    }
    table
}

fn name(service: &SharedService) -> String {
    format!("{}.{}", service.name, service.namespace)
}

fn rows(service: &SharedService, width: Width) -> Vec<[String; 7]> {
    let address = if service.headless { "headless".to_owned() } else { shown(&service.addresses, width) };
    let ports = list(service.ports.iter().map(port));
    let row = |cluster: String, node: &str, endpoint, used: &str| {
        [name(service), address.clone(), ports.clone(), cluster, node.to_owned(), endpoint, used.to_owned()]
    };
    let of_endpoint = |endpoint: &SharedEndpoint| {
        let used = if endpoint.used { "yes" } else { "" };
        row(endpoint.cluster.clone(), &endpoint.node, served(endpoint, width), used)
    };
    match service.endpoints.as_slice() {
        [] => vec![row(list(&service.clusters), "", String::new(), "")],
        endpoints => endpoints.iter().map(of_endpoint).collect(),
    }
}

/// The first address, or all of them in wide output.
fn shown(addresses: &[IpAddr], width: Width) -> String {
    list(addresses.iter().take(if width == Width::Wide { usize::MAX } else { 1 }))
}

/// `http 80/tcp`
fn port(port: &SharedPort) -> String {
    let number = format!("{}/{}", port.port, port.protocol);
    if port.name.is_empty() { number } else { format!("{} {number}", port.name) }
}

/// `10.32.0.5:8080`
fn served(endpoint: &SharedEndpoint, width: Width) -> String {
    let ports: Vec<u16> = endpoint.ports.iter().copied().filter(|port| *port > 0).collect();
    match (endpoint.addresses.as_slice(), ports.as_slice()) {
        ([first, ..], [port]) if width == Width::Normal => SocketAddr::new(*first, *port).to_string(),
        (addresses, []) => shown(addresses, width),
        (addresses, ports) => format!("{} at {}", shown(addresses, width), list(ports)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_show_endpoints_and_conflicts() {
        let endpoint = |last, cluster: &str, used| SharedEndpoint {
            addresses: vec![[10, 32, 0, last].into(), "fd00::1".parse().unwrap()],
            hostname: String::new(),
            ports: vec![8080],
            node: format!("node-{last}"),
            cluster: cluster.to_owned(),
            used,
        };
        let web = SharedService {
            namespace: "shop".to_owned(),
            name: "web".to_owned(),
            headless: false,
            addresses: vec![[240, 64, 0, 1].into(), "fd4d:6573:6873::1".parse().unwrap()],
            ports: vec![SharedPort { name: "http".to_owned(), protocol: "tcp".to_owned(), port: 80 }],
            clusters: vec!["east".to_owned(), "west".to_owned()],
            endpoints: vec![endpoint(1, "east", true), endpoint(2, "west", false)],
            conflicts: vec!["cluster west: port http 81/tcp conflicts with the older http 80/tcp".to_owned()],
        };
        let idle = SharedService { name: "idle".to_owned(), endpoints: vec![], conflicts: vec![], ..web.clone() };
        let response = ServicesReport::from(Services { api: 1, services: vec![idle, web] });
        insta::assert_snapshot!(services(&response, Width::Normal));
        assert!(services(&response, Width::Wide).contains("240.64.0.1, fd4d:6573:6873::1"));
    }
}
