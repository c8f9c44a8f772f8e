//! Service routes: list, export and withdraw.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::model::Done;
use meshwork_api::service::{HostExport, HostExported, ServiceExports, Services as SharedServices};
use meshwork_dns::zones::services::DOMAIN;

use super::Services;
use super::errors::{ApiError, Body, Reply};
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

pub(super) async fn list(State(services): State<Services>) -> Reply<SharedServices> {
    Ok(Json(services.node.shared_services().await?))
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
        return Err(ApiError::not_found("unknown_service", message, "`meshctl services` shows where it is exported"));
    };
    services.save(Update::Exports(HOST.to_owned(), exported), NOT_SAVED).await?;
    Ok(Json(HostExported { name, hidden: by_host && services.node.is_hidden().await? }))
}
