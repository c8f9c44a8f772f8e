//! Entry points for fuzzing the control API's parsers.

use meshwork_api::model::LeaseRequest;

use super::{pods, streams};

/// Parses and validates a lease request.
#[must_use]
pub fn lease_request(body: &[u8]) -> Option<LeaseRequest> {
    let request = serde_json::from_slice(body).ok()?;
    pods::check(&request).ok()?;
    Some(request)
}

/// Whether a query asks for a stream.
#[must_use]
pub fn watches(query: &str) -> bool {
    streams::watches(Some(query))
}
