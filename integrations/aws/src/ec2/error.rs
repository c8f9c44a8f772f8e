//! Classifies failed requests by the error codes of the EC2 API Reference.

use hyper::StatusCode;

use super::xml;

/// `UnauthorizedOperation` ends with a long encoded message.
const MAX_CAUSE_CHARS: usize = 240;

/// A failed request to EC2.
#[derive(Debug, thiserror::Error)]
#[error("{action} failed: {cause}; {}", kind.remedy())]
pub struct ApiError {
    action: &'static str,
    cause: String,
    pub(crate) kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The request was not executed.
    Throttled,
    /// A server or network error. The request may have been executed.
    Unavailable,
    Credentials,
    /// Expiring credentials could not be renewed.
    Refresh,
    Denied,
    RouteLimit,
    RouteExists,
    RouteMissing,
    /// Any other client error.
    Rejected,
    /// The response is not from an EC2 API, or exceeds a limit.
    Malformed,
}

impl Kind {
    fn remedy(self) -> &'static str {
        match self {
            Self::Throttled => "raise --interval, or the account's EC2 request limit",
            Self::Unavailable => "check that this node can reach the EC2 API",
            Self::Credentials | Self::Refresh => {
                "attach an IAM role or renew the AWS credentials, and check this node's clock"
            }
            Self::Denied => "allow this action in the IAM policy",
            Self::RouteLimit => "raise the quota of routes per route table",
            Self::RouteExists | Self::RouteMissing => "check what else changes this route table",
            Self::Rejected => "check --route-table and --interface",
            Self::Malformed => "check --endpoint",
        }
    }
}

impl ApiError {
    pub(super) fn new(action: &'static str, kind: Kind, cause: &str) -> Self {
        let words = cause.split_whitespace().collect::<Vec<_>>().join(" ");
        Self { action, kind, cause: words.trim_end_matches('.').chars().take(MAX_CAUSE_CHARS).collect() }
    }

    pub(super) fn from_response(action: &'static str, status: StatusCode, body: &[u8]) -> Self {
        let fault = xml::fault(body);
        let code = fault.as_ref().map(|fault| fault.code.trim_start_matches("Client.").trim_start_matches("Server."));
        let kind = match code {
            Some("RequestLimitExceeded" | "Throttling" | "ThrottlingException" | "RequestThrottled") => Kind::Throttled,
            Some(
                "AuthFailure"
                | "RequestExpired"
                | "ExpiredToken"
                | "ExpiredTokenException"
                | "InvalidClientTokenId"
                | "SignatureDoesNotMatch",
            ) => Kind::Credentials,
            Some("UnauthorizedOperation" | "AccessDenied" | "AccessDeniedException") => Kind::Denied,
            Some("RouteLimitExceeded") => Kind::RouteLimit,
            Some("RouteAlreadyExists") => Kind::RouteExists,
            Some("InvalidRoute.NotFound") => Kind::RouteMissing,
            _ if status == StatusCode::TOO_MANY_REQUESTS => Kind::Throttled,
            _ if status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT => Kind::Unavailable,
            Some(_) => Kind::Rejected,
            None => Kind::Malformed,
        };
        let cause =
            fault.map_or_else(|| format!("HTTP {status}"), |fault| format!("{}: {}", fault.code, fault.message));
        Self::new(action, kind, &cause)
    }

    /// A rejection counts, because EC2 may not know a new resource yet.
    pub(crate) fn is_transient(&self) -> bool {
        !matches!(self.kind, Kind::Credentials | Kind::Denied | Kind::Malformed)
    }
}
