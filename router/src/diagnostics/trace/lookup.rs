//! The DNS step: asks the source node's DNS server, with a pod's search domains.

use std::net::IpAddr;

use meshwork_api::trace::{TraceCause, TraceStage, TraceStep};
use meshwork_dns::Dns;

use super::agent::bounded;
use super::flow::DNS_PORT;
use super::protocol::{Resolve, Resolved};

struct Found {
    name: String,
    address: IpAddr,
    is_alias: bool,
}

enum Failure {
    NoAddress,
    /// What the server did instead of answering.
    Server(String),
}

pub(super) async fn resolve(dns: Option<&Dns>, request: Resolve) -> Result<Resolved, String> {
    let dns = dns.ok_or("cannot resolve the name because DNS is disabled on this node; give an address instead")?;
    let (name, kind, timeout) = (&request.name, if request.ipv6 { "AAAA" } else { "A" }, bounded(request.timeout_ms));
    let names = candidates(&request, cluster_zone(dns).into_iter().chain([dns.domain().to_string()]));
    let silent = |_| Err(Failure::Server(format!("got no answer within {:.1} s", timeout.as_secs_f64())));
    let found = tokio::time::timeout(timeout, first_address(dns, names, kind)).await.unwrap_or_else(silent);
    let step = |detail| TraceStep::ok(TraceStage::Dns, "", detail);
    let step = match &found {
        Ok(Found { name, address, .. }) => step(format!("{} is {address}", name.trim_end_matches('.'))),
        Err(Failure::NoAddress) => step(format!("{name} is not a pod or node, and has no {kind} record"))
            .failed(TraceCause::UnknownName, "check the name and address family; see `meshctl dns list`"),
        Err(Failure::Server(what)) => {
            let status = dns.status();
            let upstream = if status.upstream.is_empty() { "none".to_owned() } else { status.upstream.join(", ") };
            let faults: String = status.faults.iter().take(2).map(|fault| format!("; {fault}")).collect();
            step(format!("the query for {name} {what}; upstream servers: {upstream}{faults}")).failed(
                TraceCause::DnsFailure,
                "check that node's resolvers or --dns-upstream, and trace from the node to SERVER:53 with --udp",
            )
        }
    };
    let server = dns.for_pods().into_iter().find(|server| server.is_ipv6() == request.ipv6);
    let cluster_servers =
        dns.status().cluster.addresses.into_iter().map(|address| (address, DNS_PORT).into()).collect();
    let found = found.ok();
    let is_in_cluster_zone =
        found.as_ref().is_some_and(|found| !found.is_alias && is_in_cluster_zone(dns, &found.name));
    Ok(Resolved { server, cluster_servers, address: found.map(|found| found.address), is_in_cluster_zone, step })
}

/// Whether this node's cluster has a Service of that name, in any address family.
pub(super) async fn is_cluster_service(dns: &Dns, request: &Resolve) -> bool {
    let names = candidates(request, cluster_zone(dns).into_iter());
    for name in names.iter().filter(|name| is_in_cluster_zone(dns, name)) {
        if dns.lookup(name, None).await.is_ok_and(|found| !found.answers.is_empty()) {
            return true;
        }
    }
    false
}

fn cluster_zone(dns: &Dns) -> Option<String> {
    dns.cluster_domain().map(|domain| format!("svc.{domain}"))
}

fn is_in_cluster_zone(dns: &Dns, name: &str) -> bool {
    cluster_zone(dns).is_some_and(|zone| name.to_ascii_lowercase().ends_with(&format!(".{zone}.")))
}

/// Absolute names in the order of a pod's search list. A Service or a single label never goes to the upstream servers.
fn candidates(request: &Resolve, domains: impl Iterator<Item = String>) -> Vec<String> {
    let Resolve { name, namespace, is_service, .. } = request;
    if *is_service {
        return domains.map(|domain| format!("{name}.{domain}.")).collect();
    }
    if name.ends_with('.') {
        return vec![name.to_owned()];
    }
    let mut names = Vec::new();
    for domain in domains {
        names.extend((!namespace.is_empty()).then(|| format!("{name}.{namespace}.{domain}.")));
        names.push(format!("{name}.{domain}."));
    }
    names.extend(name.contains('.').then(|| format!("{name}.")));
    names
}

async fn first_address(dns: &Dns, names: Vec<String>, kind: &str) -> Result<Found, Failure> {
    let mut failure = Failure::NoAddress;
    for name in names {
        // A search domain can make a valid name too long.
        let Ok(found) = dns.lookup(&name, Some(kind)).await else { continue };
        if let Some(address) = found.answers.iter().find_map(|answer| answer.data.parse().ok()) {
            let is_alias = found.answers.iter().any(|answer| answer.data.parse::<IpAddr>().is_err());
            return Ok(Found { name, address, is_alias });
        }
        if !["NOERROR", "NXDOMAIN"].contains(&found.code.as_str()) {
            failure = Failure::Server(format!("failed with {}", found.code));
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(name: &str, namespace: &str, is_service: bool) -> Vec<String> {
        let request =
            Resolve { name: name.into(), namespace: namespace.into(), is_service, ipv6: false, timeout_ms: 0 };
        candidates(&request, ["svc.k".to_owned(), "m".to_owned()].into_iter())
    }

    #[test]
    fn a_service_is_searched_only_in_the_cluster_and_mesh_zones() {
        assert_eq!(search("typo.shop", "blog", true), ["typo.shop.svc.k.", "typo.shop.m."]);
        assert!(!search("typo.shop.", "blog", true).contains(&"typo.shop.".to_owned()));
    }

    #[test]
    fn names_are_searched_like_a_pods() {
        let names = |name, namespace| search(name, namespace, false);
        assert_eq!(names("db", "shop"), ["db.shop.svc.k.", "db.svc.k.", "db.shop.m.", "db.m."]);
        assert_eq!(names("a.b", ""), ["a.b.svc.k.", "a.b.m.", "a.b."]);
        assert_eq!(names("a.b.", "shop"), ["a.b."]);
    }
}
