//! DNS routes: list, look up, add and remove records.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use meshwork_api::dns::{Answer, Answers, DnsRecord, DnsRecordChange, DnsRecords};
use meshwork_api::model::API_VERSION;
use meshwork_dns::{Dns, WireName};
use meshwork_wire::record::NameData;
use serde::Deserialize;

use super::Services;
use super::errors::{ApiError, Body, Reply};
use crate::store::Update;

/// The default TTL. It is short because pods are short-lived.
const TTL_S: u32 = 5;

/// Maximum bytes of a TXT record; several must fit in one datagram.
const MAX_TEXT: usize = 1024;

const TYPES: &str = "use --type A, AAAA, CNAME, SRV (PRIORITY WEIGHT PORT HOST) or TXT";

/// The last label of node names.
const NODES: &str = "node";

/// The first label of queries that sort answers by distance.
const NEAREST: &str = "nearest";

fn server(services: &Services) -> Result<&Arc<Dns>, ApiError> {
    let off = || ApiError::not_found("no_dns", "DNS is disabled on this node", "start meshd without --no-dns");
    services.dns.as_ref().ok_or_else(off)
}

pub(super) async fn list(State(services): State<Services>) -> Reply<DnsRecords> {
    let book = server(&services)?.book();
    let (domain, listed) = book.read(|zones| (zones.mesh.domain().to_string(), zones.mesh.list()));
    let origins = services.node.nicknames(listed.iter().map(|listed| listed.origin).collect()).await?;
    let entries = listed.into_iter().zip(origins).map(|(listed, origin)| DnsRecord {
        name: listed.name,
        kind: listed.kind.to_owned(),
        data: listed.data,
        origin,
        origin_id: listed.origin,
        given: listed.is_given,
    });
    Ok(Json(DnsRecords { api: API_VERSION, domain, entries: entries.collect() }))
}

/// What to look up.
#[derive(Debug, Deserialize)]
pub(super) struct LookupQuery {
    name: String,
    #[serde(rename = "type")]
    kind: Option<String>,
}

pub(super) async fn lookup(State(services): State<Services>, Query(asked): Query<LookupQuery>) -> Reply<Answers> {
    let found = server(&services)?.lookup(&asked.name, asked.kind.as_deref()).await;
    let found = found
        .map_err(|error| ApiError::bad_request(error.to_string(), "specify a name and optionally a record type"))?;
    let answers = found.answers.into_iter().map(|answer| Answer {
        name: answer.name,
        kind: answer.kind,
        ttl_s: answer.ttl_s,
        data: answer.data,
    });
    Ok(Json(Answers { api: API_VERSION, code: found.code, answers: answers.collect() }))
}

pub(super) async fn add(
    State(services): State<Services>,
    Body(mut change): Body<DnsRecordChange>,
) -> Reply<DnsRecordChange> {
    let dns = server(&services)?;
    let domain = dns.domain();
    let name = relative(&dns.without_alias(&change.name), domain)?;
    if name.rsplit('.').next() == Some(NODES) || name.split('.').next() == Some(NEAREST) {
        let message = format!("cannot add {name}: the name is reserved");
        return Err(ApiError::bad_request(
            message,
            format!("choose one that does not end in {NODES} or begin with {NEAREST}"),
        ));
    }
    let Some(data) = data(&change, domain)? else {
        return Err(ApiError::bad_request("the record has no data", TYPES));
    };
    let whole = format!("{name}.{domain}");
    if data == NameData::Alias(whole.clone()) {
        return Err(ApiError::bad_request(format!("{whole} would be an alias of itself"), "name another host"));
    }
    if !services.node.may_name(name.clone(), data.clone()).await? {
        return Err(super::trust::forbidden(
            "may add only names that end with one of its namespaces, and none for an address of another pod range",
        ));
    }
    let (given, ttl_s) = (name.clone(), change.ttl_s.unwrap_or(TTL_S));
    let records = services.node.add_dns_record(given, data, ttl_s).await?;
    let records = records.map_err(|error| {
        ApiError::new(
            StatusCode::CONFLICT,
            "not_given",
            error.to_string(),
            "`meshctl dns list` shows the existing records",
        )
    })?;
    services.save(Update::DnsRecords(name, records), "the record is served, but will be lost on restart").await?;
    change.name = whole;
    Ok(Json(change))
}

pub(super) async fn remove(
    State(services): State<Services>,
    Body(change): Body<DnsRecordChange>,
) -> Reply<DnsRecordChange> {
    let dns = server(&services)?;
    let (name, data) = (relative(&dns.without_alias(&change.name), dns.domain())?, data(&change, dns.domain())?);
    let (taken, kind) = (name.clone(), change.kind.as_deref().map(str::to_ascii_uppercase));
    let is_meant = move |given: &NameData| match &data {
        Some(data) => given == data,
        None => kind.as_deref().is_none_or(|kind| kind == given.record_type()),
    };
    let Some(records) = services.node.remove_dns_records(taken, is_meant).await? else {
        return Err(not_removable(&services, dns, &name).await?);
    };
    services.save(Update::DnsRecords(name, records), "the record may reappear after a restart").await?;
    Ok(Json(change))
}

