//! Decides the response to a request.
//!
//! The token keeps other local users and other sites from reading the data. The embedded files hold no data and need
//! none, because the browser must load the script before it can present the token.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};

use super::{Cache, assets};

/// Trusted Types make the browser refuse to parse any string as HTML.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const HEADERS: [(&str, &str); 7] = [
    ("allow", "GET"),
    ("cache-control", "no-store"),
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

pub(super) struct Site {
    /// The expected `Authorization` header.
    authorization: String,
    snapshot: Cache,
    /// Reading it makes the nodes collect flows.
    service_map: Cache,
}

type Refusal = (StatusCode, &'static str);

impl Site {
    pub(super) fn new(token: &str, snapshot: Cache, service_map: Cache) -> Self {
        Self { authorization: format!("Bearer {token}"), snapshot, service_map }
    }

    pub(super) async fn respond(&self, request: Request<Incoming>) -> Response<String> {
        self.route(request).await.unwrap_or_else(|(status, message)| error(status, message.to_owned()))
    }

    async fn route(&self, request: Request<Incoming>) -> Result<Response<String>, Refusal> {
        let hosts: Vec<_> = request.headers().get_all(header::HOST).iter().collect();
        if !matches!(hosts[..], [host] if host.to_str().is_ok_and(is_loopback)) || request.uri().authority().is_some() {
            return Err((StatusCode::FORBIDDEN, "the Host header is not a loopback name; use 127.0.0.1 or localhost"));
        }
        if request.method() != Method::GET {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "the page is read-only; use GET"));
        }
        if !request.body().is_end_stream() {
            return Err((StatusCode::PAYLOAD_TOO_LARGE, "a request must not have a body"));
        }
        let cache = match request.uri().path() {
            "/snapshot" => &self.snapshot,
            "/service-map" => &self.service_map,
            path => {
                let (media_type, content) = assets::find(path).ok_or((StatusCode::NOT_FOUND, "not found"))?;
                return Ok(response(StatusCode::OK, media_type, content.to_owned()));
            }
        };
        let presented = request.headers().get(header::AUTHORIZATION).map_or(&[][..], HeaderValue::as_bytes);
        if verify_slices_are_equal(presented, self.authorization.as_bytes()).is_err() {
            return Err((
                StatusCode::FORBIDDEN,
                "the token is missing or wrong; open the address that meshctl ui printed",
            ));
        }
        Ok(match cache.get().await {
            Ok(snapshot) => response(StatusCode::OK, "application/json", snapshot),
            Err(message) => error(StatusCode::BAD_GATEWAY, message),
        })
    }
}

/// Defeats DNS rebinding. Any port is accepted, because an SSH tunnel may use another one.
fn is_loopback(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    ["127.0.0.1", "localhost", "[::1]"].iter().any(|allowed| name.eq_ignore_ascii_case(allowed))
}

fn error(status: StatusCode, message: String) -> Response<String> {
    response(status, "text/plain; charset=utf-8", message)
}

fn response(status: StatusCode, media_type: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    for (name, value) in HEADERS.into_iter().chain([("content-type", media_type)]) {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}
