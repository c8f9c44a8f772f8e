//! Service routes: list, export and withdraw.

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use meshwork_api::model::Done;
use meshwork_api::service::{HostExport, HostExported, ServiceExports};
use meshwork_api::service_proxy::ServicesReport;
use meshwork_dns::zones::services::DOMAIN;
use serde::Deserialize;

use super::errors::{ApiError, Body, Reply};
use super::{Context, Services};
use crate::node::{ExportError, HOST};
use crate::store::Update;

/// The consequence of a failed database write.
const NOT_SAVED: &str = "the services are exported, but will be lost on restart";

impl From<ExportError> for ApiError {
    fn from(error: ExportError) -> Self {
        match &error {
            ExportError::Source(_) | ExportError::Name(_) => {
                Self::bad_request(error.to_string(), "see the API's documentation for the fields")
            }
            ExportError::NobodyThere(_) => {
                Self::bad_request(error.to_string(), "see `meshctl ipam` for addresses of this node")
            }
            ExportError::TooMany { .. } | ExportError::Full(_) => {
                let hint = "export fewer services or ports on this node; nothing was changed";
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "too_many_services", error.to_string(), hint)
            }
        }
    }
}

/// The frontends are listed only on request, because `mesh-cluster` polls this route.
#[derive(Debug, Deserialize)]
pub(super) struct ListQuery {
    proxy: Option<String>,
}

pub(super) async fn list(State(context): State<Context>, Query(query): Query<ListQuery>) -> Reply<ServicesReport> {
    let mut report = ServicesReport::from(context.services.node.shared_services().await?);
    if let Some(proxy) = query.proxy.and(context.service_proxy) {
        (report.frontends, report.unlisted_frontends) = proxy.frontends().await;
    }
    Ok(Json(report))
}

pub(super) async fn export(State(services): State<Services>, Body(request): Body<ServiceExports>) -> Reply<Done> {
    let ServiceExports { source, services: exported } = request;
    let exported = services.node.set_exports(source.clone(), exported).await??;
    services.save(Update::Exports(source, exported), NOT_SAVED).await?;
    Ok(Json(Done {}))
}

pub(super) async fn export_from_host(
    State(services): State<Services>,
    Body(request): Body<HostExport>,
) -> Reply<HostExported> {
    let HostExport { service, record } = request;
    let name = format!("{}.{}.svc.{DOMAIN}", service.name, service.namespace);
    let mut endpoints = record.iter().flat_map(|record| &record.endpoints);
    let by_host = endpoints.any(|endpoint| endpoint.addresses.is_empty());
    let Some(exported) = services.node.set_host_export(service, record).await?? else {
        let message = format!("{name} was not exported with meshctl on this host");
        return Err(ApiError::not_found(
            "unknown_service",
            message,
            "`meshctl service list` shows where it is exported",
        ));
    };
    services.save(Update::Exports(HOST.to_owned(), exported), NOT_SAVED).await?;
    Ok(Json(HostExported { name, hidden: by_host && services.node.is_hidden().await? }))
}