/// Explains why a record cannot be removed on this node.
async fn not_removable(services: &Services, dns: &Dns, name: &str) -> Result<ApiError, ApiError> {
    let whole = format!("{name}.{}", dns.domain());
    let found = dns.book().read(|zones| zones.mesh.list()).into_iter().find(|listed| listed.name == whole);
    let refuse = |message, hint: String| ApiError::not_found("unknown_name", message, hint);
    Ok(match found {
        None => refuse(format!("{whole} has no records"), "`meshctl dns list` shows the existing records".to_owned()),
        Some(found) if !found.is_given => refuse(
            format!("{whole} is the automatic name of a pod or node"),
            "it is removed with that pod or node".to_owned(),
        ),
        Some(found) => {
            let node = services.node.nicknames(vec![found.origin]).await?.concat();
            refuse(format!("{whole} has no matching record on this node"), format!("its records were added on {node}"))
        }
    })
}

/// Strips the mesh domain from a name.
fn relative(name: &str, domain: &WireName) -> Result<String, ApiError> {
    let wrong = |message: String| ApiError::bad_request(message, format!("use NAME or NAME.{domain}"));
    let whole = WireName::parse(name).map_err(|error| wrong(error.to_string()))?.to_string();
    let relative = match whole.strip_suffix(&domain.to_string()) {
        Some("") => return Err(wrong(format!("{domain} is the domain itself"))),
        Some(within) if within.ends_with('.') => &within[..within.len() - 1],
        _ => &whole,
    };
    let fits = WireName::parse(&format!("{relative}.{domain}")).is_ok();
    if fits { Ok(relative.to_owned()) } else { Err(wrong(format!("{name} is too long"))) }
}

/// Qualifies a host name. A name without a dot is in the mesh domain.
fn target(text: &str, domain: &WireName) -> Result<String, ApiError> {
    let name = if text.contains('.') { text.to_owned() } else { format!("{text}.{domain}") };
    let name = WireName::parse(&name).map_err(|error| ApiError::bad_request(error.to_string(), TYPES))?;
    Ok(name.to_string())
}

fn data(change: &DnsRecordChange, domain: &WireName) -> Result<Option<NameData>, ApiError> {
    let Some(text) = &change.data else { return Ok(None) };
    let kind = change.kind.as_deref().map(str::to_ascii_uppercase);
    let wrong = || {
        let message = match kind.as_deref() {
            None => format!("{text:?} is not an IP address"),
            Some("TXT") => format!("a TXT record is limited to {MAX_TEXT} bytes, but this one has {}", text.len()),
            Some(kind @ ("A" | "AAAA" | "CNAME" | "SRV")) => {
                format!("{text:?} is not valid for record type {kind}")
            }
            Some(kind) => format!("unsupported record type {kind}"),
        };
        ApiError::bad_request(message, TYPES)
    };
    let address = || text.parse::<IpAddr>().map_err(|_| wrong());
    Ok(Some(match kind.as_deref() {
        None => NameData::Address(address()?),
        Some("A") if address()?.is_ipv4() => NameData::Address(address()?),
        Some("AAAA") if address()?.is_ipv6() => NameData::Address(address()?),
        Some("CNAME") => NameData::Alias(target(text, domain)?),
        Some("TXT") if text.len() <= MAX_TEXT => NameData::Text(text.clone()),
        Some("SRV") => {
            let parts: Vec<&str> = text.split_ascii_whitespace().collect();
            let [priority, weight, port, host] = *parts else { return Err(wrong()) };
            let number = |text: &str| text.parse::<u16>().map_err(|_| wrong());
            NameData::Service {
                priority: number(priority)?,
                weight: number(weight)?,
                port: number(port)?,
                target: target(host, domain)?,
            }
        }
        _ => return Err(wrong()),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(kind: Option<&str>, data: &str) -> DnsRecordChange {
        DnsRecordChange { name: "a".into(), kind: kind.map(str::to_owned), data: Some(data.to_owned()), ttl_s: None }
    }

    #[test]
    fn static_records_are_parsed_by_type() {
        let domain = WireName::parse("mesh.local").expect("a name");
        let read = |kind, text: &str| data(&change(kind, text), &domain).ok().flatten().map(|data| data.to_string());
        assert_eq!(read(None, "10.32.0.5").as_deref(), Some("10.32.0.5"));
        assert_eq!(read(Some("cname"), "web").as_deref(), Some("web.mesh.local"));
        assert_eq!(read(Some("SRV"), "1 2 443 web.example.com").as_deref(), Some("1 2 443 web.example.com"));
        for (kind, wrong) in [(None, "web"), (Some("A"), "::1"), (Some("SRV"), "1 2 web"), (Some("MX"), "1 a")] {
            assert_eq!(read(kind, wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_mesh_domain_is_optional_in_names() {
        let domain = WireName::parse("mesh.local").expect("a name");
        let read = |name| relative(name, &domain).ok();
        assert_eq!((read("Web").as_deref(), read("db.shop.mesh.local.").as_deref()), (Some("web"), Some("db.shop")));
        assert_eq!((read("mesh.local"), read("a b")), (None, None));
        assert_eq!(read("notmesh.local").as_deref(), Some("notmesh.local"));
    }
}
