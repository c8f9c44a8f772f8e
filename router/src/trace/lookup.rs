//! The DNS step: asks the source node's DNS server, with a pod's search domains.

use std::net::IpAddr;

use meshwork_api::trace::{TraceCause, TraceStage, TraceStep};
use meshwork_dns::Dns;

use super::agent::bounded;
use super::protocol::{Resolve, Resolved};

enum Failure {
    NoAddress,
    /// What the server did instead of answering.
    Server(String),
}

pub(super) async fn resolve(dns: Option<&Dns>, request: Resolve) -> Result<Resolved, String> {
    let dns = dns.ok_or("cannot resolve the name because DNS is disabled on this node; give an address instead")?;
    let (name, kind, timeout) = (&request.name, if request.ipv6 { "AAAA" } else { "A" }, bounded(request.timeout_ms));
    let cluster = dns.cluster_domain().map(|domain| format!("svc.{domain}"));
    let names = candidates(name, &request.namespace, cluster.into_iter().chain([dns.domain().to_string()]));
    let silent = |_| Err(Failure::Server(format!("got no answer within {:.1} s", timeout.as_secs_f64())));
    let found = tokio::time::timeout(timeout, first_address(dns, names, kind)).await.unwrap_or_else(silent);
    let step = |detail| TraceStep::ok(TraceStage::Dns, "", detail);
    let step = match &found {
        Ok((name, address)) => step(format!("{} is {address}", name.trim_end_matches('.'))),
        Err(Failure::NoAddress) => step(format!("{name} is no pod or node, and has no {kind} record"))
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
    Ok(Resolved { server, address: found.ok().map(|(_, address)| address), step })
}

/// Absolute names in the order of a pod's search list. A single label never goes to the upstream servers.
fn candidates(name: &str, namespace: &str, domains: impl Iterator<Item = String>) -> Vec<String> {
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

async fn first_address(dns: &Dns, names: Vec<String>, kind: &str) -> Result<(String, IpAddr), Failure> {
    let mut failure = Failure::NoAddress;
    for name in names {
        // A search domain can make a valid name too long.
        let Ok(found) = dns.lookup(&name, Some(kind)).await else { continue };
        if let Some(address) = found.answers.iter().find_map(|answer| answer.data.parse().ok()) {
            return Ok((name, address));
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

    #[test]
    fn names_are_searched_like_a_pods() {
        let names = |name, namespace| candidates(name, namespace, ["svc.k".to_owned(), "m".to_owned()].into_iter());
        assert_eq!(names("db", "shop"), ["db.shop.svc.k.", "db.svc.k.", "db.shop.m.", "db.m."]);
        assert_eq!(names("a.b", ""), ["a.b.svc.k.", "a.b.m.", "a.b."]);
        assert_eq!(names("a.b.", "shop"), ["a.b."]);
    }
}
