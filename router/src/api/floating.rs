//! Floating addresses in the control API.

use std::net::IpAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::model::{FloatingAddresses, LeaseRequest, MAX_FLOATING_PER_POD};
use meshwork_wire::record::PodKey;
use tokio::time::{Instant, sleep};

use super::Services;
use super::errors::{ApiError, Reply};
use crate::floating::{Declaration, FloatingError};

/// How long the owners may take to reserve the addresses. That needs one round trip of gossip.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn list(State(services): State<Services>) -> Reply<FloatingAddresses> {
    Ok(Json(services.node.floating_addresses().await?))
}

/// Validates the floating addresses of a lease request.
pub(super) fn declaration(request: &LeaseRequest, floating: &[IpAddr]) -> Result<Declaration, ApiError> {
    if floating.len() > MAX_FLOATING_PER_POD {
        let message =
            format!("cannot declare {} floating addresses: the limit is {MAX_FLOATING_PER_POD}", floating.len());
        return Err(ApiError::bad_request(message, "declare fewer"));
    }
    let check = |address: &IpAddr| {
        let (cause, remedy) = match address {
            IpAddr::V6(_) => ("only IPv4 addresses can float", "declare an IPv4 address"),
            _ if request.address_only => ("another plugin manages the link", "let Meshwork create the link"),
            _ if request.address == Some(*address) => ("it is the pod's own address", "use two different addresses"),
            IpAddr::V4(address) => return Ok(*address),
        };
        Err(ApiError::bad_request(format!("cannot declare {address} as floating: {cause}"), remedy))
    };
    Ok(Declaration {
        key: PodKey { sandbox: request.sandbox.clone(), interface: request.interface.clone() },
        namespace: request.pod.namespace.clone(),
        name: request.pod.name.clone(),
        addresses: floating.iter().map(check).collect::<Result<_, _>>()?,
    })
}

/// Waits until the addresses are reserved. This precedes the lease, which could otherwise get one of them.
pub(super) async fn reserve(services: &Services, declaration: &Declaration) -> Result<(), ApiError> {
    if declaration.addresses.is_empty() {
        return Ok(());
    }
    services.node.begin_floating(declaration.clone()).await??;
    let deadline = Instant::now() + RESERVATION_TIMEOUT;
    loop {
        match services.node.floating_readiness(declaration.clone()).await? {
            Err(FloatingError::NotReserved { .. }) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            outcome => return Ok(outcome?),
        }
    }
}

impl From<FloatingError> for ApiError {
    fn from(error: FloatingError) -> Self {
        let (status, code) = match error {
            FloatingError::Leased { .. } | FloatingError::OtherScope { .. } | FloatingError::IsFloating { .. } => {
                (StatusCode::CONFLICT, "address_in_use")
            }
            FloatingError::OutsideRange(..)
            | FloatingError::OtherPool(_)
            | FloatingError::NoIpv4
            | FloatingError::OverShare
            | FloatingError::TooMany => (StatusCode::BAD_REQUEST, "bad_request"),
            FloatingError::OlderMember(_) => (StatusCode::NOT_IMPLEMENTED, "peer_too_old"),
            FloatingError::NotReserved { .. } => (StatusCode::SERVICE_UNAVAILABLE, "owner_silent"),
            FloatingError::Socket(_) => (StatusCode::INTERNAL_SERVER_ERROR, "kernel"),
        };
        Self::new(status, code, error.to_string(), "")
    }
}
