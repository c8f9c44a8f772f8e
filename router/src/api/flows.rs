//! Flow routes, and the requests with which one node reads another's flows.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::flows::{FlowPage, FlowQuery, MapQuery, NodeMap};

use super::context::Context;
use super::errors::{ApiError, Body, Reply};
use crate::diagnostics::flows::FlowError;
use crate::rpc::{MAX_BODY, Method};

/// Size limit of the flows or edges in a response to a local client.
const LOCAL_BYTES: usize = 512 << 10;

/// The same for another node. The rest of the body is for the cursor, losses and warnings.
const REMOTE_BYTES: usize = MAX_BODY - 2000;

/// Allows for a dump of a full conntrack table.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ReadFlows;

impl Method for ReadFlows {
    const NAME: &'static str = "flows.read";
    type Request = FlowQuery;
    type Response = FlowPage;
}

pub(super) struct ReadMap;

impl Method for ReadMap {
    const NAME: &'static str = "flows.map";
    type Request = MapQuery;
    type Response = NodeMap;
}

impl From<FlowError> for ApiError {
    fn from(error: FlowError) -> Self {
        match error {
            FlowError::Stopped(gone) => gone.into(),
            FlowError::Kernel(_) => {
                let hint = "check that the kernel has the nf_conntrack_netlink module";
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "kernel", error.to_string(), hint)
            }
        }
    }
}

/// `POST /v1/flows`
pub(super) async fn page(State(context): State<Context>, Body(mut query): Body<FlowQuery>) -> Reply<FlowPage> {
    Ok(Json(match query.node.take() {
        None => context.flows.page(query, LOCAL_BYTES).await?,
        Some(node) => call::<ReadFlows>(&context, node, query).await?,
    }))
}

/// `POST /v1/flows/map`
pub(super) async fn map(State(context): State<Context>, Body(query): Body<MapQuery>) -> Reply<NodeMap> {
    Ok(Json(match query.node {
        None => context.flows.map(LOCAL_BYTES).await?,
        Some(node) => call::<ReadMap>(&context, node, MapQuery::default()).await?,
    }))
}

async fn call<M: Method>(context: &Context, name: String, request: M::Request) -> Result<M::Response, ApiError> {
    let node = &context.services.node;
    let peer = node.find_peer(name).await??;
    Ok(node.call::<M>(peer.id, request, CALL_TIMEOUT).await?)
}

/// Serves only this node's flows, whatever the query names. Forwarding it would lend the caller this node's access.
pub(super) async fn serve_page(context: Context, query: FlowQuery) -> Result<FlowPage, String> {
    context.flows.page(query, REMOTE_BYTES).await.map_err(|error| error.to_string())
}

pub(super) async fn serve_map(context: Context) -> Result<NodeMap, String> {
    context.flows.map(REMOTE_BYTES).await.map_err(|error| error.to_string())
}
