//! Opens an exchange of keyrings in a locked mesh.
//!
//! Documents normally travel over links, but a link needs the dialler's certificate and the current secret, which needs an
//! administrator's signature. After a refusal, the two nodes therefore send each other those few documents first.

use meshwork_api::trust::{SignedDocument, TrustMode};
use meshwork_credentials::message::Hello;
use meshwork_credentials::trust::{Registry, Source, TrustError};
use meshwork_wire::frame;

use crate::node::NodeHandle;
use crate::peering::control::{Exchange, LinkError};

/// The next variant of [`Hello`], which is a released type.
const HELLO: u32 = 2;
const MAX_BYTES: usize = 256 << 10;
/// The latest roots, each administrator's keyrings, and two certificates.
const MAX_DOCUMENTS: usize = 66;

pub(super) fn is_hello(hello: &[u8]) -> bool {
    hello == frame::encode(&HELLO)
}

/// Sends the first frames. A mesh in audit mode may have releases that know only the plain form.
pub(super) async fn open(node: &NodeHandle, exchange: &mut Exchange) -> Result<(), LinkError> {
    let (me, peer) = (exchange.channel().ours.peer_id(), exchange.channel().theirs.peer_id());
    let mode = node.registry(Registry::mode).await?;
    if mode == TrustMode::Open || mode == TrustMode::Audit && node.may_be_older(peer).await? {
        return exchange.send(&frame::encode(&Hello::Sync)).await;
    }
    exchange.send(&frame::encode(&HELLO)).await?;
    exchange.send(&frame::encode(&node.registry(move |it| it.introduction(me)).await?)).await?;
    receive(node, exchange).await
}

pub(super) async fn answer(node: &NodeHandle, exchange: &mut Exchange) -> Result<(), LinkError> {
    let (me, peer) = (exchange.channel().ours.peer_id(), exchange.channel().theirs.peer_id());
    receive(node, exchange).await?;
    let documents = node.registry(move |it| it.claims(peer).map(|_| it.introduction(me))).await?;
    exchange.send(&frame::encode(&documents.unwrap_or_default())).await
}

async fn receive(node: &NodeHandle, exchange: &mut Exchange) -> Result<(), LinkError> {
    let documents = frame::decode::<Vec<SignedDocument>>(&exchange.receive(MAX_BYTES).await?, MAX_BYTES);
    let documents = documents.map_err(|_| LinkError::Misbehaved("malformed certificates"))?;
    let inserted = node.change_registry(|_, mesh| {
        for document in documents.into_iter().take(MAX_DOCUMENTS) {
            // The sender has proved no secret, so it gets no second signature check after a forgery.
            if mesh.registry_mut().insert(document, Source::Stranger) == Err(TrustError::Malformed) {
                break;
            }
        }
    });
    Ok(inserted.await?)
}
