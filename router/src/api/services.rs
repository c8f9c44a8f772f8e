//! Service routes: list, export and withdraw.

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use meshwork_api::model::Done;
use meshwork_api::service::{ExportsRequest, HostExport, HostExportRequest, HostExported, ServiceExports};
use meshwork_api::service_proxy::ServicesReport;
use meshwork_dns::zones::services::DOMAIN;
use meshwork_wire::service_properties::PropertyError;
use serde::Deserialize;

use super::errors::{ApiError, Body, Reply};
use super::{Context, Services};
use crate::node::ExportError;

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

impl From<PropertyError> for ApiError {
    fn from(error: PropertyError) -> Self {
        Self::bad_request(error.to_string(), "correct the service's properties; nothing was changed")
    }
}

/// The frontends are listed only on request, because `mesh-cluster` polls this route.
#[derive(Debug, Deserialize)]
pub(super) struct ListQuery {
    proxy: Option<String>,
}

pub(super) async fn list(State(context): State<Context>, Query(query): Query<ListQuery>) -> Reply<ServicesReport> {
    let (exported, properties) = context.services.node.services_with_properties().await?;
    let mut report = ServicesReport::from(exported);
    report.properties = properties;
    if let Some(proxy) = query.proxy.and(context.service_proxy) {
        (report.frontends, report.unlisted_frontends) = proxy.frontends().await;
    }
    Ok(Json(report))
}

pub(super) async fn export(State(services): State<Services>, Body(request): Body<ExportsRequest>) -> Reply<Done> {
    let ServiceExports { source, services: exported } = request.exports;
    request.properties.iter().try_for_each(|(_, properties)| properties.validate())?;
    let update = services.node.set_exports(source, exported, request.properties).await??;
    services.save(update, NOT_SAVED).await?;
    Ok(Json(Done {}))
}

pub(super) async fn export_from_host(
    State(services): State<Services>,
    Body(request): Body<HostExportRequest>,
) -> Reply<HostExported> {
    let HostExport { service, record } = request.export;
    if record.is_some() {
        super::trust::require_namespace(&services.node, &service.namespace).await?;
    }
    request.properties.iter().try_for_each(|properties| properties.validate())?;
    let name = format!("{}.{}.svc.{DOMAIN}", service.name, service.namespace);
    let mut endpoints = record.iter().flat_map(|record| &record.endpoints);
    let by_host = endpoints.any(|endpoint| endpoint.addresses.is_empty());
    let Some(update) = services.node.set_host_export(service, record, request.properties).await?? else {
        let message = format!("{name} was not exported with meshctl on this host");
        return Err(ApiError::not_found(
            "unknown_service",
            message,
            "`meshctl service list` shows where it is exported",
        ));
    };
    services.save(update, NOT_SAVED).await?;
    Ok(Json(HostExported { name, hidden: by_host && services.node.is_hidden().await? }))
}
