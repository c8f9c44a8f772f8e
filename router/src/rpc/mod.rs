//! Requests between nodes, carried as gossip messages.
//!
//! Other members may relay these messages, so each request and its response are one Noise handshake between the two
//! nodes' static keys ([`message`]). A request is executed at most once. Callers may [`repeat`] it.

mod callers;
mod diagnostics;
mod endpoint;
pub(crate) mod message;
pub(crate) mod repeat;
#[cfg(test)]
mod tests;

use std::time::Duration;

use meshwork_wire::PeerId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

pub(crate) use self::diagnostics::{is_host_scoped, make_printable};
pub(crate) use self::endpoint::{Responder, Rpc};
use crate::membership::{Access, Privilege};

/// The topic of gossip messages.
pub(crate) const RPC_TOPIC: u16 = 3;

/// The largest request or response in bytes of JSON. It must fit one gossip message.
pub(crate) const MAX_BODY: usize = 15_000;

/// Enough for the checks of a connectivity test over a path with a round-trip time of several seconds.
const MAX_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts the text of a [`Refusal::Failed`] that `--remote-diagnostics` caused. Part of the wire format: earlier releases
/// could not decode another variant, but show this text.
const DECLINED: &str = "refused the request: ";

/// A kind of request. Bodies are JSON, so that fields can be added with `serde(default)`. It needs a row in `access`.
pub(crate) trait Method {
    const NAME: &'static str;
    type Request: Serialize + DeserializeOwned + Send + 'static;
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// The response to a caller that `--remote-diagnostics` excludes, if the method has one.
    fn declined(_reason: &str) -> Option<Self::Response> {
        None
    }
}

/// A method's row in `access`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Callers {
    pub(crate) access: Access,
    pub(crate) privilege: Option<Privilege>,
    /// The method's name, if `--remote-diagnostics` applies to it.
    pub(crate) diagnostic: Option<&'static str>,
}

/// The authenticated origin of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) peer: PeerId,
    /// The request came from this node's own control socket.
    pub(crate) is_local: bool,
}

/// Why a request failed. `peer` is the responder's nickname.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RpcError {
    #[error("cannot send a request to {peer}: it is dead or not admitted; see `meshctl peer list`")]
    Unreachable { peer: String },
    #[error("{peer} did not answer within {:.1} s; check that its meshd is running and reachable", timeout.as_secs_f64())]
    Timeout { peer: String, timeout: Duration },
    #[error("{peer} does not support this request; upgrade its meshd")]
    Unsupported { peer: String },
    #[error(
        "{peer} refused the request: this cluster's secret does not cover its cluster; only its own administrator can inspect it"
    )]
    Forbidden { peer: String },
    #[error("{peer} {DECLINED}{reason}")]
    Declined { peer: String, reason: String },
    #[error("too many requests for {peer}; try again in a few seconds")]
    RateLimited { peer: String },
    #[error("{peer}: {message}")]
    Failed { peer: String, message: String },
    #[error("cannot send a request of {bytes} bytes to another node: the limit is {MAX_BODY}; use fewer arguments")]
    TooLarge { bytes: usize },
    #[error("the daemon is shutting down; try again after it has restarted")]
    ShuttingDown,
}

/// A response's JSON, or why there is none.
pub(crate) type Outcome = Result<Vec<u8>, Refusal>;

/// The responder's reason for a failure. Part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    UnknownMethod,
    Forbidden,
    RateLimited,
    Failed(String),
}

/// An encoded request. Part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    method: String,
    body: Vec<u8>,
}

impl Request {
    pub(crate) fn new<M: Method>(request: &M::Request) -> Result<Self, RpcError> {
        let body = serde_json::to_vec(request).expect("request types serialize to JSON");
        match body.len() {
            ..=MAX_BODY => Ok(Self { method: M::NAME.to_owned(), body }),
            bytes => Err(RpcError::TooLarge { bytes }),
        }
    }
}

/// A request that was sent. Dropping it abandons the response.
#[derive(Debug)]
pub(crate) struct PendingCall {
    peer: String,
    outcome: oneshot::Receiver<Outcome>,
}

impl PendingCall {
    pub(crate) async fn response<M: Method>(self, timeout: Duration) -> Result<M::Response, RpcError> {
        let (Self { peer, outcome }, timeout) = (self, timeout.min(MAX_TIMEOUT));
        match tokio::time::timeout(timeout, outcome).await {
            Err(_) => Err(RpcError::Timeout { peer, timeout }),
            Ok(Err(_)) => Err(RpcError::ShuttingDown),
            Ok(Ok(Ok(body))) => serde_json::from_slice(&body)
                .map_err(|error| RpcError::Failed { peer, message: format!("invalid response: {error}") }),
            Ok(Ok(Err(Refusal::UnknownMethod))) => Err(RpcError::Unsupported { peer }),
            Ok(Ok(Err(Refusal::Forbidden))) => Err(RpcError::Forbidden { peer }),
            Ok(Ok(Err(Refusal::RateLimited))) => Err(RpcError::RateLimited { peer }),
            Ok(Ok(Err(Refusal::Failed(mut message)))) => {
                make_printable(&mut message);
                Err(match message.strip_prefix(DECLINED) {
                    Some(reason) => RpcError::Declined { peer, reason: reason.to_owned() },
                    None => RpcError::Failed { peer, message },
                })
            }
        }
    }
}

/// A request that was received.
#[derive(Debug)]
pub(crate) struct Call {
    caller: Caller,
    permission: Permission,
    request: Request,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    Granted,
    /// The method's row excludes the caller.
    Forbidden,
    /// `--remote-diagnostics` or the caller's certificate excludes it, for this reason.
    Declined(&'static str),
}

impl Call {
    pub(crate) fn method(&self) -> &str {
        &self.request.method
    }

    /// Checks the caller's access and runs `handler`. Its error is shown to the caller's operator.
    pub(crate) async fn serve<M: Method, F: Future<Output = Result<M::Response, String>>>(
        self,
        handler: impl FnOnce(Caller, M::Request) -> F,
    ) -> Outcome {
        let response = match self.permission {
            Permission::Forbidden => return Err(Refusal::Forbidden),
            Permission::Declined(reason) => {
                let message = format!("{DECLINED}{reason}");
                M::declined(&message).ok_or(Refusal::Failed(message))?
            }
            Permission::Granted => {
                let request = serde_json::from_slice(&self.request.body)
                    .map_err(|error| Refusal::Failed(format!("invalid {} request: {error}", M::NAME)))?;
                handler(self.caller, request).await.map_err(Refusal::Failed)?
            }
        };
        let body = serde_json::to_vec(&response).expect("response types serialize to JSON");
        match body.len() {
            ..=MAX_BODY => Ok(body),
            bytes => {
                Err(Refusal::Failed(format!("the {} response has {bytes} bytes; the limit is {MAX_BODY}", M::NAME)))
            }
        }
    }
}
