//! Error responses: a stable code, the cause and a remedy.

use axum::Json;
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use meshwork_api::model::{ErrorBody, ErrorDetail};
use meshwork_ipam::{LeaseError, RemovalError};
use serde::de::DeserializeOwned;

use crate::datapath::kernel::driver::KernelError;
use crate::node::{ClusterError, NameError, NodeGone};
use crate::rpc::RpcError;

/// The result of a handler.
pub(super) type Reply<T> = Result<Json<T>, ApiError>;

/// A JSON request body. Unlike [`Json`], it rejects bad input with an [`ApiError`].
pub(super) struct Body<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let body = Json::from_request(request, state).await.map(|Json(body)| Self(body));
        body.map_err(|error| ApiError::bad_request(error.body_text(), "see the API's documentation for the fields"))
    }
}

/// An error response.
pub(super) struct ApiError {
    status: StatusCode,
    detail: ErrorDetail,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, code: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { status, detail: ErrorDetail { code: code.to_owned(), message: message.into(), hint: hint.into() } }
    }

    pub(super) fn bad_request(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", message, hint)
    }

    /// A failed peer removal. `message` is the error's text with nicknames.
    pub(super) fn of_removal(error: &RemovalError, message: String) -> Self {
        let (status, code) = match error {
            RemovalError::Unknown(_) => (StatusCode::NOT_FOUND, "unknown_peer"),
            RemovalError::Oneself => (StatusCode::CONFLICT, "oneself"),
            RemovalError::Alive(_) => (StatusCode::CONFLICT, "peer_alive"),
            RemovalError::CameBack(_) => (StatusCode::CONFLICT, "came_back"),
            RemovalError::Unwitnessed { .. } => (StatusCode::SERVICE_UNAVAILABLE, "unwitnessed"),
            RemovalError::Unfenced(_) => (StatusCode::CONFLICT, "unfenced"),
            RemovalError::Contended(_) => (StatusCode::CONFLICT, "contended"),
            RemovalError::Unfinished(_) => (StatusCode::SERVICE_UNAVAILABLE, "unfinished"),
            RemovalError::NotReady(_) => (StatusCode::SERVICE_UNAVAILABLE, "not_ready"),
        };
        Self::new(status, code, message, "")
    }

    /// The cause and the remedy as one sentence.
    pub(super) fn into_message(self) -> String {
        let ErrorDetail { message, hint, .. } = self.detail;
        if hint.is_empty() { message } else { format!("{message}; {hint}") }
    }

    pub(super) fn not_found(code: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, message, hint)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(ErrorBody { error: self.detail })).into_response()
    }
}

impl From<NodeGone> for ApiError {
    fn from(NodeGone: NodeGone) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "shutting_down",
            "the daemon is shutting down",
            "try again after it has restarted",
        )
    }
}

impl From<RpcError> for ApiError {
    fn from(error: RpcError) -> Self {
        let (status, code) = match error {
            RpcError::ShuttingDown => return NodeGone.into(),
            RpcError::Unreachable { .. } => (StatusCode::BAD_GATEWAY, "peer_unreachable"),
            RpcError::Timeout { .. } => (StatusCode::GATEWAY_TIMEOUT, "peer_timeout"),
            RpcError::Unsupported { .. } => (StatusCode::NOT_IMPLEMENTED, "peer_too_old"),
            RpcError::Forbidden { .. } | RpcError::Declined { .. } => (StatusCode::FORBIDDEN, "forbidden"),
            RpcError::RateLimited { .. } => (StatusCode::TOO_MANY_REQUESTS, "rate_limited"),
            RpcError::Failed { .. } => (StatusCode::BAD_GATEWAY, "peer_failed"),
            RpcError::TooLarge { .. } => (StatusCode::BAD_REQUEST, "bad_request"),
        };
        Self::new(status, code, error.to_string(), "")
    }
}

impl From<NameError> for ApiError {
    fn from(error: NameError) -> Self {
        const HINT: &str = "use a nickname or at least 8 digits of an ID from `meshctl peer list`";
        const AMBIGUOUS_HINT: &str = "use at least 8 digits of an ID from `meshctl peer list -o wide`; if a host was \
                                      rebuilt under this name, remove its dead predecessor with `meshctl peer remove`";
        match error {
            NameError::Unknown(_) => Self::not_found("unknown_peer", error.to_string(), HINT),
            NameError::Ambiguous { .. } => {
                Self::new(StatusCode::CONFLICT, "ambiguous_peer", error.to_string(), AMBIGUOUS_HINT)
            }
        }
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        let message = error.to_string();
        match error {
            ClusterError::Unknown(_) => Self::not_found("unknown_cluster", message, ""),
            ClusterError::Own(_) => Self::new(StatusCode::CONFLICT, "own_cluster", message, ""),
            ClusterError::Shared { .. } => Self::new(StatusCode::CONFLICT, "shared_secret", message, ""),
            ClusterError::NotCut(_) => Self::new(StatusCode::CONFLICT, "not_cut_off", message, ""),
        }
    }
}

impl From<KernelError> for ApiError {
    fn from(error: KernelError) -> Self {
        let (status, code, hint) = match &error {
            KernelError::NoLink(_) => (
                StatusCode::CONFLICT,
                "no_link",
                "create the link in meshd's network namespace before confirming the lease",
            ),
            KernelError::Kernel(_) => {
                (StatusCode::INTERNAL_SERVER_ERROR, "kernel", "see the daemon's log and the kernel's (dmesg)")
            }
            KernelError::Stopped => {
                (StatusCode::SERVICE_UNAVAILABLE, "shutting_down", "try again after it has restarted")
            }
        };
        Self::new(status, code, error.to_string(), hint)
    }
}

impl ApiError {
    /// A failed lease or release. `message` is the error's text with nicknames.
    pub(super) fn of_lease(error: &LeaseError, message: String) -> Self {
        let status = match error {
            LeaseError::AddressInUse { .. }
            | LeaseError::HeldElsewhere { .. }
            | LeaseError::SandboxHoldsOther { .. }
            | LeaseError::SandboxHoldsOutside { .. }
            | LeaseError::OwnedElsewhere { .. } => StatusCode::CONFLICT,
            LeaseError::Reserved { .. }
            | LeaseError::UnknownPool { .. }
            | LeaseError::OutsidePool { .. }
            | LeaseError::InPool { .. } => StatusCode::BAD_REQUEST,
            LeaseError::Storage(_) => StatusCode::INSUFFICIENT_STORAGE,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        let message = match error {
            // The allocator's remedy is for the mesh's range.
            LeaseError::RangeExhausted { range, .. } if range.starts_with("pool ") => {
                format!("{range} is full; detach a pod or create a larger pool")
            }
            _ => message,
        };
        let hint = "see `meshctl ipam` on this node";
        Self::new(status, error.code(), message, hint)
    }
}

impl From<LeaseError> for ApiError {
    fn from(error: LeaseError) -> Self {
        Self::of_lease(&error, error.to_string())
    }
}
