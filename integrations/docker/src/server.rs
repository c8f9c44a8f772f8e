//! Serves Docker's plugin protocol: one `POST /Interface.Method` per call. Axum limits a request to 2 MiB.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::driver::Driver;
use crate::error::{Error, Result};
use crate::protocol::DRIVER;
use crate::{addresses, endpoints, networks};

pub(crate) fn routes(driver: Arc<Driver>) -> Router {
    Router::new().route("/{method}", post(handle)).with_state(driver)
}

async fn handle(
    State(driver): State<Arc<Driver>>,
    Path(method): Path<String>,
    body: Bytes,
) -> (StatusCode, Json<Value>) {
    let failure = |status: StatusCode, message: String| (status, Json(json!({ "Err": message })));
    let respond = move || match call(&driver, &method, &body).map_err(Error::classify) {
        Ok(Some(response)) => (StatusCode::OK, Json(response)),
        // Docker takes this status to mean that an optional method is not implemented.
        Ok(None) => failure(StatusCode::NOT_FOUND, format!("mesh-docker does not implement {method}")),
        Err(error) => {
            tracing::warn!(method, %error, "a call from Docker failed");
            if error.is_temporary() {
                driver.note_failed_start();
            }
            driver.wake();
            failure(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
        }
    };
    let responded = tokio::task::spawn_blocking(respond).await;
    responded.unwrap_or_else(|error| failure(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

fn call(driver: &Arc<Driver>, method: &str, body: &[u8]) -> Result<Option<Value>> {
    tracing::debug!(method, request = %String::from_utf8_lossy(body).trim(), "call from Docker");
    let empty = |()| json!({});
    Ok(Some(match method {
        "Plugin.Activate" => json!({ "Implements": ["NetworkDriver", "IpamDriver"] }),
        "NetworkDriver.GetCapabilities" => json!({ "Scope": "local", "ConnectivityScope": "global" }),
        "IpamDriver.GetCapabilities" => json!({ "RequiresMACAddress": false, "RequiresRequestReplay": false }),
        "IpamDriver.GetDefaultAddressSpaces" => {
            json!({ "LocalDefaultAddressSpace": DRIVER, "GlobalDefaultAddressSpace": DRIVER })
        }
        "IpamDriver.RequestPool" => networks::request_pool(driver, &parse(body)?)?,
        "IpamDriver.ReleasePool" => networks::release_pool(driver, &parse(body)?).map(empty)?,
        "IpamDriver.RequestAddress" => json!({ "Address": addresses::request(driver, &parse(body)?)? }),
        "IpamDriver.ReleaseAddress" => addresses::release(driver, &parse(body)?).map(empty)?,
        "NetworkDriver.CreateNetwork" => networks::create(driver, &parse(body)?).map(empty)?,
        "NetworkDriver.CreateEndpoint" => endpoints::create(driver, &parse(body)?)?,
        "NetworkDriver.Join" => json!(endpoints::join(driver, &parse(body)?)?),
        "NetworkDriver.Leave" => endpoints::leave(driver, &parse(body)?).map(empty)?,
        "NetworkDriver.ProgramExternalConnectivity" | "NetworkDriver.RevokeExternalConnectivity" => {
            driver.ports.set(&driver.store, &parse(body)?).map(empty)?
        }
        "NetworkDriver.EndpointOperInfo" => json!({ "Value": {} }),
        // ReleasePool and ReleaseAddress follow the first two, and also end a creation that failed halfway.
        "NetworkDriver.DeleteNetwork"
        | "NetworkDriver.DeleteEndpoint"
        | "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete" => json!({}),
        _ => return Ok(None),
    }))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(|error| {
        Error::Invalid(format!(
            "cannot parse Docker's request: {error}; use --driver and --ipam-driver {DRIVER} together"
        ))
    })
}
