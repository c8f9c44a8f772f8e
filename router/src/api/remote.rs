//! Serves the requests of other nodes ([`crate::rpc`]).

use super::context::Context;
use super::{connectivity, flows, netcheck, tokens};
use crate::credentials::{CertifyJoiner, FetchConnection, ReadLimits, RedeemToken, RevokeToken};
use crate::rpc::{Call, Method, Outcome, Refusal};

/// Runs until the event loop ends. The number of concurrent calls is bounded by [`crate::rpc::Rpc`].
pub(super) async fn serve(context: Context) {
    let Ok(mut calls) = context.services.node.accept_calls().await else { return };
    while let Some((call, responder)) = calls.recv().await {
        let context = context.clone();
        tokio::spawn(async move {
            let node = context.services.node.clone();
            node.respond(responder, dispatch(context, call).await).await
        });
    }
}

async fn dispatch(context: Context, call: Call) -> Outcome {
    match call.method() {
        netcheck::Observe::NAME => {
            call.serve::<netcheck::Observe, _>(|caller, request| netcheck::observe(context, caller, request)).await
        }
        connectivity::Step::NAME => {
            call.serve::<connectivity::Step, _>(|caller, request| connectivity::perform(context, caller, request)).await
        }
        name if name.starts_with(crate::diagnostics::trace::METHOD_PREFIX) => context.trace.serve(call).await,
        flows::ReadFlows::NAME => call.serve::<flows::ReadFlows, _>(|_, query| flows::serve_page(context, query)).await,
        flows::ReadMap::NAME => call.serve::<flows::ReadMap, _>(|_, _| flows::serve_map(context)).await,
        FetchConnection::NAME => super::connections::serve_fetch(context, call).await,
        RedeemToken::NAME => tokens::serve_redeem(context, call).await,
        CertifyJoiner::NAME => tokens::serve_certify(context, call).await,
        ReadLimits::NAME => tokens::serve_limits(context, call).await,
        RevokeToken::NAME => tokens::serve_revoke(context, call).await,
        _ => Err(Refusal::UnknownMethod),
    }
}
